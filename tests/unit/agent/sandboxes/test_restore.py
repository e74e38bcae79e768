"""Tests of `prism_agent.sandboxes.restore`. Whole restores are in tests/integration."""

import asyncio
import os
import select

from prism_agent.sandboxes.restore import close_later


async def test_an_old_disk_is_closed_even_while_the_agent_shuts_down() -> None:
    reader, writer = os.pipe()

    async def shut_down() -> None:
        close_later(writer)
        await asyncio.get_running_loop().shutdown_default_executor()

    await asyncio.to_thread(asyncio.run, shut_down())
    assert select.select([reader], [], [], 30)[0], "the descriptor is still open"
    os.close(reader)

"""A command whose output shows whether anything of it was lost or repeated."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from prism_client import AsyncExec, AsyncSandbox
from tests.rigs.waiting import time_until

#: Prints 0, 1, 2 and so on, ten numbers a second.
COUNT: Final = "i=0; while :; do echo $i; i=$((i + 1)); sleep 0.1; done"


class Counter:
    """The output of `COUNT`, as a client receives it.

    Attributes:
        gap_s: Longest time between two numbers.
    """

    def __init__(self, process: AsyncExec) -> None:
        self._process = process
        self.count = 0
        self.gap_s = 0.0

    async def read(self) -> None:
        """Read the output until cancelled.

        Raises:
            AssertionError: A number is missing, or came twice.
        """
        last = time.monotonic()
        async for line in self._process.lines():
            assert line == str(self.count), f"number {self.count} is missing: got {line}"
            self.count += 1
            now = time.monotonic()
            self.gap_s = max(self.gap_s, now - last)
            last = now
        raise AssertionError("the command ended")

    async def wait_for_more(self, timeout_s: float = 60.0) -> None:
        """Wait until the client has received five further numbers."""
        wanted = self.count + 5

        async def have_come() -> bool:
            return self.count >= wanted

        await time_until("more output of a command", have_come, timeout_s)


@asynccontextmanager
async def following(process: AsyncExec) -> AsyncIterator[Counter]:
    """Read the output of `COUNT` during the block, and kill the command at its end."""
    counter = Counter(process)
    async with asyncio.TaskGroup() as tasks:
        reader = tasks.create_task(counter.read())
        await counter.wait_for_more()
        yield counter
        reader.cancel()
    await process.kill()
    process.disconnect()


@asynccontextmanager
async def counting(sandbox: AsyncSandbox) -> AsyncIterator[Counter]:
    """Run `COUNT` in a sandbox during the block."""
    async with following(await sandbox.start_exec(COUNT)) as counter:
        yield counter

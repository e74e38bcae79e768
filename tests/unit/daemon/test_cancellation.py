"""A TaskGroup that is cancelled while a task fails does not raise CancelledError."""

import asyncio
import contextlib

import pytest

from prism_daemon.cancellation import raise_if_cancelled


async def _fail_when_cancelled() -> None:
    try:
        await asyncio.Event().wait()
    finally:
        raise OSError


@pytest.mark.parametrize("checks", [True, False])
async def test_task_is_cancelled_only_if_it_checks(checks: bool) -> None:
    async def continue_after_failure() -> None:
        with contextlib.suppress(BaseExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(_fail_when_cancelled())
        if checks:
            raise_if_cancelled()

    task = asyncio.get_running_loop().create_task(continue_after_failure())
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait({task}, timeout=30)
    assert task.cancelled() is checks

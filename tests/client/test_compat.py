"""What the Python SDK has of its own, because older versions of Python lack it."""

import asyncio
import gc

import pytest

from prism_client.compat import wait_for


async def test_cancellation_counts_also_if_the_awaitable_ends_at_the_same_moment() -> None:
    ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    waiting = asyncio.get_running_loop().create_task(wait_for(ended, 60))
    await asyncio.sleep(0)
    ended.set_result("too late")
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting


async def test_an_error_at_the_moment_of_a_cancellation_is_not_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def fail() -> None:
        tasks[0].cancel()
        raise ConnectionRefusedError

    tasks = [asyncio.get_running_loop().create_task(wait_for(fail(), 60))]
    await asyncio.wait(tasks)
    assert tasks.pop().cancelled()
    gc.collect()  # asyncio logs an error that nobody has read when it frees the task
    assert caplog.text == ""

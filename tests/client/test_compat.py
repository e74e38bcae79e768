"""What the Python SDK has of its own, because older versions of Python lack it."""

import asyncio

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


@pytest.mark.parametrize("is_cancelled", [True, False])
async def test_awaitable_that_takes_too_long_is_cancelled(is_cancelled: bool) -> None:
    cleaned_up = asyncio.Event()

    async def work() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            cleaned_up.set()

    waiting = asyncio.get_running_loop().create_task(wait_for(work(), 60 if is_cancelled else 0.01))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    if is_cancelled:
        waiting.cancel()
    with pytest.raises(asyncio.CancelledError if is_cancelled else asyncio.TimeoutError):
        await waiting
    assert cleaned_up.is_set()

"""Helps tasks to end cleanly when they are cancelled."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

Result = TypeVar("Result")


def raise_if_cancelled() -> None:
    """Raise CancelledError if the current task was cancelled. Call this in loops that retry.

    If a TaskGroup is cancelled at the moment when one of its tasks fails, it raises only that
    failure, not CancelledError. A loop that handles the failure and continues would then never end,
    and code that waits for the task would hang.

    Raises:
        asyncio.CancelledError: The task was cancelled.
    """
    task = asyncio.current_task()
    if task is not None and task.cancelling():
        raise asyncio.CancelledError


def is_end_of_call(error: BaseException | None) -> bool:
    """Return whether an error only means that a call was cancelled or its client disconnected."""
    if isinstance(error, BaseExceptionGroup):
        return all(is_end_of_call(each) for each in error.exceptions)
    # gRPC raises ExecuteBatchError when something is written in a call that has ended. It does not
    # export the class.
    ended = type(error).__name__ == "ExecuteBatchError"
    return ended or isinstance(error, asyncio.CancelledError | GeneratorExit)


async def join_thread(
    work: asyncio.Future[Result], stop: Callable[[], None] | None = None
) -> Result:
    """Return the result of a thread. If the caller is cancelled, first wait for the thread.

    A thread cannot be cancelled. The caller must not clean up while the thread still creates files.

    Args:
        work: The future that `run_in_executor` returned.
        stop: Called on cancellation, to ask the thread to end soon.
    """
    try:
        return await asyncio.shield(work)
    except asyncio.CancelledError:
        if stop is not None:
            stop()
        while not work.done():
            with suppress(asyncio.CancelledError):  # a server that stops cancels its calls again
                await asyncio.wait({work})
        work.exception()  # otherwise asyncio would log it
        raise

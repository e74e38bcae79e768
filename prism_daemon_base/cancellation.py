"""Helps tasks to end cleanly when they are cancelled."""

import asyncio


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

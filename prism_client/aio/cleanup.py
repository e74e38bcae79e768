"""Cleanups that run to their end although their task is cancelled."""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Collection
from contextlib import AsyncExitStack
from typing import Any

from prism_contract.errors import PrismError
from prism_contract.threads import join


async def complete(
    cleanup: Callable[[], Awaitable[object]], after: BaseException | None = None
) -> PrismError | None:
    """Run a cleanup to its end, even if it is cancelled. Its error never replaces a cancellation.

    `asyncio.run` cancels all tasks when the main task fails, including tasks that are already
    cleaning up. A cancelled scope of anyio cancels its tasks repeatedly.

    Args:
        cleanup: Starts the cleanup.
        after: An earlier error that the caller is about to raise. A cancellation that the caller
            handles in `except` or `finally` counts as such an error too.

    Returns:
        The error of the cleanup, if there is an earlier error. Without one, it is raised instead.
    """
    has_earlier_error = after is not None or isinstance(sys.exc_info()[1], asyncio.CancelledError)
    cancelled: asyncio.CancelledError | None = None
    # Run the cleanup a second time if `asyncio.run` has cancelled the cleanup task itself.
    for _ in range(2):
        work = asyncio.gather(cleanup())
        while not work.done():
            try:
                await asyncio.wait((work,))
            except asyncio.CancelledError as error:
                cancelled = error
        if not isinstance(work.exception(), asyncio.CancelledError):
            break
    if cancelled is not None:
        raise cancelled
    if has_earlier_error and isinstance(failure := work.exception(), PrismError):
        return failure
    work.result()
    return None


async def cancel_and_wait(tasks: Collection[asyncio.Task[Any]]) -> None:
    """Cancel tasks and wait for their end, even if the caller is cancelled. Drop their errors."""
    for task in tasks:
        task.cancel()
    await join(asyncio.gather(*tasks, return_exceptions=True))


class CleanupStack(AsyncExitStack):
    """An exit stack whose failed calls to the cluster do not replace the block's cancellation."""

    async def __aexit__(self, kind: Any, error: Any, trace: Any, /) -> bool:
        try:
            return bool(await super().__aexit__(kind, error, trace))
        except PrismError:
            if not isinstance(error, asyncio.CancelledError):
                raise
            return False

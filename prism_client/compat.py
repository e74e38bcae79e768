"""Backports of newer Python features, so that the SDK also works on Python 3.10."""

import asyncio
import sys
from collections.abc import Awaitable
from typing import TypeVar

if sys.version_info >= (3, 11):
    from asyncio import TaskGroup
else:
    from taskgroup import TaskGroup

__all__ = ["TaskGroup", "wait_for"]

Result = TypeVar("Result")


async def wait_for(awaitable: Awaitable[Result], timeout_s: float | None) -> Result:
    """Return the result of an awaitable, or cancel it after a time.

    Before Python 3.12, `asyncio.wait_for` ignores a cancellation that arrives at the moment at
    which the awaitable ends. So Ctrl-C could have no effect.

    Raises:
        asyncio.TimeoutError: The time is up.
    """
    work = asyncio.ensure_future(awaitable)  # noqa: TID251  (it ends before this function)
    # If the caller is cancelled or the time is up, nobody reads an error, and asyncio would log it.
    work.add_done_callback(lambda _: work.cancelled() or work.exception())
    try:
        done, _ = await asyncio.wait((work,), timeout=timeout_s)
    finally:
        if not work.done():
            work.cancel()
            await asyncio.wait((work,))
    if not done:
        raise asyncio.TimeoutError
    return work.result()

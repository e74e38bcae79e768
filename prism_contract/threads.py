"""Runs blocking functions in threads that end before their caller continues.

Python cannot interrupt a thread. After a cancelled `asyncio.to_thread`, the function goes on while
its caller closes files, releases locks and reports the end. So lint allows only these functions.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import suppress
from contextvars import copy_context
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:  # Python 3.10 lacks these
    from typing_extensions import TypeVarTuple, Unpack

    _Arguments = TypeVarTuple("_Arguments")
_Result = TypeVar("_Result")


async def run_in_thread(
    function: "Callable[[Unpack[_Arguments]], _Result]",
    *arguments: "Unpack[_Arguments]",
    pool: Executor | None = None,
    stop: Callable[[], object] | None = None,
) -> _Result:
    """Return the result of a blocking function. A cancellation waits until it has returned.

    The function runs even if the cancellation comes before a thread is free. So a cancellation
    never skips a function that cleans up.

    Args:
        function: It sees a copy of the caller's context variables.
        arguments: The arguments of the function.
        pool: The threads to use; None for those of the event loop.
        stop: Called at a cancellation, to ask the function to return soon.
    """
    return await join(start_in_thread(function, *arguments, pool=pool), stop)


def start_in_thread(
    function: "Callable[[Unpack[_Arguments]], _Result]",
    *arguments: "Unpack[_Arguments]",
    pool: Executor | None = None,
) -> asyncio.Future[_Result]:
    """Start a blocking function that may outlive its caller.

    This is for work whose owner keeps the future, and for work that can hang and is safe to
    abandon. Cancelling the future prevents the call only if it has not begun.
    """
    context = copy_context()
    loop = asyncio.get_running_loop()
    return loop.run_in_executor(pool, lambda: context.run(function, *arguments))


async def join(work: asyncio.Future[_Result], stop: Callable[[], object] | None = None) -> _Result:
    """Return the result of a thread or a task. If the caller is cancelled, first wait for it.

    Args:
        work: It is never cancelled. After a cancellation, its result or error is dropped.
        stop: Called at a cancellation, to ask the work to end soon.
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

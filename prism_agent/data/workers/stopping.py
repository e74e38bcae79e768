"""Ends the work of a thread, and its jobs in workers, when its caller is cancelled."""

import asyncio
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, Final, TypeVar

from prism_contract.threads import join

_Result = TypeVar("_Result")


class Stop:
    """A cancellation token: lets one thread cancel the work of another thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        #: The monotonic time of the cancellation.
        self.set_s: float | None = None
        self._cancel_callbacks: list[Callable[[], None]] = []

    def set(self) -> None:
        """Cancel the running work, and any work that the thread starts later."""
        with self._lock:
            self.set_s = time.monotonic()
            for end in self._cancel_callbacks:
                end()

    def watch(self, end: Callable[[], None]) -> None:
        """Register a function that cancels a worker or a transfer."""
        with self._lock:
            self._cancel_callbacks.append(end)
            if self.set_s is not None:
                end()


#: Ends the workers and jobs that the current thread starts.
stop_of_thread: Final[ContextVar[Stop]] = ContextVar("stop_of_thread")


def on_stop(end: Callable[[], None]) -> None:
    """Call a function if the work of `run_stoppable` in this thread is cancelled."""
    if stop := stop_of_thread.get(None):
        stop.watch(end)


async def run_stoppable(
    start: Callable[[Callable[[], Any]], asyncio.Future[Any]], work: Callable[[], _Result]
) -> _Result:
    """Return the result of a blocking function. A cancellation sets its `Stop`, and waits for it.

    Args:
        start: Gives a function to a pool of threads.
        work: The function.
    """
    stop = Stop()
    context = copy_context()
    context.run(stop_of_thread.set, stop)
    running: asyncio.Future[_Result] = start(partial(context.run, work))
    return await join(running, stop.set)

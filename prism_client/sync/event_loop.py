"""Runs the asynchronous client in a thread of its own, for code that does not use asyncio.

The caller's thread only waits. So Ctrl-C interrupts every call, and the sync classes also work in a
notebook, whose thread already runs an event loop.

Removing `await` by a script, as httpcore does, would need a synchronous twin of streams,
cancellation and background tasks. A call through this thread takes about a tenth of a millisecond
longer.
"""

import asyncio
import math
import os
import queue
import threading
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from concurrent.futures import TimeoutError as FutureTimeoutError
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, TypeVar

from prism_client.aio.batches import BatchedIterator
from prism_client.errors import ClientError, IncompleteListError
from prism_client.forks import check_not_forked

Result = TypeVar("Result")

#: The longest single wait. A signal that arrives just before a wait is handled only after it.
_WAIT_S: Final = 0.2
#: Time for an interrupted call to clean up, such as to kill its command.
_CLEANUP_S: Final = 15.0
#: Wakes the thread that waits for the current task: with a function to call, or None at the end.
_inbox: Final[ContextVar[queue.SimpleQueue[Callable[[], None] | None]]] = ContextVar("inbox")


class EventLoop:
    """An event loop in a daemon thread."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        #: Whether the thread is gone. `Thread.is_alive` cannot tell: before Python 3.13, Ctrl-C
        #: during that call marks a running thread as ended.
        self.has_ended = False
        self._thread = threading.Thread(target=self._run_loop, daemon=True, name="prism")
        self._thread.start()
        #: At the end of the program, finalizers run in reverse order. So those that are created
        #: later can still use the loop, for example to delete a sandbox.
        self.stop_at_exit = weakref.finalize(self, self.stop)

    def _run_loop(self) -> None:
        try:
            while True:
                # A callback can raise these, and asyncio then leaves the loop. The caller gets them
                # from its task, and still needs the loop to clean up.
                with suppress(SystemExit, KeyboardInterrupt):
                    self._loop.run_forever()
                    return
        finally:
            self.has_ended = True

    def _can_wait(self) -> bool:
        """Return whether the loop makes progress while the calling thread waits."""
        return not self.has_ended and threading.get_ident() != self._thread.ident

    def _cannot_wait_error(self) -> RuntimeError:
        if self.has_ended:
            return RuntimeError("the program is ending, and cannot use Prism any more")
        return RuntimeError("this callback runs in the thread of Prism, and cannot call Prism")

    def run(self, awaitable: Awaitable[Result]) -> Result:
        """Run an awaitable in the loop, and return its result.

        If a signal handler raises in the caller's thread, such as KeyboardInterrupt, the awaitable
        is cancelled, and this waits until it has cleaned up.

        Raises:
            RuntimeError: The program is ending, or the caller is a callback in the loop's thread.
        """
        if not self._can_wait():
            _discard(awaitable)
            raise self._cannot_wait_error()
        tasks: list[asyncio.Future[Result]] = []
        # A signal handler may raise at any point of this method. Objects that are written in
        # Python, such as an Event, could then keep their lock, and the loop would wait for it.
        inbox: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()

        async def work() -> Result:
            _inbox.set(inbox)
            return await awaitable

        def start() -> None:
            tasks.append(self._loop.create_task(work()))
            tasks[0].add_done_callback(end)

        def end(task: asyncio.Future[Result]) -> None:
            if not task.cancelled():
                task.exception()  # else asyncio would log it if the caller was interrupted
            inbox.put(None)

        def cancel() -> None:
            if not tasks:
                start()
            self._loop.call_soon(tasks[0].cancel)  # not before its first step

        def wait_for_end(timeout_s: float, *, runs_callbacks: bool) -> None:
            deadline_s = time.monotonic() + timeout_s
            while not (tasks and tasks[0].done()) and time.monotonic() < deadline_s:
                with suppress(queue.Empty):
                    callback = inbox.get(timeout=_WAIT_S)
                    if callback is not None and runs_callbacks:
                        callback()

        try:
            self._loop.call_soon_threadsafe(start)
            wait_for_end(math.inf, runs_callbacks=True)
        except BaseException:
            self._loop.call_soon_threadsafe(cancel)
            wait_for_end(_CLEANUP_S, runs_callbacks=False)
            raise
        return tasks[0].result()

    def submit(self, coroutine: Coroutine[Any, Any, Result]) -> Future[Result]:
        """Start a coroutine in the loop. Cancelling the future cancels the coroutine."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def iterate(self, items: AsyncIterator[Result]) -> Iterator[Result]:
        """Yield the items of an asynchronous iterator."""
        # A switch between the threads takes much longer than an item, so take whole batches.
        source: AsyncIterator[Any] = items.batches if isinstance(items, BatchedIterator) else items
        try:
            while True:
                try:
                    received = self.run(source.__anext__())
                except StopAsyncIteration:
                    return
                yield from (received,) if source is items else received
        finally:
            close = getattr(source, "aclose", None)
            # The garbage collector can run this in the loop's thread. Then asyncio closes `items`.
            if close is not None and self._can_wait():
                self.run(close())

    @contextmanager
    def enter(self, manager: AbstractAsyncContextManager[Result]) -> Iterator[Result]:
        """Enter an asynchronous context manager, and leave it in the same task."""
        if not self._can_wait():
            raise self._cannot_wait_error()
        entered: Future[Result] = Future()
        leave = asyncio.Event()

        async def hold() -> None:
            async with manager as value:
                entered.set_result(value)
                await leave.wait()

        holding = asyncio.run_coroutine_threadsafe(hold(), self._loop)
        try:
            futures: tuple[Future[Any], ...] = (entered, holding)
            while not wait(futures, _WAIT_S, FIRST_COMPLETED).done:
                pass
            if not entered.done():
                holding.result()  # raises what entering has raised
            yield entered.result()
        finally:
            self._loop.call_soon_threadsafe(leave.set)
            if not entered.done():
                holding.cancel()
            else:
                while not holding.done() and self._can_wait():
                    wait((holding,), _WAIT_S)
        if holding.done():
            holding.result()

    def stop(self) -> None:
        """Cancel what runs in the loop, and end the thread."""

        async def cancel_all() -> None:
            tasks = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await self._loop.shutdown_asyncgens()

        with suppress(FutureTimeoutError):
            asyncio.run_coroutine_threadsafe(cancel_all(), self._loop).result(_CLEANUP_S)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(_CLEANUP_S)


def _discard(awaitable: Any) -> None:
    """Close a coroutine that will never run. Otherwise Python prints a warning."""
    if hasattr(awaitable, "close"):
        awaitable.close()


_lock = threading.Lock()
_current: EventLoop | None = None


def current() -> EventLoop:
    """Return the event loop that all sync objects of this process share.

    Raises:
        ClientError: This process was forked after its parent had connected.
    """
    global _current
    check_not_forked()
    with _lock:
        if _current is None:
            _current = EventLoop()
        return _current


def _forget() -> None:
    """Reset the state in a forked child process, where the parent's threads do not exist."""
    global _current, _lock
    if _current is not None:
        _current.stop_at_exit.detach()
        _current.has_ended = True
    _current = None
    _lock = threading.Lock()


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_forget)


def run(awaitable: Awaitable[Result]) -> Result:
    """Run an awaitable in the shared event loop, and return its result.

    Raises:
        ClientError: This process was forked after its parent had connected.
    """
    try:
        loop = current()
    except ClientError:
        _discard(awaitable)
        raise
    return loop.run(awaitable)


def wrap_each(wrap: Callable[[Any], Result], call: Callable[[], list[Any]]) -> list[Result]:
    """Return the async objects of a call as sync objects. An error gets such a `result` too."""
    try:
        return [wrap(each) for each in call()]
    except IncompleteListError as error:
        error.result = [wrap(each) for each in error.result]
        raise


def in_calling_thread(function: Callable[[Any], Result]) -> Callable[[Any], Awaitable[Result]]:
    """Wrap a blocking callback of an awaitable, so that the thread that waits in `run` calls it."""

    async def call(argument: Any) -> Result:
        outcome: Future[Result] = Future()

        def work() -> None:
            try:
                outcome.set_result(function(argument))
            except StopIteration as error:  # a future of asyncio refuses it, and would never end
                raise RuntimeError("the callback has raised StopIteration") from error
            except Exception as error:  # noqa: BLE001 - the awaitable gets it
                outcome.set_exception(error)

        _inbox.get().put(work)
        return await asyncio.wrap_future(outcome)

    return call


async def run_from_loop(coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine in the shared event loop, for a caller in another one.

    If the caller is cancelled, the coroutine is cancelled too.
    """
    return await asyncio.wrap_future(current().submit(coroutine))


def iterate(items: Any) -> Iterator[Any]:
    """Yield the items of an asynchronous iterable from the shared event loop."""
    return current().iterate(items.__aiter__())


@contextmanager
def enter(
    manager: AbstractAsyncContextManager[Any], convert: Callable[[Any], Any] = lambda value: value
) -> Iterator[Any]:
    """Enter an asynchronous context manager in the shared event loop.

    Args:
        manager: The context manager.
        convert: Converts the value of the context manager for the caller.
    """
    with current().enter(manager) as value:
        yield convert(value)

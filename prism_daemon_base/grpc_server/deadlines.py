"""Tracks the deadlines of many calls with a single timer."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

#: Minimum time between two checks of the deadlines. Calls that have expired by then end together.
_INTERVAL_S: Final = 0.01
#: With many deadlines, the interval is this time multiplied by their number. A check takes a
#: fraction of the interval, so clients that make calls with short deadlines cannot use up the CPU
#: time.
_INTERVAL_PER_DEADLINE_S: Final = 2e-6

T = TypeVar("T")


class Deadlines:
    """Calls a function for each deadline that has passed.

    Almost all calls end long before their deadline. A timer of the event loop for each of them
    would take a tenth of the CPU time of a busy leader.
    """

    def __init__(self) -> None:
        self._pending: dict[int, tuple[float, Callable[[], None]]] = {}
        self._last_handle = 0
        #: The earliest time at which the next check may run.
        self._next_check_s = 0.0
        self._timer: asyncio.Handle | None = None
        #: When the timer fires. uvloop's handles do not report the time of a timer that is due
        #: immediately.
        self._timer_s = 0.0

    def add(self, time_s: float, on_late: Callable[[], None]) -> int:
        """Call a function at a time of the event loop's clock, or up to 10 ms later.

        With more than 5,000 deadlines, the delay can be longer.

        Returns:
            A handle for `remove`.
        """
        self._last_handle += 1
        self._pending[self._last_handle] = (time_s, on_late)
        if time_s < self._next_check_s:
            time_s = self._next_check_s
        if self._timer is None or time_s < self._timer_s:
            self._set_timer(time_s)
        return self._last_handle

    def remove(self, handle: int) -> None:
        """Cancel the deadline with this handle."""
        self._pending.pop(handle, None)

    async def run(self, time_s: float, work: Awaitable[T]) -> T:
        """Return the result of `work`, as with `asyncio.timeout_at`.

        Raises:
            TimeoutError: The time has passed, and the work was cancelled.
        """
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 -- coroutines run in tasks
        before = task.cancelling()
        is_late = False

        def end() -> None:
            nonlocal is_late
            is_late = True
            task.cancel()

        handle = self.add(time_s, end)
        try:
            return await work
        except asyncio.CancelledError as error:
            if is_late and task.cancelling() <= before + 1:
                raise TimeoutError from error
            raise
        finally:
            self.remove(handle)
            if is_late:
                task.uncancel()

    def close(self) -> None:
        """Cancel all deadlines."""
        self._pending.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _set_timer(self, time_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_s = time_s
        self._timer = asyncio.get_running_loop().call_at(time_s, self._check)

    def _check(self) -> None:
        self._timer = None
        now_s = asyncio.get_running_loop().time()
        expired = [handle for handle, (time_s, _) in self._pending.items() if time_s <= now_s]
        for handle in expired:
            if entry := self._pending.pop(handle, None):
                entry[1]()
        interval_s = max(_INTERVAL_S, len(self._pending) * _INTERVAL_PER_DEADLINE_S)
        self._next_check_s = now_s + interval_s
        if self._pending:
            next_s = min(time_s for time_s, _ in self._pending.values())
            self._set_timer(max(next_s, self._next_check_s))

"""Deadlines of many calls with one timer."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

#: Minimum time between two checks of the deadlines. Calls that have expired by then end together.
_INTERVAL_S: Final = 0.01
#: With many deadlines, the interval is this time multiplied by their number. A check needs a
#: fraction of that, so clients that make calls with short deadlines cannot use up the CPU time.
_INTERVAL_PER_DEADLINE_S: Final = 2e-6

T = TypeVar("T")


class Deadlines:
    """Calls a function for each deadline that has passed.

    Almost all calls end long before their deadline. A timer of the event loop for each of them
    would take a tenth of the CPU time of a busy leader.
    """

    def __init__(self) -> None:
        self._late: dict[int, tuple[float, Callable[[], None]]] = {}
        self._last = 0
        #: No check before this time.
        self._next_check_s = 0.0
        self._timer: asyncio.Handle | None = None
        #: When the timer fires. uvloop's handles do not report the time of a timer that is due
        #: immediately.
        self._timer_s = 0.0

    def add(self, time_s: float, on_late: Callable[[], None]) -> int:
        """Call a function after a time of the event loop's clock, up to 10 ms late.

        With more than 5,000 deadlines it can be later.

        Returns:
            A handle for `remove`.
        """
        self._last += 1
        self._late[self._last] = (time_s, on_late)
        if time_s < self._next_check_s:
            time_s = self._next_check_s
        if self._timer is None or time_s < self._timer_s:
            self._set_timer(time_s)
        return self._last

    def remove(self, number: int) -> None:
        """Forget a deadline."""
        self._late.pop(number, None)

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

        number = self.add(time_s, end)
        try:
            return await work
        except asyncio.CancelledError as error:
            if is_late and task.uncancel() <= before:
                raise TimeoutError from error
            raise
        finally:
            self.remove(number)

    def close(self) -> None:
        """Forget all deadlines."""
        self._late.clear()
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
        late = [number for number, (time_s, _) in self._late.items() if time_s <= now_s]
        for number in late:
            if found := self._late.pop(number, None):
                found[1]()
        interval_s = max(_INTERVAL_S, len(self._late) * _INTERVAL_PER_DEADLINE_S)
        self._next_check_s = now_s + interval_s
        if self._late:
            next_s = min(time_s for time_s, _ in self._late.values())
            self._set_timer(max(next_s, self._next_check_s))

"""Records when a sandbox was last used, for its idle timeout.

Times are measured with the monotonic clock, so that setting the wall clock neither ends a sandbox
nor keeps it alive. Times from an earlier agent process or from a supervisor are wall clock times.
They are converted to monotonic times of the same age.
"""

import contextlib
import time
from collections.abc import Callable, Iterator


class Activity:
    """The last use of one sandbox. Running execs are not included; `ExecManager` adds them."""

    def __init__(self) -> None:
        #: Monotonic time of the last use. Invariant: it was not in the future when it was set.
        self.last_s = time.monotonic()
        #: The number of calls in progress that run no exec, such as file calls. They count as use.
        self._calls = 0
        #: For each connection to a port, whether the program has sent the latest data.
        self._is_answered: dict[object, bool] = {}

    @property
    def in_call(self) -> bool:
        """Whether a call is in progress."""
        return self._calls > 0

    @property
    def has_connections(self) -> bool:
        """Whether a connection to a port is open."""
        return bool(self._is_answered)

    @property
    def owes_answer(self) -> bool:
        """Whether the client of a connection may wait for an answer of the program."""
        return not all(self._is_answered.values())

    def reset(self, last_used_s: float) -> None:
        """Set the last use to a wall clock time, also if that is earlier than the current value."""
        self.last_s = _monotonic(last_used_s)

    def touch(self) -> None:
        """Set the last use to now."""
        self.last_s = time.monotonic()

    def record_use(self, at_s: float) -> None:
        """Set the last use to a wall clock time, if that is later than the current value.

        A time in the future counts as now, because a compromised supervisor can report any time.
        """
        self.last_s = max(self.last_s, _monotonic(at_s))

    def idle_s(self) -> float:
        """Return the time since the last use."""
        return time.monotonic() - self.last_s

    def last_time_ns(self) -> int:
        """Return the wall clock time of the last use."""
        return time.time_ns() - int(self.idle_s() * 1e9)

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """Count the sandbox as used while the context is open."""
        self._calls += 1
        try:
            yield
        finally:
            self._calls -= 1
            self.touch()

    @contextlib.contextmanager
    def connected(self) -> Iterator[Callable[[bool], None]]:
        """Count a connection to a port while the context is open. Yields its `on_data`."""
        key = object()

        def on_data(is_answer: bool) -> None:
            if key in self._is_answered:
                self._is_answered[key] = is_answer
                self.touch()

        self._is_answered[key] = False
        try:
            yield on_data
        finally:
            if self._is_answered.pop(key, None) is not None:
                self.touch()

    def forget_connections(self) -> None:
        """Stop counting the open connections, so that their end is no use."""
        self._is_answered.clear()


def _monotonic(at_s: float) -> float:
    """Convert a wall clock time to monotonic time. A time in the future becomes now."""
    return time.monotonic() - max(0.0, time.time() - at_s)

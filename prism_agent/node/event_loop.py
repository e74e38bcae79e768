"""The agent's event loop, whose timers do not count the time of a stall."""

import asyncio
import time
from typing import Final

#: The time between two ticks.
_TICK_S: Final = 0.5
#: The clock stops this long after a tick. Timeouts for the answers of others are much longer.
_STEP_MAX_S: Final = 1.5


class AgentLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock stops while the loop stands still.

    Otherwise all timeouts would expire together after a stall, and blame sandboxes and clients
    whose answers the agent has not read yet. So never compare `time` with `time.monotonic`, and
    use the latter for whatever other processes count too, such as a lease.
    """

    def __init__(self) -> None:
        super().__init__()
        #: The total time for which the clock has stopped before the last tick.
        self._stalled_s = 0.0
        #: The monotonic time at which the clock stops, unless a tick comes first.
        self._stop_s = time.monotonic()
        self._tick()

    def time(self) -> float:
        """Return the monotonic time minus all stalls."""
        now_s = time.monotonic()
        return (now_s if now_s < self._stop_s else self._stop_s) - self._stalled_s

    def _tick(self) -> None:
        now_s = time.monotonic()
        self._stalled_s += max(0.0, now_s - self._stop_s)
        self._stop_s = now_s + _STEP_MAX_S
        # Not `call_later`: if the clock stopped before that call, the tick would never be due.
        self.call_at(now_s - self._stalled_s + _TICK_S, self._tick)

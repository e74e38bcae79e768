"""The clock of the driver loop: schedules Raft ticks and detects when the loop is stuck."""

import asyncio
import math
import time
from typing import Final

#: With 20 ticks, the election timeout is 1 s, randomised within [1 s, 2 s).
TICK_S: Final = 0.05
#: A leader that has not ticked for this long has also sent no heartbeat, so the other members may
#: have elected a new one. The old leader then stops serving its agents. Their leases are ten times
#: as long, so they end before the new leader counts the nodes as lost.
_STALL_S: Final = 1.5
#: Time between two checks for such a stall. A check that itself takes more than twice this time
#: does not count.
_STALL_CHECK_S: Final = 0.25


class TickClock:
    """Wakes the driver loop when a Raft tick is due.

    Args:
        wake: The driver loop waits for this event. Others set it when there is work; the clock
            sets it when a tick is due.
    """

    def __init__(self, wake: asyncio.Event) -> None:
        self._wake = wake
        self._next_tick_s = math.inf
        #: Sets `wake` at the next tick.
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start ticking."""
        self._next_tick_s = time.monotonic() + TICK_S

    async def sleep(self) -> bool:
        """Wait for work or for the next tick.

        Returns:
            False if there was no need to wait: work was pending already, or a tick was due.
        """
        delay_s = self._next_tick_s - time.monotonic()
        if delay_s > 0 and not self._wake.is_set():
            if self._timer is None:
                # Some event loops count in whole milliseconds. Rounding up avoids a wake-up just
                # before the tick, when there is nothing to do yet.
                delay_s = math.ceil(delay_s * 1000) / 1000
                self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timer)
            await self._wake.wait()
            return True
        await asyncio.sleep(0)
        return False

    def _on_timer(self) -> None:
        self._timer = None
        self._wake.set()

    def take_due_ticks(self) -> int:
        """Return how many ticks became due since the last call that returned any."""
        late_s = time.monotonic() - self._next_tick_s
        if late_s < 0:
            return 0
        missed = int(late_s / TICK_S)
        self._next_tick_s += TICK_S + (late_s if missed else 0.0)
        return 1 + missed

    async def wait_for_stall(self) -> float:
        """Wait until the driver loop has been stuck for too long for a leader.

        A pause of the whole process, such as SIGSTOP or a suspended machine, does not count.

        Returns:
            Seconds since the last tick was due.
        """
        while True:
            began_s = time.monotonic()
            await asyncio.sleep(_STALL_CHECK_S)
            now_s = time.monotonic()
            late_s = now_s - self._next_tick_s
            if late_s >= _STALL_S and now_s - began_s <= 2 * _STALL_CHECK_S:
                return late_s

"""Keeps one client from using up what all clients share, or from delaying the others."""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

#: An owner that had no work for this time is not in the middle of a burst.
_QUIET_S: Final = 0.01
#: The rule applies if another owner had work within this time.
_OTHERS_BUSY_S: Final = 0.1
#: Owners that are remembered. Those that were forgotten count as quiet.
_OWNERS_MAX: Final = 1000


def is_within_share(own: int, used: int, limit: int) -> bool:
    """Return whether a client may use one more of something limited.

    It may use as much as it leaves for others: half if it is alone, and less the more others use.

    Args:
        own: What the client uses.
        used: What all clients use, with this one.
        limit: What they may use together.
    """
    return own < limit - used


class SharedSlots:
    """Limits how much work runs at the same time, also for each client as `is_within_share` says.

    Args:
        limit: Work of all clients at the same time. One client alone can have half of it.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        #: The slots that each client uses.
        self._used: Counter[str] = Counter()
        self._changed = asyncio.Condition()

    @asynccontextmanager
    async def turn(self, client: str) -> AsyncIterator[None]:
        """Wait until a client may have one more slot, and use it for the duration of the block."""

        def may_start() -> bool:
            return is_within_share(self._used[client], self._used.total(), self._limit)

        async with self._changed:
            await self._changed.wait_for(may_start)
            self._used[client] += 1
        try:
            yield
        finally:
            self._used[client] -= 1
            self._used += Counter()  # forgets clients without slots
            async with self._changed:
                self._changed.notify_all()


class QuietOwners:
    """Tells whether an owner of work is quiet while others are busy.

    During a burst, requests wait some milliseconds for each other, at several places. This saves
    CPU time. But the single request of another project would only wait (docs/adr/0022).
    """

    def __init__(self) -> None:
        #: When each owner had work last, the latest owner last.
        self._last_s: dict[str, float] = {}
        self._latest: str | None = None
        self._latest_s = -math.inf
        #: When an owner other than the latest one had work last.
        self._other_s = -math.inf

    def record(self, owner: str, now_s: float) -> bool:
        """Record new work of an owner.

        Returns:
            Whether the owner had none shortly before, but another owner had.
        """
        if owner != self._latest:
            self._latest, self._other_s = owner, self._latest_s
        self._latest_s = now_s
        before_s = self._last_s.pop(owner, -math.inf)
        self._last_s[owner] = now_s
        if len(self._last_s) > _OWNERS_MAX:
            del self._last_s[next(iter(self._last_s))]
        return now_s - before_s > _QUIET_S and now_s - self._other_s < _OTHERS_BUSY_S

"""Prevents one client from exhausting shared resources, or from delaying other clients."""

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from cachetools import FIFOCache

#: An owner that had no work for this time is not in the middle of a burst.
_QUIET_S: Final = 0.01
#: Other owners count as busy if one of them had work within this time.
_OTHERS_BUSY_S: Final = 0.1
#: Number of owners to track. An owner that was evicted from the table counts as quiet.
_OWNERS_MAX: Final = 1000


def is_within_share(own: int, used: int, limit: int) -> bool:
    """Return whether a client may use one more unit of a limited resource.

    A client may use as much as remains free: half of the limit if it is alone, and less if other
    clients use some. For example, if others use 40 of 100, the client may use 30.

    Args:
        own: Units that the client uses.
        used: Units that all clients use, including this client.
        limit: Units that all clients may use together.
    """
    return own < limit - used


class SharedSlots:
    """A semaphore that gives each client only its fair share of the slots (see `is_within_share`).

    Args:
        limit: Total number of slots. A single client can use half of them.
        client_limit: A lower limit for each client, so that it takes more clients to use all slots.
    """

    def __init__(self, limit: int, client_limit: float = math.inf) -> None:
        self._limit = limit
        self._client_limit = client_limit
        #: Number of slots that each client uses.
        self._used: dict[str, int] = {}
        #: The queue of each client that must wait. The client whose turn is next comes first.
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}

    @asynccontextmanager
    async def turn(self, client: str, duration_s: float | None = None) -> AsyncIterator[None]:
        """Wait until a client may have one more slot, and use it for the duration of the block.

        A block that takes longer than `duration_s` goes on without its slot.
        """
        loop = asyncio.get_running_loop()
        granted = loop.create_future()
        self._waiting.setdefault(client, deque()).append(granted)
        self._grant(client)
        timer = None
        is_released = False

        def release() -> None:
            nonlocal is_released
            if not is_released:
                is_released = True
                self._release(client)

        try:
            await granted
            if duration_s is not None:
                timer = loop.call_later(duration_s, release)
            yield
        finally:
            if timer is not None:
                timer.cancel()
            if granted.done() and not granted.cancelled():
                release()
            elif granted in (queue := self._waiting.get(client, deque())):
                queue.remove(granted)

    def _release(self, client: str) -> None:
        if own := self._used.pop(client) - 1:
            self._used[client] = own
        for each in list(self._waiting):
            self._grant(each)

    def _grant(self, client: str) -> None:
        """Wake only the tasks that get a slot, because a thousand may be waiting."""
        queue = self._waiting[client]
        while queue:
            own = self._used.get(client, 0)
            used = sum(self._used.values())
            if own >= self._client_limit or not is_within_share(own, used, self._limit):
                return
            if not (granted := queue.popleft()).cancelled():
                granted.set_result(None)
                self._used[client] = own + 1
                self._waiting[client] = self._waiting.pop(client)
        del self._waiting[client]


class QuietOwners:
    """Detects work from an owner that was idle until now, while other owners are busy.

    During a burst, requests are delayed by some milliseconds at several places, so that they can be
    batched. This saves CPU time. But a single request of another project gains nothing from the
    delay, and should skip it.
    """

    def __init__(self) -> None:
        #: When each owner last had work. The entry of the latest owner is outdated.
        self._last_s: FIFOCache[str, float] = FIFOCache(_OWNERS_MAX)
        self._latest: str | None = None
        self._latest_s = -math.inf
        #: The last time at which an owner other than the latest one had work.
        self._other_s = -math.inf

    def record(self, owner: str, now_s: float) -> bool:
        """Record new work of an owner.

        Returns:
            Whether this owner had no recent work, but another owner had.
        """
        before_s = self._latest_s
        if owner != self._latest:
            before_s = self._last_s.get(owner, -math.inf)
            if self._latest is not None:
                self._last_s[self._latest] = self._latest_s
            self._latest = owner
            self._other_s = self._latest_s
        self._latest_s = now_s
        return now_s - before_s > _QUIET_S and now_s - self._other_s < _OTHERS_BUSY_S

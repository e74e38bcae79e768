"""Limits the memory that unauthenticated clients can make the gateway hold."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import ClassVar, Final

from prism_contract.limits import MIB

#: Requests are aborted when the data of all clients exceeds this. So a few clients cannot lock all
#: others out.
_HIGH_WATERMARK_BYTES: Final = 64 * MIB
#: The aborts go on until the total is below this, which leaves room for new requests.
_LOW_WATERMARK_BYTES: Final = 48 * MIB
#: The age at which a request reaches its maximum weight for eviction.
_AGE_MAX_S: Final = 30.0

#: The `receive` functions of the unauthenticated requests whose body has not arrived completely.
awaited_bodies: Final = set[object]()


class RequestBufferCounter:
    """Counts the data of one request or WebSocket message that has not arrived completely.

    If all clients together store too much, the gateway aborts the requests that have stored the
    most data for the longest time. Ordinary requests are small, or complete after a moment.

    Args:
        end: Ends the request, because others need the memory.
    """

    _all_bytes: ClassVar[int] = 0
    #: The requests that currently store data.
    _active: ClassVar[set[RequestBufferCounter]] = set()

    def __init__(self, end: Callable[[], None]) -> None:
        self._end = end
        self._bytes = 0
        self._began_s = 0.0
        #: Whether the request must end.
        self.is_evicted = False

    def set(self, size: int) -> bool:
        """Set how many bytes are stored. Returns whether the request must end."""
        self._count(0 if self.is_evicted else size)
        if RequestBufferCounter._all_bytes > _HIGH_WATERMARK_BYTES:
            self._evict()
        return self.is_evicted

    def _count(self, size: int) -> None:
        if size and not self._bytes:
            self._began_s = time.monotonic()
            RequestBufferCounter._active.add(self)
        elif not size:
            RequestBufferCounter._active.discard(self)
        RequestBufferCounter._all_bytes += size - self._bytes
        self._bytes = size

    def _evict(self) -> None:
        now_s = time.monotonic()

        def weigh(each: RequestBufferCounter) -> float:
            return each._bytes * min(now_s - each._began_s, _AGE_MAX_S)

        for each in sorted(RequestBufferCounter._active, key=weigh, reverse=True):
            each.is_evicted = True
            each._count(0)
            if each is not self:
                each._end()
            if RequestBufferCounter._all_bytes <= _LOW_WATERMARK_BYTES:
                return

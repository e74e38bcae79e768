"""Linearizable reads: wait until the leader is confirmed and the state machine is up to date."""

import asyncio
import heapq
import secrets

from prism_contract.errors import StoppingError
from prism_control.raft.core import Core
from prism_control.raft.types import Ready


class ReadBarriers:
    """Reads that wait on this member. One round of heartbeats confirms all of them (thesis §6.4).

    Each read goes through three stages: new, sent to the core under a context number, and confirmed
    at a log index that is not applied yet.
    """

    def __init__(self) -> None:
        #: Reads that are not sent to the core yet.
        self._new: list[asyncio.Future[None]] = []
        #: Context number → the reads sent under it.
        self._requested: dict[int, list[asyncio.Future[None]]] = {}
        #: Heap of (index, order, reads). The reads may proceed once the index is applied.
        self._confirmed: list[tuple[int, int, list[asyncio.Future[None]]]] = []
        self._order = 0
        self._closed = False

    def add(self) -> asyncio.Future[None]:
        """Return a future that is done once all writes acknowledged before this call are applied.

        Raises:
            StoppingError: The member is stopping.
        """
        if self._closed:
            raise _stopping()
        read = asyncio.get_running_loop().create_future()
        self._new.append(read)
        return read

    def request_index(self, core: Core) -> None:
        """Request a read index for the new reads, if a leader is known."""
        if not self._new:
            return
        # Cancelled reads are dropped even without a leader, so that they do not pile up.
        self._new = [read for read in self._new if not read.done()]
        if self._new and core.leader:
            context = secrets.randbits(63)
            self._requested[context] = self._new
            self._new = []
            core.read_index(context)

    def release(self, ready: Ready, applied_index: int) -> None:
        """Complete the reads whose index is applied, and queue dropped requests again."""
        for context in ready.reads_dropped:
            self._new.extend(self._requested.pop(context, ()))
        for state in ready.reads:
            reads = self._requested.pop(state.context, None)
            if reads:
                self._order += 1
                heapq.heappush(self._confirmed, (state.index, self._order, reads))
        while self._confirmed and self._confirmed[0][0] <= applied_index:
            for read in heapq.heappop(self._confirmed)[2]:
                if not read.done():
                    read.set_result(None)

    def close(self) -> None:
        """Fail all waiting reads, and all later ones."""
        self._closed = True
        waiting = [
            self._new,
            *self._requested.values(),
            *(reads for _, _, reads in self._confirmed),
        ]
        for read in (read for reads in waiting for read in reads):
            if not read.done():
                read.set_exception(_stopping())


def _stopping() -> StoppingError:
    return StoppingError("this control node is stopping; use another one", retry_after_s=0.5)

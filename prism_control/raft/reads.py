"""Linearizable reads without a log entry (ReadIndex, thesis 6.4).

The leader records its commit index, confirms its leadership with one round of heartbeats, and then
releases all reads that were waiting for that round. Rounds are numbered. A reply to round n also
confirms all earlier rounds, so the last confirmed round is computed like the commit index, and a
heartbeat that is replaced by a newer one on a slow link does no harm. There are no lease reads,
because they would need a bound on clock drift.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from prism_control.raft.types import MemberId


class PendingRead(NamedTuple):
    """A read, and the member that requested it."""

    requester: MemberId
    context: int


class _Round(NamedTuple):
    number: int
    commit: int
    reads: list[PendingRead]


class LeaderReads:
    """Reads that the leader has not confirmed yet. A new leader starts with a new instance."""

    def __init__(self) -> None:
        #: Reads that do not belong to a round yet.
        self._waiting: list[PendingRead] = []
        #: Unconfirmed rounds, with ascending numbers and commit indexes.
        self._rounds: deque[_Round] = deque()
        #: Number of the latest round; 0 before the first one.
        self.number = 0
        #: Number of pending reads, with or without a round.
        self.length = 0

    def add(self, requester: MemberId, context: int) -> None:
        """Add a read to the next round."""
        self._waiting.append(PendingRead(requester, context))
        self.length += 1

    def start_round(self, commit: int) -> bool:
        """Start a round for all reads that have none; return whether there are any.

        Args:
            commit: The commit index. It covers all writes that were acknowledged before these reads
                were requested, provided that an entry of the leader's own term is committed.
        """
        if not self._waiting:
            return False
        self.number += 1
        self._rounds.append(_Round(self.number, commit, self._waiting))
        self._waiting = []
        return True

    def confirm(self, number: int) -> list[tuple[PendingRead, int]]:
        """Remove and return the reads of all rounds up to `number`, each with its read index."""
        released: list[tuple[PendingRead, int]] = []
        while self._rounds and self._rounds[0].number <= number:
            confirmed = self._rounds.popleft()
            released.extend((read, confirmed.commit) for read in confirmed.reads)
        self.length -= len(released)
        return released

    def contexts_of(self, requester: MemberId) -> list[int]:
        """Return the contexts of all pending reads of one member, in the order of arrival."""
        reads = [read for started in self._rounds for read in started.reads] + self._waiting
        return [read.context for read in reads if read.requester == requester]


class ForwardedReads:
    """Reads that a follower has sent to the leader and that are not answered yet."""

    def __init__(self, ticks_max: int) -> None:
        self._ticks_max = ticks_max
        self._tick = 0
        #: The tick at which each read was sent, by context; ascending.
        self._sent_tick: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._sent_tick)

    def add(self, context: int) -> None:
        """Record a read that was sent to the leader."""
        self._sent_tick[context] = self._tick

    def complete(self, context: int) -> bool:
        """Remove a read and return whether it was pending. A repeated answer returns False."""
        return self._sent_tick.pop(context, None) is not None

    def tick(self) -> list[int]:
        """Advance the time; remove and return the reads that have timed out."""
        self._tick += 1
        expired = []
        for context, tick in self._sent_tick.items():
            if self._tick - tick < self._ticks_max:
                break
            expired.append(context)
        for context in expired:
            del self._sent_tick[context]
        return expired

    def drop(self) -> list[int]:
        """Remove and return all reads, because the leader has changed or is unknown."""
        contexts = list(self._sent_tick)
        self._sent_tick.clear()
        return contexts

"""Leadership transfer (thesis 3.10)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from prism_control.raft.types import NO_MEMBER, TransferResult

if TYPE_CHECKING:
    from prism_control.raft.replication import Replication
    from prism_control.raft.types import MemberId


class Transfer:
    """One leadership transfer, from the request until the next leader is known.

    It outlives the leadership of this member, because only the first message of the next leader
    shows whether the transfer succeeded.
    """

    def __init__(self, to: MemberId, term: int, ticks_max: int) -> None:
        #: The member that should become leader.
        self.to = to
        #: The term in which this member leads.
        self._term = term
        #: Proposals are refused during a transfer, so it is aborted after one election timeout.
        self._ticks_left = ticks_max
        #: Whether TimeoutNow was sent. It is sent only once: if the target loses the election, a
        #: repeat would start another election.
        self._was_sent = False

    def take_timeout_now(self, replication: Replication, last_index: int) -> bool:
        """Return True once, when the other member has all entries and should start an election."""
        if self._was_sent or replication.progress[self.to].match < last_index:
            return False
        self._was_sent = True
        return True

    def tick(self) -> TransferResult | None:
        """Advance the time; return the result if the transfer has timed out."""
        self._ticks_left -= 1
        return TransferResult(self.to, succeeded=False) if self._ticks_left <= 0 else None

    def leader_known(self, leader: MemberId, term: int) -> TransferResult | None:
        """Return the result if there is a leader of a later term."""
        if leader == NO_MEMBER or term == self._term:
            return None
        return TransferResult(self.to, succeeded=leader == self.to)

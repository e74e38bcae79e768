"""The election timer and the vote count of a campaign (§5.2, thesis 9.6)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from prism_control.raft.membership import quorum

if TYPE_CHECKING:
    from prism_control.raft.config import RandomSource
    from prism_control.raft.types import Configuration, MemberId

#: Ticks that another member gets to win an election after the leader has crashed. A vote takes two
#: writes to disks.
_CANDIDATE_TICKS: Final = 5


class Election:
    """The election timer and the votes of the current campaign."""

    def __init__(self, random: RandomSource, election_ticks: int) -> None:
        self._random = random
        self._ticks = election_ticks
        #: On a follower or candidate: ticks since the last message from the leader, the last
        #: granted vote, or the start of the campaign. On a leader: ticks since the last quorum
        #: check.
        self.elapsed = 0
        #: Drawn at random from [e, 2e) at each reset, so that two members rarely campaign together.
        self._timeout = 0
        #: Whether the timeout was shortened because the connection to the leader ended and no
        #: message from the leader has arrived since.
        self.is_shortened = False
        #: Replies in the current campaign by voter; empty if there is none. The first reply counts.
        self._votes: dict[MemberId, bool] = {}
        self.reset()

    def reset(self) -> None:
        """End the campaign and restart the timer with a new random timeout."""
        self.elapsed = 0
        self.is_shortened = False
        self._timeout = self._random.randrange(self._ticks, 2 * self._ticks)
        self._votes = {}

    def record_contact(self) -> None:
        """Restart the timer because a message from the leader has arrived."""
        if self.is_shortened:
            self.reset()
        self.elapsed = 0

    def shorten_timeout(self, rank: int) -> None:
        """Shorten the timeout because the connection to the leader ended: it may have crashed.

        Args:
            rank: Position of this member among the remaining voters. The first one does not wait.
                Each further one waits a little longer than the one before, so that they do not
                split the vote.
        """
        ticks = 2 * rank + self._random.randrange(0, 2) if rank else 0
        self._timeout = min(self._timeout, self.elapsed + ticks)
        self.is_shortened = True

    def wait_for_candidate(self) -> None:
        """Extend a shortened timeout, because another member may win the election now."""
        if self.is_shortened:
            self._timeout = self.elapsed + _CANDIDATE_TICKS

    @property
    def is_timed_out(self) -> bool:
        """Whether this member should start an election."""
        return self.elapsed >= self._timeout

    @property
    def is_past_min_timeout(self) -> bool:
        """Whether the minimum election timeout has passed since the last contact (thesis 4.2.3)."""
        return self.elapsed >= self._ticks

    def record_vote(
        self, member: MemberId, granted: bool, configuration: Configuration
    ) -> quorum.VoteResult:
        """Record a reply and return the state of the vote. Only a member's first reply counts."""
        self._votes.setdefault(member, granted)
        return quorum.vote_result(configuration, self._votes)

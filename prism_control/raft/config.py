"""Configuration of a Raft core: identity, timing and limits."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from prism_control.raft.types import MemberId


class RandomSource(Protocol):
    """The part of `random.Random` that the core needs.

    The caller passes it in, so a test can replay a run from a seed.
    """

    def randrange(self, start: int, stop: int, /) -> int:
        """Return an integer N with start <= N < stop."""


@dataclass(frozen=True, slots=True)
class Limits:
    """Bounds on memory and message sizes.

    A single entry may exceed a bound in bytes; otherwise it could never be sent or applied.
    """

    #: Size of the encoded entries in one AppendRequest.
    append_bytes_max: int = 1 << 20
    #: Unanswered AppendRequests to one follower, and the size of their entries.
    inflight_messages_max: int = 64
    inflight_bytes_max: int = 8 << 20
    #: Size of the leader's uncommitted entries. Above this, `propose` raises ProposalDroppedError.
    uncommitted_bytes_max: int = 64 << 20
    #: Size of the encoded entries in one `Ready.committed`. While a driver applies them, it sends
    #: and answers no heartbeats, so they must take a small part of an election timeout.
    committed_bytes_max: int = 256 << 10
    #: A learner that lacks at most this many entries counts as caught up.
    promotion_lag_entries_max: int = 64
    #: Pending reads on one member. Further reads are dropped.
    reads_waiting_max: int = 65536


@dataclass(frozen=True, slots=True)
class CoreConfig:
    """Identity, timing and limits of one member.

    Attributes:
        id: Id of this member; not 0.
        election_ticks: The minimum election timeout e. Each timeout is drawn at random from [e, 2e)
            (§5.2, §9.3).
        heartbeat_ticks: Ticks between two heartbeats of a leader; much smaller than
            `election_ticks`.
        limits: Bounds on memory and message sizes.
        promotes_learners: Whether a leader automatically makes a voter of a learner that has caught
            up. If False, a promotion must be proposed.
        command_version: Highest command version that this member's state machine can apply. The
            member reports it to the leader; the core does not interpret commands.
    """

    id: MemberId
    election_ticks: int = 10
    heartbeat_ticks: int = 1
    limits: Limits = field(default_factory=Limits)
    promotes_learners: bool = True
    command_version: int = 0

    def __post_init__(self) -> None:
        if self.id <= 0:
            raise ValueError(f"member id must be greater than 0, not {self.id}")
        if not 0 < self.heartbeat_ticks < self.election_ticks:
            raise ValueError(
                f"heartbeat_ticks must be above 0 and below election_ticks; they are "
                f"{self.heartbeat_ticks} and {self.election_ticks}"
            )

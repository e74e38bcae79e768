"""Agreement on the first configuration by members that start together.

The members ask each other for their identity. When a member sees exactly the expected number of
members and has the smallest id, it proposes them as the first configuration, under a new cluster
id. Each member accepts durably. When *all* of them have accepted, the proposer starts, and then the
others start.

There can never be two clusters, even if more members than expected find each other:

- A configuration starts only after every member in it has accepted, and its proposer starts first.
- After a member has accepted a proposal, it accepts another one only from the same proposer. By
  making a new proposal, the proposer gives up the earlier one, which it has not started.
- So two configurations that both start cannot share a member; otherwise one proposer would have
  started twice.

If the proposer is lost permanently before it has started, the other members must be restarted with
empty data directories. They contain no data at that point.

This module is pure: the caller sends the requests and stores the accepted configuration.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from prism_control.raft.types import Configuration, Member, MemberId

if TYPE_CHECKING:
    from collections.abc import Iterable


#: Means that the member has not accepted a proposal.
_NOTHING: Final = Configuration()


@dataclass(frozen=True, slots=True)
class PeerView:
    """The status that a member reports about itself.

    Attributes:
        member: Its id, name and addresses.
        cluster_id: Id of its cluster; empty before it has started.
        expected: Its --bootstrap-expect.
        configuration: The first configuration; empty before it has started.
    """

    member: Member
    cluster_id: str
    expected: int
    configuration: Configuration


@dataclass(frozen=True, slots=True)
class Wait:
    """Nothing to do yet. `reason` is a message for the operator."""

    reason: str


@dataclass(frozen=True, slots=True)
class Propose:
    """Ask every other member in `configuration` to accept it."""

    configuration: Configuration


@dataclass(frozen=True, slots=True)
class Start:
    """Start with this configuration, because the proposer has started."""

    cluster_id: str
    configuration: Configuration


@dataclass(frozen=True, slots=True)
class Join:
    """A cluster runs already, and this member is not one of its first members: ask to be added."""


def decide(
    me: Member, expected: int, peers: Iterable[PeerView], accepted: Configuration = _NOTHING
) -> Wait | Propose | Start | Join:
    """Return the next step of a member that has not started.

    Args:
        me: This member.
        expected: Its --bootstrap-expect.
        peers: The latest answers of the other members. An answer of this member itself is ignored.
        accepted: The proposal that this member has durably accepted; without voters if there is
            none.
    """
    others = {peer.member.id: peer for peer in peers if peer.member.id != me.id}
    for _, peer in sorted(others.items()):
        if peer.cluster_id:
            if not accepted.voters:
                return Join()
            if me.id in peer.configuration.ids():
                return Start(peer.cluster_id, peer.configuration)
            return Wait(
                f"{peer.member.name} belongs to cluster {peer.cluster_id}, which was formed "
                f"without this member, and {_already_agreed_message(accepted)}"
            )
    disagreeing = [p.member.name for p in others.values() if p.expected != expected]
    if disagreeing:
        return Wait(
            f"all members must have the same --bootstrap-expect; it is {expected} here, but not on "
            f"{', '.join(sorted(disagreeing))}"
        )
    if len(others) + 1 < expected:
        return Wait(f"found {len(others) + 1} of {expected} members")
    if len(others) + 1 > expected:
        return Wait(
            f"found {len(others) + 1} members, but --bootstrap-expect={expected}; "
            "--join must list exactly the members of the new cluster"
        )
    if me.id > min(others, default=me.id):
        return Wait("waiting for a proposal from the member with the smallest id")
    if accepted.voters and me.id != min(accepted.voters):
        return Wait(_already_agreed_message(accepted))
    members = tuple(sorted((me, *(p.member for p in others.values())), key=lambda m: m.id))
    return Propose(Configuration(voters=tuple(m.id for m in members), members=members))


def refusal_reason(
    me: MemberId,
    expected: int,
    configuration: Configuration,
    proposer: MemberId,
    accepted: Configuration = _NOTHING,
) -> str | None:
    """Return why a member that has not started must refuse a proposal; None if it may accept.

    Args:
        me: This member.
        expected: Its --bootstrap-expect.
        configuration: The proposed configuration.
        proposer: The member that proposes it.
        accepted: The proposal that this member has durably accepted before; without voters if there
            is none.
    """
    if accepted.voters and proposer != min(accepted.voters):
        return _already_agreed_message(accepted)
    if configuration.voters_outgoing or configuration.learners:
        return "the first configuration may contain only voters"
    if me not in configuration.voters:
        return f"the configuration does not contain member {me:016x}"
    if len(configuration.voters) != expected:
        return (
            f"the configuration has {len(configuration.voters)} voters, but this member has "
            f"--bootstrap-expect={expected}"
        )
    if proposer != min(configuration.voters):
        return f"{proposer:016x} is not the member with the smallest id"
    if {m.id for m in configuration.members} != set(configuration.voters):
        return "the configuration lists different members and voters"
    return None


def _already_agreed_message(accepted: Configuration) -> str:
    names = ", ".join(member.name for member in accepted.members)
    return (
        f"this member has already agreed to form a cluster of {names}; if these are not the right "
        "members, start all of them again with empty data directories"
    )

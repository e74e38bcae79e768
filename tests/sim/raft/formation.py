"""Simulates members that form their first cluster with `raft.membership.formation`.

The code around it (`prism_control/node/formation.py`) is imitated step by step: any member may take
its next step at any time, any message may be lost, and any member may crash between two steps. A
crashed member keeps what it has written to its disk.
"""

from __future__ import annotations

import itertools
from dataclasses import dataclass, field
from random import Random

from prism_control.raft.membership import formation
from prism_control.raft.membership.formation import PeerView
from prism_control.raft.types import Configuration, MemberId
from tests.sim.raft.invariants import ViolationError
from tests.sim.raft.options import make_member

Proposal = tuple[str, Configuration]


@dataclass
class StartingMember:
    """A member without a cluster. `accepted` and `started` are on its disk."""

    id: MemberId
    expected: int
    join: tuple[MemberId, ...]
    accepted: Proposal | None = None
    started: Proposal | None = None
    #: Not on disk: the current proposal, and the members that have not accepted it yet.
    proposal: Proposal | None = None
    waiting: list[MemberId] = field(default_factory=list)
    proposals: int = 0

    def view(self) -> PeerView:
        """Return the answer to a Discover request."""
        cluster_id, configuration = self.started or ("", Configuration())
        return PeerView(make_member(self.id), cluster_id, self.expected, configuration)

    @property
    def promised(self) -> Configuration:
        """The configuration that this member has accepted; it has no voters if there is none."""
        return self.accepted[1] if self.accepted else Configuration()

    def accept(self, proposal: Proposal, proposer: MemberId) -> bool:
        """Answer a Form request: return whether the proposal is accepted."""
        if self.started is not None:
            return False
        if formation.refusal_reason(self.id, self.expected, proposal[1], proposer, self.promised):
            return False
        self.accepted = proposal
        return True

    def crash(self) -> None:
        """Forget everything that is not on disk."""
        self.proposal = None
        self.waiting = []


class Formation:
    """Members that start at the same time. The seed decides everything that happens."""

    def __init__(self, seed: int) -> None:
        self._random = random = Random(f"formation {seed}")
        self._expected = random.choice((1, 2, 3, 3, 5))
        # Sometimes there are more members than expected, and their join lists differ.
        extra = random.choice((0, 0, 0, 1, 2)) if self._expected > 1 else 0
        ids = tuple(range(1, self._expected + extra + 1))
        self._is_exact = extra == 0
        self._members = {
            id_: StartingMember(id_, self._expected, self._join_list(ids)) for id_ in ids
        }
        self._loss = random.choice((0.0, 0.1, 0.5))
        self._crashes = random.choice((0.0, 0.05, 0.3))
        self._partitioned: set[MemberId] = set()

    def _join_list(self, ids: tuple[MemberId, ...]) -> tuple[MemberId, ...]:
        if self._is_exact or self._random.random() < 0.5:
            return ids
        return tuple(sorted(self._random.sample(ids, self._expected)))

    def run(self) -> None:
        """Run with faults, and then without.

        Raises:
            ViolationError: Two clusters were formed, or none.
        """
        random = self._random
        for _ in range(random.randrange(10, 200)):
            member = random.choice(list(self._members.values()))
            if random.random() < self._crashes:
                member.crash()
            if random.random() < 0.05:
                self._partitioned = {id_ for id_ in self._members if random.random() < 0.4}
            self._step(member)
        self._partitioned = set()
        self._loss = 0.0
        for _ in range(20 * len(self._members)):
            waiting = [member for member in self._members.values() if member.started is None]
            for member in waiting:
                self._step(member)
        self._check()  # once is enough: a member never leaves a cluster that it has started
        if self._is_exact and any(member.started is None for member in self._members.values()):
            raise ViolationError("liveness: no cluster is formed")

    def _reaches(self, sender: MemberId, receiver: MemberId) -> bool:
        is_blocked = (sender in self._partitioned) != (receiver in self._partitioned)
        return not is_blocked and self._random.random() >= self._loss

    def _step(self, member: StartingMember) -> None:
        if member.started is not None:
            return
        if member.proposal is not None:
            self._continue_proposal(member)
            return
        peers = [
            self._members[id_].view()
            for id_ in member.join
            if self._reaches(member.id, id_) and self._reaches(id_, member.id)
        ]
        decision = formation.decide(make_member(member.id), member.expected, peers, member.promised)
        if isinstance(decision, formation.Start):
            member.started = (decision.cluster_id, decision.configuration)
        elif isinstance(decision, formation.Join):
            # Only first members are simulated. One that asks to join is told its cluster.
            own = (each for each in peers if member.id in each.configuration.ids())
            member.started = next(((each.cluster_id, each.configuration) for each in own), None)
        elif isinstance(decision, formation.Propose):
            self._propose(member, decision.configuration)

    def _propose(self, member: StartingMember, configuration: Configuration) -> None:
        member.proposals += 1
        cluster_id = f"{member.id}.{member.proposals}"
        if member.accepted is not None and member.accepted[1] == configuration:
            cluster_id = member.accepted[0]
        member.accepted = member.proposal = (cluster_id, configuration)
        member.waiting = [id_ for id_ in configuration.voters if id_ != member.id]

    def _continue_proposal(self, member: StartingMember) -> None:
        """Ask one more member to accept the proposal. If all have accepted, start the cluster."""
        proposal = member.proposal
        if proposal is None:
            return
        if member.waiting:
            id_ = member.waiting.pop(0)
            is_delivered = self._reaches(member.id, id_)
            accepted = is_delivered and self._members[id_].accept(proposal, member.id)
            if not (accepted and self._reaches(id_, member.id)):
                member.crash()  # Gives up this attempt.
            return
        member.crash()
        if member.accepted is not None and member.accepted[0] == proposal[0]:
            member.started = proposal

    def _check(self) -> None:
        # Two sets of members that never communicate may form two clusters. If the sets overlap, at
        # most one of the clusters may have a majority.
        working: dict[str, set[MemberId]] = {}
        for member in self._members.values():
            if member.started is None:
                continue
            cluster_id, configuration = member.started
            started = [
                id_
                for id_ in configuration.voters
                if (other := self._members[id_].started) and other[0] == cluster_id
            ]
            if 2 * len(started) > len(configuration.voters):
                working[cluster_id] = set(configuration.voters)
        for one, two in itertools.combinations(working, 2):
            if working[one] & working[two]:
                raise ViolationError(f"two clusters have a majority each: {one} and {two}")

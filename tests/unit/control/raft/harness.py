"""Raft cores without a network: tests deliver, drop or delay each message themselves."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import TypeVar

from prism_control.raft.config import CoreConfig, Limits
from prism_control.raft.core import Core
from prism_control.raft.membership.configuration import bootstrap
from prism_control.raft.types import (
    AppendReply,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Message,
    Ready,
    Role,
    SnapshotMeta,
    VoteReply,
)

THREE = Configuration(voters=(1, 2, 3))
FIVE = Configuration(voters=(1, 2, 3, 4, 5))

M = TypeVar("M")


def entry(index: int, term: int, data: bytes = b"") -> Entry:
    return Entry(index, term, EntryKind.NORMAL, data or b"%d.%d" % (index, term))


def make_core(
    member: int = 1,
    configuration: Configuration = THREE,
    terms: Sequence[int] = (),
    *,
    commit: int = 0,
    limits: Limits | None = None,
) -> Core:
    """Return a core whose log on disk has one entry for each of `terms`, from index 1 on."""
    entries = [entry(index, of_term) for index, of_term in enumerate(terms, 1)]
    return Core(
        CoreConfig(member, limits=limits or Limits()),
        Random(member),
        HardState(max(terms, default=0), 0, commit),
        SnapshotMeta(0, 0, configuration),
        entries,
    )


def handle_ready(core: Core) -> Ready | None:
    """Take one Ready and report it as persisted and applied. Messages are not delivered."""
    ready = core.take_ready()
    if ready is not None:
        core.persisted(ready)
        if ready.snapshot is not None:
            core.applied(ready.snapshot.index)
        if ready.committed:
            core.applied(ready.committed[-1].index)
    core.check()
    return ready


def handle_all(core: Core) -> list[Message]:
    """Process every Ready until there is nothing to do, and return their messages."""
    messages: list[Message] = []
    while (ready := handle_ready(core)) is not None:
        messages += [*ready.messages_now, *ready.messages_after_persist]
    return messages


def sent(messages: Sequence[Message], kind: type[M], receiver: int = 0) -> list[M]:
    """Return the messages of one type; `receiver` 0 means to any member."""
    return [
        message
        for message in messages
        if isinstance(message, kind) and receiver in (0, message.receiver)
    ]


def role_of(core: Core) -> Role:
    """Return the role. mypy would treat a second check of `core.role` as unreachable code."""
    return core.role


def tick_until(core: Core, done: Callable[[], bool], ticks_max: int = 100) -> None:
    for _ in range(ticks_max):
        if done():
            return
        core.tick()
    raise AssertionError(f"the condition was not met within {ticks_max} ticks")


class Cluster:
    """Several cores whose messages can be dropped.

    Messages from and to the members in `disconnected` are dropped, as well as those for which
    `delivers` returns False.
    """

    def __init__(self, cores: Sequence[Core]) -> None:
        self.cores = {core.config.id: core for core in cores}
        self.disconnected: set[int] = set()
        #: Returns whether a message is delivered; replaced by tests.
        self.delivers: Callable[[Message], bool] = lambda message: True
        self.applied: dict[int, list[Entry]] = {member: [] for member in self.cores}
        self.readies: dict[int, list[Ready]] = {member: [] for member in self.cores}

    @classmethod
    def bootstrapped(cls, configuration: Configuration = THREE, *new: int) -> Cluster:
        """Return a new cluster, and `new` members with empty disks that are not part of it yet."""
        state, first = bootstrap(configuration)
        disks = {member: (state, [first]) for member in configuration.ids()}
        disks |= {member: (HardState(), []) for member in new}
        return cls(
            [
                Core(CoreConfig(member), Random(member), state, SnapshotMeta(), entries)
                for member, (state, entries) in disks.items()
            ]
        )

    def deliver_all(self) -> None:
        """Deliver messages until there are none, and until all members know the commit index."""
        announced = False
        while True:
            messages: list[Message] = []
            for member, core in self.cores.items():
                while (ready := handle_ready(core)) is not None:
                    self.readies[member].append(ready)
                    self.applied[member] += ready.committed
                    messages += [*ready.messages_now, *ready.messages_after_persist]
            if not messages:
                if announced:
                    return
                announced = True
                for core in self.cores.values():
                    core.replicate_to_all()
            for message in messages:
                if not self.disconnected & {message.sender, message.receiver} and self.delivers(
                    message
                ):
                    self.cores[message.receiver].step(message)

    def elect(self, member: int) -> Core:
        """Make `member` the leader by advancing only its clock."""
        core = self.cores[member]
        for _ in range(100):
            core.tick()
            self.deliver_all()
            if core.role is Role.LEADER:
                return core
        raise AssertionError(f"{member} is not elected")

    def tick(self, ticks: int = 1) -> None:
        for _ in range(ticks):
            for core in self.cores.values():
                core.tick()
            self.deliver_all()


def led_by_1(configuration: Configuration = THREE, *new: int) -> tuple[Cluster, Core]:
    """Return a cluster whose members all follow member 1, and this leader."""
    cluster = Cluster.bootstrapped(configuration, *new)
    leader = cluster.elect(1)
    cluster.tick(3)
    return cluster, leader


def make_leader(
    terms: tuple[int, ...] = (1,),
    configuration: Configuration = THREE,
    limits: Limits | None = None,
    commit: int = 0,
) -> Core:
    """Return member 1 as the leader of the term after `terms`, with its log on disk."""
    core = make_core(1, configuration, terms, limits=limits, commit=commit)
    tick_until(core, lambda: core.role is Role.PRE_CANDIDATE)
    for pre_vote in (True, False):
        for member in configuration.voters[1:]:
            core.step(VoteReply(member, 1, max(terms) + 1, pre_vote, granted=True))
    assert core.role is Role.LEADER
    handle_ready(core)
    return core


def accept(core: Core, member: int, index: int) -> None:
    core.step(AppendReply(member, core.config.id, core.term, rejected=False, index=index))


def settled_leader(configuration: Configuration = THREE, limits: Limits | None = None) -> Core:
    """Return a leader that has committed an entry of its own term and has nothing to send."""
    leader = make_leader((1,), configuration, limits)
    handle_all(leader)
    for member in configuration.voters[1:]:
        accept(leader, member, 2)
    handle_all(leader)
    return leader

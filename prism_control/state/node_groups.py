"""Node groups, which the cluster makes larger and smaller, and the commands that change them.

See `state.commands` before you change a command, and `state.model` before you change a row.
"""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

from msgspec import Struct

from prism_control.state.nodes import RuntimeRow
from prism_control.state.specs import NO_RESOURCES, Pairs, ResourceAmounts

#: How many notes of a group are kept: about an hour in which its numbers change all the time.
NOTES_MAX: Final = 360


class InstanceCounts(NamedTuple):
    """The numbers of nodes of a group.

    Attributes:
        ready: Nodes that take sandboxes.
        starting: Machines whose agent has not registered yet.
        leaving: Nodes that take no new sandboxes, and machines that stop.
    """

    ready: int
    starting: int
    leaving: int


class GroupNote(Struct, frozen=True, array_like=True, gc=False):
    """The numbers of a node group at some time, and what was decided then.

    Attributes:
        ready, starting, leaving: As in `InstanceCounts`.
        waiting: Sandboxes for which no node of the cluster had room.
        decisions: What was decided and why, such as "2 nodes wanted: sandboxes wait".
    """

    time_ms: int
    ready: int
    starting: int
    leaving: int
    waiting: int
    decisions: tuple[str, ...] = ()

    @property
    def counts(self) -> tuple[int, int, int, int]:
        """All numbers."""
        return self.ready, self.starting, self.leaving, self.waiting


class NodeGroupRow(Struct, frozen=True, array_like=True, gc=False):
    """Equal nodes that a provider starts and stops.

    Attributes:
        provider: Name of the program that starts and stops the nodes.
        options: What the provider needs to know, such as the type of machine.
        start_ms: A machine whose agent does not register in this time is replaced.
        idle_ms: For how long a node must be superfluous before it leaves.
        price: Price of a node per hour, in any unit. The cheapest group that fits is used.
        capacity: What a node offers, learned from the latest ones. Until then, only one is started.
        labels: Its labels, learned from the first one.
        runtimes: The same for its runtimes.
        problem: Why the provider has failed last; empty: it works.
        schedules: When it has more nodes than `nodes_min` (`scaling.schedules`).
        boot_ms: How long the latest machine needed until its agent registered.
        limit: Why it has no more nodes, although sandboxes wait for some; empty: it can grow.
        notes: Its latest changes, oldest first.
        may_lack_machines: The control plane has lost writes. So a machine that has no row may have
            the only copy of something.
    """

    name: str
    provider: str
    nodes_max: int
    nodes_min: int = 0
    options: Pairs = ()
    idle_ms: int = 60_000
    price: int = 0
    create_ms: int = 0
    capacity: ResourceAmounts = NO_RESOURCES
    labels: Pairs = ()
    runtimes: tuple[RuntimeRow, ...] = ()
    problem: str = ""
    start_ms: int = 600_000
    schedules: tuple[str, ...] = ()
    boot_ms: int = 0
    limit: str = ""
    notes: tuple[GroupNote, ...] = ()
    may_lack_machines: bool = False

    @property
    def is_known(self) -> bool:
        """Whether it is known what a node of the group offers."""
        return self.capacity != NO_RESOURCES


class InstanceState(enum.IntEnum):
    """What the cluster wants of a machine. Whether it runs, the provider and its agent know."""

    #: It is to run, and to take sandboxes.
    WANTED = 1
    #: It takes no new sandboxes, and will be stopped when nothing would be lost with it.
    LEAVING = 2
    #: The provider is to stop it.
    STOPPING = 3
    #: The provider will take it away soon. It takes no new sandboxes.
    ENDING = 4


class InstanceRow(Struct, frozen=True, array_like=True, gc=False):
    """A machine of a node group. Its agent registers with the same name.

    Attributes:
        change_ms: Since when it has its state.
        admission: The only one that its certificates may have; empty: it is not known yet.
    """

    name: str
    group: str
    state: InstanceState
    create_ms: int
    change_ms: int = 0
    admission: str = ""


class PutNodeGroup(Struct, frozen=True, array_like=True, gc=False, tag=52):
    """Adds a node group, or changes it. Result: Applied, or Refused (ALREADY_EXISTS, NOT_FOUND).

    Attributes:
        group: Its new row. What was learned from nodes stays.
        is_new: Whether it must not exist yet; otherwise it must.
    """

    group: NodeGroupRow
    is_new: bool


class RemoveNodeGroup(Struct, frozen=True, array_like=True, gc=False, tag=53):
    """Removes a node group without nodes. Result: Applied, or Refused (NOT_FOUND, WRONG_STATE)."""

    name: str


class InstanceChange(Struct, frozen=True, array_like=True, gc=False):
    """The new state of a machine. A name that is not known yet adds one.

    Attributes:
        reason: Why, for operators.
    """

    name: str
    group: str
    state: InstanceState
    reason: str = ""


class ChangeInstances(Struct, frozen=True, array_like=True, gc=False, tag=54):
    """Changes machines of node groups. Result: Applied.

    A machine is not stopped as long as it has a sandbox or the only copy of anything, even if a
    decision came too late.

    Attributes:
        changes: The new states.
        gone: Names of machines that do not exist any more.
        problems: By group: why its provider has failed; empty: it works.
        limits: By group: why it cannot grow, although sandboxes wait for it; empty: it can.
        waiting: How many sandboxes wait for room, to be noted; -1: as before.
        all_known: Names of groups whose providers have only machines with rows.
    """

    changes: tuple[InstanceChange, ...] = ()
    gone: tuple[str, ...] = ()
    problems: Pairs = ()
    limits: Pairs = ()
    waiting: int = -1
    all_known: tuple[str, ...] = ()

"""Node groups, which the cluster scales up and down, and the commands that change them.

Each machine has a row from before its provider hears of it until the provider says that it is gone.
The cluster chooses the names, so a second start by a new leader has no effect. The state machine
refuses to stop a node that has a sandbox, so a late decision does no harm. A provider is a separate
program, so that it can neither block nor crash a control node.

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
    """An entry in the history of a node group: its node counts, and the scaling decisions.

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
        """The counts of nodes, and the count of waiting sandboxes."""
        return self.ready, self.starting, self.leaving, self.waiting


class NodeGroupRow(Struct, frozen=True, array_like=True, gc=False):
    """Equal nodes that a provider starts and stops.

    Attributes:
        provider: Name of the program that starts and stops the nodes.
        options: The settings for the provider, such as the machine type.
        start_ms: A machine whose agent does not register in this time is replaced.
        idle_ms: How long a node must be unneeded before it is removed.
        price: Price of a node per hour, in any unit. The cheapest group that fits is used.
        capacity: The resources of one node, learned from the latest nodes. While they are unknown,
            only one node is started.
        labels: The labels of a node, learned from the first node.
        runtimes: The runtimes of a node, learned from the first node.
        problem: The provider's last error; empty if the provider works.
        schedules: Times at which the group has more nodes than `nodes_min` (`scaling.schedules`).
        boot_ms: How long the latest machine needed until its agent registered.
        limit: Why the group cannot grow although sandboxes wait; empty if it can grow.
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
        """Whether the capacity of the group's nodes is known."""
        return self.capacity != NO_RESOURCES


class InstanceState(enum.IntEnum):
    """The desired state of a machine. The provider and the machine's agent know the actual one."""

    #: The machine must run and accept sandboxes.
    WANTED = 1
    #: The machine accepts no new sandboxes, and is stopped as soon as no data would be lost.
    LEAVING = 2
    #: The provider must stop the machine.
    STOPPING = 3
    #: The provider will reclaim the machine soon, as with a spot instance. It takes no new
    #: sandboxes.
    ENDING = 4


class InstanceRow(Struct, frozen=True, array_like=True, gc=False):
    """A machine of a node group. Its agent registers with the same name.

    Attributes:
        change_ms: When the state has last changed.
        admission: The only admission that its certificates may contain; empty if not known yet.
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
        group: The new row. The values that were learned from nodes are kept.
        is_new: True: the group must not exist yet. False: the group must exist.
    """

    group: NodeGroupRow
    is_new: bool


class RemoveNodeGroup(Struct, frozen=True, array_like=True, gc=False, tag=53):
    """Removes a node group without nodes. Result: Applied, or Refused (NOT_FOUND, WRONG_STATE)."""

    name: str


class InstanceChange(Struct, frozen=True, array_like=True, gc=False):
    """The new state of a machine. An unknown name adds a machine.

    Attributes:
        reason: The reason for the change, as a message for operators.
    """

    name: str
    group: str
    state: InstanceState
    reason: str = ""


class ChangeInstances(Struct, frozen=True, array_like=True, gc=False, tag=54):
    """Changes machines of node groups. Result: Applied.

    A machine is not stopped while it has a sandbox or the only copy of some data, even if the
    decision to stop it was made before that was known.

    Attributes:
        changes: The new states.
        gone: Names of machines that do not exist any more.
        problems: By group: why its provider has failed; empty means that it works.
        limits: By group: why it cannot grow, although sandboxes wait for it; empty means that it
            can.
        waiting: The number of sandboxes that wait for room, for the group's notes; -1 means
            unchanged.
        all_known: Names of the groups in which each machine of the provider has a row.
    """

    changes: tuple[InstanceChange, ...] = ()
    gone: tuple[str, ...] = ()
    problems: Pairs = ()
    limits: Pairs = ()
    waiting: int = -1
    all_known: tuple[str, ...] = ()

"""The steps of one scaling decision of `policy`, on the machines of all node groups. No I/O."""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, MutableSet
from typing import Final, NamedTuple, TypeAlias

from prism_control.scaling.schedules import scheduled_minimum
from prism_control.scheduler.drains import can_move_disks, leaves_surplus_node
from prism_control.scheduler.logs import LogPlanner
from prism_control.scheduler.pending import Diagnosis
from prism_control.scheduler.placement import Uniform
from prism_control.scheduler.views import (
    NodeView,
    Shape,
    shape_of,
    shape_of_stopped,
    shape_of_waiting,
    view_of_group,
)
from prism_control.state.machine import Machine
from prism_control.state.model import NODE_DRAINED, NODE_GROUP_CANNOT_GROW, SandboxRow, SandboxState
from prism_control.state.moves import waits_after_drain
from prism_control.state.node_groups import (
    InstanceChange,
    InstanceRow,
    InstanceState,
    NodeGroupRow,
)
from prism_control.state.nodes import NodeRow, NodeState, offers
from prism_control.state.specs import ResourceAmounts
from prism_daemon_base.capabilities import Capability

#: Sandboxes wait for a starting machine for this time, or for three times as long as the last
#: machine needed.
_BOOT_WAIT_MS: Final = 90_000
#: Saved sandboxes wait this long for a node that has room, if no move to it begins. The node may be
#: short of disk space or memory, or its moves may fail.
_MOVE_WAIT_MS: Final = 30_000
#: Machines in these states count towards the maximum size of a group.
_RUNNING: Final = (InstanceState.WANTED, InstanceState.LEAVING)
#: Sandboxes in these states need room on another node if they must leave their own.
_HAS_PROCESSES: Final = frozenset(
    (SandboxState.SCHEDULED, SandboxState.STARTING, SandboxState.READY, SandboxState.PAUSED)
)
#: By the shape of saved sandboxes and the id of a node: since when the node has had room for them
#: without receiving a move.
Unmoved: TypeAlias = dict[tuple[Shape, str], int]


class Amounts(NamedTuple):
    """Amounts of CPU, memory, disk and slots, with arithmetic."""

    cpu: int = 0
    memory: int = 0
    disk: int = 0
    slots: int = 0

    def plus(self, other: Amounts) -> Amounts:
        """Return the sums."""
        return Amounts(*(a + b for a, b in zip(self, other, strict=True)))

    def minus(self, other: Amounts) -> Amounts:
        """Return the differences, which can be negative."""
        return Amounts(*(a - b for a, b in zip(self, other, strict=True)))

    def covers(self, other: Amounts) -> bool:
        """Return whether no amount is less than that of `other`."""
        return all(a >= b for a, b in zip(self, other, strict=True))


def _to_amounts(amounts: ResourceAmounts) -> Amounts:
    return Amounts(amounts.cpu_millicores, amounts.memory_bytes, amounts.disk_bytes, amounts.slots)


def _free(view: NodeView) -> Amounts:
    free = view.cpu_free, view.memory_free, view.disk_free, view.slots_free
    return Amounts(*(max(0, each) for each in free))


def _count_saved(machine: Machine) -> dict[Shape, Counter[Shape]]:
    """Count the sandboxes that wait on their nodes, and can move: saved ones, or those that leave.

    The outer key is their shape on their own node. The inner key is their shape on another node,
    which includes disk space.
    """
    saved: dict[Shape, Counter[Shape]] = {}
    for row in machine.in_state(SandboxState.QUEUED):
        if row.saved is not None:
            whole = shape_of_stopped(row)
            saved.setdefault(whole._replace(disk_bytes=0, gang=None), Counter())[whole] += 1
        elif _is_on_surplus_node(machine, row):
            saved.setdefault(shape_of_waiting(row), Counter())[shape_of_stopped(row)] += 1
    return saved


def _is_on_surplus_node(machine: Machine, row: SandboxRow) -> bool:
    instance = machine.instance(row.node_name)
    return instance is not None and instance.state is InstanceState.LEAVING


class Fleet:
    """The machines of all groups during one decision."""

    def __init__(
        self,
        machine: Machine,
        now_ms: int,
        uniform: Uniform,
        unavailable: Collection[str],
        delays: Mapping[str, str],
        cost_max: int,
        unmoved: Unmoved,
    ) -> None:
        self._machine = machine
        self._now_ms = now_ms
        self._uniform = uniform
        self._cost_max = cost_max
        self._cost_limit = f"all groups together would cost more than {cost_max} an hour"
        self.groups = {group.name: group for group in machine.node_groups()}
        self.changes: dict[str, InstanceChange] = {}
        #: Names of the nodes whose free room is needed soon: by a gang when its other machines have
        #: started, or by a sandbox when it has moved.
        self._awaited: set[str] = set()
        self._saved = _count_saved(machine)
        self._unmoved_before = unmoved
        self.unmoved: Unmoved = {}
        self._move_targets = {move.target_id for move in machine.moves()}
        #: By group: why it has no more machines, although sandboxes wait for them.
        self.limits: dict[str, str] = {}
        #: The decision for each waiting shape, as a message for users.
        self._outlooks: dict[Shape, Diagnosis] = {}
        #: The decisions by volume name, for the volumes of waiting shapes that have no node yet.
        self._volume_outlooks: dict[str, Diagnosis] = {}
        self._copies = machine.only_copies()
        self._instances = {row.name: row for row in machine.instances()}
        #: The number of machines, by group and state.
        self._counts = Counter((row.group, row.state) for row in self._instances.values())
        #: An empty node of each group whose nodes are known.
        self._empty_nodes = {
            group.name: view_of_group(group) for group in self.groups.values() if group.is_known
        }
        self._cost = sum(self.groups[row.group].price for row in self._instances.values())
        #: The registered nodes that are not LOST, by name.
        self._views = {
            row.name: NodeView(row, machine.allocated(row.id), "")
            for row in machine.nodes()
            if row.state is not NodeState.LOST
        }
        booting = [
            row
            for row in self._instances.values()
            if row.state is InstanceState.WANTED and machine.node(row.name) is None
        ]
        late = Counter(
            row.group for row in booting if self._is_late(row) or self.groups[row.group].problem
        )
        #: Groups that get no new machines: their provider fails, or most of their machines never
        #: register.
        silent = {name for name, count in late.items() if 2 * count > len(self._members(name))}
        self._unavailable = {*unavailable, *silent}
        for name in silent:
            if not self.groups[name].problem:
                self.limits[name] = delays.get(name) or "its machines start, but no node registers"
        #: Machines that are starting, with the resources that they will offer. Sandboxes do not
        #: wait for machines that are late, or whose provider fails.
        self._starting = {
            row.name: view_of_group(self.groups[row.group])
            for row in booting
            if not (row.group in unavailable or self.groups[row.group].problem)
            and not self._is_late(row)
        }

    def _is_late(self, row: InstanceRow) -> bool:
        patience_ms = max(_BOOT_WAIT_MS, 3 * self.groups[row.group].boot_ms)
        return self._now_ms - row.create_ms > patience_ms

    def set(self, row: InstanceRow, state: InstanceState, reason: str) -> None:
        """Change a machine, or add it."""
        known = self._instances.get(row.name)
        if known is not None:
            self._counts[row.group, known.state] -= 1
        self._counts[row.group, state] += 1
        self._instances[row.name] = InstanceRow(row.name, row.group, state, row.create_ms)
        # An empty machine leaves and stops in the same decision; keep the first reason.
        before = self.changes.get(row.name)
        reason = reason if before is None else before.reason
        self.changes[row.name] = InstanceChange(row.name, row.group, state, reason)

    def _members(self, group: str, *states: InstanceState) -> list[InstanceRow]:
        """Return the machines of a group in these states; without states, all of them."""
        states = states or tuple(InstanceState)
        return [
            row for row in self._instances.values() if row.group == group and row.state in states
        ]

    def _count_running(self, group: NodeGroupRow) -> int:
        return sum(self._counts[group.name, state] for state in _RUNNING)

    def _can_reactivate(self, row: InstanceRow) -> bool:
        """Return whether a machine is leaving, is usable, and the group's maximum lets it stay."""
        return (
            row.state is InstanceState.LEAVING
            and self._is_usable(row)
            and self._counts[row.group, InstanceState.WANTED] < self.groups[row.group].nodes_max
        )

    def _is_usable(self, row: InstanceRow) -> bool:
        """Return whether a machine has a node that is neither LOST nor cordoned by an operator."""
        return row.name in self._views and not self._views[row.name].row.awaits_uncordon

    def stop_empty(self) -> None:
        """Stop the machines that are leaving and empty, that never registered, or that are lost."""
        logs = LogPlanner(self._machine)
        for row in list(self._instances.values()):
            view = self._views.get(row.name)
            is_leaving = row.state is not InstanceState.WANTED
            if row.state is InstanceState.STOPPING:
                continue
            if not is_leaving and (view is not None or not self._is_silent(row)):
                continue
            if not self._try_release(row):
                self._keep_for_data(row)
            elif view is None:
                self._starting.pop(row.name, None)
                self.set(
                    row,
                    InstanceState.STOPPING,
                    "not needed" if is_leaving else "the node does not answer",
                )
            elif row.state is InstanceState.LEAVING and self._awaits_check(logs, view):
                continue  # it may have the only good copy of a log
            elif not self._machine.sandboxes_on(view.row.id):
                self.set(row, InstanceState.STOPPING, "no sandboxes are left")

    def _awaits_check(self, logs: LogPlanner, view: NodeView) -> bool:
        """Return whether the other replicas of a leaving node's logs have yet to be read."""
        if view.row.name in self.changes:  # checks begin when this decision is committed
            return any(map(logs.can_check, self._machine.histories.logs.held_by(view.row.id)))
        return logs.count_unchecked(view.row.id) > 0

    def _has_only_copies(self, row: InstanceRow) -> bool:
        node = self._machine.node(row.name)
        return node is not None and bool(self._copies.on(node))

    def _try_release(self, row: InstanceRow) -> bool:
        """Return whether a machine can stop without data loss; then its replicas stop counting."""
        if self._has_only_copies(row):
            return False
        if (node := self._machine.node(row.name)) is not None:
            self._copies.exclude_node(node)
        return True

    def _keep_for_data(self, row: InstanceRow) -> None:
        """Reactivate a machine that must stay for its data; if it is lost, mark it as leaving."""
        if row.name not in self._views:
            if row.state is InstanceState.WANTED:
                self.set(row, InstanceState.LEAVING, "the node does not answer, but it has data")
        elif self._can_reactivate(row):
            self.set(row, InstanceState.WANTED, "it has the only copy of data")

    def _is_silent(self, row: InstanceRow) -> bool:
        node = self._machine.node(row.name)
        seen_ms = row.create_ms if node is None else node.last_seen_ms
        return self._now_ms - seen_ms > self.groups[row.group].start_ms

    def make_room(self, shape: Shape, count: int) -> None:
        """Find room for waiting sandboxes on starting, leaving or new machines."""
        earlier = (self._volume_outlooks.get(name, Diagnosis()) for name in shape.volumes)
        if (first := next((it for it in earlier if it.message), None)) and self._suitable(shape):
            # All sandboxes that use a volume must be on one node.
            self._outlooks[shape] = first
            return
        together = shape.gang is not None and shape.gang.together
        text = self._explain_gang_shortage(shape, count) if together else None
        awaited: list[str] = []
        if text is None:
            unplaced = self._place(shape, max(0, count - self._expect_moves(shape)), awaited)
            texts = [self._describe_wait(awaited[0])] if awaited else []
            if unplaced and (limit := self._describe_limit(shape)):
                texts.append(limit)
            text = ", but not all that wait get one: ".join(texts)
        outlook = Diagnosis(text, reason=NODE_GROUP_CANNOT_GROW if text and not awaited else "")
        self._outlooks[shape] = outlook
        self._volume_outlooks.update(dict.fromkeys(shape.volumes, outlook))

    def _expect_moves(self, shape: Shape) -> int:
        """Allocate the saved sandboxes that can move to a running node, and return their number.

        These sandboxes wait only for their move. Reactivating their old node would cancel the move
        each time.
        """
        count = 0
        for whole, waiting in self._saved.get(shape, Counter()).items():
            remaining = waiting
            for name, view in self._active():
                accepts_moves = name in self._views and offers(view.row, Capability.VOLUMES)
                if (
                    accepts_moves
                    and remaining
                    and _room(view, whole)
                    and not self._is_move_overdue(whole, view)
                ):
                    self._awaited.add(name)
                    remaining -= _fill(view, whole, remaining)
            count += waiting - remaining
        return count

    def _is_move_overdue(self, shape: Shape, target: NodeView) -> bool:
        """Note that saved sandboxes wait for a node. Return whether their move is overdue."""
        if target.row.id in self._move_targets:
            return False
        key = shape, target.row.id
        since_ms = self.unmoved[key] = self._unmoved_before.get(key, self._now_ms)
        return self._now_ms - since_ms >= _MOVE_WAIT_MS

    def outlook(self, shape: Shape) -> Diagnosis:
        """Return the decision for a waiting shape; its message is empty if no group can run it."""
        if shape in self._outlooks:
            return self._outlooks[shape]
        return Diagnosis(
            "waiting until other sandboxes have their nodes" if self._suitable(shape) else ""
        )

    def _describe_wait(self, name: str) -> str:
        group = self.groups[self._instances[name].group]
        if name in self._views:
            return f"waiting for node {name}, which was about to leave"
        duration = f", which takes about {group.boot_ms / 1000:.0f} s" if group.boot_ms else ""
        return f"waiting for a new node of the group {group.name}{duration}"

    def _describe_limit(self, shape: Shape) -> str | None:
        """Return why no more machines start for a shape; None if no group has such machines."""
        for group in sorted(self._suitable(shape), key=lambda each: each.name in self._unavailable):
            why = self._limit(group) or self.limits.get(group.name, "its provider fails")
            return f"the node group {group.name} cannot grow: {why}"
        return None

    def _place(self, shape: Shape, count: int, awaited: list[str]) -> int:
        """Allocate sandboxes, and return the number of those that found no room.

        Args:
            shape: The requirements of each sandbox.
            count: The number of sandboxes.
            awaited: The names of the machines for which the sandboxes wait are appended to this
                list.
        """
        used: set[str] = set()
        if shape.gang is not None and shape.gang.together:
            for name, view in self._active():
                if placed := _fill(view, shape, count):
                    used.add(name)
                    count -= placed
            self._awaited |= used
            awaited += (name for name in self._starting if name in used)
        for name, view in self._starting.items():
            if not count:
                return 0
            if not self.groups[self._instances[name].group].is_known:
                awaited.append(name)
                # Wait for this machine, which will show what the group's nodes can run.
                return 0
            if name not in used and (placed := _fill(view, shape, count)):
                awaited.append(name)
                count -= placed
        for row in list(self._instances.values()):
            if self._can_reactivate(row) and (placed := _fill(self._views[row.name], shape, count)):
                self.set(row, InstanceState.WANTED, "sandboxes wait")
                awaited.append(row.name)
                count -= placed
        limits = {}
        for group in self._cheapest(shape):
            while count and not (limit := self._limit(group)):
                awaited.append(name := self._start(group, "sandboxes wait"))
                if not group.is_known:
                    return 0
                count -= _fill(self._starting[name], shape, count)
            if count and limit:
                limits[group.name] = limit
        if count:
            self.limits.update(limits)
        return count

    def _explain_gang_shortage(self, shape: Shape, count: int) -> str | None:
        """Return why a gang that starts together cannot get room; None if all members get room."""
        views = [view for _, view in self._active()]
        leaving = filter(self._can_reactivate, self._instances.values())
        views += (self._views[row.name] for row in leaving)
        missing = without_cost = count - sum(_room(view, shape) for view in views)
        cost = self._cost
        too_costly = []
        for group in self._cheapest(shape):
            if not group.is_known:
                # The group's first machine will show what its nodes can run.
                return None
            more = allowed = max(0, group.nodes_max - self._count_running(group))
            if group.price and self._cost_max:
                more = min(more, max(0, self._cost_max - cost) // group.price)
            cost += more * group.price
            missing -= more * _room(self._empty_nodes[group.name], shape)
            without_cost -= allowed * _room(self._empty_nodes[group.name], shape)
            if more < allowed:
                too_costly.append(group.name)
        if missing <= 0:
            return None
        if without_cost <= 0:
            self.limits.update(dict.fromkeys(too_costly, self._cost_limit))
            return f"the node group {too_costly[0]} cannot grow enough: {self._cost_limit}"
        groups = self._suitable(shape)
        if not groups or self._is_too_large(shape, count):
            return ""
        if failing := [each.name for each in groups if each.name in self._unavailable]:
            why = self.limits.get(failing[0], "its provider fails")
            return f"the node group {failing[0]} cannot grow: {why}"
        name = groups[0].name
        most = groups[0].nodes_max
        return f"the node group {name} cannot grow enough: it has at most {most} nodes"

    def _is_too_large(self, shape: Shape, count: int) -> bool:
        """Whether sandboxes would not fit even into all machines that the groups may have."""
        if not all(group.is_known for group in self.groups.values()):
            return False
        views = [(view, 1) for name, view in self._views.items() if name not in self._instances]
        views += ((self._empty_nodes[name], each.nodes_max) for name, each in self.groups.items())
        most = 1 if shape.gang is not None and shape.gang.apart else count
        return sum(times * min(most, view.capacity_for(shape)) for view, times in views) < count

    def _suitable(self, shape: Shape) -> list[NodeGroupRow]:
        """Return the groups whose machines can run a shape, as far as that is known."""
        return [
            group
            for group in self.groups.values()
            if not group.is_known or self._empty_nodes[group.name].could_run(shape)
        ]

    def _cheapest(self, shape: Shape) -> list[NodeGroupRow]:
        """Return the groups that can run a shape, ordered by the price per sandbox."""
        ranked = []
        for group in self.groups.values():
            room = self._empty_nodes[group.name].capacity_for(shape) if group.is_known else 1
            if room and group.name not in self._unavailable:
                ranked.append((bool(group.problem), group.price / room, group.name, group))
        return [group for *_, group in sorted(ranked, key=lambda item: item[:3])]

    def _limit(self, group: NodeGroupRow) -> str | None:
        """Return why a group cannot have another machine; None means that it can."""
        if self._count_running(group) >= group.nodes_max:
            most = group.nodes_max
            return f"it has all its {most} nodes" if most else "it must not have nodes"
        if group.price and self._cost_max and self._cost + group.price > self._cost_max:
            return self._cost_limit
        return None

    def _start(self, group: NodeGroupRow, reason: str) -> str:
        """Add a machine, and return its name."""
        name = f"{group.name}-{int(self._uniform() * 16**8):08x}"
        row = InstanceRow(name, group.name, InstanceState.WANTED, self._now_ms)
        self.set(row, InstanceState.WANTED, reason)
        self._cost += group.price
        self._starting[name] = view_of_group(group)
        return name

    def keep_limits(self) -> None:
        """Keep the number of nodes of each group between its minimum and its maximum."""
        for group in self.groups.values():
            wanted = self._members(group.name, InstanceState.WANTED)
            minimum = self.least(group)
            for row in self._members(group.name, InstanceState.LEAVING):
                if len(wanted) < minimum and self._is_usable(row):
                    self.set(row, InstanceState.WANTED, f"the group has at least {minimum} now")
                    wanted.append(row)
            if group.name not in self._unavailable:
                for _ in range(minimum - len(wanted)):
                    if limit := self._limit(group):
                        self.limits[group.name] = limit
                        break
                    self._start(group, f"the group has at least {minimum} now")
            if len(wanted) <= group.nodes_max:
                continue
            wanted.sort(key=lambda row: (self._has_only_copies(row), self._load(row)))
            for row in wanted[: len(wanted) - group.nodes_max]:
                self.set(row, InstanceState.LEAVING, f"the group has at most {group.nodes_max} now")

    def least(self, group: NodeGroupRow) -> int:
        """Return the minimum number of nodes of a group at this time."""
        scheduled = scheduled_minimum(group.schedules, self._now_ms)
        return min(max(group.nodes_min, scheduled), group.nodes_max)

    def _load(self, row: InstanceRow) -> tuple[int, int]:
        """Return a sort key that puts first the machines that will probably be empty soonest."""
        view = self._views.get(row.name)
        return 0 if view is None else view.capacity.slots - view.slots_free, row.create_ms

    def _active(self) -> Iterator[tuple[str, NodeView]]:
        """Yield the nodes that take sandboxes now or soon."""
        for name, view in self._views.items():
            row = self._instances.get(name)
            if view.is_schedulable and (row is None or row.state is InstanceState.WANTED):
                yield name, view
        yield from self._starting.items()

    def needed(self) -> Amounts:
        """Return the resources of all sandboxes, including those that `make_room` has placed."""
        total = Amounts()
        for view in (*self._views.values(), *self._starting.values()):
            free = Amounts(view.cpu_free, view.memory_free, view.disk_free, view.slots_free)
            total = total.plus(_to_amounts(view.capacity).minus(free))
        return total

    def ending(self) -> Amounts:
        """Return the resources that sandboxes use on nodes that will be reclaimed soon."""
        total = Amounts()
        for row in self._instances.values():
            if row.state is InstanceState.ENDING and row.name in self._views:
                total = total.plus(
                    _to_amounts(self._machine.allocated(self._views[row.name].row.id))
                )
        return total

    def moving(self) -> Counter[Shape]:
        """Count the sandboxes that need another node, because theirs is reclaimed or drained.

        Gangs are left out, because the room for a member depends on where the others are.
        """
        rows = [*filter(self._needs_other_node, self._machine.in_state(SandboxState.QUEUED))]
        for row in self._instances.values():
            if row.state is InstanceState.ENDING and row.name in self._views:
                rows += self._leaving_reclaimed(self._views[row.name].row)
        shapes = _count_shapes(rows)
        return Counter({shape: count for shape, count in shapes.items() if shape.gang is None})

    def make_room_to_move(self, shape: Shape, count: int) -> Amounts:
        """Allocate moving sandboxes on nodes that can run them; return the allocated resources.

        The time is short, so this does not try groups whose machines are not known. `make_room`
        does that, as soon as the sandboxes wait.
        """
        unplaced = count
        reason = "others end soon"
        for name, view in self._active():
            if placed := _fill(view, shape, unplaced):
                self._awaited.add(name)
                unplaced -= placed
            if not unplaced:
                break
        for row in list(self._instances.values()) if unplaced else ():
            if self._can_reactivate(row) and (
                placed := _fill(self._views[row.name], shape, unplaced)
            ):
                self.set(row, InstanceState.WANTED, reason)
                self._awaited.add(row.name)
                unplaced -= placed
        for group in self._cheapest(shape) if unplaced else ():
            while unplaced and group.is_known and not self._limit(group):
                unplaced -= _fill(self._starting[self._start(group, reason)], shape, unplaced)
        return Amounts(*((count - unplaced) * each for each in _to_amounts(shape.needs)))

    def _free(self) -> Amounts:
        total = Amounts()
        for _, view in self._active():
            total = total.plus(_free(view))
        return total

    def make_room_ahead(self, more: Amounts, reason: str) -> None:
        """Start as many machines as will be needed soon."""
        missing = more.minus(self._free())
        groups = [
            each
            for each in self.groups.values()
            if each.is_known and each.name not in self._unavailable and not self._limit(each)
        ]
        if max(missing) <= 0 or not groups:
            return
        group = min(groups, key=lambda each: (bool(each.problem), each.price, each.name))
        parts = zip(missing, _to_amounts(group.capacity), strict=True)
        counts = (math.ceil(amount / size) for amount, size in parts if amount > 0 and size > 0)
        for _ in range(min(max(counts, default=0), group.nodes_max)):
            if not self._limit(group):
                self._start(group, reason)

    def superfluous(self, more: Amounts) -> Iterator[InstanceRow]:
        """Yield the machines that can be removed without a shortage of room or a loss of data."""
        free = self._free()
        counts = {name: len(self._members(name, InstanceState.WANTED)) for name in self.groups}
        least = {name: self.least(group) for name, group in self.groups.items()}
        active = dict(self._active())
        rows = [row for row in self._instances.values() if row.name in active]
        scarce: set[Shape] = set()
        for row in sorted(rows, key=self._load):
            view = active[row.name]
            if row.name in self._starting or counts[row.group] <= least[row.group]:
                continue
            if row.name in self._awaited:
                continue
            rest = free.minus(_free(view))
            held = _to_amounts(self._machine.allocated(view.row.id))
            if not rest.covers(held.plus(more)):
                continue
            if self._can_move_sandboxes(view, active.values(), scarce) and self._try_release(row):
                free = rest.minus(held)
                counts[row.group] -= 1
                del active[row.name]
                yield row

    def _can_move_sandboxes(
        self, source: NodeView, views: Collection[NodeView], scarce: MutableSet[Shape]
    ) -> bool:
        """Return whether other nodes can run the sandboxes that a leaving node would interrupt.

        The sums of free resources do not show that: they ignore devices, labels and runtimes.

        Args:
            source: The node that would leave.
            views: The nodes that stay so far.
            scarce: Shapes for which this decision has found too little room. They are not tried
                again, because each attempt visits all nodes. New ones are added.
        """
        shapes = _count_shapes(
            row
            for row in self._machine.sandboxes_on(source.row.id)
            if row.state in _HAS_PROCESSES and leaves_surplus_node(row, source.row)
        )
        if not scarce.isdisjoint(shapes):
            return False
        for shape, count in shapes.items():
            rooms = (_room(view, shape) for view in views if view is not source)
            if not any(total >= count for total in itertools.accumulate(rooms)):
                scarce.add(shape)
                return False
        return True

    def _needs_other_node(self, row: SandboxRow) -> bool:
        """Return whether a queued sandbox can move, and `_expect_moves` does not count it."""
        view = self._views.get(row.node_name)
        if view is None or not waits_after_drain(row) or _is_on_surplus_node(self._machine, row):
            return False
        # Sandboxes that may have to move together move only from a node that is emptied.
        is_tied = row.spec.volumes or row.spec.private
        return can_move_disks(view.row) and (view.row.cordoned or not is_tied)

    def _leaving_reclaimed(self, node: NodeRow) -> Iterator[SandboxRow]:
        """Yield the sandboxes that have run until the end of their node was announced, and move."""
        for row in self._machine.sandboxes_on(node.id):
            was_stopped = row.reason == NODE_DRAINED and row.state is not SandboxState.QUEUED
            has_run = row.state in _HAS_PROCESSES or was_stopped
            if has_run and (row.spec.reschedules or can_move_disks(node)):
                yield row


def _count_shapes(rows: Iterable[SandboxRow]) -> Counter[Shape]:
    """Count sandboxes by what they need on another node."""
    shapes = Counter[Shape]()
    for spec, count in Counter(row.spec for row in rows).items():
        shapes[shape_of(spec)._replace(image="", image_name="", volumes=())] += count
    return shapes


def _room(view: NodeView, shape: Shape) -> int:
    """Return how many sandboxes of a shape a node can take."""
    room = view.room_for(shape) if view.matches(shape) else 0
    return min(room, 1) if shape.gang is not None and shape.gang.apart else room


def _fill(view: NodeView, shape: Shape, count: int) -> int:
    """Allocate as many sandboxes as fit on a node, and return their number."""
    count = min(count, _room(view, shape))
    for _ in range(count):
        view.allocate(shape.needs, 1)
    return count

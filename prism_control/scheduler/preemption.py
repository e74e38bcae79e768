"""Preempts sandboxes when no node has room for a sandbox with a higher priority.

Only sandboxes with a lower priority are preempted: the lowest priority first, and among equals
those that started last, because they lose the least work. A project keeps its share of the cluster:
if another project lacks a resource, the project loses only the amount of that resource that exceeds
its share.

A gang that starts together is preempted as a whole, and only if single sandboxes of its priority do
not free enough. A gang preempts others only if each of its sandboxes gets room.

Until the victims have ended, `claims` reserves their room.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, TypeAlias

from prism_contract.backoff import backoff_delay
from prism_control.scheduler.claims import Claims
from prism_control.scheduler.cluster import ClusterView
from prism_control.scheduler.gangs import GangMembers
from prism_control.scheduler.holds import CapacityHolder
from prism_control.scheduler.pending import PendingSandboxes, ShapeQueue
from prism_control.scheduler.placement import Uniform
from prism_control.scheduler.shares import ProjectShares
from prism_control.scheduler.views import NodeView, Shape
from prism_control.state.commands import Preemption
from prism_control.state.machine import Machine
from prism_control.state.model import (
    SandboxRow,
    gang_of,
    holds_all_resources,
    starts_from_saved_copy,
)
from prism_control.state.specs import ResourceAmounts, needed_resources
from prism_control.state.transitions import Cause, next_state

#: Maximum waiting sandboxes that preempt others in one pass.
PREEMPTIONS_MAX: Final = 200
#: Backoff after a search has found no victims for a shape. It doubles whenever the failed searches
#: have compared as many nodes as the cluster has.
_PREEMPT_RETRY_MS: Final = 1000
#: The backoff stops growing here, so that new victims are still found.
_PREEMPT_RETRY_MS_MAX: Final = 60_000
#: Failed searches in one pass. Each search takes up to some milliseconds, because it compares the
#: sandboxes of many nodes.
_PREEMPT_FAILURES_MAX: Final = 8
#: Pause after a pass that has reached `_PREEMPT_FAILURES_MAX`.
_PREEMPT_PAUSE_MS: Final = 250
#: Nodes that are compared for one sandbox, and whose sandboxes are sorted in one pass.
_NODES_MAX: Final = 32

#: Sandboxes that are preempted together: a single one, or a gang.
_Unit: TypeAlias = tuple[SandboxRow, ...]


class Choice(NamedTuple):
    """A node, and the sandboxes to preempt so that the waiting sandbox fits there."""

    view: NodeView
    victims: tuple[SandboxRow, ...]

    @property
    def cost(self) -> tuple[float, int, int]:
        """The best choice has the least important, then the fewest, then the youngest victims."""
        if not self.victims:
            return float("-inf"), 0, 0
        return self.victims[-1].spec.priority, len(self.victims), -self.victims[0].schedule_ms


class VictimFinder:
    """Chooses the sandboxes to preempt, in one pass of the scheduler.

    Args:
        machine: The replicated state.
        shares: The shares of the projects.
        members: The sandboxes of the gangs.
        uniform: Source of random numbers.
        stuck: Ids of nodes whose earlier victims may never end, so that no claim should rely on
            them. Nodes without such victims are removed from this set.
    """

    def __init__(
        self,
        machine: Machine,
        shares: ProjectShares,
        members: GangMembers,
        uniform: Uniform,
        stuck: set[str],
    ) -> None:
        self._machine = machine
        self._shares = shares
        self._members = members
        self._uniform = uniform
        #: By node: the sandboxes that can be preempted, the lowest priority first.
        self._candidates: dict[str, list[_Unit]] = {}
        #: By gang: its sandboxes that can be preempted, on all nodes.
        self._gangs: dict[str, _Unit] = {}
        #: The victims of this pass and of earlier passes, by id, in the order of their choice.
        self._victims: dict[str, SandboxRow] = {}
        #: The victims, by project.
        self._victims_by_project: dict[str, list[SandboxRow]] = {}
        #: The victims, by node. Claims have already allocated their room.
        self._victims_by_node: dict[str, list[SandboxRow]] = {}
        #: Cached results of `_spare`, by its first argument and then by the other arguments.
        self._spares: dict[str, dict[tuple[str, tuple[str, ...]], list[int]]] = {}
        for row in filter(holds_all_resources, machine.being_preempted()):
            self._add_victim(row)
        stuck.intersection_update(self._victims_by_node)
        self._stuck = stuck
        #: Cached results of `promising_nodes`.
        self._promising: dict[tuple[Shape, int], Sequence[NodeView]] = {}

    def promising_nodes(
        self, cluster: ClusterView, shape: Shape, priority: int
    ) -> Sequence[NodeView]:
        """Return the nodes to search. Only a sample is searched, so hopeless ones are left out."""
        if (shape, priority) not in self._promising:
            nodes = cluster.usable(shape)
            if len(nodes) > _NODES_MAX:
                ids = cluster.nodes_below(priority).union(self._victims_by_node)
                nodes = [view for view in nodes if view.row.id in ids or view.fits(shape)]
            self._promising[shape, priority] = nodes
        return self._promising[shape, priority]

    def choose(
        self, held: ResourceAmounts, priority: int, project: str, nodes: Sequence[NodeView]
    ) -> Choice | None:
        """Return the node where the fewest and least important sandboxes must end.

        Args:
            held: The resources that the waiting sandbox needs.
            priority: The waiting sandbox's priority.
            project: The waiting sandbox's project.
            nodes: The nodes that it can use.
        """
        choices = (self._choice(view, held, priority, project) for view in self._sample(nodes))
        best = min(filter(None, choices), key=lambda choice: choice.cost, default=None)
        for row in best.victims if best is not None else ():
            self._add_victim(row)
        return best

    def choose_all(
        self, queue: ShapeQueue, priority: int, nodes: Sequence[NodeView]
    ) -> list[Choice]:
        """Choose room for each sandbox of a gang. If any finds no room, preempt nothing."""
        shape = queue.shape
        held = queue.held
        victim_count = len(self._victims)
        is_apart = shape.gang is not None and shape.gang.apart
        #: The nodes that can take one more sandbox of the gang.
        views = {view.row.id: view for view in nodes if view.fits(shape)}
        views |= {
            view.row.id: view for view in self._random_subset(nodes, _NODES_MAX + 2 * queue.members)
        }
        #: The cost of each node when it was last examined. All begin with the lowest cost, so that
        #: each is examined.
        heap = sorted((Choice(view, ()).cost, key) for key, view in views.items())
        chosen: list[Choice] = []
        while heap and len(chosen) < queue.members:
            cost, key = heapq.heappop(heap)
            view = views.get(key)
            choice = None if view is None else self._choice(view, held, priority, shape.project)
            if choice is None:
                continue
            if choice.cost > cost:
                heapq.heappush(heap, (choice.cost, key))
                continue
            chosen.append(choice)
            choice.view.allocate(held, 1)
            for row in choice.victims:
                self._add_victim(row)
            if is_apart:
                del views[key]
            for changed in {key, *(row.node_id for row in choice.victims)}:
                heapq.heappush(heap, (Choice(choice.view, ()).cost, changed))
        for choice in chosen:
            choice.view.allocate(held, -1)
        if len(chosen) == queue.members:
            return chosen
        while len(self._victims) > victim_count:
            _, row = self._victims.popitem()
            self._victims_by_node[row.node_id].pop()
            self._victims_by_project[row.project].pop()
        self._spares.clear()
        return []

    def _sample(self, nodes: Sequence[NodeView]) -> Iterable[NodeView]:
        """Return nodes to compare, first those that this pass has examined already."""
        known = [view for view in nodes if view.row.id in self._candidates]
        if len(known) >= _NODES_MAX and any(
            unit[0].id not in self._victims
            for view in known
            for unit in self._units_on(view.row.id)
        ):
            return known
        return self._random_subset(nodes, _NODES_MAX)

    def _random_subset(self, nodes: Sequence[NodeView], count: int) -> Sequence[NodeView]:
        if len(nodes) <= count:
            return nodes
        first = int(self._uniform() * len(nodes))
        return [nodes[(first + offset) % len(nodes)] for offset in range(count)]

    def _choice(
        self, view: NodeView, held: ResourceAmounts, priority: int, project: str
    ) -> Choice | None:
        """Return the victims on a node, the lowest priority first; None if they cannot suffice."""
        if view.shortage or not view.is_schedulable:
            return None
        node_id = view.row.id
        missing = [
            held.cpu_millicores - view.cpu_free,
            held.memory_bytes - view.memory_free,
            held.disk_bytes - max(0, view.disk_free),
            held.slots - view.slots_free,
            *(count - view.devices_free[kind] for kind, count in held.devices),
        ]
        kinds = tuple(kind for kind, _ in held.devices)
        if max(missing) > 0 and node_id in self._stuck:
            return None
        for row in self._victims_by_node.get(node_id, ()):
            missing = _subtract(missing, _freed_by(row, kinds))
        if max(missing) <= 0:
            return Choice(view, ())
        #: The chosen victims, each with the resources that it frees on this node.
        chosen: list[tuple[_Unit, Sequence[int]]] = []
        #: By project: the resources that it can still lose after the chosen victims.
        spare: dict[str, list[int]] = {}
        for unit in self._units_on(node_id):
            first = unit[0]
            if max(missing) <= 0 or first.spec.priority >= priority:
                break
            if first.id in self._victims:
                continue
            freed = _freed_by_all([row for row in unit if row.node_id == node_id], kinds)
            useful = [each for each, need in enumerate(missing) if need > 0 and freed[each] > 0]
            if not useful:
                continue
            if first.project != project:
                remaining = spare.get(first.project) or self._spare(first.project, project, kinds)
                lost = _freed_by_all(unit, kinds)
                if any(lost[each] > remaining[each] for each in useful):
                    continue
                spare[first.project] = _subtract(remaining, lost)
            chosen.append((unit, freed))
            missing = _subtract(missing, freed)
        if max(missing) > 0:
            return None
        for item in chosen[::-1]:
            # A later victim can make an earlier victim unnecessary.
            without = _subtract(missing, [-amount for amount in item[1]])
            if max(without) <= 0:
                chosen.remove(item)
                missing = without
        return Choice(view, tuple(row for unit, _ in chosen for row in unit))

    def _units_on(self, node_id: str) -> list[_Unit]:
        units = self._candidates.get(node_id)
        if units is None:
            rows = filter(_is_preemptible, self._machine.sandboxes_on(node_id))
            by_first_id = {unit[0].id: unit for unit in map(self._unit_of, rows)}
            units = self._candidates[node_id] = sorted(
                by_first_id.values(), key=_least_important_first
            )
        return units

    def _unit_of(self, row: SandboxRow) -> _Unit:
        gang = gang_of(row)
        if not gang:
            return (row,)
        if gang not in self._gangs:
            self._gangs[gang] = tuple(filter(_is_preemptible, self._members.of(gang).values()))
        return self._gangs[gang] or (row,)

    def _spare(self, project: str, other: str, kinds: tuple[str, ...]) -> list[int]:
        """Return the resources that `project` can lose to `other`, in the order of `_freed_by`."""
        known = self._spares.setdefault(project, {})
        if (other, kinds) not in known:
            spare = self._shares.beyond_share(project, other, kinds)
            for row in self._victims_by_project.get(project, ()):
                spare = _subtract(spare, _freed_by(row, kinds))
            known[other, kinds] = spare
        return known[other, kinds]

    def _add_victim(self, row: SandboxRow) -> None:
        self._victims[row.id] = row
        self._victims_by_node.setdefault(row.node_id, []).append(row)
        self._victims_by_project.setdefault(row.project, []).append(row)
        known = self._spares.get(row.project, {})
        for (other, kinds), spare in known.items():
            known[other, kinds] = _subtract(spare, _freed_by(row, kinds))


class Preemptor:
    """Preempts sandboxes of lower priority for the sandboxes for which no node has room.

    Args:
        machine: The replicated state.
        cluster: The scheduler's view of it.
        pending: The sandboxes that wait. Those that get a place move to `claims`.
        claims: The capacity that earlier preemptions are freeing.
        holds: The room that is kept for others.
        uniform: Source of random numbers.
    """

    def __init__(
        self,
        machine: Machine,
        cluster: ClusterView,
        pending: PendingSandboxes,
        claims: Claims,
        holds: CapacityHolder,
        uniform: Uniform,
    ) -> None:
        self._machine = machine
        self._cluster = cluster
        self._pending = pending
        self._claims = claims
        self._holds = holds
        self._uniform = uniform
        #: When to search for victims again.
        self._next_ms = 0

    def next(self, now_ms: int) -> tuple[Preemption, ...]:
        """Return the preemptions of one pass, and claim their places."""
        priorities = self._cluster.priorities
        lowest = min((each for each, count in priorities.items() if count), default=None)
        if lowest is None or now_ms < self._next_ms:
            return ()
        waiting = self._waiting(lowest, now_ms)
        if not waiting:
            return ()
        preemptions: list[Preemption] = []
        failures = 0
        cluster = self._cluster
        finder = VictimFinder(
            self._machine, cluster.shares, cluster.members, self._uniform, self._claims.stuck
        )
        for queue in waiting:
            if failures >= _PREEMPT_FAILURES_MAX:
                self._next_ms = now_ms + _PREEMPT_PAUSE_MS
                break
            while queue.members and len(preemptions) < PREEMPTIONS_MAX:
                entry = self._pending.first_parked(queue)
                row = self._machine.sandbox_by_id(entry[3])
                if -entry[0] <= lowest or row is None or row.displaced_by:
                    # A preempted sandbox does not preempt others, so preemptions cannot cascade.
                    break
                with self._holds.hold(() if self._may_use_held_room(queue) else (row.project,)):
                    choices = self._choose(finder, queue, -entry[0])
                if not choices:
                    failures += 1
                    samples = max(1, math.ceil(len(cluster.nodes) / _NODES_MAX))
                    rounds = queue.preempt_failures // samples
                    delay_ms = backoff_delay(rounds, _PREEMPT_RETRY_MS, _PREEMPT_RETRY_MS_MAX)
                    queue.preempt_ms = now_ms + delay_ms
                    queue.preempt_failures += 1
                    break
                queue.preempt_failures = 0
                preemptions += [self._claim(queue, choice, now_ms) for choice in choices]
        return tuple(preemptions)

    def _may_use_held_room(self, queue: ShapeQueue) -> bool:
        """Whether a shape may count on the room that is held for a turn of its own project.

        A shape that only the hold keeps out needs no victims there, so it would simply take the
        room. That requires a higher priority.
        """
        turn = self._holds.queue
        if turn is None or not turn.members or turn.shape.project != queue.shape.project:
            return False
        first = self._pending.first_parked
        return queue is turn or not queue.blocked_by_hold or first(queue)[0] < first(turn)[0]

    def _choose(self, finder: VictimFinder, queue: ShapeQueue, priority: int) -> list[Choice]:
        """Return a place for the next sandbox of a shape, or for each one of a gang."""
        shape = queue.shape
        nodes = finder.promising_nodes(self._cluster, shape, priority)
        if shape.devices:
            # Only a sample is searched, which could miss the few nodes that have devices.
            nodes = [view for view in nodes if view.capacity.devices]
        if shape.volumes and (claimed := self._claims.nodes_with(shape.volumes)):
            nodes = [view for view in nodes if claimed == {view.row.id}]
        if not queue.is_gang:
            choice = finder.choose(queue.held, priority, shape.project, nodes)
            return [] if choice is None else [choice]
        if shape.volumes and not self._cluster.volumes.nodes_of(shape):
            # The first member would bind the volume, and so all other members, to its node.
            return []
        return finder.choose_all(queue, priority, nodes)

    def _claim(self, queue: ShapeQueue, choice: Choice, now_ms: int) -> Preemption:
        """Give a place to the next sandbox of a shape."""
        entry = self._pending.first_parked(queue)
        node_id = choice.view.row.id
        self._pending.pop_parked(queue)
        self._claims.add(entry, queue.shape, node_id, now_ms)
        if not choice.victims:
            # Without victims, there may be no event that makes the scheduler check this node.
            self._cluster.capacity_freed(choice.view)
        return Preemption(entry[3], entry[2], node_id, tuple(row.id for row in choice.victims))

    def _waiting(self, lowest: int, now_ms: int) -> list[ShapeQueue]:
        """Return the parked shapes above the lowest priority that are due to search for victims."""
        waiting = [
            queue
            for queue in self._pending.shapes()
            if queue.parked
            and queue.preempt_ms <= now_ms
            and queue.shape.private is None
            and (queue.shape.gang is None or queue.is_gang)
            and -self._pending.first_parked(queue)[0] > lowest
        ]
        # Shapes without a failed search come first, so that other shapes cannot starve them.
        return sorted(waiting, key=lambda queue: (queue.preempt_failures > 0, queue.entries[0]))


def _is_preemptible(row: SandboxRow) -> bool:
    return (
        next_state(row.state, Cause.PREEMPT) is not None
        # The sandboxes of a private network need each other.
        and row.spec.private is None
        # The state machine would skip this victim, because a stop would lose its saved memory.
        and not starts_from_saved_copy(row)
    )


def _least_important_first(unit: _Unit) -> tuple[int, int, int, str]:
    return unit[0].spec.priority, len(unit), -unit[0].schedule_ms, unit[0].id


def _subtract(missing: Sequence[int], freed: Sequence[int]) -> list[int]:
    return [needed - amount for needed, amount in zip(missing, freed, strict=True)]


def _freed_by(row: SandboxRow, kinds: Sequence[str]) -> tuple[int, ...]:
    """Return the CPU, memory, disk, slots and devices that preempting a sandbox frees."""
    held = needed_resources(row.spec)
    devices = dict(held.devices)
    amounts = held.cpu_millicores, held.memory_bytes, 0, 1
    return (*amounts, *(devices.get(kind, 0) for kind in kinds))


def _freed_by_all(rows: Sequence[SandboxRow], kinds: Sequence[str]) -> Sequence[int]:
    """Return the sum of `_freed_by`; zeros if there are no rows."""
    if len(rows) == 1:
        return _freed_by(rows[0], kinds)
    amounts = ([0] * (4 + len(kinds)), *(_freed_by(row, kinds) for row in rows))
    return [sum(each) for each in zip(*amounts, strict=True)]

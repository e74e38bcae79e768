"""Frees places for important sandboxes when no node has room for them.

Only sandboxes with a lower priority give way, the least important ones first, and among equals
those that started last, because they lose the least work. A project keeps its share of the cluster:
of the resource that another project lacks, it loses only what it has beyond that share.

Until the others have ended, the place is a *claim*: its capacity is allocated, so that nobody else
gets it and no further sandboxes have to end for the same one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from prism_control.scheduler.cluster import ClusterView
from prism_control.scheduler.holds import Holds
from prism_control.scheduler.pending import PendingSandboxes, ShapeQueue
from prism_control.scheduler.placement import Uniform
from prism_control.scheduler.shares import ProjectShares
from prism_control.scheduler.views import NodeView, QueueEntry, Shape
from prism_control.state.commands import Preemption
from prism_control.state.machine import Machine
from prism_control.state.model import ResourceAmounts, SandboxRow, needed_resources
from prism_control.state.transitions import Cause, next_state

#: Maximum sandboxes in one pass for which others must end.
PREEMPTIONS_MAX: Final = 200
#: If no place is found for a shape, it looks again after this time. The time doubles with each
#: failure, up to the second value.
_PREEMPT_RETRY_MS: Final = 1000
_PREEMPT_RETRY_MS_MAX: Final = 60_000
#: Shapes in one pass for which no place is found. Each takes up to some milliseconds, because the
#: sandboxes of many nodes are compared. If there are more, the next ones have to wait a moment.
_PREEMPT_FAILURES_MAX: Final = 8
_PREEMPT_PAUSE_MS: Final = 250
#: Nodes that are compared for one sandbox, and whose sandboxes are sorted in one pass.
_NODES_MAX: Final = 32
#: After this time, a claim whose place is still not free is given up: its node may be stuck. The
#: others have 30 s to end.
CLAIM_MS_MAX: Final = 60_000


class Claim(NamedTuple):
    """A place that is being freed for a sandbox.

    Attributes:
        entry: Its position in the queue, to restore it if the place does not become free.
    """

    node_id: str
    held: ResourceAmounts
    shape: Shape
    entry: QueueEntry
    until_ms: int


class Claims:
    """All places that are being freed.

    Args:
        nodes: All nodes, by id.
    """

    def __init__(self, nodes: Mapping[str, NodeView]) -> None:
        self._nodes = nodes
        #: By the id of the sandbox that gets the place, oldest first.
        self._claims: dict[str, Claim] = {}
        #: The ids of these sandboxes, by node.
        self._by_node: dict[str, dict[str, None]] = {}

    def __contains__(self, sandbox_id: str) -> bool:
        return sandbox_id in self._claims

    def __len__(self) -> int:
        return len(self._claims)

    def add(self, entry: QueueEntry, shape: Shape, node_id: str, now_ms: int) -> None:
        """Allocate what a sandbox needs on a node that does not have it yet."""
        self._claims[entry[3]] = Claim(node_id, shape.needs, shape, entry, now_ms + CLAIM_MS_MAX)
        self._by_node.setdefault(node_id, {})[entry[3]] = None
        self._nodes[node_id].allocate(shape.needs, 1)

    def drop(self, sandbox_id: str) -> Claim | None:
        """Release a claim; return None if there is none."""
        claim = self._forget(sandbox_id)
        if claim is not None and claim.node_id in self._nodes:
            self._nodes[claim.node_id].allocate(claim.held, -1)
        return claim

    def _forget(self, sandbox_id: str) -> Claim | None:
        claim = self._claims.pop(sandbox_id, None)
        if claim is not None:
            members = self._by_node[claim.node_id]
            del members[sandbox_id]
            if not members:
                del self._by_node[claim.node_id]
        return claim

    def take_free(self, nodes: Iterable[NodeView]) -> list[tuple[str, Claim]]:
        """Remove and return the claims on some nodes whose places are free now.

        What they need stays allocated.
        """
        found: list[tuple[str, Claim]] = []
        for view in nodes:
            members = self._by_node.get(view.row.id)
            if not members or not view.is_schedulable:
                continue
            claims = [(key, self._claims[key]) for key in members]
            for _, claim in claims:
                view.allocate(claim.held, -1)
            free = []
            for item in claims:
                if view.fits(item[1].shape):
                    view.allocate(item[1].held, 1)
                    free.append(item)
            for key, _ in free:
                self._forget(key)
            for key in self._by_node.get(view.row.id, ()):
                view.allocate(self._claims[key].held, 1)
            found += free
        return found

    def take_stale(self, now_ms: int) -> list[Claim]:
        """Release and return the claims on nodes that take no sandboxes, and those that are old."""
        stale = [
            key
            for key, claim in self._claims.items()
            if claim.until_ms <= now_ms
            or claim.node_id not in self._nodes
            or not self._nodes[claim.node_id].is_schedulable
        ]
        return [claim for key in stale if (claim := self.drop(key)) is not None]

    @property
    def next_ms(self) -> int | None:
        """When the oldest claim ends; None if there is none."""
        return next((claim.until_ms for claim in self._claims.values()), None)


class Choice(NamedTuple):
    """A node, and the sandboxes on it whose place another one takes."""

    view: NodeView
    victims: tuple[SandboxRow, ...]


class VictimFinder:
    """Chooses sandboxes that give way, in one pass of the scheduler.

    Args:
        machine: The replicated state.
        shares: The shares of the projects.
        uniform: Source of random numbers.
    """

    def __init__(self, machine: Machine, shares: ProjectShares, uniform: Uniform) -> None:
        self._machine = machine
        self._shares = shares
        self._uniform = uniform
        #: By node: the sandboxes that can give way, least important first.
        self._candidates: dict[str, list[SandboxRow]] = {}
        #: By project: the sandboxes that it loses by this pass and by earlier ones.
        self._lost: dict[str, list[SandboxRow]] = {}
        #: Results of `_spare`, by the project that has it and the other arguments.
        self._spares: dict[str, dict[tuple[str, tuple[str, ...]], list[int]]] = {}
        #: By node: the sandboxes that are ending already. Claims have allocated their places.
        self._ending: dict[str, list[SandboxRow]] = {}
        for row in machine.giving_way():
            self._end(row)

    def choose(
        self, held: ResourceAmounts, priority: int, project: str, nodes: Sequence[NodeView]
    ) -> Choice | None:
        """Return the node where the fewest and least important sandboxes must end.

        Args:
            held: What the waiting sandbox needs.
            priority: Its priority.
            project: Its project.
            nodes: The nodes that it can use.
        """
        best: Choice | None = None
        best_cost = (0, 0, 0)
        for view in self._sample(nodes):
            victims = self._victims(view, held, priority, project)
            if victims:
                cost = victims[-1].spec.priority, len(victims), -victims[0].schedule_ms
                if best is None or cost < best_cost:
                    best, best_cost = Choice(view, tuple(victims)), cost
        if best is not None:
            for row in best.victims:
                self._candidates[best.view.row.id].remove(row)
                self._end(row)
        return best

    def _sample(self, nodes: Sequence[NodeView]) -> Iterable[NodeView]:
        """Return nodes to compare, first those that this pass has examined already."""
        if len(nodes) <= _NODES_MAX:
            return nodes
        known = [view for view in nodes if view.row.id in self._candidates]
        if len(known) >= _NODES_MAX and any(self._candidates[view.row.id] for view in known):
            return known
        first = int(self._uniform() * len(nodes))
        return [nodes[(first + offset) % len(nodes)] for offset in range(_NODES_MAX)]

    def _victims(
        self, view: NodeView, held: ResourceAmounts, priority: int, project: str
    ) -> list[SandboxRow]:
        """Return the sandboxes of a node that must end, least important first; none: it cannot."""
        if view.shortage or not view.is_schedulable:
            return []
        missing = [
            held.cpu_millicores - view.cpu_free,
            held.memory_bytes - view.memory_free,
            held.disk_bytes - view.disk_free,
            held.slots - view.slots_free,
            *(count - view.devices_free[kind] for kind, count in held.devices),
        ]
        kinds = tuple(kind for kind, _ in held.devices)
        for row in self._ending.get(view.row.id, ()):
            missing = _subtract(missing, _freed_by(row, kinds))
        chosen: list[SandboxRow] = []
        #: What other projects can still lose after those that are chosen.
        spare: dict[str, list[int]] = {}
        for row in self._rows_on(view.row.id):
            if max(missing) <= 0 or row.spec.priority >= priority:
                break
            freed = _freed_by(row, kinds)
            useful = [each for each, need in enumerate(missing) if need > 0 and freed[each] > 0]
            if not useful:
                continue
            if row.project != project:
                left = spare.get(row.project) or self._spare(row.project, project, kinds)
                if all(freed[each] > left[each] for each in useful):
                    continue
                spare[row.project] = _subtract(left, freed)
            chosen.append(row)
            missing = _subtract(missing, freed)
        if max(missing) > 0:
            return []
        for row in chosen[::-1]:  # a later one can make an earlier one unnecessary
            without = _subtract(missing, [-amount for amount in _freed_by(row, kinds)])
            if max(without) <= 0:
                chosen.remove(row)
                missing = without
        return chosen

    def _rows_on(self, node_id: str) -> list[SandboxRow]:
        rows = self._candidates.get(node_id)
        if rows is None:
            rows = [row for row in self._machine.sandboxes_on(node_id) if _can_give_way(row)]
            rows.sort(key=_least_important_first)
            self._candidates[node_id] = rows
        return rows

    def _spare(self, project: str, other: str, kinds: tuple[str, ...]) -> list[int]:
        """Return what a project can lose to another one, in the order of `_freed_by`."""
        known = self._spares.setdefault(project, {})
        if (other, kinds) not in known:
            spare = self._shares.beyond_share(project, other, kinds)
            for row in self._lost.get(project, ()):
                spare = _subtract(spare, _freed_by(row, kinds))
            known[other, kinds] = spare
        return known[other, kinds]

    def _end(self, row: SandboxRow) -> None:
        self._ending.setdefault(row.node_id, []).append(row)
        self._lost.setdefault(row.project, []).append(row)
        known = self._spares.get(row.project, {})
        for (other, kinds), spare in known.items():
            known[other, kinds] = _subtract(spare, _freed_by(row, kinds))


class Preemptor:
    """Lets less important sandboxes end for those for which no node has room.

    Args:
        machine: The replicated state.
        cluster: The scheduler's view of it.
        pending: The sandboxes that wait. Those that get a place move to `claims`.
        claims: The places that are being freed.
        holds: The room that is kept for others.
        uniform: Source of random numbers.
    """

    def __init__(
        self,
        machine: Machine,
        cluster: ClusterView,
        pending: PendingSandboxes,
        claims: Claims,
        holds: Holds,
        uniform: Uniform,
    ) -> None:
        self._machine = machine
        self._cluster = cluster
        self._pending = pending
        self._claims = claims
        self._holds = holds
        self._uniform = uniform
        #: When to look again for sandboxes that can give way.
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
        found: list[Preemption] = []
        failures = 0
        finder = VictimFinder(self._machine, self._cluster.shares, self._uniform)
        for queue in waiting:
            if failures >= _PREEMPT_FAILURES_MAX:
                self._next_ms = now_ms + _PREEMPT_PAUSE_MS
                break
            while queue.members and len(found) < PREEMPTIONS_MAX:
                entry = self._pending.first_parked(queue)
                row = self._machine.sandbox_by_id(entry[3])
                if -entry[0] <= lowest or row is None or row.displaced_by:
                    break  # who has lost a place takes none, so that there are no chains
                nodes = self._cluster.usable(queue.shape)
                turn = self._holds.queue
                is_own = turn is not None and turn.shape.project == row.project
                with self._holds.keep(() if is_own else (row.project,)):
                    choice = finder.choose(queue.held, -entry[0], row.project, nodes)
                if choice is None:
                    failures += 1
                    delay_ms = _PREEMPT_RETRY_MS << min(queue.preempt_failures, 10)
                    queue.preempt_ms = now_ms + min(delay_ms, _PREEMPT_RETRY_MS_MAX)
                    queue.preempt_failures += 1
                    break
                queue.preempt_failures = 0
                self._pending.pop_parked(queue)
                node_id = choice.view.row.id
                self._claims.add(entry, queue.shape, node_id, now_ms)
                victims = tuple(row.id for row in choice.victims)
                found.append(Preemption(entry[3], entry[2], node_id, victims))
        return tuple(found)

    def _waiting(self, lowest: int, now_ms: int) -> list[ShapeQueue]:
        """Return the parked shapes that may look for places now, above the lowest priority."""
        waiting = [
            queue
            for queue in self._pending.shapes()
            if queue.parked
            and queue.preempt_ms <= now_ms
            and queue.shape.private is None
            and queue.shape.group is None
            and -self._pending.first_parked(queue)[0] > lowest
        ]
        # First those that have not looked yet, so that nobody can crowd them out.
        return sorted(waiting, key=lambda queue: (queue.preempt_failures > 0, queue.entries[0]))


def _can_give_way(row: SandboxRow) -> bool:
    # The sandboxes of a private network need each other, so one alone would be of no use.
    return next_state(row.state, Cause.PREEMPT) is not None and row.spec.private is None


def _least_important_first(row: SandboxRow) -> tuple[int, int, str]:
    return row.spec.priority, -row.schedule_ms, row.id


def _subtract(missing: Sequence[int], freed: Sequence[int]) -> list[int]:
    return [need - amount for need, amount in zip(missing, freed, strict=True)]


def _freed_by(row: SandboxRow, kinds: Sequence[str]) -> tuple[int, ...]:
    """Return what the end of a sandbox frees: CPU, memory, disk, slots, devices of these kinds."""
    held = needed_resources(row.spec)
    devices = dict(held.devices)
    amounts = held.cpu_millicores, held.memory_bytes, 0, 1
    return (*amounts, *(devices.get(kind, 0) for kind in kinds))

"""Keeps free capacity for sandboxes that are too large for what is free at a time.

In a full cluster, capacity becomes free in small parts. If small sandboxes took each part at once,
a large one would never find room, and a gang that starts together even less. So those that wait
get turns, one after the other, in which the free capacity of some nodes is kept for them.

Kept room is charged to the project that waits, as if its sandboxes ran already. A turn has a
limited time, and no other project can take its room. Between two turns, all that were kept out get
the room (docs/adr/0124).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from prism_control.scheduler.cluster import ClusterView
from prism_control.scheduler.pending import PendingSandboxes, ShapeQueue
from prism_control.scheduler.views import NodeView
from prism_control.state.model import SandboxRow
from prism_control.state.specs import NO_RESOURCES, ResourceAmounts

#: Nodes on which capacity is held at the same time, each for one sandbox. With one node, a project
#: that has less than others would get only what becomes free there.
_NODES_MAX: Final = 16
#: Shapes of one project, and projects, that are considered for a turn. Some shapes need more than
#: any node has, or than the share of their project; these must not hide those of other projects.
_TURN_SHAPES_MAX: Final = 4
_TURN_PROJECTS_MAX: Final = 16
#: After this time without room, sandboxes can get a turn. Those of a project that has less than the
#: others get it at once.
PATIENCE_MS: Final = 10_000
#: The longest turn. If no room was found in this time, those that run may never end. Then the
#: project gets no turn for as long.
TURN_MS: Final = 120_000
#: What the other sandboxes are told. It names nobody, because they may be in another project.
KEPT_MESSAGE: Final = (
    "the free room is kept for a large sandbox or a gang that waits too, for at most "
    f"{TURN_MS // 60_000} minutes"
)


@dataclass(slots=True)
class _Turn:
    """The time in which room is kept for the sandboxes of one shape."""

    queue: ShapeQueue
    until_ms: int
    #: Whether one of the sandboxes has got its room.
    is_served: bool = False
    #: The nodes that will probably have room first, with the number of sandboxes for each.
    places: list[tuple[NodeView, int]] = field(default_factory=list)
    #: By other project: the share up to which room is kept from it. It is fixed when that project
    #: first wants room, so that it cannot end the turn by what it does later.
    limits: dict[str, float] = field(default_factory=dict)

    @property
    def project(self) -> str:
        return self.queue.shape.project


class Holds:
    """Decides whose turn it is, and keeps the room.

    Args:
        cluster: The nodes, and the shares of the projects.
        pending: The sandboxes that wait.
    """

    def __init__(self, cluster: ClusterView, pending: PendingSandboxes) -> None:
        self._cluster = cluster
        self._pending = pending
        self._turn: _Turn | None = None
        #: By project: when its last turn ended, and before which time it gets no other one.
        self._ended_ms: dict[str, int] = {}
        self._rests_until_ms: dict[str, int] = {}

    @property
    def queue(self) -> ShapeQueue | None:
        """The sandboxes whose turn it is; None if no room is kept."""
        return None if self._turn is None else self._turn.queue

    def forget(self, project: str) -> None:
        """Remove a project without sandboxes."""
        self._ended_ms.pop(project, None)
        self._rests_until_ms.pop(project, None)

    def update(self, projects: Collection[str], now_ms: int) -> None:
        """End or begin a turn, before sandboxes of some projects are placed.

        At the end of a turn, the shapes that were kept out become ready.
        """
        turn = self._turn
        if turn is not None and not (now_ms < turn.until_ms and self._plan(turn, projects)):
            self._end(turn, now_ms)
        if self._turn is None and projects:
            self._turn = self._next_turn(projects, now_ms)

    def served(self, projects: Collection[str], now_ms: int) -> None:
        """Record that sandboxes whose turn it is were placed, while some projects want room too."""
        turn = self._turn
        if turn is not None:
            turn.is_served = True
            turn.queue.turn_failed_ms = -1
            turn.limits.clear()
            rivals = {queue.shape.project for queue in self._pending.shapes()}
            if not self._is_poorest(turn.project, rivals):
                self._end(turn, now_ms)
        self.update(projects, now_ms)

    @property
    def count(self) -> int:
        """The number of sandboxes for which room is kept."""
        return 0 if self._turn is None else sum(count for _, count in self._turn.places)

    @contextmanager
    def keep(self, projects: Collection[str]) -> Iterator[None]:
        """Let no sandbox of these projects take the room that is kept, during the block."""
        kept: list[tuple[NodeView, ResourceAmounts]] = []
        turn = self._turn
        if projects and turn is not None and turn.queue.members and self._may_keep(turn, projects):
            kept = [(view, view.free_part(_times(turn.queue.held, n))) for view, n in turn.places]
        for view, held in kept:
            view.allocate(held, 1)
        try:
            yield
        finally:
            for view, held in kept:
                view.allocate(held, -1)
                self._cluster.forget_candidates()

    def kept_from(self, row: SandboxRow, view: NodeView) -> ResourceAmounts:
        """Return what a sandbox must leave on a node, also of room that is not free yet."""
        turn = self._turn
        if turn is None or not turn.queue.members:
            return NO_RESOURCES
        priority = -self._pending.first_parked(turn.queue)[0]
        if row.project == turn.project and row.spec.priority > priority:
            return NO_RESOURCES
        return _times(turn.queue.held, sum(count for each, count in turn.places if each is view))

    def _end(self, turn: _Turn, now_ms: int) -> None:
        self._turn = None
        self._ended_ms[turn.project] = now_ms
        if now_ms >= turn.until_ms and not turn.is_served:
            self._rests_until_ms[turn.project] = turn.until_ms + TURN_MS
            turn.queue.turn_failed_ms = now_ms
        for queue in self._pending.shapes():
            if queue.parked and queue.kept_out:
                self._pending.unpark(queue, capacity_freed=True)

    def _next_turn(self, projects: Collection[str], now_ms: int) -> _Turn | None:
        """Return a turn for the project whose last one is longest ago, if one may have it now."""
        waiting: dict[str, list[ShapeQueue]] = {}
        for queue in self._pending.shapes():
            if queue.kept_out:
                return None  # otherwise turns could follow each other without an end
            shape = queue.shape
            # Capacity that is held for a sandbox without a free device would only be lost.
            if queue.parked and shape.private is None and not (shape.volumes or shape.devices):
                waiting.setdefault(shape.project, []).append(queue)
        order = sorted(
            (self._ended_ms.get(project, -1), self._cluster.shares.share(project), project)
            for project in waiting
            if self._rests_until_ms.get(project, 0) <= now_ms
        )
        for *_, project in order[:_TURN_PROJECTS_MAX]:
            is_poorest = self._is_poorest(project, projects)
            due = [
                queue
                for queue in waiting[project]
                if _is_patient(queue, now_ms) or (is_poorest and not queue.is_gang)
            ]
            due.sort(key=lambda queue: (queue.turn_failed_ms, queue.entries[0]))
            for queue in due[:_TURN_SHAPES_MAX]:
                turn = _Turn(queue, now_ms + TURN_MS)
                if self._plan(turn, projects):
                    return turn
        return None

    def _plan(self, turn: _Turn, projects: Collection[str]) -> bool:
        """Choose the nodes of a turn. Return False if no room may be kept, or none would help."""
        queue = turn.queue
        if not queue.members or not self._may_keep(turn, projects):
            return False
        if queue.shape.returns:
            homes = self._cluster.members.homes(queue.shape)
            turn.places = [(self._cluster.nodes[key], count) for key, count in homes.items()]
            return all(view.is_schedulable for view, _ in turn.places)
        count = queue.members if queue.is_gang else 1
        # More than one only as far as they would be placed before the others if there were room.
        while count < min(queue.members, _NODES_MAX) and self._is_poorest(
            turn.project, projects, _times(queue.held, count + 1)
        ):
            count += 1
        turn.places = _places(self._cluster.usable(queue.shape), queue, count)
        return bool(turn.places)

    def _may_keep(self, turn: _Turn, projects: Collection[str]) -> bool:
        """Whether a project with its kept room has at most its share, or what the others have."""
        shares, queue = self._cluster.shares, turn.queue
        others = [project for project in projects if project != turn.project]
        if new := [project for project in others if project not in turn.limits]:
            fair = shares.fair_share({turn.project, *others})
            turn.limits.update((project, max(fair, shares.share(project))) for project in new)
        limit = min((turn.limits[project] for project in others), default=math.inf)
        needed = _times(queue.held, queue.members if queue.is_gang else 1)
        return shares.share(turn.project, needed) <= limit

    def _is_poorest(
        self, project: str, rivals: Collection[str], more: ResourceAmounts | None = None
    ) -> bool:
        """Whether there are other projects among the rivals, and a project has less than each."""
        shares = self._cluster.shares
        lowest = min((shares.share(each) for each in rivals if each != project), default=0.0)
        return shares.share(project, more) < lowest


def _is_patient(queue: ShapeQueue, now_ms: int) -> bool:
    return queue.waits_since_ms is not None and now_ms - queue.waits_since_ms >= PATIENCE_MS


def _places(nodes: Sequence[NodeView], queue: ShapeQueue, count: int) -> list[tuple[NodeView, int]]:
    """Return the nodes that will probably have room first, with their parts of some sandboxes."""
    candidates = [view for view in nodes if view.could_run(queue.shape)]
    candidates.sort(key=lambda view: (_progress(view, queue.held), view.row.id), reverse=True)
    gang = queue.shape.gang
    has_many = queue.is_gang and gang is not None and not gang.apart
    found = []
    for view in candidates:
        if not count:
            break
        here = min(count, view.capacity_for(queue.shape)) if has_many else 1
        found.append((view, here))
        count -= here
    return [] if queue.is_gang and count else found  # not even the empty nodes have enough


def _times(need: ResourceAmounts, count: int) -> ResourceAmounts:
    return ResourceAmounts(
        count * need.cpu_millicores,
        count * need.memory_bytes,
        count * need.disk_bytes,
        count * need.slots,
    )


def _progress(view: NodeView, need: ResourceAmounts) -> float:
    """Return which part of a sandbox a node has room for: 0 to 1."""
    return min(
        1.0,
        view.cpu_free / (need.cpu_millicores or 1),
        view.memory_free / (need.memory_bytes or 1),
        view.disk_free / (need.disk_bytes or 1),
        view.slots_free,
    )

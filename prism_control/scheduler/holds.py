"""Holds free capacity for large sandboxes and gangs, so that small ones do not starve them.

In a full cluster, capacity becomes free in small parts. If small sandboxes took each part at once,
a large sandbox or a gang would never find room. So the waiting shapes get *turns*, one after the
other. During a turn, the free capacity of some nodes is held for that shape.

Held capacity counts towards the share of the waiting project, as if its sandboxes were running
already. A turn has a time limit, and no other project can take its capacity. Between two turns, all
blocked sandboxes can use the capacity.

Turns are only in the leader's memory. A start, a resume, an update and a move know their node, so
the leader writes into their command how much is held there, and the state machine leaves that free.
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

#: Maximum number of nodes on which capacity is held at the same time, each for one sandbox. With
#: only one node, a project with a low share would get only the capacity that becomes free there.
_NODES_MAX: Final = 16
#: Shapes of one project that are considered for a turn. Some shapes exceed every node's capacity or
#: their project's share; such shapes must not prevent other projects from getting a turn.
_TURN_SHAPES_MAX: Final = 4
#: Projects that are considered for a turn, which bounds the time of the search.
_TURN_PROJECTS_MAX: Final = 16
#: Sandboxes can get a turn after they have waited for this time. If their project has a lower share
#: than the others, they get it at once.
MIN_WAIT_MS: Final = 10_000
#: Maximum duration of a turn. If no room was found in this time, the running sandboxes may never
#: end. The project then gets no turn for the same time.
TURN_MS: Final = 120_000
#: The message for sandboxes that a hold blocks. It names no sandbox, because the sandbox that has
#: the turn may be in another project.
CAPACITY_HELD_MESSAGE: Final = (
    "free capacity is held for another waiting sandbox or gang, for at most "
    f"{TURN_MS // 60_000} minutes"
)


@dataclass(slots=True)
class _Turn:
    """A period in which capacity is held for the sandboxes of one shape."""

    queue: ShapeQueue
    until_ms: int
    #: Whether one of the sandboxes was placed during this turn.
    is_served: bool = False
    #: The nodes that will probably have room first, with the number of sandboxes for each.
    places: list[tuple[NodeView, int]] = field(default_factory=list)
    #: For each competing project: the maximum share, including held capacity, at which the waiting
    #: project may still block that project. The limit is fixed when the other project first needs
    #: room, so that the other project cannot end the turn by changing its own share later.
    limits: dict[str, float] = field(default_factory=dict)

    @property
    def project(self) -> str:
        return self.queue.shape.project


class CapacityHolder:
    """Chooses the shape that gets the next turn, and holds capacity for it.

    Args:
        cluster: The nodes, and the shares of the projects.
        pending: The sandboxes that wait.
    """

    def __init__(self, cluster: ClusterView, pending: PendingSandboxes) -> None:
        self._cluster = cluster
        self._pending = pending
        self._turn: _Turn | None = None
        #: By project: when its last turn ended, and the earliest time of its next turn.
        self._ended_ms: dict[str, int] = {}
        self._cooldown_until_ms: dict[str, int] = {}

    @property
    def queue(self) -> ShapeQueue | None:
        """The sandboxes whose turn it is; None if no capacity is held."""
        return None if self._turn is None else self._turn.queue

    def forget(self, project: str) -> None:
        """Remove a project without sandboxes."""
        self._ended_ms.pop(project, None)
        self._cooldown_until_ms.pop(project, None)

    def update(self, projects: Collection[str], now_ms: int) -> None:
        """End or begin a turn, before sandboxes of some projects are placed.

        At the end of a turn, the shapes that the hold blocked become ready.
        """
        turn = self._turn
        if turn is not None and not (now_ms < turn.until_ms and self._plan(turn, projects)):
            self._end(turn, now_ms)
        if self._turn is None and projects:
            self._turn = self._next_turn(projects, now_ms)

    def record_placement(self, projects: Collection[str], now_ms: int) -> None:
        """Record that sandboxes of the turn were placed.

        `projects` are the projects that also need room.
        """
        turn = self._turn
        if turn is not None:
            turn.is_served = True
            turn.queue.turn_failed_ms = -1
            turn.limits.clear()
            rivals = {queue.shape.project for queue in self._pending.shapes()}
            if not self._has_lowest_share(turn.project, rivals):
                self._end(turn, now_ms)
        self.update(projects, now_ms)

    @property
    def count(self) -> int:
        """The number of sandboxes for which capacity is held."""
        return 0 if self._turn is None else sum(count for _, count in self._turn.places)

    @contextmanager
    def hold(self, projects: Collection[str]) -> Iterator[None]:
        """During the block, prevent sandboxes of these projects from taking the held room."""
        holds: list[tuple[NodeView, ResourceAmounts]] = []
        turn = self._turn
        if projects and turn is not None and turn.queue.members and self._may_hold(turn, projects):
            holds = [
                (view, view.free_part(_multiply(turn.queue.held, n))) for view, n in turn.places
            ]
        for view, held in holds:
            view.allocate(held, 1)
        try:
            yield
        finally:
            for view, held in holds:
                view.allocate(held, -1)
                self._cluster.forget_candidates()

    def held_against(self, row: SandboxRow, view: NodeView) -> ResourceAmounts:
        """Return the resources on a node that a sandbox must not take, even if they are free."""
        turn = self._turn
        if turn is None or not turn.queue.members:
            return NO_RESOURCES
        priority = -self._pending.first_parked(turn.queue)[0]
        if row.project == turn.project and row.spec.priority > priority:
            return NO_RESOURCES
        return _multiply(turn.queue.held, sum(count for each, count in turn.places if each is view))

    def _end(self, turn: _Turn, now_ms: int) -> None:
        self._turn = None
        self._ended_ms[turn.project] = now_ms
        if now_ms >= turn.until_ms and not turn.is_served:
            self._cooldown_until_ms[turn.project] = turn.until_ms + TURN_MS
            turn.queue.turn_failed_ms = now_ms
        for queue in self._pending.shapes():
            if queue.parked and queue.blocked_by_hold:
                self._pending.unpark(queue, capacity_freed=True)

    def _next_turn(self, projects: Collection[str], now_ms: int) -> _Turn | None:
        """Return a turn for the eligible project whose last turn is the oldest, or None."""
        waiting: dict[str, list[ShapeQueue]] = {}
        for queue in self._pending.shapes():
            if queue.blocked_by_hold:
                # Otherwise turns could follow each other forever, and starve this shape.
                return None
            shape = queue.shape
            # Holding capacity for a sandbox that waits for a device would waste the capacity.
            if queue.parked and shape.private is None and not (shape.volumes or shape.devices):
                waiting.setdefault(shape.project, []).append(queue)
        order = sorted(
            (self._ended_ms.get(project, -1), self._cluster.shares.share(project), project)
            for project in waiting
            if self._cooldown_until_ms.get(project, 0) <= now_ms
        )
        for *_, project in order[:_TURN_PROJECTS_MAX]:
            has_lowest_share = self._has_lowest_share(project, projects)
            due = [
                queue
                for queue in waiting[project]
                if _has_waited_long_enough(queue, now_ms)
                or (has_lowest_share and not queue.is_gang)
            ]
            due.sort(key=lambda queue: (queue.turn_failed_ms, queue.entries[0]))
            for queue in due[:_TURN_SHAPES_MAX]:
                turn = _Turn(queue, now_ms + TURN_MS)
                if self._plan(turn, projects):
                    return turn
        return None

    def _plan(self, turn: _Turn, projects: Collection[str]) -> bool:
        """Choose the nodes of a turn. Return False if a hold is not allowed or would not help."""
        queue = turn.queue
        if not queue.members or not self._may_hold(turn, projects):
            return False
        if queue.shape.is_returning:
            previous_nodes = self._cluster.members.previous_nodes(queue.shape)
            turn.places = [
                (self._cluster.nodes[key], count) for key, count in previous_nodes.items()
            ]
            return all(view.is_schedulable for view, _ in turn.places)
        count = queue.members if queue.is_gang else 1
        # Hold room for more sandboxes only as long as fair sharing would place them before the
        # sandboxes of the other projects.
        while count < min(queue.members, _NODES_MAX) and self._has_lowest_share(
            turn.project, projects, _multiply(queue.held, count + 1)
        ):
            count += 1
        turn.places = _choose_nodes(self._cluster.usable(queue.shape), queue, count)
        return bool(turn.places)

    def _may_hold(self, turn: _Turn, projects: Collection[str]) -> bool:
        """Whether the share of the turn's project, with the held room, is within its limits.

        The limit towards each other project is the fair share, or the share of that project if it
        is higher. For example, of two projects with equal weights, the waiting one may reach 50 %
        of the cluster. If the other project uses 70 %, the waiting one may reach 70 %.
        """
        shares = self._cluster.shares
        queue = turn.queue
        others = [project for project in projects if project != turn.project]
        if new := [project for project in others if project not in turn.limits]:
            fair = shares.fair_share({turn.project, *others})
            turn.limits.update((project, max(fair, shares.share(project))) for project in new)
        limit = min((turn.limits[project] for project in others), default=math.inf)
        needed = _multiply(queue.held, queue.members if queue.is_gang else 1)
        return shares.share(turn.project, needed) <= limit

    def _has_lowest_share(
        self, project: str, rivals: Collection[str], more: ResourceAmounts | None = None
    ) -> bool:
        """Whether a project has a lower share than each other project among `rivals`, if any."""
        shares = self._cluster.shares
        lowest = min((shares.share(each) for each in rivals if each != project), default=0.0)
        return shares.share(project, more) < lowest


def _has_waited_long_enough(queue: ShapeQueue, now_ms: int) -> bool:
    return queue.waits_since_ms is not None and now_ms - queue.waits_since_ms >= MIN_WAIT_MS


def _choose_nodes(
    nodes: Sequence[NodeView], queue: ShapeQueue, count: int
) -> list[tuple[NodeView, int]]:
    """Return the nodes that will probably have room first, each with its number of sandboxes."""
    candidates = [view for view in nodes if view.could_run(queue.shape)]
    candidates.sort(key=lambda view: (_free_fraction(view, queue.held), view.row.id), reverse=True)
    gang = queue.shape.gang
    may_share_node = queue.is_gang and gang is not None and not gang.apart
    places = []
    for view in candidates:
        if not count:
            break
        count_on_node = min(count, view.capacity_for(queue.shape)) if may_share_node else 1
        places.append((view, count_on_node))
        count -= count_on_node
    # A gang gets no nodes if it would not fit even when they are empty.
    return [] if queue.is_gang and count else places


def _multiply(needed: ResourceAmounts, count: int) -> ResourceAmounts:
    return ResourceAmounts(
        count * needed.cpu_millicores,
        count * needed.memory_bytes,
        count * needed.disk_bytes,
        count * needed.slots,
    )


def _free_fraction(view: NodeView, needed: ResourceAmounts) -> float:
    """Return the fraction of a sandbox's needs that is free on a node: 0 to 1."""
    return min(
        1.0,
        view.cpu_free / (needed.cpu_millicores or 1),
        view.memory_free / (needed.memory_bytes or 1),
        view.disk_free / (needed.disk_bytes or 1),
        view.slots_free,
    )

"""Keeps free capacity for sandboxes that are too large for what is free at a time.

In a full cluster, capacity becomes free in small parts. If small sandboxes took each part at once,
a large one would never find room, and a group that starts together even less. So the free capacity
of some nodes is kept for one of those that wait: for the project that has less than its share, or
else for the first in the queue, when it has waited for a while.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

from prism_control.scheduler.cluster import ClusterView
from prism_control.scheduler.pending import PendingSandboxes, ShapeQueue
from prism_control.scheduler.views import NodeView
from prism_control.state.model import ResourceAmounts

#: Projects for which a node is searched, those with the lowest shares. Some need more than any node
#: has.
_PROJECTS_MAX: Final = 4
#: Nodes on which capacity is held for a project at the same time, each for one sandbox. With one
#: node, the project would get only what becomes free there.
_NODES_MAX: Final = 16
#: Shapes of one project, and projects, that are considered for a turn. Some shapes need more than
#: any node has, or than the share of their project; these must not hide those of other projects.
_TURN_SHAPES_MAX: Final = 4
_TURN_PROJECTS_MAX: Final = 16
#: After this time without room, the first in the queue gets its turn.
PATIENCE_MS: Final = 10_000
#: If it has not found room in this time, those that run may never end. Then others get the room for
#: as long.
_HOLD_MS: Final = 120_000
#: What the other sandboxes are told. It names nobody, because they may be in another project.
_FOR_FIRST: Final = (
    "the free room is kept for a large sandbox or a group that waits too, for at most "
    f"{_HOLD_MS // 60_000} minutes"
)
_FOR_POOREST: Final = (
    "the free room is kept for a large sandbox of a project that has less of the cluster"
)


class Placed(NamedTuple):
    """What is placed while capacity is held.

    Attributes:
        projects: The projects of the sandboxes.
        priority: Capacity is held only for sandboxes with at least this priority.
        now_ms: The time of the decision.
        is_overdue: Whether the first in the queue must let them pass; see `is_overdue`.
    """

    projects: Collection[str]
    priority: int
    now_ms: int
    is_overdue: bool = False


@contextmanager
def hold(cluster: ClusterView, pending: PendingSandboxes, placed: Placed) -> Iterator[str]:
    """Let no other sandbox take what one of the parked ones needs, during the block.

    Yields:
        Why capacity is held, for the other sandboxes; empty if none is held.
    """
    # Capacity that is held for a sandbox without a free device would only be lost to others.
    waiting = [
        queue
        for queue in (pending.shapes() if placed.projects else ())
        if queue.parked
        and queue.shape.private is None
        and not (queue.shape.volumes or queue.shape.devices)
    ]
    if not waiting:
        yield ""
        return
    found, why = _hold_for_poorest(cluster, waiting, placed), _FOR_POOREST
    if not found and not placed.is_overdue:
        found, why = _hold_for_first(cluster, waiting, placed), _FOR_FIRST
    for view, held in found:
        view.allocate(held, 1)
    try:
        yield why if found else ""
    finally:
        for view, held in found:
            view.allocate(held, -1)
            cluster.forget_candidates()


def _hold_for_poorest(
    cluster: ClusterView, waiting: Sequence[ShapeQueue], placed: Placed
) -> list[tuple[NodeView, ResourceAmounts]]:
    """Return nodes, and what to hold on each; nothing if no project has to be protected."""
    lowest = min(map(cluster.shares.share, placed.projects), default=0.0)
    # A group can need more than the share of its project.
    poorer = {queue.shape.project: queue for queue in waiting if not queue.is_group}
    ordered = sorted((cluster.shares.share(project), project) for project in poorer)
    for share, project in ordered[:_PROJECTS_MAX]:
        if share >= lowest:
            break
        queue = poorer[project]
        found = _hold_on(cluster.usable(queue.shape), queue)
        if found:
            return found
    return []


def is_patient(queue: ShapeQueue, now_ms: int) -> bool:
    """Whether sandboxes have waited for so long that it is their turn now."""
    if not queue.parked or queue.waits_since_ms is None:
        return False
    return PATIENCE_MS <= (now_ms - queue.waits_since_ms) % (2 * _HOLD_MS) < _HOLD_MS


def is_overdue(queue: ShapeQueue, now_ms: int) -> bool:
    """Whether these sandboxes have waited for a whole turn while free room was kept for others.

    Otherwise, the turns of several large sandboxes could follow each other without an end.
    """
    return queue.kept_out is not None and now_ms - queue.kept_out.since_ms >= _HOLD_MS


def _hold_for_first(
    cluster: ClusterView, waiting: Sequence[ShapeQueue], placed: Placed
) -> list[tuple[NodeView, ResourceAmounts]]:
    """Return what to hold for the most important and oldest sandbox that has waited for long."""
    patient = [
        queue
        for queue in waiting
        if is_patient(queue, placed.now_ms) and -queue.entries[0][0] >= placed.priority
    ]
    considered: Counter[str] = Counter()
    for queue in sorted(patient, key=lambda queue: queue.entries[0]):
        project = queue.shape.project
        considered[project] += 1
        if len(considered) > _TURN_PROJECTS_MAX:
            break
        if considered[project] > _TURN_SHAPES_MAX:
            continue
        # Nobody can lock out the others by waiting for more than its share.
        if not cluster.shares.may_hold(project, _needed(queue), placed.projects):
            continue
        if found := _hold_on(cluster.usable(queue.shape), queue):
            return found if queue.is_group else found[:1]
    return []


def _hold_on(
    nodes: Sequence[NodeView], queue: ShapeQueue
) -> list[tuple[NodeView, ResourceAmounts]]:
    """Return the nodes that will probably have room first, and what to hold on each."""
    need, left = queue.held, queue.members
    candidates = [view for view in nodes if view.could_run(queue.shape)]
    candidates.sort(key=lambda view: (_progress(view, need), view.row.id), reverse=True)
    found = []
    group = queue.shape.group
    for view in candidates[: None if queue.is_group else _NODES_MAX]:
        if not left:
            break
        has_many = queue.is_group and group is not None and not group.apart
        count = min(left, view.capacity_for(queue.shape)) if has_many else 1
        found.append((view, _available(view, need, count)))
        left -= count
    return [] if queue.is_group and left else found  # not even the empty nodes have enough


def _needed(queue: ShapeQueue) -> ResourceAmounts:
    """Return what must be free at the same time."""
    count, need = queue.members if queue.is_group else 1, queue.held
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


def _available(view: NodeView, need: ResourceAmounts, count: int) -> ResourceAmounts:
    """Return the part of what some sandboxes need that is free on a node."""
    return ResourceAmounts(
        _part(view.cpu_free, count * need.cpu_millicores),
        _part(view.memory_free, count * need.memory_bytes),
        _part(view.disk_free, count * need.disk_bytes),
        _part(view.slots_free, count * need.slots),
    )


def _part(free: int, needed: int) -> int:
    return max(0, min(free, needed))

"""Explains to users why sandboxes wait. Rate-limited, because each new text updates rows."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from prism_control.scheduler.cluster import ClusterView
from prism_control.scheduler.holds import KEPT_MESSAGE
from prism_control.scheduler.pending import (
    Diagnosis,
    PendingSandboxes,
    ShapeQueue,
    no_suitable_node,
)
from prism_control.scheduler.private_networks import whole_shape
from prism_control.scheduler.views import NodeView, Shape
from prism_control.state.commands import Explanation
from prism_control.state.model import NO_SUITABLE_NODE, REFUSALS_MAX, PlacementRefusal
from prism_control.state.nodes import NODE_LABEL

#: Maximum sandboxes that get an explanation in one pass. Each explanation changes a row and
#: increases the revision.
EXPLAINED_MAX: Final = 200
#: Minimum interval between two new explanations for one shape.
_EXPLAIN_MS: Final = 5000
#: Maximum shapes that are explained in one pass. Each explanation examines all nodes.
_EXPLAINED_SHAPES_MAX: Final = 4
#: Minimum interval between two passes that create explanations.
_EXPLAIN_PASS_MS: Final = 500
_NOT_ALL: Final = "has room for only a part of its sandboxes"

#: Returns what the node groups do for a shape of `need_for_nodes`. The message is empty if no group
#: can run the shape.
Outlook: TypeAlias = Callable[[Shape], Diagnosis]


def need_for_nodes(cluster: ClusterView, queue: ShapeQueue) -> tuple[Shape, int] | None:
    """Return the shape and the number of sandboxes for which new nodes would need room.

    None: the sandboxes can only use a node that exists.
    """
    shape, count = queue.shape, queue.members
    if shape.memory_format and shape.is_queued and not shape.returns:
        # A saved sandbox can move to any node. So drop the last label, which names its current
        # node.
        shape = shape._replace(node_selector=shape.node_selector[:-1])
    if shape.returns or NODE_LABEL in dict(shape.node_selector) or cluster.tied_to(shape):
        return None
    if shape.private is not None:
        return whole_shape(shape), 1
    if not shape.volumes:
        return shape, count
    # The first sandbox decides the node of the volume, so further nodes would be of no use.
    times = count if queue.is_gang else 1
    return shape._replace(
        cpu_millicores=times * shape.cpu_millicores,
        memory_bytes=times * shape.memory_bytes,
        disk_bytes=times * shape.disk_bytes,
        devices=tuple((kind, times * each) for kind, each in shape.devices),
        gang=None,
    ), 1


class Explainer:
    """Explains the shapes for which no node has room.

    Args:
        cluster: The nodes, and what is on them.
        pending: The sandboxes that wait.
    """

    def __init__(self, cluster: ClusterView, pending: PendingSandboxes) -> None:
        self._cluster = cluster
        self._nodes = cluster.nodes
        self._pending = pending
        #: Returns what the node groups would decide now. By default there are none.
        self.forecast: Callable[[], Outlook] = lambda: lambda _: Diagnosis()
        #: When the next explanations are possible.
        self.next_ms = 0

    def next(self, now_ms: int) -> tuple[Explanation, ...]:
        """Return new explanations for a limited number of sandboxes."""
        if now_ms < self.next_ms:
            return ()
        found: list[Explanation] = []
        budget, shapes = EXPLAINED_MAX, _EXPLAINED_SHAPES_MAX
        outlook: Outlook | None = None
        for queue in self._pending.shapes():
            if not queue.parked or not budget:
                continue
            self.next_ms = now_ms + _EXPLAIN_PASS_MS
            if queue.explain_ms <= now_ms and shapes:
                shapes -= 1
                queue.explain_ms = now_ms + _EXPLAIN_MS
                coming = Diagnosis()
                if (need := need_for_nodes(self._cluster, queue)) is not None:
                    outlook = outlook or self.forecast()
                    coming = outlook(need[0])
                self._pending.set_explanation(queue, self._explain(queue, coming))
            explanation = self._pending.explain(queue, budget)
            if explanation is not None:
                budget -= len(explanation.sandbox_ids)
                found.append(explanation)
        return tuple(found)

    def _explain(self, queue: ShapeQueue, coming: Diagnosis) -> Diagnosis:
        """Return why no node can take a shape: a summary, and the reasons of the closest nodes.

        Examines all nodes. Nodes that could take the shape are not listed.

        Args:
            queue: The sandboxes.
            coming: What the node groups do for these sandboxes.
        """
        shape, count = queue.shape, queue.members
        if queue.is_gang and self._cluster.members.is_leaving(shape):
            return Diagnosis("waiting until the rest of its gang has been preempted")
        if shape.returns and not queue.kept_out:
            refusals = tuple(
                PlacementRefusal(view.row.id, view.row.name, view.refusal(shape) or _NOT_ALL)
                for view in self._cluster.full_homes(shape)[:REFUSALS_MAX]
            )
            text = f"waiting until its gang of {count} has room on its nodes again"
            return Diagnosis(text, refusals)
        if queue.kept_out:
            return _followed_by(Diagnosis(KEPT_MESSAGE), coming)
        if found := self._explain_tie(queue):
            return found
        shape = whole_shape(shape)
        able = [view for view in self._nodes.values() if view.could_run(shape)]
        if coming.message and not able:
            return coming
        if not self._nodes:
            return Diagnosis("no node has registered yet: start prism-agent on a machine")
        closed, unsuitable, full = [], [], []
        if shape.gang and able and (why := self._cluster.gangs.explain(shape, able, count)):
            if coming.message and why.reason == NO_SUITABLE_NODE:
                return coming
            return _followed_by(why, coming)
        for view in self._nodes.values():
            if not view.could_run(shape):
                unsuitable.append(view)
                continue
            if not view.is_schedulable or view.shortage:
                closed.append(view)
            elif not view.fits(shape):
                full.append(view)
        for views in (closed, unsuitable, full):
            views.sort(key=_nearest_first)
        parts = (
            (full, "without enough free capacity"),
            (closed, "not accepting new sandboxes"),
            (unsuitable, "too small, or without a required runtime, image or label"),
        )
        counts = ", ".join(f"{len(views)} {what}" for views, what in parts if views)
        refusals = tuple(
            PlacementRefusal(view.row.id, view.row.name, view.refusal(shape))
            for view in (full + closed + unsuitable)[:REFUSALS_MAX]
        )
        counts = counts or "their room is kept for older sandboxes"
        text = f": {len(self._nodes)} checked, {counts}"
        if not able:
            return no_suitable_node(text, refusals)
        return _followed_by(Diagnosis(f"waiting for a node{text}", refusals), coming)

    def _explain_tie(self, queue: ShapeQueue) -> Diagnosis | None:
        """Explain a shape that its volumes or private network tie to a node; otherwise None."""
        cluster, shape = self._cluster, queue.shape
        tied = [self._nodes[key] for key in cluster.tied_to(shape) if key in self._nodes]
        has_network = cluster.private_networks.is_bound(shape)
        if len(tied) > 1 and has_network:
            names = " and ".join(sorted(view.row.name for view in tied))
            text = f"its private network and its volumes are on different nodes: {names}"
            return no_suitable_node(f": {text}")
        if queue.is_gang and len(tied) == 1 and tied[0].could_run(shape):
            why = cluster.gangs.explain(shape, tied, queue.members)
            if why is not None and (why.reason == NO_SUITABLE_NODE or not tied[0].refusal(shape)):
                return why
        needed = shape if has_network else whole_shape(shape)
        return cluster.volumes.explain(needed, self._nodes) or cluster.private_networks.explain(
            shape
        )


def _followed_by(first: Diagnosis, coming: Diagnosis) -> Diagnosis:
    """Add to a diagnosis what the node groups do, if they do anything."""
    return first._replace(message=f"{first.message}; {coming.message}") if coming.message else first


def _nearest_first(view: NodeView) -> tuple[float, str]:
    return -view.score, view.row.name

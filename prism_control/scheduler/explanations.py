"""Explains to users why sandboxes wait. Rate-limited, because each new text updates rows."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from prism_contract.causes import CLUSTER_FULL
from prism_control.scheduler.cluster import ClusterView
from prism_control.scheduler.holds import CAPACITY_HELD_MESSAGE
from prism_control.scheduler.pending import (
    Diagnosis,
    PendingSandboxes,
    ShapeQueue,
    no_suitable_node,
)
from prism_control.scheduler.private_networks import network_total_shape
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
_PARTIAL_ROOM_MESSAGE: Final = "has room for only a part of its sandboxes"

#: Describes how the node groups will scale for a shape from `demand_for_nodes`. The message is
#: empty if no group can run the shape.
Outlook: TypeAlias = Callable[[Shape], Diagnosis]


def demand_for_nodes(cluster: ClusterView, queue: ShapeQueue) -> tuple[Shape, int] | None:
    """Return the shape and the number of sandboxes for which new nodes would need room.

    Return None if the sandboxes are tied to an existing node, so that new nodes would not help.
    """
    shape = queue.shape
    count = queue.members
    if shape.memory_format and shape.is_queued and not shape.is_returning:
        # A saved sandbox can move to any node. So drop the last label, which names its current
        # node.
        shape = shape._replace(node_selector=shape.node_selector[:-1])
    if shape.is_returning or NODE_LABEL in dict(shape.node_selector) or cluster.tied_to(shape):
        return None
    if shape.private is not None:
        return network_total_shape(shape), 1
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
        cluster: The nodes and their allocated resources.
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
        explanations: list[Explanation] = []
        budget = EXPLAINED_MAX
        shapes = _EXPLAINED_SHAPES_MAX
        outlook: Outlook | None = None
        parked = (queue for queue in self._pending.shapes() if queue.parked)
        # The longest overdue come first. Otherwise the first shapes would use up every pass.
        for queue in sorted(parked, key=lambda queue: queue.explain_ms):
            if not budget:
                break
            self.next_ms = now_ms + _EXPLAIN_PASS_MS
            if queue.explain_ms <= now_ms and shapes:
                shapes -= 1
                queue.explain_ms = now_ms + _EXPLAIN_MS
                scaling = Diagnosis()
                if (demand := demand_for_nodes(self._cluster, queue)) is not None:
                    outlook = outlook or self.forecast()
                    shape, _ = demand
                    scaling = outlook(shape)
                self._pending.set_explanation(queue, self._explain(queue, scaling))
            explanation = self._pending.explain(queue, budget)
            if explanation is not None:
                budget -= len(explanation.sandbox_ids)
                explanations.append(explanation)
        return tuple(explanations)

    def _explain(self, queue: ShapeQueue, scaling: Diagnosis) -> Diagnosis:
        """Return why no node can take a shape: a summary, and the reasons of the closest nodes.

        Examines all nodes. Nodes that could take the shape are not listed.

        Args:
            queue: The sandboxes.
            scaling: How the node groups will scale for these sandboxes.
        """
        shape = queue.shape
        count = queue.members
        if queue.is_gang and self._cluster.members.is_leaving(shape):
            return Diagnosis("waiting until the rest of its gang has been preempted")
        if shape.is_returning and not queue.blocked_by_hold:
            refusals = tuple(
                PlacementRefusal(
                    view.row.id, view.row.name, view.refusal(shape) or _PARTIAL_ROOM_MESSAGE
                )
                for view in self._cluster.full_gang_nodes(shape)[:REFUSALS_MAX]
            )
            text = f"waiting until its gang of {count} has room on its nodes again"
            return Diagnosis(text, refusals)
        if queue.blocked_by_hold:
            return _with_forecast(Diagnosis(CAPACITY_HELD_MESSAGE), scaling)
        if diagnosis := self._explain_tie(queue):
            return diagnosis
        shape = network_total_shape(shape)
        capable = [view for view in self._nodes.values() if view.could_run(shape)]
        if scaling.message and not capable:
            return scaling
        if not self._nodes:
            return Diagnosis("no node has registered yet: start prism-agent on a machine")
        unavailable = []
        unsuitable = []
        full = []
        if shape.gang and capable and (why := self._cluster.gangs.explain(shape, capable, count)):
            if scaling.message and why.reason == NO_SUITABLE_NODE:
                return scaling
            return _with_forecast(why, scaling)
        for view in self._nodes.values():
            if not view.could_run(shape):
                unsuitable.append(view)
                continue
            if not view.is_schedulable or view.shortage:
                unavailable.append(view)
            elif not view.fits(shape):
                full.append(view)
        for views in (unavailable, unsuitable, full):
            views.sort(key=_best_score_first)
        parts = (
            (full, "without enough free capacity"),
            (unavailable, "not accepting new sandboxes"),
            (unsuitable, "too small, or without a required runtime, image or label"),
        )
        counts = ", ".join(f"{len(views)} {what}" for views, what in parts if views)
        refusals = tuple(
            PlacementRefusal(view.row.id, view.row.name, view.refusal(shape) or "")
            for view in (full + unavailable + unsuitable)[:REFUSALS_MAX]
        )
        counts = counts or "their room is kept for older sandboxes"
        text = f": {len(self._nodes)} checked, {counts}"
        if not capable:
            return no_suitable_node(text, refusals)
        reason = CLUSTER_FULL if full or not refusals else ""
        return _with_forecast(Diagnosis(f"waiting for a node{text}", refusals, reason), scaling)

    def _explain_tie(self, queue: ShapeQueue) -> Diagnosis | None:
        """Explain a shape that its volumes or private network tie to a node; otherwise None."""
        cluster = self._cluster
        shape = queue.shape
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
        needed = shape if has_network else network_total_shape(shape)
        return cluster.volumes.explain(needed, self._nodes) or cluster.private_networks.explain(
            shape
        )


def _with_forecast(first: Diagnosis, scaling: Diagnosis) -> Diagnosis:
    """Append the forecast of the node groups to a diagnosis, if there is a forecast."""
    return (
        first._replace(message=f"{first.message}; {scaling.message}") if scaling.message else first
    )


def _best_score_first(view: NodeView) -> tuple[float, str]:
    return -view.score, view.row.name

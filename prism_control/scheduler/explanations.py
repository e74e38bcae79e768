"""Tells people why sandboxes wait. Each change of a text updates rows, so there are limits."""

from __future__ import annotations

from typing import Final

from prism_control.scheduler.cluster import ClusterView
from prism_control.scheduler.holds import KEPT_MESSAGE
from prism_control.scheduler.pending import PendingSandboxes, ShapeQueue
from prism_control.scheduler.private_networks import whole_shape
from prism_control.scheduler.views import NodeView, Shape, view_of_group
from prism_control.state.commands import Explanation
from prism_control.state.model import NO_NODE_CAN_RUN, REFUSALS_MAX, PlacementRefusal
from prism_control.state.node_groups import NodeGroupRow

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


class Explainer:
    """Explains the shapes for which no node has room.

    Args:
        cluster: The nodes, and what is on them.
        pending: The sandboxes that wait.
        node_groups: The cluster can start nodes of these groups.
    """

    def __init__(
        self, cluster: ClusterView, pending: PendingSandboxes, node_groups: tuple[NodeGroupRow, ...]
    ) -> None:
        self._cluster = cluster
        self._nodes = cluster.nodes
        self._pending = pending
        self.node_groups = node_groups
        #: When the next explanations are possible.
        self.next_ms = 0

    def next(self, now_ms: int) -> tuple[Explanation, ...]:
        """Return new explanations for a limited number of sandboxes."""
        if now_ms < self.next_ms:
            return ()
        found: list[Explanation] = []
        budget, shapes = EXPLAINED_MAX, _EXPLAINED_SHAPES_MAX
        for queue in self._pending.shapes():
            if not queue.parked or not budget:
                continue
            self.next_ms = now_ms + _EXPLAIN_PASS_MS
            if queue.explain_ms <= now_ms and shapes:
                shapes -= 1
                queue.explain_ms = now_ms + _EXPLAIN_MS
                self._pending.set_explanation(queue, *self._explain(queue))
            explanation = self._pending.explain(queue, budget)
            if explanation is not None:
                budget -= len(explanation.sandbox_ids)
                found.append(explanation)
        return tuple(found)

    def _explain(self, queue: ShapeQueue) -> tuple[str, tuple[PlacementRefusal, ...]]:
        """Return why no node can take a shape: a summary, and the reasons of the closest nodes.

        Examines all nodes. Nodes that could take the shape are not listed.
        """
        shape, count = queue.shape, queue.members
        if queue.is_group and self._cluster.members.is_leaving(shape):
            return "waiting until the rest of its group has given way", ()
        if shape.returns and not queue.kept_out:
            return f"waiting until its group of {count} has room on its nodes again", tuple(
                PlacementRefusal(view.row.id, view.row.name, view.refusal(shape) or _NOT_ALL)
                for view in self._cluster.full_homes(shape)[:REFUSALS_MAX]
            )
        coming = "" if self._is_too_large(queue) else self._coming_node(shape)
        if queue.kept_out:
            return f"{KEPT_MESSAGE}; {coming}" if coming else KEPT_MESSAGE, ()
        if not self._nodes:
            return coming or "no node has registered yet: start prism-agent on a machine", ()
        if shape.private is not None:
            bound = self._cluster.private_networks.explain(shape)
            if bound is not None:
                return bound
            shape = whole_shape(shape)
        if (
            shape.volumes
            and (found := self._cluster.volumes.explain(shape, self._nodes)) is not None
        ):
            return found
        if coming and not any(view.could_run(shape) for view in self._nodes.values()):
            return coming, ()
        closed, unsuitable, full = [], [], []
        if shape.group is not None and (
            why := self._cluster.groups.explain(shape, self._nodes, count)
        ):
            return coming if coming and why.startswith(NO_NODE_CAN_RUN) else why, ()
        beginning = NO_NODE_CAN_RUN
        for view in self._nodes.values():
            if not view.could_run(shape):
                unsuitable.append(view)
                continue
            beginning = "waiting for a node"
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
        text = f"{beginning}: {len(self._nodes)} checked, {counts}"
        return f"{text}; {coming}" if coming else text, refusals

    def _is_too_large(self, queue: ShapeQueue) -> bool:
        """Whether a group could not start even if all node groups had all their machines."""
        groups = self.node_groups
        if not queue.is_group or not groups or not all(group.is_known for group in groups):
            return False
        names = {group.name for group in groups}
        # The name of a machine is that of its node group, with a suffix.
        views = [
            one for one in self._nodes.values() if one.row.name.rpartition("-")[0] not in names
        ]
        for group in groups:
            views += [view_of_group(group)] * group.nodes_max
        return self._cluster.groups.places_for(queue.shape, views) < queue.members

    def _coming_node(self, shape: Shape) -> str:
        """Say whether a new node will run a shape; empty: no node group has such nodes."""
        text = ""
        for group in self.node_groups:
            if group.is_known and not view_of_group(group).could_run(shape):
                continue
            if group.limit or not group.nodes_max:
                why = group.limit or "it must not have nodes"
                text = text or f"the node group {group.name} cannot grow: {why}"
                continue
            time = f", which takes about {group.boot_ms / 1000:.0f} s" if group.boot_ms else ""
            return f"waiting for a new node of the group {group.name}{time}"
        return text


def _nearest_first(view: NodeView) -> tuple[float, str]:
    return -view.score, view.row.name

"""The nodes that have the files of volumes.

A volume gets its node when the first sandbox with it is placed. Until this placement is committed,
other sandboxes with the volume must not be placed elsewhere.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from prism_control.scheduler.pending import Diagnosis, diagnose_only_node, no_suitable_node
from prism_control.scheduler.views import NodeView, Shape
from prism_control.state.nodes import NETWORK_VOLUMES_LABEL
from prism_control.state.specs import plain_name
from prism_control.state.volumes import VolumeRow


@dataclass(slots=True)
class _PendingBinding:
    """The node of placements that are not committed yet, and their number."""

    node_id: str
    count: int = 0


class VolumeNodes:
    """Knows the node of each volume."""

    def __init__(self) -> None:
        #: Volumes that have a node, by name.
        self._bound: dict[str, VolumeRow] = {}
        #: Ids of the directories of network volumes, by the names of the volumes.
        self._directories: dict[str, str] = {}
        #: Uncommitted placements, by the name of the volume.
        self._reserved: dict[str, _PendingBinding] = {}

    def update(self, row: VolumeRow) -> bool:
        """Apply a new row of a volume. Return whether the volume has left a node."""
        has_left = self._bound.get(row.name, row).node_id != row.node_id
        if row.directory:
            self._directories[row.name] = row.directory
        if row.node_id:
            self._bound[row.name] = row
        else:
            self._bound.pop(row.name, None)
        return has_left

    def remove(self, row: VolumeRow) -> None:
        """Forget a volume that was removed."""
        self._bound.pop(row.name, None)
        self._directories.pop(row.name, None)

    def complete(self, shape: Shape) -> Shape:
        """Add the node selector that a new sandbox will get if it has network volumes."""
        directory = self._directories.get(shape.volumes[0]) if shape.volumes else None
        if directory is None:
            return shape
        selector = (*shape.node_selector, (NETWORK_VOLUMES_LABEL, directory))
        return shape._replace(node_selector=selector)

    def reserve(self, shape: Shape, node_id: str) -> None:
        """Record that a sandbox is placed on a node, but this is not committed yet."""
        for name in shape.volumes:
            self._reserved.setdefault(name, _PendingBinding(node_id)).count += 1

    def release(self, shape: Shape) -> None:
        """Record that such a placement is committed or cancelled."""
        for name in shape.volumes:
            reserved = self._reserved[name]
            reserved.count -= 1
            if not reserved.count:
                del self._reserved[name]

    def nodes_of(self, shape: Shape) -> set[str]:
        """Return the ids of all nodes that have volumes of a shape."""
        nodes = {self._bound[name].node_id for name in shape.volumes if name in self._bound}
        return nodes | {
            self._reserved[each].node_id for each in shape.volumes if each in self._reserved
        }

    def allow(self, view: NodeView, shape: Shape) -> bool:
        """Whether a node has all volumes of a shape, or can get them."""
        return not shape.volumes or self.nodes_of(shape) <= {view.row.id}

    def explain(self, shape: Shape, nodes: Mapping[str, NodeView]) -> Diagnosis | None:
        """Return why the nodes that have volumes of a shape cannot take it.

        Returns:
            A summary, and the reasons of the nodes. None if the volumes are on no node yet.
        """
        rows = {row.node_id: row for row in map(self._bound.get, shape.volumes) if row is not None}
        if not rows:
            return None
        if len(rows) > 1:
            places = ", ".join(
                f"{plain_name(row.name)} on {row.node_name}" for row in rows.values()
            )
            return no_suitable_node(f": its volumes are on different nodes: {places}")
        ((node_id, row),) = rows.items()
        node = f"node {row.node_name}, which has the files of volume {plain_name(row.name)}"
        view = nodes.get(node_id)
        if view is None:
            return no_suitable_node(f": {node}, does not exist any more")
        reason = view.refusal(shape)
        return diagnose_only_node(f"{node}: it {reason}" if reason else node, view, shape, reason)

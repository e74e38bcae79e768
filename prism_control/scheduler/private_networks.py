"""Places the sandboxes of a private network on one node.

The first sandbox of a network binds it to a node that has room for all its sandboxes, and the room
is kept for those that do not exist yet. Otherwise several networks could each wait for the room
that the others occupy. The binding ends with the last sandbox.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from prism_control.scheduler.placement import Candidates, Uniform
from prism_control.scheduler.views import NodeView, Shape
from prism_control.state.model import (
    NO_NODE_CAN_RUN,
    NO_RESOURCES,
    PlacementRefusal,
    ResourceAmounts,
    plain_name,
)


class _Network:
    """The placed sandboxes of one private network."""

    def __init__(self, node_id: str) -> None:
        self.node_id = node_id
        #: Shapes of the placed sandboxes, by id.
        self.members: dict[str, Shape] = {}
        #: What is allocated on the node for sandboxes that do not exist yet.
        self.kept = NO_RESOURCES


class PrivateNetworks:
    """The node of each private network, and the capacity that is kept there.

    Args:
        nodes: All nodes, by id.
        uniform: Source of random numbers.
    """

    def __init__(self, nodes: Mapping[str, NodeView], uniform: Uniform) -> None:
        self._nodes = nodes
        self._uniform = uniform
        self._networks: dict[str, _Network] = {}
        #: The network of each placed sandbox.
        self._of_sandbox: dict[str, str] = {}

    def add(self, sandbox_id: str, shape: Shape, node_id: str) -> None:
        """Record the placement of a sandbox. One without a private network is ignored."""
        if shape.private is None:
            return
        self.remove(sandbox_id)
        name = shape.private.name
        network = self._networks.setdefault(name, _Network(node_id))
        network.members[sandbox_id] = shape
        self._of_sandbox[sandbox_id] = name
        self._keep(network)

    def remove(self, sandbox_id: str) -> None:
        """Record that a sandbox is not placed any more. An unknown id is ignored."""
        name = self._of_sandbox.pop(sandbox_id, None)
        if name is None:
            return
        network = self._networks[name]
        del network.members[sandbox_id]
        self._keep(network)
        if not network.members:
            del self._networks[name]

    def _keep(self, network: _Network) -> None:
        """Keep as much capacity as the missing sandboxes of a network need."""
        view = self._nodes.get(network.node_id)
        kept = _missing(network.members.values())
        if view is not None:
            view.allocate(network.kept, -1)
            view.allocate(kept, 1)
        network.kept = kept

    def choose(
        self, shape: Shape, suitable: Sequence[NodeView], with_image: Sequence[NodeView]
    ) -> NodeView | None:
        """Return the node of the network if it has room; for a new network, one with room for all.

        Args:
            shape: Shape of a sandbox with a private network.
            suitable: The schedulable nodes that match the shape.
            with_image: Those of them that have the image, and are preferred.
        """
        network = self._network(shape)
        if network is not None:
            found = [view for view in suitable if view.row.id == network.node_id]
            return found[0] if found and self._fits(found[0], shape, network) else None
        whole = whole_shape(shape)
        for views in (with_image, suitable):
            roomy = [view for view in views if view.slots_free >= _slots(shape)]
            view = Candidates(roomy, whole).choose(whole, self._uniform)
            if view is not None:
                return view
        return None

    def explain(self, shape: Shape) -> tuple[str, tuple[PlacementRefusal, ...]] | None:
        """Return why the network's node cannot take a sandbox; None if it has no node yet."""
        network = self._network(shape)
        view = None if network is None else self._nodes.get(network.node_id)
        if network is None or view is None or shape.private is None:
            return None
        view.allocate(network.kept, -1)
        reason = view.refusal(shape)
        view.allocate(network.kept, 1)
        name = plain_name(shape.private.name)
        beginning = "waiting for" if view.could_run(shape) else f"{NO_NODE_CAN_RUN}, not even"
        return (
            f"{beginning} node {view.row.name}, on which the private network {name} is",
            (PlacementRefusal(view.row.id, view.row.name, reason),) if reason else (),
        )

    def is_bound(self, shape: Shape) -> bool:
        """Whether the network of a sandbox has a node, so that no other one can run it."""
        return self._network(shape) is not None

    def _network(self, shape: Shape) -> _Network | None:
        return None if shape.private is None else self._networks.get(shape.private.name)

    def _fits(self, view: NodeView, shape: Shape, network: _Network) -> bool:
        view.allocate(network.kept, -1)
        fits = view.fits(shape)
        view.allocate(network.kept, 1)
        return fits


def whole_shape(shape: Shape) -> Shape:
    """Return the shape of a node's free capacity that all sandboxes of a private network need."""
    needed = NO_RESOURCES if shape.private is None else shape.private.needed
    return shape._replace(
        cpu_millicores=max(shape.cpu_millicores, needed.cpu_millicores),
        memory_bytes=max(shape.memory_bytes, needed.memory_bytes),
        disk_bytes=max(shape.disk_bytes, needed.disk_bytes),
    )


def _slots(shape: Shape) -> int:
    return 1 if shape.private is None else max(1, shape.private.needed.slots)


def _missing(members: Iterable[Shape]) -> ResourceAmounts:
    """Return what the network needs in addition to its placed sandboxes."""
    shapes = list(members)
    if not shapes or shapes[-1].private is None:
        return NO_RESOURCES
    needed = shapes[-1].private.needed
    return ResourceAmounts(
        max(0, needed.cpu_millicores - sum(each.cpu_millicores for each in shapes)),
        max(0, needed.memory_bytes - sum(each.memory_bytes for each in shapes)),
        max(0, needed.disk_bytes - sum(each.disk_bytes for each in shapes)),
        max(0, needed.slots - len(shapes)),
    )

"""Places the sandboxes of a private network on one node.

Placing the first sandbox of a network binds the network to a node with capacity for all members.
Capacity is reserved there for the members that do not exist yet. Otherwise several networks could
each wait for the capacity that the others occupy. The binding ends with the last sandbox.

Reserved room counts towards the share of the network's project. If another project needs the room,
the network releases it: at once if its project has more than its share, and otherwise after
`_KEPT_MS`.

A reservation grows only when a member is placed or frees resources. Otherwise any change of a
sandbox would let the network take capacity that is reserved for the next queued sandbox.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from prism_control.scheduler.pending import Diagnosis, diagnose_only_node
from prism_control.scheduler.placement import Candidates, Uniform
from prism_control.scheduler.shares import ProjectShares
from prism_control.scheduler.views import NodeView, Shape, shape_of
from prism_control.state.model import SandboxRow, held_resources, is_placed
from prism_control.state.placed import minus, plus
from prism_control.state.specs import NO_RESOURCES, ResourceAmounts, plain_name

#: How long a network can keep room that another project needs.
_KEPT_MS: Final = 120_000
#: Maximum number of nodes on which one search looks for reserved capacity.
_NODES_MAX: Final = 32


class _Network:
    """The placed sandboxes of one private network."""

    def __init__(self, node_id: str, project: str) -> None:
        self.node_id = node_id
        self.project = project
        #: When another project first needed the reserved capacity, or None.
        self.wanted_since_ms: int | None = None
        #: Whether the network has released its room to another project.
        self.has_released_reservation = False
        #: Shapes of the placed sandboxes, by id.
        self.members: dict[str, Shape] = {}
        #: The node of each sandbox. The nodes differ only while the events of a move arrive.
        self.nodes: dict[str, str] = {}
        #: The resources that are reserved on the node for sandboxes that do not exist yet.
        self.kept = NO_RESOURCES


class PrivateNetworks:
    """The node of each private network, and the capacity that is kept there.

    Args:
        nodes: All nodes, by id.
        shares: The shares of the projects.
        uniform: Source of random numbers.
    """

    def __init__(
        self, nodes: Mapping[str, NodeView], shares: ProjectShares, uniform: Uniform
    ) -> None:
        self._nodes = nodes
        self._shares = shares
        #: By node: the networks that keep room there.
        self._reserving_by_node: dict[str, dict[_Network, None]] = {}
        self._uniform = uniform
        self._networks: dict[str, _Network] = {}
        #: The network of each placed sandbox.
        self._network_of_sandbox: dict[str, str] = {}

    def add(self, sandbox_id: str, shape: Shape, node_id: str) -> None:
        """Record the placement of a sandbox. Ignore it if it has no private network."""
        if shape.private is not None:
            self._put(sandbox_id, shape, node_id, shape.private.name, shape.private.needed)

    def update(self, row: SandboxRow, previous: SandboxRow | None) -> None:
        """Record a change of a sandbox, after the change was applied to the view of its node."""
        before = NO_RESOURCES if previous is None else held_resources(previous)
        if is_placed(row) and row.spec.private is not None:
            shape = shape_of(row.spec, row.project)
            freed = minus(before, held_resources(row))
            self._put(row.id, shape, row.node_id, row.spec.private.name, freed)
        elif previous is not None and is_placed(previous):
            self.remove(row.id, before)

    def _put(
        self, sandbox_id: str, shape: Shape, node_id: str, name: str, growth_max: ResourceAmounts
    ) -> None:
        network = self._networks.setdefault(name, _Network(node_id, shape.project))
        network.members[sandbox_id] = shape
        network.nodes[sandbox_id] = node_id
        self._network_of_sandbox[sandbox_id] = name
        self._update_network(network, growth_max)

    def remove(self, sandbox_id: str, freed: ResourceAmounts) -> None:
        """Record that a sandbox has left its node and freed resources. Ignore an unknown id."""
        name = self._network_of_sandbox.pop(sandbox_id, None)
        if name is None:
            return
        network = self._networks[name]
        del network.members[sandbox_id], network.nodes[sandbox_id]
        self._update_network(network, freed)
        if not network.members:
            del self._networks[name]

    def kept_for(self, row: SandboxRow, view: NodeView) -> ResourceAmounts:
        """Return the resources that a sandbox's own network has reserved on a node."""
        network = self._networks.get(self._network_of_sandbox.get(row.id, ""))
        return network.kept if network and network.node_id == view.row.id else NO_RESOURCES

    def _update_network(self, network: _Network, growth_max: ResourceAmounts) -> None:
        """Update a network's node and reservation, which grows by at most `growth_max`."""
        if network.node_id in network.nodes.values():
            self._reserve(network, plus(network.kept, growth_max))
        else:
            self._reserve(network, NO_RESOURCES)
            network.node_id = next(iter(network.nodes.values()), "")

    def _reserve(self, network: _Network, limit: ResourceAmounts) -> None:
        """Keep as much capacity as the missing sandboxes of a network need, up to a limit."""
        view = self._nodes.get(network.node_id)
        self._shares.allocate(network.project, network.kept, -1)
        if view is not None:
            view.allocate(network.kept, -1)
        network.kept = NO_RESOURCES
        if view is not None and not network.has_released_reservation:
            # Cap the reservation: only the first sandbox's request was checked against the node.
            missing = _missing(network.members.values())
            network.kept = view.free_part(minus(missing, minus(missing, limit)))
            view.allocate(network.kept, 1)
            self._shares.allocate(network.project, network.kept, 1)
        keeping = self._reserving_by_node.setdefault(network.node_id, {})
        keeping[network] = None
        if network.kept == NO_RESOURCES:
            del keeping[network]
        if not keeping:
            del self._reserving_by_node[network.node_id]

    def release_reservation(
        self, shape: Shape, nodes: Sequence[NodeView], now_ms: int
    ) -> NodeView | None:
        """Release capacity reserved by other projects' networks, if a shape is entitled to it.

        Args:
            shape: The shape, for which no node has room.
            nodes: The nodes that it can use.
            now_ms: The time.

        Returns:
            The node that has more room now; None if there is none.
        """
        views = (
            [view for view in nodes if view.row.id in self._reserving_by_node]
            if self._reserving_by_node
            else []
        )
        first = int(self._uniform() * len(views)) if len(views) > _NODES_MAX else 0
        for view in (views[first:] + views[:first])[:_NODES_MAX]:
            others = [
                each
                for each in self._reserving_by_node[view.row.id]
                if each.project != shape.project
            ]
            if self._fits(view, shape) or not self._fits(view, shape, *others):
                continue
            due = [each for each in others if self._must_release(each, shape.project, now_ms)]
            for network in reversed(due):
                # The newest network releases its room first.
                if self._fits(view, shape):
                    break
                if self._must_release(network, shape.project, now_ms):
                    network.has_released_reservation = True
                    self._reserve(network, NO_RESOURCES)
            if due:
                return view
        return None

    def _must_release(self, network: _Network, other: str, now_ms: int) -> bool:
        """Record that another project needs a network's room; return whether it is released."""
        if network.wanted_since_ms is None:
            network.wanted_since_ms = now_ms
        if now_ms - network.wanted_since_ms >= _KEPT_MS:
            return True
        return self._shares.share(network.project) > self._shares.fair_share((other,))

    def choose(
        self, shape: Shape, suitable: Sequence[NodeView], with_image: Sequence[NodeView]
    ) -> NodeView | None:
        """Return the network's node if the sandbox fits; for a new network, a node for all members.

        Args:
            shape: Shape of a sandbox with a private network.
            suitable: The schedulable nodes that match the shape.
            with_image: The nodes that have the image. They are preferred.
        """
        network = self._network(shape)
        if network is not None:
            bound = [view for view in suitable if view.row.id == network.node_id]
            return bound[0] if bound and self._fits(bound[0], shape) else None
        whole = network_total_shape(shape)
        for views in (with_image, suitable):
            with_slots = [view for view in views if view.slots_free >= _slots(shape)]
            view = Candidates(with_slots, whole).choose(whole, self._uniform)
            if view is not None:
                return view
        return None

    def explain(self, shape: Shape) -> Diagnosis | None:
        """Return why the network's node cannot take a sandbox; None if it has no node yet."""
        network = self._network(shape)
        view = None if network is None else self._nodes.get(network.node_id)
        if network is None or view is None or shape.private is None:
            return None
        view.allocate(network.kept, -1)
        reason = view.refusal(shape)
        view.allocate(network.kept, 1)
        name = plain_name(shape.private.name)
        node = f"node {view.row.name}, on which the private network {name} is"
        return diagnose_only_node(node, view, shape, reason)

    def nodes_of(self, shape: Shape) -> set[str]:
        """Return the id of the node of a sandbox's network, if it has one."""
        network = self._network(shape)
        return set() if network is None else {network.node_id}

    def is_bound(self, shape: Shape) -> bool:
        """Whether the network of a sandbox has a node, so that the sandbox can only run there."""
        return self._network(shape) is not None

    def _network(self, shape: Shape) -> _Network | None:
        return None if shape.private is None else self._networks.get(shape.private.name)

    def _fits(self, view: NodeView, shape: Shape, *others: _Network) -> bool:
        """Whether a shape fits on a node with the room that its own network and `others` keep.

        The first sandbox of a network fits only if all members do.
        """
        own = self._network(shape)
        networks = others if own is None else (own, *others)
        for network in networks:
            view.allocate(network.kept, -1)
        if own is None:
            fits = view.fits(network_total_shape(shape)) and view.slots_free >= _slots(shape)
        else:
            fits = view.fits(shape)
        for network in networks:
            view.allocate(network.kept, 1)
        return fits


def network_total_shape(shape: Shape) -> Shape:
    """Return a shape that is large enough for all sandboxes of its private network together."""
    needed = NO_RESOURCES if shape.private is None else shape.private.needed
    return shape._replace(
        cpu_millicores=max(shape.cpu_millicores, needed.cpu_millicores),
        memory_bytes=max(shape.memory_bytes, needed.memory_bytes),
        disk_bytes=max(shape.disk_bytes, needed.disk_bytes),
    )


def _slots(shape: Shape) -> int:
    return 1 if shape.private is None else max(1, shape.private.needed.slots)


def _missing(members: Iterable[Shape]) -> ResourceAmounts:
    """Return the resources that the network needs in addition to its placed sandboxes."""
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

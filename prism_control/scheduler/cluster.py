"""The cluster as the scheduler sees it: what is allocated where, and which node fits a sandbox."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final, TypeAlias

from prism_contract.image_names import SNAPSHOT
from prism_control.scheduler.gangs import GangMembers, GangNodes
from prism_control.scheduler.pending import ShapeQueue
from prism_control.scheduler.placement import Candidates, Uniform, choose_best, choose_from_sample
from prism_control.scheduler.private_networks import PrivateNetworks
from prism_control.scheduler.shares import ProjectShares
from prism_control.scheduler.views import NodeView, Reservation, Shape, shape_of
from prism_control.scheduler.volumes import VolumeNodes
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow, held_resources, holds_all_resources, is_placed
from prism_control.state.nodes import NodeRow
from prism_control.state.specs import NO_RESOURCES, Pairs
from prism_daemon_base.capabilities import Capability

#: A node that has the image of a sandbox is chosen if its score is at most this much lower than
#: that of the best other node. So a popular image spreads over the cluster as its nodes fill up.
_IMAGE_SCORE_BONUS: Final = 30.0
#: A node that has a snapshot is chosen until it has this many more sandboxes than a better node. A
#: start on another node takes about 0.2 s more, and so does the wait for this many starts.
_SNAPSHOT_LEAD_MAX: Final = 16
#: Maximum number of cached lists of suitable nodes. Each list may contain all nodes.
_ELIGIBLE_CACHE_MAX: Final = 1000

#: The requirements of a shape that do not depend on free capacity, such as runtime and image.
_Requirements: TypeAlias = tuple[str, tuple[str, ...], Pairs, str, str]


def _stays_with_image(shape: Shape, holder: NodeView, other: NodeView) -> bool:
    """Whether a node with the image of a sandbox is better than one that may have to fetch it."""
    if not shape.image.startswith(SNAPSHOT):
        return holder.score >= other.score - _IMAGE_SCORE_BONUS
    runtime = holder.runtimes.get(shape.runtime)
    capabilities = runtime.capabilities if runtime else shape.capabilities
    if shape.memory_format or Capability.PRIVILEGED in capabilities:
        return True  # the other node would have to copy the whole disk of a virtual machine first
    lead = holder.allocated.slots - other.allocated.slots
    return lead < _SNAPSHOT_LEAD_MAX or holder.score >= other.score


class ClusterView:
    """The nodes with their committed sandboxes, and with the placements that are not committed.

    Args:
        machine: The replicated state, which is read only once.
        uniform: Source of random numbers.
        leader_host: Host of the leading control node. A node on this host gets a lower score.
    """

    def __init__(self, machine: Machine, uniform: Uniform, leader_host: str) -> None:
        self._uniform = uniform
        self._leader_host = leader_host
        #: All nodes, by id.
        self.nodes = {
            row.id: NodeView(row, machine.allocated(row.id), leader_host) for row in machine.nodes()
        }
        self.shares = ProjectShares(self.nodes)
        self.private_networks = PrivateNetworks(self.nodes, self.shares, uniform)
        self.gangs = GangNodes()
        self.members = GangMembers()
        self.volumes = VolumeNodes()
        #: Number of placed sandboxes with each priority.
        self.priorities: Counter[int] = Counter()
        #: By priority and node: the number of sandboxes that hold all their resources.
        self._running: dict[int, dict[str, int]] = {}
        #: Nodes that have gained free capacity since the scheduler last looked at them.
        self.freed_nodes: dict[str, NodeView] = {}
        #: Schedulable nodes that match the requirements, and those of them that have the image;
        #: cleared when a node changes.
        self._eligible: dict[_Requirements, tuple[list[NodeView], list[NodeView]]] = {}
        #: Nodes that had enough room for a shape of any project; cleared when a node gains
        #: capacity.
        self._candidates: dict[Shape, Candidates] = {}
        for project in machine.projects():
            self.shares.set_weight(project.name, project.weight)
        for volume in machine.volumes():
            self.volumes.update(volume)
        for row in filter(is_placed, machine.sandboxes()):
            self._count_priority(row, 1)
            self.shares.allocate(row.project, held_resources(row), 1)
            if row.spec.private is not None or row.spec.gang is not None:
                self._bind(row.id, shape_of(row.spec, row.project), row.node_id)
                self.members.update(row)

    # ── Nodes ────────────────────────────────────────────────────────────────────────────────

    def update_node(self, row: NodeRow) -> None:
        """Add a node, or apply its new row."""
        view = self.nodes.get(row.id)
        if view is None:
            view = self.nodes[row.id] = NodeView(row, NO_RESOURCES, self._leader_host)
        else:
            view.update_row(row, self._leader_host)
        self._eligible.clear()
        self.shares.nodes_changed()
        self.capacity_freed(view)

    def remove_node(self, node_id: str) -> None:
        """Forget a node."""
        self.nodes.pop(node_id, None)
        self.freed_nodes.pop(node_id, None)
        self._eligible.clear()
        self.shares.nodes_changed()
        self.forget_candidates()

    def expect_image(self, node_id: str, reference: str) -> None:
        """Treat a node as having an image that it has not reported yet, but soon will."""
        view = self.nodes.get(node_id)
        if view is not None:
            view.expected_images.append(reference)
            self._eligible.clear()

    def record_load(self, node_id: str, load_per_core: float, shortage: str = "") -> None:
        """Record what a node reported in a heartbeat.

        Args:
            node_id: The node.
            load_per_core: Its load average, divided by the number of cores.
            shortage: Why the node accepts no new sandboxes now; empty if it accepts them.
        """
        view = self.nodes.get(node_id)
        if view is not None:
            view.load_per_core = load_per_core
            view.rescore()
            shortage_ended = bool(view.shortage) and not shortage
            view.shortage = shortage
            if shortage_ended:
                self.capacity_freed(view)

    def capacity_freed(self, view: NodeView) -> None:
        """Record that a node may have room for sandboxes that wait."""
        self.freed_nodes[view.row.id] = view
        self.forget_candidates()

    def forget_candidates(self) -> None:
        """Clear the cached candidates, so that `choose` checks the full nodes again."""
        self._candidates.clear()

    # ── Sandboxes ────────────────────────────────────────────────────────────────────────────

    def account(self, row: SandboxRow, sign: int) -> None:
        """Allocate the resources of a sandbox on its node, or release them with sign −1."""
        view = self.nodes.get(row.node_id)
        if view is not None and is_placed(row):
            held = held_resources(row)
            view.allocate(held, sign)
            self._count_priority(row, sign)
            self.shares.allocate(row.project, held, sign)
            if row.spec.gang is not None:
                if sign > 0:
                    self.gangs.add(row.id, shape_of(row.spec, row.project), row.node_id)
                else:
                    self.gangs.remove(row.id)
            if sign < 0:
                self.capacity_freed(view)

    def _count_priority(self, row: SandboxRow, sign: int) -> None:
        priority = row.spec.priority
        self.priorities[priority] += sign
        if holds_all_resources(row):
            counts = self._running.setdefault(priority, {})
            if count := counts.pop(row.node_id, 0) + sign:
                counts[row.node_id] = count
            elif not counts:
                del self._running[priority]

    def nodes_below(self, priority: int) -> set[str]:
        """Return the ids of the nodes that run a sandbox with a lower priority."""
        return set[str]().union(*(ids for each, ids in self._running.items() if each < priority))

    def reserve(self, sandbox_id: str, reservation: Reservation) -> None:
        """Allocate the resources of a placement until the placement is confirmed or released."""
        node_id, held, shape = reservation
        self.nodes[node_id].allocate(held, 1)
        self.shares.allocate(shape.project, held, 1)
        if (shape.private or shape.gang) and not shape.is_queued:
            self._bind(sandbox_id, shape, node_id)
        self.volumes.reserve(shape, node_id)

    def confirm(self, row: SandboxRow, reservation: Reservation) -> None:
        """Record that a placement is committed. Its capacity stays allocated."""
        self._count_priority(row, 1)
        self.volumes.release(reservation.shape)

    def release(self, sandbox_id: str, reservation: Reservation) -> None:
        """Undo `reserve`."""
        node_id, held, shape = reservation
        view = self.nodes.get(node_id)
        if view is not None:
            view.allocate(held, -1)
            self.capacity_freed(view)
        self.shares.allocate(shape.project, held, -1)
        if not shape.is_queued:
            self.private_networks.remove(sandbox_id, held)
            self.gangs.remove(sandbox_id)
        self.volumes.release(shape)

    def _bind(self, sandbox_id: str, shape: Shape, node_id: str) -> None:
        """Record the node of a sandbox, for the placement of its private network and its gang."""
        self.private_networks.add(sandbox_id, shape, node_id)
        self.gangs.add(sandbox_id, shape, node_id)

    # ── Choosing ─────────────────────────────────────────────────────────────────────────────

    def choose(self, shape: Shape, count: int = 1) -> NodeView | None:
        """Return the node for a sandbox; None if no node has room for it.

        `count` is the number of sandboxes of its gang that still need a node. If they use a volume,
        they must all fit on one node.
        """
        suitable, with_image = self._eligible_nodes(shape)
        is_apart = shape.gang is not None and shape.gang.apart
        if shape.volumes or is_apart:
            suitable = self.allowed(shape, suitable)
            with_image = self.allowed(shape, with_image)
        if shape.private is not None:
            return self.private_networks.choose(shape, suitable, with_image)
        if shape.volumes and count > 1:
            with_room = [view for view in suitable if view.room_for(shape) >= count]
            return choose_best(with_room, shape, self._uniform)
        if failed := shape.failed_nodes:
            untried = [view for view in suitable if view.row.id not in failed]
            tried = (view for view in suitable if view.row.id in failed and view.fits(shape))
            earliest = min(tried, key=lambda view: failed.index(view.row.id), default=None)
            return choose_best(untried, shape, self._uniform) or earliest
        if is_apart:
            return choose_best(suitable, shape, self._uniform)
        view = self._choose_from(suitable, shape)
        if view is None or not with_image:
            return view
        image_node, _ = choose_from_sample(with_image, shape, self._uniform)
        return image_node if image_node and _stays_with_image(shape, image_node, view) else view

    def has_room(self, queue: ShapeQueue) -> bool:
        """Whether the next sandbox of a queue, or its whole gang, can be placed."""
        if queue.is_gang:
            if self.members.is_leaving(queue.shape):
                return False
            if queue.shape.is_returning:
                return not self.full_gang_nodes(queue.shape)
            room = self.gangs.room_for(queue.shape, self.usable(queue.shape))
            return room >= queue.members
        return self.choose(queue.shape) is not None

    def full_gang_nodes(self, shape: Shape) -> list[NodeView]:
        """Return the nodes of a preempted gang that lack room to restart its members."""
        return [
            view
            for key, count in self.members.previous_nodes(shape).items()
            if not (view := self.nodes[key]).is_schedulable or view.room_for(shape) < count
        ]

    def ask_for_kept_room(self, shape: Shape, now_ms: int) -> None:
        """Ask private networks of other projects to release reserved room that a shape needs."""
        view = self.private_networks.release_reservation(shape, self.usable(shape), now_ms)
        if view is not None:
            self.capacity_freed(view)

    def usable(self, shape: Shape) -> Sequence[NodeView]:
        """Return the nodes that could take a sandbox now if they had room."""
        return self.allowed(shape, self._eligible_nodes(shape)[0])

    def allowed(self, shape: Shape, nodes: list[NodeView]) -> list[NodeView]:
        """Return the nodes that the volumes, the private network and the gang of a shape allow."""
        if tied := self.tied_to(shape):
            nodes = [view for view in nodes if tied == {view.row.id}]
        return (
            nodes if shape.gang is None or shape.is_returning else self.gangs.others(shape, nodes)
        )

    def tied_to(self, shape: Shape) -> set[str]:
        """Return the ids of the nodes that have volumes or the private network of a shape."""
        return self.volumes.nodes_of(shape) | self.private_networks.nodes_of(shape)

    def _choose_from(self, suitable: list[NodeView], shape: Shape) -> NodeView | None:
        view, certain = choose_from_sample(suitable, shape, self._uniform)
        if view is not None or certain:
            return view
        cache_key = shape._replace(project="")
        candidates = self._candidates.get(cache_key)
        if candidates is None:
            candidates = self._candidates[cache_key] = Candidates(suitable, shape)
        return candidates.choose(shape, self._uniform)

    def _eligible_nodes(self, shape: Shape) -> tuple[list[NodeView], list[NodeView]]:
        """Return the nodes that match a shape, and those of them that have its image.

        The second list is empty if every node has the image.
        """
        key = (
            shape.runtime,
            shape.capabilities,
            shape.node_selector,
            shape.image,
            shape.memory_format,
        )
        eligible = self._eligible.get(key)
        if eligible is None:
            if image := shape.image:
                # A training run has thousands of images, and the other checks are the same for all.
                nodes, _ = self._eligible_nodes(shape._replace(image=""))
                suitable = [it for it in nodes if it.can_fetch_image(image) or it.has_image(image)]
                # Nodes without root cannot use all steps of other nodes, so they come last.
                suitable = suitable or [it for it in nodes if it.matches(shape)]
            else:
                nodes = [view for view in self.nodes.values() if view.is_schedulable]
                suitable = [view for view in nodes if view.matches(shape)]
            with_image = [view for view in suitable if view.has_image(image)] if image else []
            eligible = suitable, [] if len(with_image) == len(suitable) else with_image
            if len(self._eligible) >= _ELIGIBLE_CACHE_MAX:
                self._eligible.clear()
            self._eligible[key] = eligible
        return eligible

"""The scheduler's view of the nodes: committed rows plus reserved capacity."""

from __future__ import annotations

from collections import Counter, deque
from typing import Final, NamedTuple, TypeAlias

from prism_contract.image_names import (
    SNAPSHOT,
    forked_from,
    parse_step_name,
    short_name,
    without_owner,
)
from prism_contract.names import HOST_IMAGE
from prism_control.state.model import SandboxRow, SandboxState, gang_of, image_to_start_from
from prism_control.state.node_groups import NodeGroupRow
from prism_control.state.nodes import (
    EGRESS_LABEL,
    EGRESS_READY,
    IMAGE_LABEL,
    NETWORK_VOLUMES_LABEL,
    NODE_LABEL,
    PRIVATE_NETWORKS_LABEL,
    PULLS_IMAGES_LABEL,
    SNAPSHOTS_LABEL,
    NodeRow,
    NodeState,
)
from prism_control.state.specs import (
    NO_RESOURCES,
    Counts,
    Gang,
    OnNodeLoss,
    Pairs,
    PrivateNetwork,
    ResourceAmounts,
    Spec,
    counts,
    needed_resources,
    needs_network,
)
from prism_daemon_base.capabilities import (
    Capability,
    can_resume,
    explain_unsupported,
    needed_capabilities,
)

#: Messages show sizes in this unit.
_MIB: Final = 1024 * 1024
#: Points of a node whose CPU is all free. The four weights of the score add up to 100.
_CPU: Final = 30.0
#: Points of a node whose memory is all free.
_MEMORY: Final = 40.0
#: Points of a node whose disk is all free.
_DISK: Final = 20.0
#: Points of an idle node. They fall to 0 at a load of 1 for each core.
_LOAD: Final = 10.0
#: Score reduction for the node on the leader's host. It makes the node second choice among equal
#: ones, but does not keep it empty while the others fill up. For comparison, a default sandbox
#: lowers a small node's score by less than 0.2.
_LEADER_PENALTY: Final = 0.5
#: Maximum number of expected images per node. Above it, the oldest are forgotten.
_EXPECTED_IMAGES_MAX: Final = 100


class Shape(NamedTuple):
    """The requirements that determine placement. Sandboxes of one shape fit on the same nodes.

    A NamedTuple, because it is hashed for each sandbox. CPU and memory are the reserved amounts,
    not the limits.
    """

    cpu_millicores: int
    memory_bytes: int
    disk_bytes: int
    runtime: str
    node_selector: Pairs
    #: The image's object reference if known, otherwise its name; empty for `host`, which every node
    #: has.
    image: str = ""
    #: The private network of the sandbox. Its sandboxes must all be on one node.
    private: PrivateNetwork | None = None
    #: Sandboxes of different projects wait in different queues.
    project: str = ""
    #: Names of the volumes.
    volumes: tuple[str, ...] = ()
    devices: Counts = ()
    #: The sandboxes that were created together with it. They have a queue of their own.
    gang: Gang | None = None
    #: Whether the gang was preempted, and each of its sandboxes waits for the node with its files.
    is_returning: bool = False
    #: The capabilities that the runtime must have.
    capabilities: tuple[Capability, ...] = ()
    #: The kind of machine on which its memory was saved; empty means that it has no saved memory.
    memory_format: str = ""
    #: The name of `image`, for messages.
    image_name: str = ""
    #: As in `Transition`. These nodes are chosen only if no other node has room.
    failed_nodes: tuple[str, ...] = ()
    #: Whether the sandbox was preempted. It must not preempt others, so it waits in a separate
    #: queue, where it does not block equal sandboxes that may.
    is_displaced: bool = False

    @property
    def is_queued(self) -> bool:
        """Whether the sandbox has its disk on a node already, and only waits to start there."""
        return not self.disk_bytes

    @property
    def needs(self) -> ResourceAmounts:
        """The resources that one sandbox uses on its node."""
        return ResourceAmounts(
            self.cpu_millicores, self.memory_bytes, self.disk_bytes, 1, self.devices
        )


#: Position in the queue: (−priority, create_revision, epoch, id). The first two are unique.
QueueEntry: TypeAlias = tuple[int, int, int, str]


def queue_entry(row: SandboxRow) -> QueueEntry:
    """Return the queue position of a PENDING sandbox: by priority, then by arrival."""
    return -row.spec.priority, row.create_revision, row.epoch, row.id


def shape_of(spec: Spec, project: str = "") -> Shape:
    """Return the shape of a sandbox of a project."""
    selector = spec.node_selector
    if needs_network(spec):
        selector = (*selector, (EGRESS_LABEL, EGRESS_READY))
    if spec.private is not None:
        selector = (*selector, (PRIVATE_NETWORKS_LABEL, ""))
    if spec.image_mounts:
        selector = (*selector, (PULLS_IMAGES_LABEL, ""))
    volumes: tuple[str, ...] = ()
    if spec.volumes:
        volumes = tuple(mount.name for mount in spec.volumes)
        if spec.volumes[0].directory:
            selector = (*selector, (NETWORK_VOLUMES_LABEL, spec.volumes[0].directory))
    needed = needed_resources(spec)
    capabilities = needed_capabilities(
        volumes=bool(volumes),
        secret_files=any(use.path for use in spec.secrets),
        devices=bool(spec.devices),
        privileged=spec.privileged,
        restores=spec.on_node_loss is OnNodeLoss.RESTORE,
        hardened=spec.is_hardened,
    )
    # This runs for each placement, and keywords make the call 50% slower.
    return Shape(
        needed.cpu_millicores,
        needed.memory_bytes,
        spec.disk_bytes,
        spec.runtime,
        selector,
        "" if spec.image == HOST_IMAGE else spec.image_object or spec.image,
        spec.private,
        project,
        volumes,
        spec.devices,
        spec.gang,
        capabilities=capabilities,
        memory_format=spec.memory_format,
        image_name=spec.image,
    )


def shape_of_stopped(row: SandboxRow) -> Shape:
    """Return the shape of a sandbox that has run. It keeps its runtime, and has its image."""
    memory_format = "" if row.saved is None else row.memory_format
    return shape_of(row.spec, row.project)._replace(
        runtime=row.runtime, image="", image_name="", memory_format=memory_format
    )


def shape_of_waiting(row: SandboxRow) -> Shape:
    """Return the shape of a sandbox that waits. A QUEUED sandbox already has a node."""
    shape = shape_of(row.spec, row.project)
    if row.saved is not None:
        shape = shape_of_stopped(row)._replace(
            image=image_to_start_from(row), image_name=row.saved.name
        )
    elif row.state is not SandboxState.PENDING:
        shape = shape._replace(memory_format="")
    elif row.recovery is not None and row.recovery.needs_root:
        shape = shape._replace(node_selector=(*shape.node_selector, (SNAPSHOTS_LABEL, "")))
    elif row.recovery is not None and shape.image.startswith(SNAPSHOT):
        # Its files come from its log, so a node without root need not have its first snapshot.
        shape = shape._replace(image="", image_name="")
    if row.transition is not None and not gang_of(row):  # a gang must stay in one queue
        shape = shape._replace(failed_nodes=row.transition.failed_nodes)
    if row.displaced_by and not gang_of(row):
        shape = shape._replace(is_displaced=True)
    if row.state is SandboxState.PENDING:
        return shape
    shape = shape._replace(disk_bytes=0, image="", image_name="", volumes=())
    if row.displaced_by and gang_of(row):
        return shape._replace(is_returning=True)
    selector = (*shape.node_selector, (NODE_LABEL, row.node_id))
    return shape._replace(node_selector=selector, gang=None)


def _restart_hint(shape: Shape) -> str:
    """Return the prismctl commands that start a sandbox without its saved memory."""
    if not shape.image.startswith(SNAPSHOT):
        return "`prismctl stop`, then `prismctl start`"
    if forked_from(without_owner(shape.image_name)):
        return "`prismctl sandbox fork --without-memory`"
    name = shape.image_name.rpartition("/")[2][:200]
    return f"`prismctl create --snapshot {name} --without-memory`"


class NodeView:
    """One node as the scheduler sees it.

    Invariant: free = capacity − committed sandboxes − reservations. A value can be negative if a
    node registers again with less capacity.
    """

    def __init__(self, row: NodeRow, held: ResourceAmounts, leader_host: str) -> None:
        #: Latest load average, divided by the number of cores.
        self.load_per_core = 0.0
        #: Why the node takes no new sandboxes now, from its latest heartbeat; empty means that it
        #: takes them.
        self.shortage = ""
        #: The latest images that the node has, but perhaps has not reported yet.
        self.expected_images: deque[str] = deque(maxlen=_EXPECTED_IMAGES_MAX)
        self.cpu_free = -held.cpu_millicores
        self.memory_free = -held.memory_bytes
        self.disk_free = -held.disk_bytes
        self.slots_free = -held.slots
        #: Free devices by kind; a missing key means 0.
        self.devices_free = Counter({kind: -count for kind, count in held.devices})
        self.capacity = ResourceAmounts()
        self.update_row(row, leader_host)

    def update_row(self, row: NodeRow, leader_host: str) -> None:
        """Apply a new row of the node."""
        old = self.capacity
        new = row.capacity
        self.cpu_free += new.cpu_millicores - old.cpu_millicores
        self.memory_free += new.memory_bytes - old.memory_bytes
        self.disk_free += new.disk_bytes - old.disk_bytes
        self.slots_free += new.slots - old.slots
        self._free_devices(old.devices, -1)
        self._free_devices(new.devices, 1)
        self.row = row
        self.capacity = new
        self.labels = {**dict(row.labels), NODE_LABEL: row.id}
        #: The runtimes that work, by name, best first.
        self.runtimes = {one.name: one for one in row.runtimes if one.ready}
        self.is_leader = bool(leader_host) and _host(row.address) == leader_host
        self.rescore()

    @property
    def is_schedulable(self) -> bool:
        """Whether the node accepts new sandboxes at all."""
        return self.row.state is NodeState.READY and not self.row.cordoned

    def matches(self, shape: Shape) -> bool:
        """Whether the node has the runtime, image and labels that the shape requires."""
        if not (shape.runtime in self.runtimes if shape.runtime else self.runtimes):
            return False
        if (shape.capabilities or shape.memory_format) and self._runtime_mismatch(shape):
            return False
        labels = self.labels
        if shape.image and not self._can_start_from(shape):
            return False
        return all(labels.get(key) == value for key, value in shape.node_selector)

    def _runtime_mismatch(self, shape: Shape) -> str | None:
        """Return why no runtime of the node can run a shape; None if one can."""
        reasons = []
        for runtime in (self.runtimes[shape.runtime],) if shape.runtime else self.runtimes.values():
            missing = [each for each in shape.capabilities if each not in runtime.capabilities]
            if missing:
                reasons.append(explain_unsupported(runtime.name, missing[0], runtime.message[:120]))
            elif not shape.memory_format or can_resume(runtime.memory_format, shape.memory_format):
                return None
            else:
                reasons.append(
                    f"its programs were saved on a machine of the kind {shape.memory_format!r}, "
                    f"and the runtime {runtime.name} has {runtime.memory_format or 'none'!r} "
                    f"(to continue with its files only: {_restart_hint(shape)})"
                )
        return reasons[0]

    def _can_start_from(self, shape: Shape) -> bool:
        if self.can_fetch_image(shape.image) or self.has_image(shape.image):
            return True
        # No node has a step. Each makes it from the log, also without root.
        name = shape.image_name.rpartition("/")[2]
        return self.pulls_images and parse_step_name(name) is not None

    def can_fetch_image(self, image: str) -> bool:
        """Whether the node can get an image or a snapshot that it does not have."""
        is_snapshot = image.startswith(SNAPSHOT)
        return self.pulls_images and (not is_snapshot or SNAPSHOTS_LABEL in self.labels)

    @property
    def pulls_images(self) -> bool:
        """Whether the node can pull images that it does not have."""
        return PULLS_IMAGES_LABEL in self.labels

    def has_image(self, image: str) -> bool:
        """Whether the node has an image."""
        name = short_name(image)
        return IMAGE_LABEL + name in self.labels or name in self.expected_images

    def fits(self, shape: Shape) -> bool:
        """Whether the node has enough free capacity for a sandbox of this shape."""
        return (
            self.memory_free >= shape.memory_bytes
            and self.cpu_free >= shape.cpu_millicores
            and (self.disk_free >= shape.disk_bytes or shape.is_queued)
            and self.slots_free >= 1
            and not self.shortage
            and not (shape.devices and self._missing_devices(shape))
        )

    def room_for(self, shape: Shape) -> int:
        """Return how many sandboxes of this shape fit on the node."""
        if not self.fits(shape):
            return 0
        rooms = [
            free // need
            for free, need in (
                (self.memory_free, shape.memory_bytes),
                (self.cpu_free, shape.cpu_millicores),
                (self.disk_free, shape.disk_bytes),
                *((self.devices_free[kind], count) for kind, count in shape.devices),
            )
            if need
        ]
        return min(self.slots_free, *rooms)

    @property
    def allocated(self) -> ResourceAmounts:
        """The resources that are allocated, plus those that the scheduler has reserved."""
        total = self.capacity
        return ResourceAmounts(
            total.cpu_millicores - self.cpu_free,
            total.memory_bytes - self.memory_free,
            total.disk_bytes - self.disk_free,
            total.slots - self.slots_free,
            counts({kind: count - self.devices_free[kind] for kind, count in total.devices}),
        )

    def free_part(self, wanted: ResourceAmounts) -> ResourceAmounts:
        """Return the CPU, memory, disk and slots of `wanted`, capped at the free capacity."""
        return ResourceAmounts(
            max(0, min(self.cpu_free, wanted.cpu_millicores)),
            max(0, min(self.memory_free, wanted.memory_bytes)),
            max(0, min(self.disk_free, wanted.disk_bytes)),
            max(0, min(self.slots_free, wanted.slots)),
        )

    def _free_devices(self, devices: Counts, sign: int) -> None:
        for kind, count in devices:
            self.devices_free[kind] += sign * count

    def _missing_devices(self, shape: Shape) -> list[str]:
        """Return the kinds of devices of which the node has too few that are free."""
        return [kind for kind, count in shape.devices if self.devices_free[kind] < count]

    def could_run(self, shape: Shape) -> bool:
        """Whether a sandbox of this shape could run on the node if it were empty and READY."""
        return self.matches(shape) and self._is_large_enough(shape)

    def _is_large_enough(self, shape: Shape) -> bool:
        capacity = self.capacity
        return (
            capacity.memory_bytes >= shape.memory_bytes
            and capacity.cpu_millicores >= shape.cpu_millicores
            and capacity.disk_bytes >= shape.disk_bytes
            and capacity.slots >= 1
            and all(dict(capacity.devices).get(kind, 0) >= count for kind, count in shape.devices)
        )

    def capacity_for(self, shape: Shape) -> int:
        """Return how many sandboxes of this shape the node could run if it were empty and READY."""
        if not self.could_run(shape):
            return 0
        capacity = self.capacity
        devices = dict(capacity.devices)
        return min(
            capacity.slots,
            capacity.cpu_millicores // (shape.cpu_millicores or 1),
            capacity.memory_bytes // (shape.memory_bytes or 1),
            capacity.disk_bytes // (shape.disk_bytes or 1),
            *(devices[kind] // count for kind, count in shape.devices),
        )

    def allocate(self, held: ResourceAmounts, sign: int) -> None:
        """Subtract an amount from the free capacity, or return it with sign −1."""
        self.cpu_free -= sign * held.cpu_millicores
        self.memory_free -= sign * held.memory_bytes
        self.disk_free -= sign * held.disk_bytes
        self.slots_free -= sign * held.slots
        if held.devices:
            self._free_devices(held.devices, -sign)
        self.rescore()

    def rescore(self) -> None:
        """Calculate the score: 0 to 100; the node with the highest score is preferred."""
        # Written as one function, because it runs for each placement and removal.
        capacity = self.capacity
        score = _LOAD * (1.0 - self.load_per_core) if self.load_per_core < 1.0 else 0.0
        if self.cpu_free > 0 and capacity.cpu_millicores > 0:
            score += _CPU * (self.cpu_free / capacity.cpu_millicores)
        if self.memory_free > 0 and capacity.memory_bytes > 0:
            score += _MEMORY * (self.memory_free / capacity.memory_bytes)
        if self.disk_free > 0 and capacity.disk_bytes > 0:
            score += _DISK * (self.disk_free / capacity.disk_bytes)
        #: Based on the current free capacity. It is stored so that comparing nodes is cheap.
        self.score = max(0.0, score - _LEADER_PENALTY) if self.is_leader else score

    def refusal(self, shape: Shape) -> str | None:
        """Return the reason why the node does not accept the shape; None if it does.

        Permanent reasons are checked before the state of the node, which can change.
        """
        row = self.row
        if not self.matches(shape):
            return self._mismatch_reason(shape)
        if self._is_large_enough(shape):
            if row.state is not NodeState.READY:
                return f"is {row.state.name}"
            if row.cordoned:
                return "is cordoned"
            if self.shortage:
                return self.shortage[:200]
        total = row.capacity
        amounts = (
            ("CPU", _cores, shape.cpu_millicores, self.cpu_free, total.cpu_millicores),
            ("memory", _mib, shape.memory_bytes, self.memory_free, total.memory_bytes),
            ("disk", _mib, shape.disk_bytes, self.disk_free, total.disk_bytes),
        )
        missing = [
            f"{show(needed)} of {what}, "
            + (f"has {show(node_total)}" if node_total < needed else f"{show(free)} free")
            for what, show, needed, free, node_total in amounts
            if needed and free < needed
        ]
        if self.slots_free < 1:
            missing.append(f"a slot, all {total.slots} are in use")
        for kind in self._missing_devices(shape):
            needed = dict(shape.devices)[kind]
            node_total = dict(total.devices).get(kind, 0)
            free = max(0, self.devices_free[kind])
            missing.append(
                f"{needed} {kind}, "
                + (f"has {node_total}" if node_total < needed else f"{free} of {node_total} free")
            )
        return "needs " + "; ".join(missing) if missing else None

    def _mismatch_reason(self, shape: Shape) -> str:
        if not self.runtimes:
            return "has no working runtime"
        if shape.runtime and shape.runtime not in self.runtimes:
            for one in self.row.runtimes:
                if one.name == shape.runtime and one.message:
                    return f"runtime {shape.runtime} does not work: {one.message[:120]}"
            return f"has no runtime {shape.runtime}, only {', '.join(self.runtimes)[:200]}"
        if lack := self._runtime_mismatch(shape):
            return f"cannot run it: {lack}"
        status = self.labels.get(EGRESS_LABEL, "")
        if status != EGRESS_READY and (EGRESS_LABEL, EGRESS_READY) in shape.node_selector:
            return f"cannot provide a network: {status[:200]}"
        if shape.private is not None and PRIVATE_NETWORKS_LABEL not in self.labels:
            return f"cannot connect sandboxes: `prismctl node info {self.row.name}` says why"
        directory = dict(shape.node_selector).get(NETWORK_VOLUMES_LABEL, "")
        if directory and self.labels.get(NETWORK_VOLUMES_LABEL) != directory:
            return "does not have the network volumes: see prism-agent --network-volumes"
        if not self.pulls_images and (PULLS_IMAGES_LABEL, "") in shape.node_selector:
            return "cannot mount images: it has only the image host"
        if shape.image and not self.pulls_images and not self.has_image(shape.image):
            return f"has no image {without_owner(shape.image_name)[:200]}, and cannot pull images"
        needs_root = (SNAPSHOTS_LABEL, "") in shape.node_selector
        if (needs_root and SNAPSHOTS_LABEL not in self.labels) or (
            shape.image and not self._can_start_from(shape)
        ):
            return "does not have the snapshot, and prism-agent cannot fetch one without root"
        if dict(shape.node_selector).get(NODE_LABEL, self.row.id) != self.row.id:
            return "is not the node on which the sandbox must run"
        wanted = (f"{k}={v}" for k, v in shape.node_selector if self.labels.get(k) != v)
        return f"lacks the label {', '.join(wanted)[:200]}"


def view_of_group(group: NodeGroupRow) -> NodeView:
    """Return an empty node as the provider of a node group would start it."""
    row = NodeRow(
        id=group.name,
        name=group.name,
        state=NodeState.READY,
        incarnation="",
        address="",
        capacity=group.capacity,
        runtimes=group.runtimes,
        labels=group.labels,
        version="",
        lease_ms=0,
        heartbeat_ms=0,
        revision=0,
        create_ms=0,
        last_seen_ms=0,
    )
    return NodeView(row, NO_RESOURCES, "")


class Reservation(NamedTuple):
    """A placement that is not committed yet."""

    node_id: str
    held: ResourceAmounts
    shape: Shape


def _cores(millicores: int) -> str:
    """Format millicores, at least 0."""
    return f"{max(0, millicores)}m"


def _mib(size: int) -> str:
    """Format bytes as MiB, rounded down and at least 0."""
    return f"{max(0, size) // _MIB} MiB"


def _host(address: str) -> str:
    """Return the host of host:port, without the brackets of an IPv6 address."""
    return address.rpartition(":")[0].strip("[]")

"""The spec of a sandbox, its parts, and the resources that it needs.

See `state.model` before you change a row.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Mapping
from typing import Final, TypeAlias

from msgspec import Struct

from prism_contract.downloads import Mode, owned_downloads
from prism_daemon_base.isolation import overhead_bytes

#: Key-value pairs, sorted by key. Unlike a dict, they are immutable, hashable and shareable.
Pairs: TypeAlias = tuple[tuple[str, str], ...]

#: Counts by kind, sorted by kind. Kinds with a count of 0 are left out.
Counts: TypeAlias = tuple[tuple[str, int], ...]


def pairs(values: dict[str, str]) -> Pairs:
    """Return the items of a dict as pairs, sorted by key."""
    return tuple(sorted(values.items()))


def counts(values: Mapping[str, int]) -> Counts:
    """Return the items of a dict with numbers, sorted by key, without those that are 0."""
    return tuple(sorted((kind, count) for kind, count in values.items() if count))


class OnNodeLoss(enum.IntEnum):
    """What happens to a sandbox if its node is lost; same as prism.sandbox.v1.OnNodeLoss."""

    LOST = 1
    RESCHEDULE = 2
    RESTORE = 3


class OnPreemption(enum.IntEnum):
    """What happens to a sandbox that is preempted; same as prism.sandbox.v1.OnPreemption."""

    KEEP = 1
    REQUEUE = 2
    DELETE = 3


class ResourceAmounts(Struct, frozen=True, array_like=True, gc=False):
    """Amounts of CPU, memory, disk space, sandbox slots, and devices of each kind."""

    cpu_millicores: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0
    slots: int = 0
    devices: Counts = ()


NO_RESOURCES: Final = ResourceAmounts()


class KeptRoom(Struct, frozen=True, array_like=True, gc=False):
    """Resources that the scheduler reserves on a node for other sandboxes.

    The leader adds it to each command that takes room without a placement. Such a command gets no
    room on any other node, because the scheduler was not asked about that one.
    """

    node_id: str = ""
    amounts: ResourceAmounts = NO_RESOURCES


class EgressRow(Struct, frozen=True, array_like=True, gc=False):
    """A permitted destination; see prism.sandbox.v1.EgressRule and EgressName.

    Attributes:
        target: An address range a.b.c.d/n, or a DNS name.
        protocol: The number of prism.sandbox.v1.TransportProtocol.
        ports: First and last port of each range, in order; empty means all ports.
    """

    target: str
    protocol: int = 0
    ports: tuple[tuple[int, int], ...] = ()


class Egress(Struct, frozen=True, array_like=True, gc=False):
    """The permitted destinations of a sandbox with network mode EGRESS."""

    rules: tuple[EgressRow, ...] = ()
    names: tuple[EgressRow, ...] = ()


class PrivateNetwork(Struct, frozen=True, array_like=True, gc=False):
    """A network that sandboxes of one node share; see prism.sandbox.v1.PrivateNetwork.

    Attributes:
        hostnames: Names under which the others find the sandbox.
        needed: The total resources of all its sandboxes, which the scheduler reserves.
        segments: The parts of the network that the sandbox is in.
    """

    name: str
    hostnames: tuple[str, ...] = ()
    needed: ResourceAmounts = NO_RESOURCES
    segments: tuple[str, ...] = ()


class Gang(Struct, frozen=True, array_like=True, gc=False):
    """Equal sandboxes that were created together.

    Attributes:
        together: Whether they start only if there is room for all that wait.
        apart: Whether no two of them may be on the same node.
    """

    id: str
    together: bool = False
    apart: bool = False


def plain_name(name: str) -> str:
    """Return the name of a volume, secret or private network as users write it: without project."""
    return name.rpartition("/")[2]


class VolumeMount(Struct, frozen=True, array_like=True, gc=False):
    """A volume that a sandbox uses.

    Attributes:
        name: As in `VolumeRow`.
        path: Absolute path of the mount point in the sandbox.
        volume_id: Id of the volume. Empty in a `CreateSandbox`: the state machine sets it.
        size_bytes: Size of the volume. In a `CreateSandbox`: the size if it must be created.
        directory: As in `VolumeRow`. The state machine sets it, and the next field.
        epoch: The epoch of the volume when the sandbox was placed.
        no_copy: If true, the files of the image are not copied into an empty volume.
    """

    name: str
    path: str
    read_only: bool = False
    volume_id: str = ""
    size_bytes: int = 0
    directory: str = ""
    epoch: int = 0
    no_copy: bool = False


class ImageMount(Struct, frozen=True, array_like=True, gc=False):
    """An image or a snapshot that a sandbox mounts; see prism.sandbox.v1.Mount.

    Attributes:
        image: Its name, with the owner.
        digest: The `SavedRow.id` that the object must have; empty means any.
        pin: The reference of the object; empty: none yet. The state machine sets it only once.
    """

    image: str
    path: str
    subpath: str = ""
    digest: str = ""
    pin: str = ""


class SecretUse(Struct, frozen=True, array_like=True, gc=False):
    """A secret that a sandbox gets, without its value. Either `variable` or `path` is set.

    Attributes:
        name: As in `SecretRow`.
        variable: Name of an environment variable.
        path: Absolute path of a file in the sandbox.
        hosts: The hosts of the secret. If there are any, the sandbox only gets a placeholder.
    """

    name: str
    variable: str = ""
    path: str = ""
    hosts: tuple[str, ...] = ()


class Spec(Struct, frozen=True, array_like=True, gc=False, cache_hash=True):
    """The user's request, with defaults filled in by the API. Labels and limits can change later.

    It has fields only for what the control plane reads. The rest is in `for_agent`.

    Attributes:
        for_agent: The other fields, as an encoded prism.sandbox.v1.SandboxSpec. The API has checked
            them; the state only stores and compares the bytes.
        ttl_ms: Time from creation to deletion; 0 means no limit.
        runtime: Empty: the best runtime of the node.
        priority: A higher priority is placed first, and stopped last if the node is out of memory.
        egress: The permitted network destinations; None means no network.
        private: The network that it shares with other sandboxes; None if there is none.
        volumes: The volumes, in the order of their paths.
        secrets: The secrets, in the order of the request.
        reserved_cpu_millicores: The CPU that the node reserves for it; None: as much as the limit.
        reserved_memory_bytes: The same for memory.
        devices: The devices that it gets exclusively.
        gang: The sandboxes that were created together with it; None if there is none.
        downloads: As in prism.sandbox.v1.SandboxSpec, with the owner; see `owned_downloads`.
        memory_format: The format that a node must support to resume the memory in its snapshot;
            empty: there is no saved memory.
        privileged: Whether its programs need all privileges in their kernel.
        image_object: The reference of the object that `image` meant at the create; empty if there
            is none. In a command it is only a hint for the scheduler: the state machine looks the
            name up.
        history_ms: How long its history is kept; 0 means that it has none.
        image_mounts: The images and snapshots that it mounts.
        snapshot_id: The `SavedRow.id` that the first `image_object` must have; empty means any.
        lost_programs: The `SavedRow.programs` of `image_object`, unless they are resumed.
        unprotected_reason: Why it is not restorable, although that is the default.
        model: As in prism.sandbox.v1.SandboxSpec. It needs a node that offers networks.
        is_hardened: Whether `for_agent` has options that need the runtime capability `hardening`.
    """

    image: str
    cpu_millicores: int
    memory_bytes: int
    disk_bytes: int
    processes_max: int
    for_agent: bytes = b""
    labels: Pairs = ()
    ttl_ms: int = 0
    runtime: str = ""
    on_node_loss: OnNodeLoss = OnNodeLoss.LOST
    priority: int = 0
    node_selector: Pairs = ()
    egress: Egress | None = None
    private: PrivateNetwork | None = None
    volumes: tuple[VolumeMount, ...] = ()
    secrets: tuple[SecretUse, ...] = ()
    reserved_cpu_millicores: int | None = None
    reserved_memory_bytes: int | None = None
    on_preemption: OnPreemption = OnPreemption.KEEP
    devices: Counts = ()
    gang: Gang | None = None
    downloads: str = ""
    memory_format: str = ""
    privileged: bool = False
    image_object: str = ""
    history_ms: int = 0
    image_mounts: tuple[ImageMount, ...] = ()
    snapshot_id: str = ""
    lost_programs: tuple[str, ...] = ()
    unprotected_reason: str = ""
    model: str = ""
    is_hardened: bool = False

    @property
    def reschedules(self) -> bool:
        """Whether the sandbox starts on another node if its own is lost or drained."""
        return self.on_node_loss is not OnNodeLoss.LOST


def may_be_rescheduled(spec: Spec) -> bool:
    """Return whether a sandbox can start from its image or its snapshot a second time."""
    return spec.reschedules or spec.on_preemption is OnPreemption.REQUEUE


def mounted_by(spec: Spec) -> tuple[str, ...]:
    """Return the references of the objects that a sandbox mounts."""
    return tuple(mount.pin for mount in spec.image_mounts if mount.pin)


def needs_network(spec: Spec) -> bool:
    """Return whether a sandbox with this spec needs a node that offers network access."""
    if spec.egress is not None or spec.model or any(use.hosts for use in spec.secrets):
        return True
    return bool(spec.downloads) and owned_downloads(spec.downloads).mode is Mode.REPLAY


@functools.lru_cache(maxsize=64)  # each placement asks several times
def needed_resources(spec: Spec) -> ResourceAmounts:
    """Return the resources that a node must keep for a sandbox with this spec."""
    cpu = spec.reserved_cpu_millicores
    memory = spec.reserved_memory_bytes
    overhead = overhead_bytes(spec.runtime, spec.privileged)
    return ResourceAmounts(
        spec.cpu_millicores if cpu is None else cpu,
        (spec.memory_bytes if memory is None else memory) + overhead,
        spec.disk_bytes,
        1,
        spec.devices,
    )

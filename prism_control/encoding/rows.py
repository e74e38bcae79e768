"""Converts rows of the replicated state to protobuf messages, and some messages back."""

import functools
import re
from collections.abc import Callable
from typing import Final

from google.protobuf import duration_pb2, timestamp_pb2
from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.image_names import SHARED, SNAPSHOT, add_owner, split_owner, without_owner
from prism_control.scheduler.assignments import needs_spec
from prism_control.state.model import (
    IDLE_TIMEOUT,
    NO_SUITABLE_NODE,
    NODE_DRAINED,
    PREEMPTED,
    DesiredState,
    SandboxRow,
    SandboxState,
    image_to_start_from,
    is_recovering_from_history,
    is_saved_or_saving,
    lets_calls_finish,
)
from prism_control.state.nodes import (
    CERTIFIED_LABEL,
    CONTROL_NODE_LABEL,
    EGRESS_LABEL,
    EGRESS_READY,
    IMAGE_LABEL,
    NETWORK_VOLUMES_LABEL,
    OBJECT_STORE_LABEL,
    PRIVATE_NETWORKS_LABEL,
    PULLS_IMAGES_LABEL,
    SNAPSHOTS_LABEL,
    NodeRow,
    RuntimeRow,
)
from prism_control.state.specs import (
    Egress,
    EgressRow,
    Pairs,
    PrivateNetwork,
    ResourceAmounts,
    Spec,
    counts,
    pairs,
    plain_name,
)

#: The size of the cache for specs. Most sandboxes use one of a few specs, and building the protobuf
#: message is slow.
_SPECS_MAX: Final = 256
#: Labels of a node's row that users do not see as labels.
_INTERNAL_LABELS: Final = frozenset(
    {
        EGRESS_LABEL,
        CERTIFIED_LABEL,
        CONTROL_NODE_LABEL,
        PULLS_IMAGES_LABEL,
        SNAPSHOTS_LABEL,
        PRIVATE_NETWORKS_LABEL,
        NETWORK_VOLUMES_LABEL,
        OBJECT_STORE_LABEL,
    }
)
#: Length limit for the reason why a node supports no egress rules.
_EGRESS_MESSAGE_LENGTH_MAX: Final = 200
#: Length limit for the name of an object store.
_STORE_LENGTH_MAX: Final = 400
#: Length limit for the message and the version of a runtime.
_RUNTIME_TEXT_LENGTH_MAX: Final = 2000
#: Length limit for the memory format of a runtime.
MEMORY_FORMAT_LENGTH_MAX: Final = 200
#: Characters with which a text could control the terminal that shows it.
_CONTROL: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def sanitize_agent_text(text: str, length_max: int) -> str:
    """Make a text from an agent safe to show: truncate it, and replace control characters."""
    text = text[:length_max]
    return text if text.isprintable() else _CONTROL.sub(" ", text)


def timestamp(ms: int) -> timestamp_pb2.Timestamp | None:
    """Convert a time in milliseconds since 1970. 0 means "not set" and returns None."""
    if not ms:
        return None
    return timestamp_pb2.Timestamp(seconds=ms // 1000, nanos=ms % 1000 * 1_000_000)


def duration(ms: int) -> duration_pb2.Duration | None:
    """Convert a duration in milliseconds. 0 means "not set" and returns None."""
    if not ms:
        return None
    return duration_pb2.Duration(seconds=ms // 1000, nanos=ms % 1000 * 1_000_000)


@functools.lru_cache(maxsize=_SPECS_MAX)
def spec_proto(spec: Spec) -> sandbox_pb2.SandboxSpec:
    """Convert a spec. The returned message is cached and shared, so callers must not change it."""
    proto = sandbox_pb2.SandboxSpec(
        image=without_owner(spec.image),
        limits=sandbox_pb2.Limits(
            cpu_millicores=spec.cpu_millicores,
            memory_bytes=spec.memory_bytes,
            disk_bytes=spec.disk_bytes,
            processes_max=spec.processes_max,
            reserved_cpu_millicores=spec.reserved_cpu_millicores or 0,
            reserved_memory_bytes=spec.reserved_memory_bytes or 0,
        ),
        labels=dict(spec.labels),
        ttl=duration(spec.ttl_ms),
        runtime=spec.runtime,
        on_node_loss=sandbox_pb2.OnNodeLoss.ValueType(spec.on_node_loss),
        unprotected_reason=spec.unprotected_reason,
        priority=spec.priority,
        on_preemption=sandbox_pb2.OnPreemption.ValueType(spec.on_preemption),
        node_selector=dict(spec.node_selector),
        network=_network_proto(spec.egress, spec.private),
        volumes=[
            sandbox_pb2.VolumeMount(
                name=plain_name(mount.name),
                path=mount.path,
                read_only=mount.read_only,
                volume_id=mount.volume_id,
                size_bytes=mount.size_bytes,
                epoch=mount.epoch,
                no_copy=mount.no_copy,
            )
            for mount in spec.volumes
        ],
        secrets=[
            sandbox_pb2.SecretUse(
                name=plain_name(use.name), env=use.variable, path=use.path, hosts=use.hosts
            )
            for use in spec.secrets
        ],
        mounts=[
            sandbox_pb2.Mount(
                image=without_owner(each.image),
                path=each.path,
                subpath=each.subpath,
                digest=each.digest,
            )
            for each in spec.image_mounts
        ],
        devices=dict(spec.devices),
        downloads=without_owner(spec.downloads),
        model=spec.model,
        privileged=spec.privileged,
        history=duration(spec.history_ms),
    )
    proto.MergeFromString(spec.for_agent)
    return proto


def _network_proto(
    egress: Egress | None, private: PrivateNetwork | None
) -> sandbox_pb2.Network | None:
    if private is not None:
        proto = _network_proto(egress, None) or sandbox_pb2.Network()
        proto.private.CopyFrom(
            sandbox_pb2.PrivateNetwork(
                name=plain_name(private.name),
                hostnames=private.hostnames,
                segments=private.segments,
                cpu_millicores=private.needed.cpu_millicores,
                memory_bytes=private.needed.memory_bytes,
                disk_bytes=private.needed.disk_bytes,
                sandboxes=private.needed.slots,
            )
        )
        return proto
    if egress is None:
        return None
    return sandbox_pb2.Network(
        mode=sandbox_pb2.NETWORK_MODE_EGRESS,
        allow=[
            sandbox_pb2.EgressRule(cidr=row.target, ports=_ports(row), protocol=_protocol(row))
            for row in egress.rules
        ],
        allow_dns=[
            sandbox_pb2.EgressName(name=row.target, ports=_ports(row), protocol=_protocol(row))
            for row in egress.names
        ],
    )


def _ports(row: EgressRow) -> list[sandbox_pb2.PortRange]:
    return [sandbox_pb2.PortRange(first=first, last=last) for first, last in row.ports]


def _protocol(row: EgressRow) -> sandbox_pb2.TransportProtocol.ValueType:
    return sandbox_pb2.TransportProtocol.ValueType(row.protocol)


def sandbox_proto(row: SandboxRow) -> sandbox_pb2.Sandbox:
    """Convert a sandbox row. Only fields with a value are set, which is faster for most rows."""
    proto = sandbox_pb2.Sandbox(
        id=row.id,
        name=row.name,
        spec=spec_proto(row.spec),
        state=sandbox_pb2.SandboxState.ValueType(row.state.public),
        epoch=row.epoch,
        revision=row.revision,
        create_time=timestamp(row.create_ms),
    )
    if row.node_id:
        proto.node_id = row.node_id
        proto.node_name = row.node_name
    if row.runtime:
        proto.runtime = row.runtime
    if row.spec.lost_programs:
        proto.lost_programs.extend(row.spec.lost_programs)
    if row.image_digest:
        proto.image_digest = row.image_digest
    if row.recovery is not None:
        proto.spec.image = without_owner(row.recovery.image)
    if row.recovery is not None and row.recovery.count:
        proto.restored_step = row.recovery.step
        proto.recoveries = row.recovery.count
    if row.project:
        proto.project = row.project
    if row.reason:
        proto.reason = row.reason
    if row.wait_reason == NO_SUITABLE_NODE:
        proto.reason = NO_SUITABLE_NODE
    if row.message:
        proto.message = row.message
        proto.wait_reason = row.wait_reason
    if row.preemption:
        proto.preemption = row.preemption
    if _stays_paused(row):
        proto.stays_paused = True
    if row.memory_format:
        proto.can_save_memory = True
        proto.has_saved_memory = is_saved_or_saving(row)
    for name, ms in (
        ("schedule_time", row.schedule_ms),
        ("ready_time", row.ready_ms),
        ("end_time", row.end_ms),
        ("expire_time", row.expire_ms),
        ("last_seen_time", row.last_seen_ms),
    ):
        if ms:
            time = getattr(proto, name)
            time.seconds = ms // 1000
            time.nanos = ms % 1000 * 1_000_000
    for refusal in row.placement:
        proto.placement.add(
            node_id=refusal.node_id, node_name=refusal.node_name, reason=refusal.reason
        )
    return proto


def _stays_paused(row: SandboxRow) -> bool:
    if row.transition is not None and row.transition.stays_paused:
        return True
    is_saved = row.state is SandboxState.SAVED and row.saved is not None
    is_paused = is_saved or row.state is SandboxState.SAVING or row.desired is DesiredState.PAUSED
    return is_paused and row.reason != IDLE_TIMEOUT


def assignment_proto(
    row: SandboxRow, *, with_spec: bool = False, into: agent_pb2.Assignment | None = None
) -> agent_pb2.Assignment:
    """Return the assignment of a sandbox for its agent: the empty message `into`, or a new one.

    With `with_spec`, the spec is included even if the sandbox should not run.
    """
    # Setting fields is faster than passing them to the constructor, and most are empty.
    proto = agent_pb2.Assignment() if into is None else into
    spec = row.spec
    proto.sandbox_id = row.id
    proto.name = row.name
    proto.project = row.project
    proto.placed_epoch = row.placed_epoch
    proto.epoch = row.epoch
    proto.desired = agent_pb2.DesiredState.ValueType(row.desired)
    if row.expire_ms:
        proto.expire_time.FromMilliseconds(row.expire_ms)
    if row.grace_ms:
        proto.grace_period.FromMilliseconds(row.grace_ms)
    elif row.desired is DesiredState.DELETED and row.spec.is_hardened:
        # A forced delete must not wait for the sandbox's own grace period.
        proto.grace_period.FromMilliseconds(1)
    if row.saved is not None:
        proto.resumes = True
    if row.reason in (NODE_DRAINED, PREEMPTED):
        proto.is_evicted = True
    if row.resume_count:
        proto.resume_count = row.resume_count
    if row.desired is DesiredState.STOPPED and is_recovering_from_history(row):
        has_time = lets_calls_finish(row)
        proto.departure = agent_pb2.DEPARTURE_WHEN_IDLE if has_time else agent_pb2.DEPARTURE_NOW
    if with_spec or needs_spec(row):
        proto.MergeFromString(_assigned_spec(spec))
        if (image := image_to_start_from(row)) != spec.image:
            proto.pin = image
        if row.saved is not None and image == row.saved.copy:
            proto.spec.image = add_owner(split_owner(image)[0], SNAPSHOT + row.saved.name)
        if row.restored_epoch:  # a restore takes only the files of its snapshot
            proto.spec.without_memory = True
        if (recovery := row.recovery) is not None:
            proto.recovery.step = recovery.step
            proto.recovery.cause = recovery.cause
            proto.recovery.message = recovery.message
            proto.recovery.count = recovery.count
            proto.recovery.calls = recovery.calls
        if row.restore is not None:
            proto.restore.pin = row.restore.pin
            proto.restore.image = row.restore.image
    return proto


@functools.lru_cache(maxsize=_SPECS_MAX)
def _assigned_spec(spec: Spec) -> bytes:
    """Return an encoded assignment with the fields that depend only on the spec."""
    mounted = (each.pin or each.image for each in spec.image_mounts)
    proto = agent_pb2.Assignment(spec=spec_proto(spec), mounted=mounted)
    # Clients see names without the project, but agents must tell the projects apart.
    proto.spec.image = spec.image
    proto.spec.downloads = spec.downloads
    if spec.private is not None:
        proto.spec.network.private.name = spec.private.name
    for number, use in enumerate(spec.secrets):
        proto.spec.secrets[number].name = use.name
    return proto.SerializeToString()


def amounts_proto(amounts: ResourceAmounts) -> node_pb2.ResourceAmounts:
    """Convert resource amounts to a message."""
    return node_pb2.ResourceAmounts(
        cpu_millicores=amounts.cpu_millicores,
        memory_bytes=amounts.memory_bytes,
        disk_bytes=amounts.disk_bytes,
        slots=amounts.slots,
        devices=dict(amounts.devices),
    )


def amounts_of(proto: node_pb2.ResourceAmounts) -> ResourceAmounts:
    """Convert resource amounts from a message."""
    return ResourceAmounts(
        cpu_millicores=proto.cpu_millicores,
        memory_bytes=proto.memory_bytes,
        disk_bytes=proto.disk_bytes,
        slots=proto.slots,
        devices=counts(proto.devices),
    )


def runtime_of(proto: node_pb2.RuntimeStatus) -> RuntimeRow:
    """Convert the status of a runtime from a message."""
    return RuntimeRow(
        name=proto.name,
        ready=proto.ready,
        message=sanitize_agent_text(proto.message, _RUNTIME_TEXT_LENGTH_MAX),
        version=sanitize_agent_text(proto.version, _RUNTIME_TEXT_LENGTH_MAX),
        capabilities=tuple(proto.capabilities),
        memory_format=sanitize_agent_text(proto.memory_format, MEMORY_FORMAT_LENGTH_MAX),
    )


def node_labels(register: agent_pb2.Register) -> Pairs:
    """Return the labels of a node's row: those of the agent, and some for internal use.

    The internal labels hold the images of the node, and whether it can pull others, use snapshots,
    and support egress rules and private networks.
    """
    egress = register.egress
    store = sanitize_agent_text(register.object_store, _STORE_LENGTH_MAX)
    status = sanitize_agent_text(egress.message, _EGRESS_MESSAGE_LENGTH_MAX)
    return pairs(
        dict(register.labels)
        | {EGRESS_LABEL: EGRESS_READY if egress.ready else status}
        | {IMAGE_LABEL + image: "" for image in register.images if image.isprintable()}
        | ({PULLS_IMAGES_LABEL: ""} if register.pulls_images else {})
        | ({SNAPSHOTS_LABEL: ""} if register.fetches_snapshots else {})
        | ({PRIVATE_NETWORKS_LABEL: ""} if register.has_private_networks else {})
        | ({CONTROL_NODE_LABEL: ""} if register.control_node else {})
        | ({OBJECT_STORE_LABEL: store} if store else {})
        | ({NETWORK_VOLUMES_LABEL: register.network_volumes} if register.network_volumes else {})
    )


def _egress_status(row: NodeRow) -> node_pb2.EgressStatus:
    status = dict(row.labels).get(EGRESS_LABEL, "")
    ready = status == EGRESS_READY
    return node_pb2.EgressStatus(ready=ready, message="" if ready else status)


def node_proto(
    row: NodeRow,
    allocated: ResourceAmounts,
    last_seen_ms: int,
    owner: str = "",
    name_of: Callable[[str], str] = str,
) -> node_pb2.Node:
    """Convert a node row.

    Args:
        row: The node.
        allocated: Resources that its sandboxes have reserved.
        last_seen_ms: When the leader last heard from the node, in milliseconds since 1970. It is
            newer than the time in the row.
        owner: The owner whose images are listed, in addition to the shared images.
        name_of: See `Catalogue.name_of`.
    """
    images = (
        split_owner(name_of(key.removeprefix(IMAGE_LABEL)))
        for key, _ in row.labels
        if key.startswith(IMAGE_LABEL)
    )
    return node_pb2.Node(
        id=row.id,
        name=row.name,
        state=node_pb2.NodeState.ValueType(row.state),
        cordoned=row.cordoned,
        address=row.address,
        capacity=amounts_proto(row.capacity),
        allocated=amounts_proto(allocated),
        runtimes=[
            node_pb2.RuntimeStatus(
                name=runtime.name,
                ready=runtime.ready,
                message=runtime.message,
                version=runtime.version,
                capabilities=runtime.capabilities,
                memory_format=runtime.memory_format,
            )
            for runtime in row.runtimes
        ],
        labels={
            key: value
            for key, value in row.labels
            if key not in _INTERNAL_LABELS and not key.startswith(IMAGE_LABEL)
        },
        images=sorted({image for each, image in images if image and each in (owner, SHARED)}),
        pulls_images=any(key == PULLS_IMAGES_LABEL for key, _ in row.labels),
        egress=_egress_status(row),
        sandboxes=allocated.slots,
        version=row.version,
        last_seen_time=timestamp(last_seen_ms),
        create_time=timestamp(row.create_ms),
        incarnation=row.incarnation,
        drain_time=timestamp(row.drain_ms),
        last_loss_time=timestamp(row.last_loss_ms),
    )

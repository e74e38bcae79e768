"""Converts records of snapshots to messages, and back."""

from google.protobuf import timestamp_pb2
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_agent.snapshots.snapshot import Snapshot, plain_name
from prism_agent.storage.journal import boot_id
from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import DISK_BYTES_MAX
from prism_contract.names import validate_id, validate_name


def to_proto(snapshot: Snapshot) -> snapshot_pb2.Snapshot:
    """Return the message about a snapshot, without the nodes that have it."""
    spec = sandbox_pb2.SandboxSpec.FromString(snapshot.spec)
    spec.image, spec.without_memory = snapshot.reference, False
    # A disk cannot shrink, so no copy may ask for less.
    spec.limits.disk_bytes = max(spec.limits.disk_bytes, snapshot.disk_bytes)
    return snapshot_pb2.Snapshot(
        id=snapshot.id,
        name=snapshot.name,
        image=snapshot.image,
        image_digest=snapshot.image_digest,
        image_content_digest=snapshot.image_content_digest,
        disk_bytes=snapshot.disk_bytes,
        data_bytes=snapshot.data_bytes,
        sandbox_id=snapshot.sandbox_id,
        sandbox_name=snapshot.sandbox_name,
        parent=snapshot.parent,
        create_time=timestamp(snapshot.create_time_s),
        expire_time=timestamp(snapshot.expire_time_s),
        spec=spec,
        origin=snapshot.origin,
        host_directories=snapshot.host_directories,
        previous=snapshot.previous,
        memory_format=snapshot.memory_format,
        memory_bytes=snapshot.memory_bytes,
        why_no_memory=snapshot.why_no_memory,
    )


def from_proto(proto: snapshot_pb2.Snapshot) -> Snapshot:
    """Return the record of a snapshot that this node gets from another.

    Raises:
        InvalidArgumentError: A field is invalid.
    """
    validate_id(proto.id, "snap", "snapshot.id")
    validate_name(plain_name(proto.name), "snapshot.name")
    if not 0 < proto.disk_bytes <= DISK_BYTES_MAX:
        raise InvalidArgumentError(
            f"snapshot.disk_bytes: {proto.disk_bytes} is out of range", field="snapshot.disk_bytes"
        )
    expire_time_s = _seconds(proto.expire_time) if proto.HasField("expire_time") else 0.0
    return Snapshot(
        id=proto.id,
        name=proto.name,
        image=proto.image,
        image_digest=proto.image_digest,
        image_content_digest=proto.image_content_digest,
        host_directories=tuple(proto.host_directories),
        disk_bytes=proto.disk_bytes,
        data_bytes=proto.data_bytes,
        sandbox_id=proto.sandbox_id,
        sandbox_name=proto.sandbox_name,
        parent=proto.parent,
        previous=proto.previous,
        memory_format=proto.memory_format,
        memory_bytes=max(proto.memory_bytes, 0),
        why_no_memory=proto.why_no_memory,
        create_time_s=_seconds(proto.create_time),
        expire_time_s=expire_time_s,
        spec=proto.spec.SerializeToString(deterministic=True),
        boot_id=boot_id() if expire_time_s else "",
        origin=proto.origin,
        is_copy=True,
    )


def _seconds(time: timestamp_pb2.Timestamp) -> float:
    return time.seconds + time.nanos / 1e9


def timestamp(time_s: float) -> timestamp_pb2.Timestamp | None:
    """Convert a wall clock time; 0 means "not set" and returns None."""
    if not time_s:
        return None
    return timestamp_pb2.Timestamp(seconds=int(time_s), nanos=int(time_s % 1 * 1e9))

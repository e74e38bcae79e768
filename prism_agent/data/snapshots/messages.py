"""Converts records of snapshots to messages, and back."""

from typing import Final

from google.protobuf import timestamp_pb2
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_agent.data.chunks.store import ID
from prism_agent.data.snapshots.snapshot import Snapshot, layers_digest
from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import DISK_BYTES_MAX, SNAPSHOT_LAYERS_MAX
from prism_contract.names import generate_id

#: Limit for the sizes and the seconds of a snapshot. It still fits into 64 bits after rounding.
_NUMBER_MAX: Final = 2**62


def to_proto(snapshot: Snapshot) -> snapshot_pb2.Snapshot:
    """Convert a snapshot to its protobuf message. The list of replicas stays empty."""
    spec = sandbox_pb2.SandboxSpec.FromString(snapshot.spec)
    spec.image = snapshot.reference
    spec.without_memory = False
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
        kind=snapshot_pb2.SnapshotKind.ValueType(snapshot.kind),
        image_bytes=snapshot.image_bytes,
        host_directories=snapshot.host_directories,
        memory_format=snapshot.memory_format,
        memory_bytes=snapshot.memory_bytes,
        why_no_memory=snapshot.why_no_memory,
        layers=[
            snapshot_pb2.SnapshotLayer(blob=it, size_bytes=size) for it, size in snapshot.layers
        ],
        is_machine=snapshot.is_machine,
        needs_disk=snapshot.needs_disk,
        hole_bytes=snapshot.hole_bytes,
        file_bytes=snapshot.file_bytes,
        added_bytes=snapshot.added_bytes,
        added_to=snapshot.added_to,
        content_digest=layers_digest(snapshot.blobs),
    )


def from_proto(proto: snapshot_pb2.Snapshot, image_object: str = "") -> Snapshot:
    """Return the record of a snapshot that this node gets from another.

    Raises:
        InvalidArgumentError: A field is invalid.
    """
    if not 0 <= proto.disk_bytes <= DISK_BYTES_MAX:
        raise InvalidArgumentError(
            f"snapshot.disk_bytes: {proto.disk_bytes} is out of range", field="snapshot.disk_bytes"
        )
    sizes = proto.data_bytes, proto.image_bytes, proto.hole_bytes, proto.file_bytes
    times_s = proto.create_time.seconds, proto.expire_time.seconds
    numbers = *sizes, *times_s, *(each.size_bytes for each in proto.layers)
    if not all(0 <= each <= _NUMBER_MAX for each in numbers):
        raise InvalidArgumentError("snapshot: a size or a time is out of range", field="snapshot")
    blobs = [each.blob for each in proto.layers]
    is_valid = all(map(ID.fullmatch, blobs)) and len(set(blobs)) == len(blobs)
    is_valid &= not proto.is_machine or len(blobs) == 1
    memory_blobs = 1 if proto.memory_format else 0
    if not is_valid or not 0 <= len(blobs) - memory_blobs <= SNAPSHOT_LAYERS_MAX:
        raise InvalidArgumentError(
            "snapshot.layers: a blob id is invalid, or there are too many layers",
            field="snapshot.layers",
        )
    expire_time_s = _seconds(proto.expire_time) if proto.HasField("expire_time") else 0.0
    return Snapshot(
        id=generate_id("snap"),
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
        memory_format=proto.memory_format,
        memory_bytes=max(proto.memory_bytes, 0),
        why_no_memory=proto.why_no_memory,
        create_time_s=_seconds(proto.create_time),
        expire_time_s=expire_time_s,
        spec=proto.spec.SerializeToString(deterministic=True),
        kind=proto.kind,
        image_bytes=proto.image_bytes,
        image_object=image_object,
        is_copy=True,
        layers=tuple((each.blob, each.size_bytes) for each in proto.layers),
        is_machine=proto.is_machine,
        needs_disk=proto.needs_disk,
        hole_bytes=proto.hole_bytes,
        file_bytes=proto.file_bytes,
        is_partial=bool(blobs),
    )


def _seconds(time: timestamp_pb2.Timestamp) -> float:
    return time.seconds + time.nanos / 1e9


def timestamp(time_s: float) -> timestamp_pb2.Timestamp | None:
    """Convert a wall clock time; 0 means "not set" and returns None."""
    if not time_s:
        return None
    return timestamp_pb2.Timestamp(seconds=int(time_s), nanos=int(time_s % 1 * 1e9))

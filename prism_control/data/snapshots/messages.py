"""Converts the rows of snapshots to messages for clients."""

from prism.snapshot.v1 import snapshot_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2_grpc

from prism_contract.image_names import without_owner
from prism_control.calls.context import ApiContext
from prism_control.data import records
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow, NodeState
from prism_control.state.objects import Kind, SavedRow
from prism_control.state.specs import plain_name


def snapshots_of(api: ApiContext, node: NodeRow) -> "snapshot_pb2_grpc.SnapshotServiceAsyncStub":
    """Return the service for the snapshots of one node."""
    return snapshot_pb2_grpc.SnapshotServiceStub(api.channel_to(node))


def from_row(machine: Machine, row: SavedRow) -> pb.Snapshot:
    """Return a snapshot as the catalogue describes it, with owners."""
    snapshot = pb.Snapshot.FromString(row.details)
    snapshot.content_digest = row.content_digest
    snapshot.object_id = row.reference.rpartition("/")[2]
    if row.kind is not Kind.FORK:
        snapshot.redundancy.CopyFrom(records.redundancy(machine, row))
    for node in records.holders(machine, row):
        is_unreachable = node.state is not NodeState.READY
        snapshot.copies.add(node_id=node.id, node_name=node.name, is_unreachable=is_unreachable)
    return snapshot


def position(snapshot: pb.Snapshot) -> str:
    """Return the position of a snapshot in a list. It is unique, because the id is."""
    return f"{snapshot.name} {snapshot.id}"


def without_owners(snapshot: pb.Snapshot) -> pb.Snapshot:
    """Return a snapshot as clients see it. This changes the message."""
    snapshot.name = plain_name(snapshot.name)
    snapshot.parent = plain_name(snapshot.parent)
    snapshot.image = without_owner(snapshot.image)
    if snapshot.HasField("spec"):
        # A sandbox from a snapshot must not end at a time that was chosen for the original.
        snapshot.spec.ClearField("ttl")
        snapshot.spec.ClearField("idle_timeout")
        snapshot.spec.ClearField("on_idle")
        snapshot.spec.image = without_owner(snapshot.spec.image)
        snapshot.spec.downloads = without_owner(snapshot.spec.downloads)
        for use in snapshot.spec.secrets:
            use.name = plain_name(use.name)
        if snapshot.spec.network.HasField("private"):
            private = snapshot.spec.network.private
            private.name = plain_name(private.name)
    return snapshot

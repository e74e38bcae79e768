"""Formats the replica counts of images, snapshots and volumes."""

from typing import Final, TypeAlias

from prism.image.v1 import image_pb2
from prism.snapshot.v1 import snapshot_pb2
from prism.volume.v1 import volume_pb2

from prism_cli.terminal.output import Column

_Stored: TypeAlias = image_pb2.Image | snapshot_pb2.Snapshot | volume_pb2.Volume


def describe_copies(stored: _Stored) -> str:
    """Return the replica count, such as "1 of 2"; "-" if the object is not replicated."""
    if not stored.HasField("redundancy"):
        return "-"
    redundancy = stored.redundancy
    return (
        f"{redundancy.reachable} of {redundancy.wanted}"
        if redundancy.reachable
        else "none reachable"
    )


def node_of(copy: image_pb2.ImageCopy | snapshot_pb2.SnapshotCopy) -> str:
    """Return the name of a replica's node, and whether that node is unreachable."""
    return f"{copy.node_name} (unreachable)" if copy.is_unreachable else copy.node_name


COPIES: Final = Column("COPIES", describe_copies)

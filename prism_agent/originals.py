"""Tells the leader which snapshots and images cannot be pulled again (docs/adr/0132)."""

from collections.abc import Iterator

from prism.agent.v1 import agent_pb2

from prism_agent.images.store import ImageStore
from prism_agent.snapshots.registry import SnapshotRegistry
from prism_agent.snapshots.store import SnapshotStore
from prism_common.image_names import short_name
from prism_common.limits import NODE_IMAGES_MAX


def originals_to_report(
    images: ImageStore, snapshots: SnapshotStore, registry: SnapshotRegistry | None
) -> agent_pb2.Originals:
    """Return the snapshots and images of this node that were made in this region."""
    found = sorted(_find(images, snapshots, registry), key=lambda it: (it.in_registry, it.id))
    return agent_pb2.Originals(
        listed=found[:NODE_IMAGES_MAX],
        unlisted=sum(not each.in_registry for each in found[NODE_IMAGES_MAX:]),
    )


def _find(
    images: ImageStore, snapshots: SnapshotStore, registry: SnapshotRegistry | None
) -> Iterator[agent_pb2.Original]:
    for snapshot in snapshots.all():
        if not snapshot.origin:
            upload = None if registry is None else registry.upload(snapshot)
            yield agent_pb2.Original(
                reference=snapshot.reference,
                id=snapshot.id,
                in_registry=upload is not None and upload.is_complete,
            )
    for reference, image_id in images.originals():
        yield agent_pb2.Original(reference=short_name(reference), id=image_id)

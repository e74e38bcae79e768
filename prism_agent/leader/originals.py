"""Tells the leader which snapshots and images this node has, with digests (docs/adr/0138)."""

from collections.abc import Iterable, Iterator

from prism.agent.v1 import agent_pb2

from prism_agent.images.store import ImageStore
from prism_agent.snapshots.store import SnapshotStore
from prism_contract.image_names import BUILD_CACHE, OTHER_DATA, SHARED, short_name, split_owner
from prism_contract.limits import NODE_ORIGINALS_MAX


def originals_to_report(
    images: ImageStore, snapshots: SnapshotStore, others: Iterable[str]
) -> agent_pb2.Originals:
    """Return the snapshots and images of this node: first those that could be lost with it.

    `others` describes data that has no row in the catalogue, and for which the node must stay.
    """
    found = [*_snapshots(images, snapshots), *_images(images)]
    found += (agent_pb2.Original(reference=OTHER_DATA + each) for each in others)
    found.sort(key=lambda it: (it.is_cache, it.id, it.reference))
    return agent_pb2.Originals(
        listed=found[:NODE_ORIGINALS_MAX],
        unlisted=sum(not it.is_cache for it in found[NODE_ORIGINALS_MAX:]),
    )


def _snapshots(images: ImageStore, snapshots: SnapshotStore) -> Iterator[agent_pb2.Original]:
    whole_images = {each.digest: each for each in images.records() if each.is_complete}
    for snapshot in snapshots.all():
        image, owner = whole_images.get(snapshot.image_digest), split_owner(snapshot.reference)[0]
        lacks_image = bool(snapshot.image_digest) and not (image and image.is_open_to(owner))
        yield agent_pb2.Original(
            reference=snapshot.reference,
            id=snapshot.id,
            # A copy is of no use without its image, which arrives later. The original always
            # counts, or its node could be stopped while it still loads the image.
            is_cache=bool(snapshot.origin) or (snapshot.is_copy and lacks_image),
        )


def _images(images: ImageStore) -> Iterator[agent_pb2.Original]:
    for record in images.records():
        image_id = record.digest.removeprefix("sha256:")
        for name in record.names_of():
            is_cache = name.name.startswith(f"{BUILD_CACHE}:")
            is_kept = name.owner == SHARED or (record.names[name.reference] == "" and not is_cache)
            # An image that only a snapshot needs has its digest as its tag.
            is_base = name.reference.endswith(f":sha256-{image_id}")
            yield agent_pb2.Original(
                reference=short_name(name.reference),
                id=image_id,
                content_digest=record.content_digest,
                is_cache=is_base or not is_kept or not record.is_complete,
            )

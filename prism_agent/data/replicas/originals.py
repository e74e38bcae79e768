"""Tells the leader which objects this node has (docs/data.md)."""

from collections import Counter
from collections.abc import Iterable, Iterator

from prism.agent.v1 import agent_pb2

from prism_agent.data.images.store import ImageStore
from prism_agent.data.snapshots.store import SnapshotStore
from prism_contract.image_names import OTHER_DATA, split_owner
from prism_contract.limits import NODE_ORIGINALS_MAX
from prism_daemon_base.objects import is_object


def originals_to_report(
    images: ImageStore, snapshots: SnapshotStore, others: Iterable[str]
) -> agent_pb2.Originals:
    """Return the objects of this node: first those that could be lost with it.

    `others` describes data that has no row in the catalogue, and for which the node must stay.
    """
    found = [*_snapshots(images, snapshots), *_images(images)]
    found += (agent_pb2.Original(reference=OTHER_DATA + each) for each in others)
    caches = {name for it in images.records() for name, is_kept in it.names.items() if not is_kept}
    caches.update(each.reference for each in found if each.is_partial)
    counts = Counter(split_owner(each.reference)[0] for each in found)
    # If not all fit, the project with the most objects is the one that loses its places.
    found.sort(
        key=lambda it: (it.reference in caches, counts[split_owner(it.reference)[0]], it.reference)
    )
    return agent_pb2.Originals(
        listed=found[:NODE_ORIGINALS_MAX],
        unlisted=sum(it.reference not in caches for it in found[NODE_ORIGINALS_MAX:]),
    )


def _snapshots(images: ImageStore, snapshots: SnapshotStore) -> Iterator[agent_pb2.Original]:
    whole_images = {each.digest: each for each in images.records() if each.is_complete}
    for snapshot in snapshots.all():
        image, owner = whole_images.get(snapshot.image_digest), split_owner(snapshot.reference)[0]
        lacks_image = bool(snapshot.image_digest) and not (image and image.is_open_to(owner))
        yield agent_pb2.Original(
            reference=snapshot.reference,
            # A copy is of no use without its image, which arrives later. The original always
            # counts, or its node could be stopped while it still loads the image.
            is_partial=snapshot.is_partial or (snapshot.is_copy and lacks_image),
        )


def _images(images: ImageStore) -> Iterator[agent_pb2.Original]:
    for record in images.records():
        for reference in filter(is_object, record.names):
            yield agent_pb2.Original(reference=reference, is_partial=not record.is_complete)

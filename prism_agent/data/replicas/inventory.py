"""Tells the leader which objects this node has (docs/data.md)."""

from collections import Counter
from collections.abc import Container, Iterable, Mapping

from prism_agent.data.images.store import ImageStore
from prism_agent.data.snapshots.store import SnapshotStore
from prism_contract.image_names import OTHER_DATA, short_name, split_owner
from prism_contract.limits import (
    INVENTORY_OBJECTS_MAX,
    INVENTORY_REFERENCE_LENGTH_MAX,
    INVENTORY_SIZES_MAX,
)
from prism_daemon_base.objects import is_object


def build_inventory(
    images: ImageStore, snapshots: SnapshotStore, others: Iterable[str]
) -> tuple[dict[str, bool], int]:
    """Return whether each object of this node is partial, and how many replicas were not listed.

    `others` describes data that has no row in the catalogue, and for which the node must stay.
    """
    is_partial_by_reference = _snapshots(images, snapshots)
    for record in images.records():
        is_partial_by_reference |= dict.fromkeys(
            filter(is_object, record.names), not images.is_intact(record)
        )
    # A damaged replica does not count, but its other chunks may be the last ones.
    caches_only = (it.blobs for it in images.records() if not it.is_saved)
    saved = (it for it in images.records() if it.is_saved)
    damaged = images.chunks.damaged
    if damaged and (damaged.difference(*caches_only) or not all(map(images.is_intact, saved))):
        others = [*others, "damaged data that no replica has repaired"]
    is_partial_by_reference |= {
        (OTHER_DATA + each)[:INVENTORY_REFERENCE_LENGTH_MAX]: False for each in others
    }
    if len(is_partial_by_reference) <= INVENTORY_OBJECTS_MAX:
        return is_partial_by_reference, 0
    caches = {name for it in images.records() for name, is_kept in it.names.items() if not is_kept}
    caches.update(
        reference for reference, is_partial in is_partial_by_reference.items() if is_partial
    )
    counts = Counter(split_owner(each)[0] for each in is_partial_by_reference)
    # List replicas before caches. If the list is too long, cut the project with the most objects.
    order = sorted(
        is_partial_by_reference, key=lambda it: (it in caches, counts[split_owner(it)[0]], it)
    )
    listed = {each: is_partial_by_reference[each] for each in order[:INVENTORY_OBJECTS_MAX]}
    return listed, sum(each not in caches for each in order[INVENTORY_OBJECTS_MAX:])


def build_sizes(
    images: ImageStore, snapshot_sizes: Mapping[str, int], listed: Container[str]
) -> dict[str, tuple[int, str]]:
    """Return `NodeData.sizes`, given the objects that `build_inventory` has listed."""
    sizes = {reference: (size, "") for reference, size in snapshot_sizes.items()}
    aliases = set[str]()
    for record in images.records():
        size_bytes = record.size_bytes
        owners = set[str]()
        for name in record.names:
            if is_object(name):
                sizes[name] = size_bytes, ""
                continue
            if len(tag := short_name(name)) > INVENTORY_REFERENCE_LENGTH_MAX:
                tag = f"{tag[: INVENTORY_REFERENCE_LENGTH_MAX - 65]}-{record.digest[-64:]}"
            sizes[tag] = size_bytes, record.digest
            if (owner := split_owner(name)[0]) in owners:
                aliases.add(tag)
            owners.add(owner)
    # If the list is too long, cut further names of the same images, and then the smallest entries.
    others = (each for each in sizes if each not in listed)
    for each in sorted(others, key=lambda it: (it in aliases, -sizes[it][0]))[INVENTORY_SIZES_MAX:]:
        del sizes[each]
    return sizes


def _snapshots(images: ImageStore, snapshots: SnapshotStore) -> dict[str, bool]:
    complete_images = {each.digest: each for each in images.records() if images.is_intact(each)}
    is_partial_by_reference = {}
    for snapshot in snapshots.all():
        # A copy is of no use without its image, which arrives later. The original always counts,
        # or its node could be stopped while it still loads the image.
        lacks_image = False
        if snapshot.is_copy and snapshot.image_digest:
            image = complete_images.get(snapshot.image_digest)
            lacks_image = not (image and image.is_accessible_by(snapshot.owner))
        is_partial_by_reference[snapshot.reference] = lacks_image or not snapshots.is_intact(
            snapshot
        )
    return is_partial_by_reference

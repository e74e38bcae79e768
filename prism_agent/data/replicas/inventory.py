"""Tells the leader which objects this node has."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from prism_agent.data.images.store import ImageStore
from prism_agent.data.snapshots.store import SnapshotStore
from prism_contract.image_names import OTHER_DATA, SNAPSHOT, short_name, split_owner
from prism_contract.limits import (
    INVENTORY_OBJECTS_MAX,
    INVENTORY_REFERENCE_LENGTH_MAX,
    INVENTORY_SIZES_MAX,
)
from prism_daemon_base.objects import is_object


class Listing(NamedTuple):
    """The fields of `NodeData` with the same names."""

    objects: dict[str, bool]
    unlisted: int
    sizes: dict[str, tuple[int, str]]
    changed: set[str]


class Inventory:
    """Lists the objects of this node. It looks only at the snapshots that have changed.

    Args:
        images: The images.
        snapshots: The snapshots.
        take_sizes: A `SnapshotMeter.take_changes`.
    """

    def __init__(
        self,
        images: ImageStore,
        snapshots: SnapshotStore,
        take_sizes: Callable[[], Mapping[str, int | None]] = dict,
    ) -> None:
        self._images = images
        self._snapshots = snapshots
        self._take_sizes = take_sizes
        #: The names of the snapshots whose entry in `_is_partial` may be outdated.
        self._outdated = snapshots.table.watch()
        #: By the reference of a snapshot.
        self._is_partial: dict[str, bool] = {}
        self._sizes: dict[str, tuple[int, str]] = {}
        #: The references that are in `_sizes`, and not in `_is_partial`.
        self._only_sizes = set[str]()
        #: The damaged blobs with which `_is_partial` was computed.
        self._damaged = set[str]()
        #: The same for the owners and digests of the images that snapshots lack.
        self._lacking = set[tuple[str, str]]()
        #: The references in the last listing whose changes are not tracked, such as images.
        self._untracked = set[str]()

    def build(self, others: Iterable[str] = ()) -> Listing:
        """Return the current listing.

        Args:
            others: Describes data that has no row in the catalogue, and for which the node must
                stay.
        """
        changed = self._update_snapshots()
        objects = _other_objects(self._images, others)
        image_sizes, aliases = _image_sizes(self._images)
        untracked = {*objects, *image_sizes, *self._only_sizes}
        objects = self._is_partial | objects
        sizes = self._sizes | image_sizes
        unlisted = 0
        if len(objects) > INVENTORY_OBJECTS_MAX:
            untracked.update(objects)
            objects, unlisted = _cut_objects(self._images, objects)
        # If the list is too long, cut further names of the same images, and then small entries.
        only_sizes = [each for each in untracked if each in sizes and each not in objects]
        only_sizes.sort(key=lambda it: (it in aliases, -sizes[it][0], it))
        for each in only_sizes[INVENTORY_SIZES_MAX:]:
            del sizes[each]
        changed |= untracked | self._untracked
        self._untracked = untracked
        return Listing(objects, unlisted, sizes, changed)

    def _update_snapshots(self) -> set[str]:
        """Apply the changes of snapshots and their sizes, and return their references."""
        self._check_conditions()
        sizes = self._take_sizes()
        for reference, size_bytes in sizes.items():
            if size_bytes is None:
                self._sizes.pop(reference, None)
            else:
                self._sizes[reference] = size_bytes, ""
        changed = {*sizes}
        for name in self._outdated:
            changed.add(reference := SNAPSHOT + name)
            if (snapshot := self._snapshots.find(name)) is None:
                self._is_partial.pop(reference, None)
                continue
            # A copy is of no use without its image, which arrives later. The original always
            # counts, or its node could be stopped while it still loads the image.
            is_usable = not (
                snapshot.is_copy and (snapshot.owner, snapshot.image_digest) in self._lacking
            )
            self._is_partial[reference] = not (is_usable and self._snapshots.is_intact(snapshot))
        self._outdated.clear()
        self._only_sizes = {
            each
            for each in self._only_sizes | changed
            if each in self._sizes and each not in self._is_partial
        }
        return changed

    def _check_conditions(self) -> None:
        """Mark all snapshots as outdated after a change of the damage or of their images."""
        table = self._snapshots.table
        complete = {it.digest: it for it in self._images.records() if self._images.is_intact(it)}
        lacking = {
            (owner, digest)
            for owner, digest in table.owned_images
            if digest and not (digest in complete and complete[digest].is_accessible_by(owner))
        }
        damaged = {*self._snapshots.layers.chunks.damaged}
        if lacking != self._lacking or damaged != self._damaged:
            self._outdated.update(table.by_name)
            self._lacking = lacking
            self._damaged = damaged


def _other_objects(images: ImageStore, others: Iterable[str]) -> dict[str, bool]:
    """Return whether each object that is not a snapshot is partial."""
    is_partial_by_reference: dict[str, bool] = {}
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
    return is_partial_by_reference


def _cut_objects(
    images: ImageStore, is_partial_by_reference: Mapping[str, bool]
) -> tuple[dict[str, bool], int]:
    """Return as many objects as a report can have, and how many replicas are left out."""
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


def _image_sizes(images: ImageStore) -> tuple[dict[str, tuple[int, str]], set[str]]:
    """Return the images' part of `NodeData.sizes`, and the further names of the same images."""
    sizes: dict[str, tuple[int, str]] = {}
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
    return sizes, aliases

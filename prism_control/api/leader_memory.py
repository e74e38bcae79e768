"""What only the leader knows about images and snapshots. A new leader begins without it."""

import contextlib
from collections import Counter
from collections.abc import Iterator
from typing import Final, TypeAlias

from prism.snapshot.v1 import snapshot_pb2

from prism_contract.image_names import SHARED, add_owner, split_owner
from prism_contract.limits import MIB
from prism_control.scheduler.moves import MovePlanner
from prism_control.state.catalogue import SavedRow

#: Size of the rows that are not replicated, about 30,000. Above it, the oldest are forgotten.
_SEEN_BYTES_MAX: Final = 32 * MIB

#: The owner, the digest and the `content_digest`.
OwnedImage: TypeAlias = tuple[str, str, str]


def images_of(row: SavedRow) -> set[OwnedImage]:
    """Return what the image of a snapshot can be: its project's or a shared one. Others: none."""
    if not row.is_snapshot:
        return set()
    it = snapshot_pb2.Snapshot.FromString(row.details)
    return {(owner, it.image_digest, it.image_content_digest) for owner in (row.owner, SHARED)}


class LeaderMemory:
    """The calls that are saving something now, and rows that are not worth a commit."""

    def __init__(self) -> None:
        #: By reference: the snapshots of forks, the cache of builds, and the results of pulls.
        self._seen: dict[str, SavedRow] = {}
        self._seen_bytes = 0
        #: By node id and reference.
        self._saving = Counter[tuple[str, str]]()
        #: The images of the snapshots and forks that are being committed, and of recent ones.
        self._passing_on = Counter[OwnedImage]()
        self._passed_on: set[OwnedImage] = set()
        #: References of which a node is getting a copy, because the planner has decided so.
        self.copying: set[str] = set()
        #: References of the rows that were committed since the planner's last pass.
        self.new_rows: set[str] = set()
        #: Chooses the moves of volumes and stopped sandboxes, and knows why some have failed.
        self.moves = MovePlanner()

    def remember(self, row: SavedRow) -> None:
        """Record what a call has made, so that other nodes can get exactly that."""
        self.forget(row.reference)
        self._seen[row.reference] = row
        self._seen_bytes += row.row_bytes
        while self._seen_bytes > _SEEN_BYTES_MAX:
            self.forget(next(iter(self._seen)))

    def forget(self, reference: str) -> None:
        """Forget a row of `remember`, if there is one."""
        if (row := self._seen.pop(reference, None)) is not None:
            self._seen_bytes -= row.row_bytes

    def find(self, reference: str) -> SavedRow | None:
        """Return a row of `remember`."""
        return self._seen.get(reference)

    @contextlib.contextmanager
    def saving(self, node_id: str, reference: str) -> Iterator[None]:
        """Keep a node from being told to drop a name during the block.

        What the node stores can equal something that was removed, and has no row yet.

        Args:
            node_id: The node.
            reference: The short reference; only an owner: all of its images.
        """
        self._saving[node_id, reference] += 1
        try:
            yield
        finally:
            self._saving[node_id, reference] -= 1
            if not self._saving[node_id, reference]:
                del self._saving[node_id, reference]

    def is_saving(self, node_id: str, reference: str) -> bool:
        """Return whether a call may be storing something under a name on a node."""
        unnamed = add_owner(split_owner(reference)[0], "")
        return (node_id, reference) in self._saving or (node_id, unnamed) in self._saving

    @contextlib.contextmanager
    def passing_on(self, row: SavedRow) -> Iterator[None]:
        """Keep the image of a snapshot in the object store while it or its forks are committed."""
        images = images_of(row)
        self._passing_on.update(images)
        try:
            yield
        finally:
            self._passing_on -= Counter(images)
            self._passed_on |= images

    def is_passing_on(self, image: OwnedImage) -> bool:
        """Return whether a block of `passing_on` runs for an image."""
        return image in self._passing_on

    def take_passed_on(self) -> set[OwnedImage]:
        """Return the images for which a block of `passing_on` has ended since the last call."""
        images, self._passed_on = self._passed_on, set()
        return images

"""All images of a node, and its snapshots as images: snapshot://NAME."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TypeAlias

from prism_agent.images.image import Image
from prism_agent.images.pull import PullProgress
from prism_agent.images.source import ImageSource
from prism_agent.images.store import ImageStore
from prism_agent.snapshots.snapshot import (
    Snapshot,
    SnapshotNotFoundError,
    SnapshotUnusableError,
    key_of,
    plain_name,
)
from prism_agent.snapshots.store import SnapshotStore
from prism_contract.image_names import add_owner, is_paused_copy, split_owner, without_owner

#: Gets a snapshot from another node.
Fetch: TypeAlias = Callable[[str, Callable[[PullProgress], None]], Awaitable[None]]
#: Gets an image, by its reference and its digest, from a registry or from another node.
FetchImage: TypeAlias = Callable[[str, str, Callable[[PullProgress], None]], Awaitable[Image]]


class ImagesAndSnapshots:
    """Provides images, and snapshots as images that come with a disk.

    Args:
        images: The images of this node.
        snapshots: The snapshots of this node.
        fetch: Gets a snapshot from another node, and stores it in `snapshots`.
        fetch_image: Gets the image of a snapshot, and stores it in `images`.
        data: The data of `images`.
    """

    def __init__(
        self,
        images: ImageSource,
        snapshots: SnapshotStore,
        fetch: Fetch,
        fetch_image: FetchImage,
        data: ImageStore,
    ) -> None:
        self._images = images
        self._snapshots = snapshots
        self._fetch = fetch
        self._fetch_image = fetch_image
        self._data = data

    def find(self, reference: str) -> Image | None:
        """Return an image, or a snapshot; None if it, or the image of the snapshot, is not here.

        Raises:
            InvalidArgumentError: The reference is invalid.
            ImageError: The image is damaged, or its project has no room to keep it.
            SnapshotUnusableError: The snapshot does not fit the image that this node has.
        """
        if not key_of(reference):
            if (found := self._images.find(reference)) is not None:
                self._data.check_use(found, split_owner(reference)[0])
            return found
        found = self._find_snapshot(reference)
        return None if found is None or self._lacks_data(found) else found

    def _lacks_data(self, snapshot: Image) -> bool:
        """Return whether a sandbox must wait for the rest of the image of a snapshot.

        The copy of a saved sandbox is removed as soon as that runs, and may be the last source.
        """
        needs_all = snapshot.digest and is_paused_copy(without_owner(snapshot.reference))
        return bool(needs_all) and not self._data.record(snapshot).is_complete

    def _find_snapshot(self, reference: str) -> Image | None:
        name = key_of(reference)
        snapshot = self._snapshots.find(name)
        owner = split_owner(reference)[0]
        image = self._images.load(snapshot.image_digest, owner) if snapshot else None
        if snapshot is None or image is None:
            return None
        if tuple(image.directories) != snapshot.host_directories:
            raise SnapshotUnusableError(
                f"snapshot {plain_name(name)}: the system directories of this node are not "
                "those of the node that created it: use nodes with the same release of the same "
                "distribution, or sandboxes with a container image"
            )
        if image.content_digest != snapshot.image_content_digest:
            raise SnapshotUnusableError(
                f"snapshot {plain_name(name)}: this node has other data for the image "
                f"{without_owner(snapshot.image)} than the node that created the snapshot: remove "
                "the image here with `prismctl image rm --node`, and tell an operator"
            )
        return replace(image, reference=reference, disk=self._snapshots.disk(snapshot))

    def load(self, digest: str, owner: str) -> Image | None:
        """Return the image of a sandbox or snapshot, or None if it is not on this node."""
        return self._images.load(digest, owner)

    async def pull(self, reference: str, on_progress: Callable[[PullProgress], None]) -> Image:
        """Fetch an image from its registry, or a snapshot with its image.

        Raises:
            InvalidArgumentError: The reference is invalid.
            ImageError, SnapshotError: The image or the snapshot cannot be used.
        """
        name = key_of(reference)
        if not name:
            return await self._images.pull(reference, on_progress)
        if self._snapshots.find(name) is None:
            await self._fetch(name, on_progress)
        snapshot = self._snapshots.find(name)
        if snapshot is not None:
            await self._pull_image_of(snapshot, split_owner(reference)[0], on_progress)
        found = self._find_snapshot(reference)
        if found is None:
            raise SnapshotNotFoundError(
                f"snapshot {plain_name(name)}: it was removed: create the sandbox again"
            )
        if self._lacks_data(found):
            await self._data.complete(found, on_progress)
        return found

    def disk_copied(self, reference: str) -> None:
        """Note that a new sandbox has its copy of the disk of a snapshot."""
        self._snapshots.note_use(key_of(reference))

    async def _pull_image_of(
        self, snapshot: Snapshot, owner: str, on_progress: Callable[[PullProgress], None]
    ) -> None:
        """Fetch the image on which a snapshot is based, unless it is here."""
        if not snapshot.image_digest or self._images.load(snapshot.image_digest, owner):
            return
        # The node that has made the snapshot can name any image, but not choose the owner.
        name = add_owner(owner, without_owner(snapshot.image))
        image = await self._fetch_image(name, snapshot.image_digest, on_progress)
        if image.digest != snapshot.image_digest:
            raise SnapshotUnusableError(
                f"snapshot {plain_name(snapshot.name)}: it needs the image "
                f"{without_owner(snapshot.image)} with the digest {snapshot.image_digest}, but "
                "the registry now has another, and no other node has the old one: import it with "
                "`prismctl image import`"
            )

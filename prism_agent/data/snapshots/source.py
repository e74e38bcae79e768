"""All images of a node, and its snapshots as images: snapshot://NAME."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias

from prism_agent.data.content.progress import PullProgress
from prism_agent.data.images.image import Image
from prism_agent.data.images.source import ImageSource
from prism_agent.data.images.store import ImageStore
from prism_agent.data.snapshots import filling, machines
from prism_agent.data.snapshots.snapshot import (
    SnapshotNotFoundError,
    SnapshotUnusableError,
    key_of,
    plain_name,
)
from prism_agent.data.snapshots.store import SnapshotStore
from prism_contract.image_names import split_owner, without_owner
from prism_contract.limits import MIB
from prism_daemon_base.objects import known_as

#: Maximum size of the holes that an older kernel may fill when it copies files up. Above this size,
#: the sparse files are written to the disk in advance.
_FILLED_BYTES_MAX: Final = 64 * MIB
#: Gets a snapshot from another node.
Fetch: TypeAlias = Callable[[str, Callable[[PullProgress], None]], Awaitable[None]]


class ImagesAndSnapshots:
    """Provides images, and snapshots as images that come with layers.

    Args:
        images: The images of this node.
        snapshots: The snapshots of this node.
        fetch: Gets a snapshot from another node, and stores it in `snapshots`.
        data: The data of `images`.
    """

    def __init__(
        self,
        images: ImageSource,
        snapshots: SnapshotStore,
        fetch: Fetch,
        data: ImageStore,
    ) -> None:
        self._images = images
        self._snapshots = snapshots
        self.fetch = fetch
        self._data = data

    def find(self, reference: str) -> Image | None:
        """Return an image, or a snapshot; None if it, or the image of the snapshot, is not here.

        Raises:
            InvalidArgumentError: The reference is invalid.
            ImageError: The image is damaged, or its project has no space to keep it.
            SnapshotUnusableError: The snapshot does not fit the image that this node has.
        """
        if not key_of(reference):
            if (found := self._images.find(reference)) is not None:
                self._data.check_use(found, split_owner(reference)[0])
            return found
        found = self._find_snapshot(reference)
        snapshot = self._snapshots.find(key_of(reference))
        return None if found and _needs_all(found) and snapshot and snapshot.is_partial else found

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
        layers = self._snapshots.layers
        blobs = snapshot.stack
        image = replace(image, reference=reference, disk_bytes=snapshot.disk_bytes)
        if snapshot.is_machine:
            make_disk = partial(machines.make_disk, layers.loader.fetcher, blobs[0])
            return replace(image, saved=layers.stack(blobs), make_disk=make_disk, is_machine=True)
        make_disk = partial(layers.make_disk, owner, blobs)
        image = replace(image, make_guest_disk=partial(make_disk, for_guest=True))
        if not layers.files.unpack_reason:
            image = replace(image, saved=layers.stack(blobs), saved_bytes=snapshot.file_bytes)
        is_sparse = snapshot.hole_bytes > _FILLED_BYTES_MAX and filling.kernel_fills_holes()
        if snapshot.needs_disk or is_sparse or layers.files.unpack_reason:
            image = replace(image, make_disk=make_disk)
        if snapshot.memory_format:
            make_both = partial(layers.make_disk_with_memory, image.make_disk, snapshot.blobs[-1])
            image = replace(image, make_disk_with_memory=make_both)
        return image

    def load(self, digest: str, owner: str) -> Image | None:
        """Return the image of a sandbox or snapshot, or None if it is not on this node."""
        return self._images.load(digest, owner)

    async def complete(self, image: Image, on_progress: Callable[[PullProgress], None]) -> None:
        """Get all data of a result of `pull` that this node does not have yet."""
        if (snapshot := self._snapshots.find(key_of(image.reference))) is not None:
            await self._snapshots.fetch_missing_chunks(snapshot, on_progress)
        await self._images.complete(image, on_progress)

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
            await self.fetch(name, on_progress)
        snapshot = self._snapshots.find(name)
        if snapshot is not None and snapshot.image_object:
            with known_as(snapshot.image):
                await self._images.pull(snapshot.image_object, on_progress)
        found = self._find_snapshot(reference)
        if snapshot is not None and found is not None and _needs_all(found):
            await self._snapshots.fetch_missing_chunks(snapshot, on_progress)
        if found is None:
            raise SnapshotNotFoundError(
                f"snapshot {plain_name(name)}: it or its image was removed from this node"
            )
        return found


def _needs_all(snapshot: Image) -> bool:
    """Return whether all data of a snapshot must be fetched before a sandbox can start."""
    return snapshot.make_disk is not None and not snapshot.is_machine

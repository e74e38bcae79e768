"""All images of a node: `host`, and the container images in its store."""

from collections.abc import Callable
from typing import Protocol

from prism_agent.data.content.progress import PullProgress
from prism_agent.data.images.errors import ImageUnusableError
from prism_agent.data.images.image import Image
from prism_agent.data.images.store import ImageStore
from prism_contract.image_names import short_name
from prism_contract.limits import NODE_IMAGES_BYTES_MAX, NODE_IMAGES_MAX
from prism_contract.names import HOST_IMAGE


class ImageSource(Protocol):
    """Where sandboxes get their images from."""

    def find(self, reference: str) -> Image | None:
        """Return an image that is on this node, or None. An empty reference means `host`.

        Args:
            reference: The image or snapshot in the spec of a sandbox, with its owner.

        Raises:
            InvalidArgumentError: The reference is invalid.
            ImageError: The image is damaged.
        """

    def load(self, digest: str, owner: str) -> Image | None:
        """Return the image of a sandbox or snapshot, or None if it is not on this node.

        Args:
            digest: Its digest; empty or `host`: the image `host`.
            owner: As in `ImageStore.load`.

        Raises:
            ImageError: The image is damaged.
        """

    async def pull(self, reference: str, on_progress: Callable[[PullProgress], None]) -> Image:
        """Fetch an image from its registry.

        Raises:
            InvalidArgumentError: The reference is invalid.
            ImageError: The image cannot be used.
        """

    async def complete(self, image: Image, on_progress: Callable[[PullProgress], None]) -> None:
        """Get all data of a result of `pull` that this node lacks. Raises a PrismError."""


class HostImage:
    """Provides only the image `host`.

    Args:
        image: The image. By default it has no files, which is enough for runtimes that start no
            processes.
    """

    def __init__(self, image: Image | None = None) -> None:
        self._image = image or Image(HOST_IMAGE, "", ())

    def find(self, reference: str) -> Image | None:
        """Return the image `host`, and None for other images."""
        return self._image if reference in ("", HOST_IMAGE) else None

    def load(self, digest: str, owner: str) -> Image | None:
        """Return the image `host`, and None for other images."""
        return self.find(digest)

    async def pull(self, reference: str, on_progress: Callable[[PullProgress], None]) -> Image:
        """Raise an ImageUnusableError."""
        raise ImageUnusableError(f"image {reference}: this node only has the image `host`")

    async def complete(self, image: Image, on_progress: Callable[[PullProgress], None]) -> None:
        """Do nothing, because the image `host` is complete."""


class NodeImages(HostImage):
    """Provides the image `host` and the images of a store."""

    def __init__(self, host: Image, store: ImageStore) -> None:
        super().__init__(host)
        self._store = store

    def find(self, reference: str) -> Image | None:
        """Return an image that is on this node, or None."""
        return super().find(reference) or self._store.find(reference)

    def load(self, digest: str, owner: str) -> Image | None:
        """Return the image of a sandbox or snapshot, or None."""
        return super().find(digest) or self._store.load(digest, owner)

    async def pull(self, reference: str, on_progress: Callable[[PullProgress], None]) -> Image:
        """Fetch an image from its registry."""
        return await self._store.pull(reference, on_progress)

    async def complete(self, image: Image, on_progress: Callable[[PullProgress], None]) -> None:
        """Get all data of an image that this node lacks."""
        if image.digest:
            await self._store.complete(image, on_progress)


def names_to_report(store: ImageStore, snapshots: Callable[[], list[str]] = list) -> list[str]:
    """Return the short references, with owners, of the images that the leader learns of.

    These are the latest snapshots and the most recently used images, up to the limits that the
    leader also enforces.

    Args:
        store: The images.
        snapshots: Returns the references of the snapshots, the latest first.
    """
    references = [*snapshots(), *store.references()][:NODE_IMAGES_MAX]
    names = [short_name(reference) for reference in references]
    while sum(map(len, names)) > NODE_IMAGES_BYTES_MAX:
        names.pop()
    return names

"""Keeps copies of the images of snapshots in a container registry, if no other registry has them.

Images that were imported, committed or built are only on nodes, and a snapshot needs exactly the
image of its sandbox. Each snapshot has a tag of its own for it: when the snapshot is removed, the
image stays as long as others have a tag, and nobody has to count.
"""

import asyncio
import hashlib
import logging
from collections.abc import Callable
from typing import Final

from prism_agent.images import sending
from prism_agent.images.errors import ImageError
from prism_agent.images.image import Image, OwnedName
from prism_agent.images.network.client import RegistryClient
from prism_agent.images.pull import PullProgress
from prism_agent.images.store import ImageStore
from prism_common.image_names import add_owner, split_owner

logger = logging.getLogger(__name__)
#: Registries refuse longer tags.
_LENGTH_MAX: Final = 128


class ImageCopies:
    """Copies the images of snapshots to a registry, and gets those of lost nodes from there.

    Args:
        store: The images of this node.
        client: The repository for the copies.
    """

    def __init__(self, store: ImageStore, client: RegistryClient) -> None:
        self._store = store
        self._client = client

    async def add(self, tag: str, reference: str, digest: str) -> None:
        """Send the image of a snapshot, unless the registry that it comes from has it.

        Args:
            tag: The tag for the copy.
            reference: The reference of the image, with its owner.
            digest: Its digest; empty: it is the image `host`.

        Raises:
            PrismError: The image is not on this node, or the registry does not accept it.
        """
        if not digest or self._is_elsewhere(reference, digest):
            return
        if not await asyncio.to_thread(self._client.has_tag, tag):
            await sending.push_copy(self._store, digest, f"{self._client.name}:{tag}")

    def _is_elsewhere(self, reference: str, digest: str) -> bool:
        """Return whether an image came from another registry under its reference."""
        name = OwnedName.parse(reference)
        image = None if name.is_digest else self._store.find(reference)
        return (
            image is not None
            and image.digest == digest
            and self._store.origin(image, reference) is None
            and not name.name.startswith(f"{self._client.name}:")
        )

    def remove(self, tag: str) -> None:
        """Remove a tag. The image stays in the registry as long as it has others. Blocking.

        Raises:
            ImageError: The registry cannot be used.
        """
        self._client.remove(tag, tag_only=True)

    async def fetch(
        self, tag: str, reference: str, digest: str, on_progress: Callable[[PullProgress], None]
    ) -> Image | None:
        """Get an image from the registry; return None if it does not have the image.

        Args:
            tag: The tag of the copy.
            reference: The reference that the image has had, with its owner.
            digest: Its digest.
            on_progress: Called when the progress changes.
        """
        try:
            if not await asyncio.to_thread(self._client.has_tag, tag):
                return None
            name = add_owner(split_owner(reference)[0], f"{self._client.name}:{tag}")
            image = await self._store.pull(name, on_progress, is_copy=True)
        except ImageError as error:
            # Another node or the image's own registry may have it.
            logger.warning(
                "cannot get the copy of an image",
                extra={"image": digest, "error": error.message},
            )
            return None
        return image if image.digest == digest else None


def snapshot_tag(name: str, end: str = "") -> str:
    """Return the tag of a snapshot: its name, after that of its project.

    Args:
        name: Name with the owner.
        end: Added at the end.
    """
    owner, _, plain = name.rpartition("/")
    if len(name) + len(end) > _LENGTH_MAX:
        # No project is called like that: all names of owners have a dot.
        owner = hashlib.sha256(owner.encode()).hexdigest()[:32]
    return (f"{owner}_{plain}" if owner else plain) + end


def image_tag(name: str, snapshot_id: str) -> str:
    """Return the tag of the image of a snapshot. No other snapshot ever has the same one."""
    return snapshot_tag(name, f"_{snapshot_id}")

"""The images and snapshots that sandboxes mount.

A sandbox mounts only image objects, and pins them for its whole life. So each start can find or
fetch them by their references, even on another node or after a restore.

The launcher mounts the layers as an overlay without an upper directory. Root in the sandbox must
not replace a mount by renaming a directory above it. So these directories are also mount points in
`/dev/.held`: Linux and gVisor refuse to rename a mount point. Binding each directory to itself
would protect it too, but renames and hard links across it would fail with EXDEV.
"""

from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from typing import TypeAlias

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.content.progress import OnProgress
from prism_agent.data.images.errors import ImageUnusableError
from prism_agent.data.images.image import Image
from prism_agent.data.images.source import ImageSource
from prism_agent.sandboxes.handle import SandboxHandle
from prism_contract.image_names import SNAPSHOT
from prism_daemon_base.objects import files_in_disk, is_object, known_as

#: The signature of `ClusterImages.wait_for_pin`.
WaitForPin: TypeAlias = Callable[[str, str, OnProgress], Awaitable[None]]


async def _without_cluster(name: str, _digest: str, _on_progress: OnProgress) -> None:
    raise ImageUnusableError(f"image {name}: this node cannot mount images")


class MountedImages:
    """Finds and fetches the images that sandboxes mount.

    Args:
        images: The images and snapshots of this node.
    """

    def __init__(self, images: ImageSource) -> None:
        self._images = images
        self.wait_for_pin: WaitForPin = _without_cluster

    def find(self, handle: SandboxHandle) -> dict[str, Image] | None:
        """Return the mounted images by path, and store them in the record.

        Return None if an image is missing. The caller must then call `pull`.

        Raises:
            PrismError: An image cannot be mounted.
        """
        images_by_path = {}
        for mount, reference in _mounts_of(handle):
            with known_as(mount.image):
                image = self._images.find(reference) if is_object(reference) else None
            if image is None:
                return None
            images_by_path[mount.path] = _without_host_directories(image, mount)
        handle.record.mounted = tuple(
            (image.digest, tuple(each.blob for each in reversed(image.saved)))
            for image in images_by_path.values()
        )
        return images_by_path

    async def pull(self, handle: SandboxHandle, on_progress: OnProgress) -> None:
        """Fetch the mounted images.

        If one is not pinned yet, wait until a new assignment cancels this call.

        Raises:
            PrismError: An image cannot be fetched.
        """
        for mount, reference in _mounts_of(handle):
            with known_as(mount.image):
                if not is_object(reference):
                    await self.wait_for_pin(reference, mount.digest, on_progress)
                elif self._images.find(reference) is None:
                    await self._images.pull(reference, on_progress)


def _mounts_of(handle: SandboxHandle) -> Iterator[tuple[sandbox_pb2.Mount, str]]:
    mounts = (each for each in handle.spec.mounts if each.image)
    return zip(mounts, handle.record.wanted.mounted, strict=True)


def _without_host_directories(image: Image, mount: sandbox_pb2.Mount) -> Image:
    """Return an image without the directories of this node, which the image `host` has."""
    subject = f"snapshot {mount.image.removeprefix(SNAPSHOT)}"
    if image.is_machine:
        raise files_in_disk(subject)
    if image.make_disk and not image.saved:
        raise ImageUnusableError(
            f"{subject}: this node cannot mount snapshots, because it unpacks layers: use another "
            "node, or mount an image of `prismctl sandbox commit`"
        )
    return image if image.digest else replace(image, layers=(), directories={})

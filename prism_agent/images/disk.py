"""Bounds the disk space of images while they are unpacked."""

import os
from pathlib import Path
from typing import Final

from prism_agent.images.errors import ImageDiskFullError

#: Space that images leave free on the disk, at most: with less, the node would stop sandboxes.
_RESERVE_BYTES: Final = 2 << 30
#: The same as a part of the disk, also for the number of files.
_RESERVE_PART: Final = 0.05


class DiskLimit:
    """The disk space that images may use.

    Args:
        directory: A directory on the disk.
        size_bytes: The limit; None: half of the disk.
    """

    def __init__(self, directory: Path, size_bytes: int | None) -> None:
        self._directory = directory
        disk = os.statvfs(directory)
        self.size_bytes = size_bytes or disk.f_blocks * disk.f_frsize // 2

    def check(self, name: str, used_bytes: int) -> None:
        """Raise an error if an image becomes too large.

        Args:
            name: The image that is being stored.
            used_bytes: Space that is used and cannot be freed, with that of the image.

        Raises:
            ImageDiskFullError: The limit is exceeded, or the disk is almost full. `retry_after_s`
                is set if it helps to remove other images.
        """
        self.check_size(name, used_bytes)
        disk = os.statvfs(self._directory)
        reserve = min(_RESERVE_BYTES, int(disk.f_blocks * disk.f_frsize * _RESERVE_PART))
        # Some file systems, such as Btrfs, have no fixed number of files.
        files_are_few = disk.f_files and disk.f_favail < disk.f_files * _RESERVE_PART
        if disk.f_bavail * disk.f_frsize < reserve or files_are_few:
            raise ImageDiskFullError(
                f"image {name}: the node's disk is almost full: free some space, or use another "
                "node",
                retry_after_s=0.0,
            )

    def check_size(self, name: str, used_bytes: int) -> None:
        """Raise an error if the images that must stay need more than their disk space.

        Args:
            name: The image that is being stored, or has just been stored.
            used_bytes: Space that is used and cannot be freed, with that of the image.

        Raises:
            ImageDiskFullError: The limit is exceeded.
        """
        if used_bytes > self.size_bytes:
            raise ImageDiskFullError(
                f"image {name}: it needs more space than the node has for images "
                f"({self.size_bytes >> 20} MiB): use a smaller image, remove others with `prismctl "
                "image rm`, or raise --image-disk"
            )

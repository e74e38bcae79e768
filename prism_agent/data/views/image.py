"""Reads single files in the layers of images, by the rules of overlayfs. It follows no link."""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from prism_agent.data.images.grants import mount_layer
from prism_agent.data.images.image import MountedLayer
from prism_agent.data.images.merged import is_opaque
from prism_agent.data.snapshots.tree import WHITEOUT, Attributes, File, join
from prism_agent.data.workers.allowance import check_allowance
from prism_agent.linux.open_inside import open_deep
from prism_agent.linux.user_namespace import owner_in_sandboxes
from prism_formats.archive.attributes import read_attributes

Layer: TypeAlias = Path | MountedLayer
_READ: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
#: The number of user ids in a sandbox.
_IDS: Final = 65_536
#: Maximum number of names in one directory, because they are sorted in memory.
_NAMES_MAX: Final = 1_000_000


class Place(NamedTuple):
    """Where an image has a file or a directory. Equal places have equal contents.

    Attributes:
        path: Relative to the root of each layer.
        layers: The layer with the file, or those that are merged in the directory, topmost first.
    """

    path: bytes
    layers: tuple[Layer, ...]


class ImageFiles:
    """Mounts layers at their first use, until `close`. For one thread at a time.

    Methods block, and raise an OSError or a PrismError if a layer cannot be read.
    """

    def __init__(self) -> None:
        self._mounts: dict[Layer, int] = {}
        self._uid_offset = owner_in_sandboxes(0)
        self._public = set[Layer]()

    def show_only_public(self, layer: Path) -> None:
        """Refuse to read in a layer what its modes deny to other users, as in a sandbox."""
        self._public.add(layer)

    def close(self) -> None:
        """Unmount the layers."""
        while self._mounts:
            os.close(self._mounts.popitem()[1])

    def find(self, directory: Place, name: bytes) -> tuple[File, Place] | None:
        """Return the entry with a name in a directory, which can be `WHITEOUT`; None if missing.

        The file has neither attributes nor pieces. Its `link` is not positive, unlike in a tree.
        """
        path = join(directory.path, name)
        top = None
        merged = list[Layer]()
        for layer in directory.layers:
            if directory.path and isinstance(layer, Path):
                os.close(self._open_permitted(layer, directory.path, os.O_PATH, stat.S_IXOTH))
            try:
                found = self._open(layer, path, os.O_PATH | os.O_NOFOLLOW)
            except FileNotFoundError:
                continue
            try:
                status = os.fstat(found)
                is_directory = stat.S_ISDIR(status.st_mode)
                if top is None or is_directory:
                    merged.append(layer)
                top = top or self._describe(found, status)
            finally:
                os.close(found)
            if not is_directory or layer is directory.layers[-1]:
                break
            with self.open(Place(path, (layer,))) as opened:
                if is_opaque(opened):
                    break
        return None if top is None else (top, Place(path, tuple(merged)))

    def names(self, directory: Place) -> set[bytes]:
        """Return the names in a directory, including whiteouts."""
        names = set[bytes]()
        for layer in directory.layers:
            with self.open(Place(directory.path, (layer,))) as opened, os.scandir(opened) as found:
                for entry in found:
                    names.add(os.fsencode(entry.name))
                    check_allowance()
                    if len(names) > _NAMES_MAX:
                        raise OSError(errno.E2BIG, "the directory has too many files")
        return names

    def attributes(self, place: Place) -> Attributes:
        """Return the extended attributes of a regular file or a directory."""
        with self.open(place) as opened:
            found = read_attributes(opened, lambda number: number - self._uid_offset)
        return tuple(sorted(found.items()))

    @contextlib.contextmanager
    def open(self, place: Place) -> Iterator[int]:
        """Return a descriptor with which to read a regular file or a directory."""
        opened = self._open_permitted(place.layers[0], place.path or b".", _READ, stat.S_IROTH)
        try:
            yield opened
        finally:
            os.close(opened)

    def _open_permitted(self, layer: Layer, path: bytes, flags: int, permission: int) -> int:
        """Open a file. If no sandbox can act as its owner, its mode must have the permission.

        The image `host` has such files, because they are those of the node.
        """
        with contextlib.ExitStack() as stack:
            stack.callback(os.close, opened := self._open(layer, path, flags))
            status = os.fstat(opened)
            is_foreign = not 0 <= status.st_uid - self._uid_offset < _IDS
            is_other = layer in self._public or (is_foreign and isinstance(layer, Path))
            if is_other and not status.st_mode & permission:
                raise OSError(errno.EACCES, os.strerror(errno.EACCES))
            stack.pop_all()
        return opened

    def _open(self, layer: Layer, path: bytes, flags: int) -> int:
        if (mount := self._mounts.get(layer)) is None:
            try:
                mount = mount_layer(layer)
            except FileNotFoundError as error:  # it would look like a file that the layer lacks
                raise OSError(errno.EIO, "a layer of the image is missing on the node") from error
            self._mounts[layer] = mount
        return open_deep(mount, path, flags)

    def _describe(self, found: int, status: os.stat_result) -> File:
        mode = status.st_mode
        if stat.S_ISCHR(mode) and status.st_rdev == 0:
            return WHITEOUT
        is_regular = stat.S_ISREG(mode)
        has_links = is_regular and status.st_nlink > 1
        return File(
            mode,
            max(0, status.st_uid - self._uid_offset),
            max(0, status.st_gid - self._uid_offset),
            status.st_mtime_ns,
            size=status.st_size if is_regular else 0,
            target=os.readlink(b"", dir_fd=found) if stat.S_ISLNK(mode) else b"",
            link=-(status.st_dev << 64 | status.st_ino) if has_links else 0,
        )

"""Finds directories in the layers of an image, by the rules of overlayfs."""

import errno
import functools
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from prism_agent.data.images.grants import mount_layer
from prism_agent.data.images.image import MountedLayer
from prism_agent.linux.open_inside import open_below
from prism_agent.linux.user_namespace import is_inside
from prism_formats.archive.system import system

_DIRECTORY: Final = os.O_RDONLY | os.O_DIRECTORY


class MergedLayers:
    """The layers of an image, topmost first. They are mounted at the first use, until `close`."""

    def __init__(self, layers: Sequence[Path | MountedLayer]) -> None:
        self._layers = layers
        self._mounts: list[int] = []
        #: Cache of the last path: each name, with the mounts in which that directory is visible.
        self._path_cache: list[tuple[bytes, list[int]]] = []

    def directories(self, path: bytes) -> Iterator[int]:
        """Yield the directories that an overlay merges at a relative path, topmost first.

        The caller closes each descriptor.

        Raises:
            OSError, PrismError: A layer cannot be read.
        """
        for layer in self._layers[len(self._mounts) :]:
            self._mounts.append(mount_layer(layer))
        mounts = self._mounts
        names = path.split(b"/")
        for depth, name in enumerate(names):
            if depth == len(self._path_cache) or self._path_cache[depth][0] != name:
                self._path_cache[depth:] = [
                    (name, _visible_in(mounts, b"/".join(names[: depth + 1])))
                ]
            mounts = self._path_cache[depth][1]
        for mount in mounts:
            yield open_below(mount, path, _DIRECTORY)

    def close(self) -> None:
        """Unmount the layers."""
        while self._mounts:
            os.close(self._mounts.pop())


def _visible_in(mounts: list[int], path: bytes) -> list[int]:
    """Return the mounts in which a directory is visible. Its parent is visible in `mounts`."""
    visible = []
    for mount in mounts:
        try:
            directory = open_below(mount, path, _DIRECTORY)
        except FileNotFoundError:
            continue
        except OSError as error:
            if error.errno in (errno.ENOTDIR, errno.ELOOP):
                break  # a whiteout or another file hides the layers below
            raise
        visible.append(mount)
        try:
            if is_opaque(directory):
                break
        finally:
            os.close(directory)
    return visible


def is_opaque(directory: int) -> bool:
    """Return whether a directory hides the directories with its path in the layers below."""
    return overlay_attribute(directory, "opaque") == b"y"


@functools.cache
def overlay_prefix() -> str:
    """Return the prefix of the overlayfs xattrs on this node."""
    # With root on the node, any program can set `user.overlay.*`, and the kernel ignores it.
    return "user.overlay." if is_inside() else "trusted.overlay."


def overlay_attribute(directory: int, name: str) -> bytes:
    """Return the value of an attribute of overlayfs; empty if the directory does not have it."""
    try:
        return system.getxattr(directory, overlay_prefix() + name)
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.ENOTSUP):
            raise
        return b""

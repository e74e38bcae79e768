"""Finds all names of an image's files that a sandbox has changed through a hard link.

With `index=on`, overlayfs keeps one copy of such a file in its index, and shows that copy under
all names. The disk does not have these names: an index entry is named after a file handle.
"""

import contextlib
import errno
import itertools
import os
import struct
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, TypeAlias

from msgspec.structs import replace

from prism_agent.data.images.grants import HANDLES_MAX, inodes_of, mount_layer
from prism_agent.data.images.image import Image, MountedLayer
from prism_agent.data.images.merged import MergedLayers
from prism_agent.data.snapshots.budget import Budget
from prism_agent.data.snapshots.tree import NAME_BYTES, UPPERS, Directory, File, join
from prism_agent.data.workers.allowance import check_allowance
from prism_agent.linux.open_inside import open_deep
from prism_formats.archive.attributes import read_attributes

#: The header of `struct ovl_fb`: the type of the file handle, and the UUID of its file system.
_HEADER: Final = struct.Struct("4xB16s")
#: The superblock of EROFS begins at byte 1024, and has the UUID at its byte 48.
_EROFS_UUID_OFFSET: Final = 1024 + 48
_DIRECTORY: Final = os.O_RDONLY | os.O_DIRECTORY
_Layer: TypeAlias = Path | MountedLayer


class ImageLinks:
    """Adds the index entries of one overlay to trees, and caches their paths. Methods block."""

    def __init__(self, number: int) -> None:
        self._number = number
        #: By the name of an index entry: the paths of its original in the image.
        self._paths: dict[bytes, list[bytes]] = {}
        #: The properties of the image's directories above these paths.
        self._parents: dict[bytes, File] = {}

    def add_to(
        self,
        tree: dict[bytes, Directory],
        entries: Mapping[bytes, File],
        image: Image | None,
        budget: Budget,
    ) -> None:
        """Put each entry at all paths that show its original. Raises an OSError or a PrismError."""
        if unknown := entries.keys() - self._paths.keys():
            if image is None:
                raise OSError(errno.ENOENT, "its image was removed from the node")
            overlays = image.layers, *((it,) for it in image.directories.values())
            self._paths |= self._search(overlays[self._number], unknown, budget)
        upper = UPPERS[self._number]
        copied = set[bytes]()
        shown_at = {it.origin: path for path, it in tree.items() if path.startswith(upper)}
        shown_at[b""] = upper  # a hostile node can have given the root another origin
        for origin, file in ((it, entries[key]) for key in entries for it in self._paths[key]):
            check_allowance()
            names = list[bytes]()
            while origin not in shown_at:
                origin, _, name = origin.rpartition(b"/")
                names.insert(0, name)
            path = shown_at[origin]
            if not names or names[0] in tree[path].files or names[0] in tree[path].directories:
                continue  # the sandbox has replaced or removed the file, or a directory above it
            for name in names[:-1]:
                tree[path] = replace(tree[path], directories=tree[path].directories | {name})
                path = join(path, name)
                origin = join(origin, name)
                tree[path] = Directory(self._parents[origin], origin, {})
                shown_at[origin] = path
                budget.charge(len(path) + tree[path].memory_bytes)
            if path not in copied:  # other trees share the directory
                tree[path] = replace(tree[path], files=dict(tree[path].files))
                copied.add(path)
            tree[path].files[names[-1]] = file
            budget.charge(len(path) + file.memory_bytes)

    def _search(
        self, layers: Sequence[_Layer], entries: Collection[bytes], budget: Budget
    ) -> dict[bytes, list[bytes]]:
        paths: dict[bytes, list[bytes]] = {it: [] for it in entries}
        with contextlib.closing(MergedLayers(layers)) as merged:
            for entry, path, status in (it for each in layers for it in _originals(each, entries)):
                budget.charge(NAME_BYTES + len(path))
                if not _is_visible(merged, path, status):
                    continue
                paths[entry].append(path)
                while path := path.rpartition(b"/")[0]:
                    if path not in self._parents:
                        self._parents[path] = _properties(next(merged.directories(path)))
                        budget.charge(len(path) + self._parents[path].memory_bytes)
        return paths


def _originals(
    layer: _Layer, entries: Collection[bytes]
) -> Iterator[tuple[bytes, bytes, os.stat_result]]:
    """Yield the index entry, the path and the status for each name of an original in a layer."""
    uuid = b""
    wanted = dict[int, bytes]()
    if not isinstance(layer, Path):  # a directory of the node is the only layer of its overlay
        with _closing(layer.open_device()) as device:
            uuid = os.pread(device, 16, _EROFS_UUID_OFFSET)
    handles = dict[bytes, tuple[int, bytes]]()
    for entry in entries:
        check_allowance()
        kind, owner = _HEADER.unpack_from(data := bytes.fromhex(entry.decode()))
        if uuid in (b"", owner):
            handles[entry] = kind, data[_HEADER.size :]
    remaining = iter(handles)
    while batch := [*itertools.islice(remaining, HANDLES_MAX)]:
        check_allowance()
        wanted.update(zip(inodes_of(layer, [handles[it] for it in batch]), batch, strict=True))
    wanted.pop(0, None)
    mount = mount_layer(layer)
    with _closing(mount), _closing(open_deep(mount, b".", _DIRECTORY)) as top:
        waiting = [b""] if wanted else []
        while waiting:
            with (
                contextlib.suppress(FileNotFoundError),  # the node has removed a package
                _closing(open_deep(top, (path := waiting.pop()) or b".", _DIRECTORY)) as directory,
                os.scandir(directory) as children,
            ):
                for child in children:
                    check_allowance()
                    if child.is_dir(follow_symlinks=False):
                        waiting.append(join(path, os.fsencode(child.name)))
                    elif child.inode() in wanted:
                        status = child.stat(follow_symlinks=False)
                        yield wanted[child.inode()], join(path, os.fsencode(child.name)), status


def _is_visible(merged: MergedLayers, path: bytes, status: os.stat_result) -> bool:
    """Return whether no higher layer of the image hides a file."""
    parent, _, name = path.rpartition(b"/")
    for directory in merged.directories(parent or b"."):
        with _closing(directory), contextlib.suppress(FileNotFoundError):
            return os.path.samestat(status, os.lstat(name, dir_fd=directory))
    return False


def _properties(directory: int) -> File:
    """Describe and close a directory. No id is shifted: only nodes with root have an index."""
    with _closing(directory):
        it = os.fstat(directory)
        attributes = sorted(read_attributes(directory, int).items())
    return File(it.st_mode, it.st_uid, it.st_gid, it.st_mtime_ns, tuple(attributes))


@contextlib.contextmanager
def _closing(descriptor: int) -> Iterator[int]:
    try:
        yield descriptor
    finally:
        os.close(descriptor)

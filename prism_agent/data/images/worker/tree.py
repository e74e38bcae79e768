"""The files of a layer, as they would be after its archive was unpacked into an empty directory.

Removed files and replaced directories have the form in which overlayfs expects them. Where the OCI
image specification (layer.md) is silent, the result is that of Podman.
"""

import os
import stat
from collections.abc import Iterator
from typing import Final, cast

from prism_contract.limits import LAYER_FILES_MAX
from prism_contract.names import shorten
from prism_formats.archive.entry import BLOCK, TIME_MARKER, Entry, Kind

#: The xattr that makes a directory opaque: it hides the directory's contents in lower layers.
OPAQUE: Final = b"trusted.overlay.opaque"
#: Holes are kept in units of this size.
HOLE_BYTES: Final = 64 * 1024
_WHITEOUT_PREFIX: Final = b".wh."
_OPAQUE_MARKER: Final = b".wh..wh..opq"
#: For overlayfs, a whiteout is a character device with this number.
_WHITEOUT_DEVICE: Final = (0, 0)
#: NAME_MAX of the kernel.
_NAME_BYTES_MAX: Final = 255
#: PATH_MAX of the kernel, without the NUL.
_PATH_BYTES_MAX: Final = 4095
#: MAXSYMLINKS of the kernel: the symbolic links that one lookup follows.
_LINKS_MAX: Final = 40
#: The highest uid or gid. The kernel reserves the next one, which is -1 in 32 bits.
_ID_MAX: Final = 2**32 - 2
_TYPES: Final = {Kind.FILE: stat.S_IFREG, Kind.SYMLINK: stat.S_IFLNK, Kind.DIRECTORY: stat.S_IFDIR}
_SPECIAL_TYPES: Final = {b"3": stat.S_IFCHR, b"4": stat.S_IFBLK, b"6": stat.S_IFIFO}


class LayerError(Exception):
    """An archive is not a valid layer. The message says why."""


class _NoDirectoryError(LayerError):
    """A part of a path is not a directory."""


class Node:
    """A file, directory, link or device. A file with hard links is in several directories.

    Attributes:
        mode: Its type and permissions.
        device: Major and minor number of a device.
        position: Where the data of a file begins in the archive.
        extents: As in `Entry`.
        has_zeros: Whether the archive has zeros in place of the holes between the extents.
        children: The entries of a directory by name; None means that it is not a directory.
    """

    __slots__ = (
        "attributes", "children", "device", "extents", "gid", "has_zeros", "mode", "modified_ns",
        "position", "size", "target", "uid",
    )  # fmt: skip

    def __init__(self, mode: int, entry: Entry, position: int = 0) -> None:
        self.mode = mode
        self.uid = entry.uid
        self.gid = entry.gid
        self.modified_ns = entry.modified_ns
        self.size = entry.size
        self.extents = entry.extents
        self.position = position
        self.has_zeros = False
        self.target = entry.target
        self.device = entry.device
        self.attributes = entry.attributes or None
        self.children: dict[bytes, Node] | None = {} if stat.S_ISDIR(mode) else None

    def data(self) -> Iterator[tuple[int, int, int]]:
        """Yield the parts of a file that are not holes: offset, position in the archive, size."""
        extents = (0, self.size) if self.extents is None else self.extents
        position = self.position
        for at in range(0, len(extents), 2):
            if size := extents[at + 1]:
                yield extents[at], self.position + extents[at] if self.has_zeros else position, size
                position += size


_NO_ENTRY: Final = Entry(b"", Kind.OTHER)


class Tree:
    """Collects the entries of an archive."""

    def __init__(self) -> None:
        self.root = Node(stat.S_IFDIR | 0o755, _NO_ENTRY)
        self._count = 0
        self._marked_ns = 0
        #: The directory of the last entry. Most entries follow another one of the same directory.
        self._last_directory = (b"", self.root)

    def add(self, entry: Entry, position: int) -> Node | None:
        """Add an entry, whose data begins at a position of the archive. Return its new file.

        Raises:
            LayerError: It cannot be unpacked.
        """
        path = _clean(entry.path)
        if len(path) > _PATH_BYTES_MAX or max(entry.uid, entry.gid) > _ID_MAX:
            raise _invalid(entry, "its path is too long, or its owner is out of range")
        if path == TIME_MARKER:
            self._marked_ns = self.root.modified_ns = entry.modified_ns
        entry.modified_ns = self._marked_ns or entry.modified_ns
        if not path:
            if entry.kind is Kind.DIRECTORY:
                self._update(self.root, entry)
            return None
        parent_path, _, name = path.rpartition(b"/")
        if parent_path != self._last_directory[0]:
            try:
                self._last_directory = (parent_path, self._directory(parent_path, entry))
            except _NoDirectoryError:
                # Some builders also list the files of a directory that they remove or replace.
                if name.startswith(_WHITEOUT_PREFIX):
                    return None
                raise
        directory = self._last_directory[1]
        children = children_of(directory)
        if name == _OPAQUE_MARKER:
            _make_opaque(directory)
            return None
        if name.startswith(_WHITEOUT_PREFIX * 2):
            return None  # AUFS metadata
        if name.startswith(_WHITEOUT_PREFIX):
            name = name.removeprefix(_WHITEOUT_PREFIX)
            if name in children:  # a whiteout applies only to lower layers
                _make_opaque(children[name])
                return None
            node = Node(stat.S_IFCHR, Entry(b"", Kind.OTHER, 0, entry.uid, entry.gid))
        elif (
            entry.kind is Kind.DIRECTORY and (old := children.get(name)) and stat.S_ISDIR(old.mode)
        ):
            self._update(old, entry)
            return None
        else:
            node = self._node(entry, position)
        if replaced := children.get(name):
            # The cached path may have led through the replaced file.
            self._last_directory = (b"", self.root)
            if stat.S_ISCHR(replaced.mode) and replaced.device == _WHITEOUT_DEVICE:
                _make_opaque(node)
        self._insert(children, name, node, entry)
        return node

    def _insert(self, children: dict[bytes, Node], name: bytes, node: Node, entry: Entry) -> None:
        if name in (b"", b".", b"..") or len(name) > _NAME_BYTES_MAX:
            raise _invalid(entry, "no file can have this name")
        self._count += 1
        if self._count > LAYER_FILES_MAX:
            raise LayerError(f"it has more than {LAYER_FILES_MAX:,} files")
        children[name] = node

    def _node(self, entry: Entry, position: int) -> Node:
        if entry.kind is Kind.HARD_LINK:
            parent_path, _, name = _clean(entry.target).rpartition(b"/")
            link_target = (self._directory(parent_path, entry).children or {}).get(name)
            if link_target is None or link_target.children is not None:
                raise _invalid(entry, "the target of the hard link is not a file in its layer")
            return link_target
        kind = _TYPES.get(entry.kind) or _SPECIAL_TYPES.get(entry.type_flag)
        if kind is None:
            raise _invalid(entry, "it has an unknown type")
        # Archivers write whole blocks. Tiny extents would keep the shared chunk server busy.
        if entry.extents and len(entry.extents) // 2 > entry.data_bytes // BLOCK + 2:
            raise _invalid(entry, "it has too many holes for its data")
        if kind != stat.S_IFLNK:
            return Node(kind | entry.mode, entry, position)
        if not 0 < len(entry.target) <= _PATH_BYTES_MAX:
            raise _invalid(entry, "the target of the link is empty or too long")
        entry.attributes = {}
        return Node(kind | 0o777, entry)

    @staticmethod
    def _update(directory: Node, entry: Entry) -> None:
        directory.mode = stat.S_IFDIR | entry.mode
        directory.modified_ns = entry.modified_ns
        directory.uid = entry.uid
        directory.gid = entry.gid
        directory.attributes = {**(directory.attributes or {}), **entry.attributes} or None

    def _directory(self, path: bytes, entry: Entry) -> Node:
        """Return a directory, and create missing ones. Links lead to places in this tree."""
        ancestors = [self.root]
        names = path.split(b"/")[::-1]
        links = 0
        while names:
            name = names.pop()
            children = children_of(ancestors[-1])
            if name == b"..":
                ancestors = ancestors[:-1] or ancestors
            if name in (b"", b".", b".."):
                continue
            if name not in children:
                self._insert(children, name, Node(stat.S_IFDIR | 0o755, _NO_ENTRY), entry)
            node = children[name]
            if node.children is not None:
                ancestors.append(node)
            elif stat.S_ISLNK(node.mode) and links < _LINKS_MAX:
                links += 1
                names += node.target.split(b"/")[::-1]
                ancestors = ancestors[:1] if node.target.startswith(b"/") else ancestors
            else:
                raise _invalid(entry, "a part of its path is not a directory", _NoDirectoryError)
        return ancestors[-1]

    def walk(self) -> Iterator[tuple[Node, bytes, Node]]:
        """Yield each name with its directory and its file. A directory comes before its files."""
        waiting = [self.root]
        while waiting:
            directory = waiting.pop()
            for name, node in (directory.children or {}).items():
                yield directory, name, node
                if node.children is not None:
                    waiting.append(node)


def children_of(directory: Node) -> dict[bytes, Node]:
    """Return the `children` of a node that is a directory."""
    return cast("dict[bytes, Node]", directory.children)


def _make_opaque(node: Node) -> None:
    """Let a directory hide the files of lower layers. Other files do that anyway."""
    if node.children is not None:
        node.attributes = {**(node.attributes or {}), OPAQUE: b"y"}


def _clean(path: bytes) -> bytes:
    """Return a path below the root without `.` and `..`; empty for the root."""
    path = b"/" + path.removeprefix(b"./").rstrip(b"/")
    return (os.path.normpath(path) if b"/." in path or b"//" in path else path).lstrip(b"/")


def _invalid(entry: Entry, reason: str, kind: type[LayerError] = LayerError) -> LayerError:
    return kind(f"{shorten(entry.path.decode(errors='replace'))}: {reason}")

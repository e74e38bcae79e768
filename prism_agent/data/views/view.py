"""All files of a sandbox or a snapshot, as its programs see them: a tree on top of an image.

The agent merges them itself. So it mounts nothing that a sandbox has written, and a link leads only
to other files of the same view.
"""

import bisect
import contextlib
import errno
import os
import stat
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec.structs import replace

from prism_agent.data.disks.disk_copy import data_ranges
from prism_agent.data.images.image import Image
from prism_agent.data.snapshots.tree import (
    OMITTED,
    UPPERS,
    WHITEOUT,
    Attributes,
    Directory,
    File,
    Piece,
    Tree,
    join,
)
from prism_agent.data.views.image import ImageFiles, Place
from prism_agent.data.workers.allowance import DATA_DISCOUNT, check_allowance
from prism_contract.limits import CHUNK_BYTES_MAX
from prism_daemon_base.exposure import SYSTEM_DIRECTORIES

#: Programs cannot open longer paths. This also limits how deep a walk goes.
PATH_BYTES_MAX: Final = 4095
#: NAME_MAX of <linux/limits.h>. A longer name is never found.
_NAME_BYTES_MAX: Final = 255
#: Links in one path, as in the kernel.
_LINKS_MAX: Final = 40
#: The text of `no_such_path`. Unlike a subclass of OSError, it survives the way from a worker.
_NO_SUCH_PATH: Final = "no such path"
#: The root of an overlay that no sandbox has changed.
_DEFAULT_DIRECTORY: Final = File(stat.S_IFDIR | 0o755)


class Node(NamedTuple):
    """A file of any type, or a directory.

    Attributes:
        path: Without links, and without the first slash.
        file: Its properties. Only a file from the tree has attributes and pieces.
        key: The path in the tree, if this is a directory of the tree.
        place: Its location in the image; None if it has no part in the image.
        overlay: The root of the image's layers in which it is.
    """

    path: bytes
    file: File
    key: bytes | None = None
    place: Place | None = None
    overlay: Place | None = None

    @property
    def is_directory(self) -> bool:
        """Whether it is a directory."""
        return stat.S_ISDIR(self.file.mode)

    @property
    def is_omitted(self) -> bool:
        """Whether it is a directory whose entries are unknown."""
        return self.file.target == OMITTED and self.is_directory


class Content(NamedTuple):
    """The data of a regular file.

    Attributes:
        extents: Offset and size of each part that is not a hole.
        read: Takes an offset and a size within the file, and returns that many bytes.
    """

    extents: Sequence[tuple[int, int]]
    read: Callable[[int, int], bytes]

    def blocks(self, offset: int, size: int) -> Iterator[bytes]:
        """Yield a part of the file in blocks that fit into a message."""
        for start in range(offset, offset + size, CHUNK_BYTES_MAX):
            yield self.read(start, min(CHUNK_BYTES_MAX, offset + size - start))


@dataclass(frozen=True, slots=True)
class Layout:
    """The directories and mounts that a sandbox has in addition to the files of its image.

    Attributes:
        defaults: The directories that its root has if the image lacks them, with their modes.
        mounts: By the path of each mount on its own disk: the path of its directory in a tree, and
            whether it begins empty.
    """

    defaults: Mapping[bytes, int] = field(default_factory=dict)
    mounts: Mapping[bytes, tuple[bytes, bool]] = field(default_factory=dict)


class View:
    """A tree on top of an image. Methods block, and raise the same errors as `ImageFiles`.

    Args:
        files: Reads the image.
        image: The image.
        tree: The changes in it.
        read: Returns the data of a piece in the tree.
        layout: The default directories and the mounts of the sandbox.
        on_part: Called periodically. It raises an error to cancel the call.
    """

    def __init__(
        self,
        files: ImageFiles,
        image: Image,
        tree: Tree,
        read: Callable[[Piece], bytes],
        layout: Layout,
        on_part: Callable[[], None] = lambda: None,
    ) -> None:
        self._files = files
        self._read = read
        self._layout = layout
        self._check = on_part
        self.tree = tree
        self.root = self._overlay(b"", UPPERS[0], Place(b"", image.layers))
        #: The further overlays of the image `host`, by their paths.
        self._overlays = {
            (path := os.fsencode(name.strip("/"))): self._overlay(path, key, Place(b"", (layer,)))
            for key, (name, layer) in zip(UPPERS[1:], image.directories.items(), strict=False)
        }
        for name in image.directories.keys() & SYSTEM_DIRECTORIES:
            files.show_only_public(image.directories[name])
        #: The paths at which other directories are mounted.
        self.covered = frozenset({*self._overlays, *layout.mounts})

    def on_part(self) -> None:
        """Raise an error if the call was cancelled, or has used up its allowance."""
        check_allowance()
        self._check()

    def _overlay(self, path: bytes, key: bytes, root: Place) -> Node:
        if (saved := self.tree.get(key)) is None:
            return Node(path, _DEFAULT_DIRECTORY, None, root, root)
        return Node(path, saved.properties, key, root, root)

    def saved(self, directory: Node) -> Directory | None:
        """Return the tree's entry for a directory; None if the tree has none."""
        if directory.is_omitted:
            raise OSError(errno.E2BIG, "it has too many new files", directory.path)
        return None if directory.key is None else self.tree[directory.key]

    def saved_names(self, directory: Node) -> set[bytes]:
        """Return the names under which a directory can differ from its `place`."""
        saved = self.saved(directory)
        return set() if saved is None else saved.files.keys() | saved.directories

    def names(self, directory: Node) -> set[bytes]:
        """Return the names in a directory. Under some of them, `find` may find nothing."""
        names = self.saved_names(directory)
        if directory.place is not None:
            names |= self._files.names(directory.place)
        return names if directory.path else names | self._layout.defaults.keys()

    def children(self, directory: Node) -> Iterator[Node]:
        """Yield the entries of a directory, sorted by name."""
        found = (self.find(directory, name) for name in sorted(self.names(directory)))
        return (each for each in found if each is not None)

    def find(self, directory: Node, name: bytes) -> Node | None:
        """Return the entry with a name in a directory; None if there is none."""
        self.on_part()
        path = join(directory.path, name)
        if len(name) > _NAME_BYTES_MAX:
            return None
        found = self._find_uncovered(directory, name, path)
        if found is not None and len(path) > PATH_BYTES_MAX:
            raise OSError(
                errno.ENAMETOOLONG, f"its path has more than {PATH_BYTES_MAX} bytes", path
            )
        if found is None or not found.is_directory or path not in self.covered:
            return found
        key, begins_empty = self._layout.mounts.get(path, (b"", False))
        if key in self.tree:
            return Node(path, self.tree[key].properties, key)
        return Node(path, found.file) if begins_empty else self._overlays.get(path, found)

    def _find_uncovered(self, directory: Node, name: bytes, path: bytes) -> Node | None:
        saved = self.saved(directory)
        if saved is not None and (file := saved.files.get(name)) is not None:
            return None if file == WHITEOUT else Node(path, file)
        if saved is None or directory.key is None or name not in saved.directories:
            return self.find_in_image(directory, name)
        inner = self.tree[key := join(directory.key, name)]
        if inner.origin is None or directory.overlay is None:
            lower = None
        elif inner.origin == saved.origin_of(name):
            lower = self.find_in_image(directory, name)
        else:
            lower = self._find_origin(directory.overlay, inner.origin)
        place = lower.place if lower is not None and lower.is_directory else None
        return Node(path, inner.properties, key, place, directory.overlay)

    def find_in_image(self, directory: Node, name: bytes) -> Node | None:
        """Return the image's entry with a name in a directory, ignoring the changes in the tree."""
        if directory.place is None:
            return None
        found = self._files.find(directory.place, name)
        if found is None and directory.place == self.root.place and name in self._layout.defaults:
            found = File(stat.S_IFDIR | self._layout.defaults[name]), Place(name, ())
        if found is None or found[0] is WHITEOUT:
            return None
        return Node(join(directory.path, name), found[0], None, found[1], directory.overlay)

    def _find_origin(self, overlay: Place, origin: bytes) -> Node | None:
        found: Node | None = Node(b"", _DEFAULT_DIRECTORY, None, overlay, overlay)
        for name in origin.split(b"/") if origin else ():
            if found is None or not found.is_directory:
                return None
            self.on_part()
            found = self.find_in_image(found, name)
        return found

    def resolve(self, path: bytes, *, follows: bool = True) -> Node:
        """Return the file at a path. With `follows`, a link at the end is followed too.

        Raises:
            OSError: As a system call: ENOENT, ENOTDIR or ELOOP.
        """
        ancestors = [self.root]
        waiting = path.split(b"/")[::-1]
        links = 0
        while waiting:
            name = waiting.pop()
            if not ancestors[-1].is_directory:
                raise _error(errno.ENOTDIR)
            if name == b"..":
                del ancestors[max(1, len(ancestors) - 1) :]
            elif name not in (b"", b"."):
                if (found := self.find(ancestors[-1], name)) is None:
                    raise no_such_path()
                if not (stat.S_ISLNK(found.file.mode) and (follows or waiting)):
                    ancestors.append(found)
                    continue
                if (links := links + 1) > _LINKS_MAX or len(found.file.target) > PATH_BYTES_MAX:
                    raise _error(errno.ELOOP)
                if found.file.target.startswith(b"/"):
                    del ancestors[1:]
                waiting += found.file.target.split(b"/")[::-1]
        return ancestors[-1]

    def real_path(self, path: bytes) -> bytes:
        """Return the `Node.path` that a directory has, or would get if it were created."""
        path = path.strip(b"/")
        missing = b""
        while path:
            with contextlib.suppress(OSError):
                return (self.resolve(path).path + missing).lstrip(b"/")
            path, _, name = path.rpartition(b"/")
            missing = b"/" + name + missing
        return missing[1:]

    def disk_paths(self, path: bytes) -> Iterator[bytes]:
        """Yield the places on a disk that can have the files at and below a `Node.path`."""
        roots = [*zip((b"", *self._overlays), UPPERS, strict=False)]
        for top, key in roots + [(top, it[0]) for top, it in self._layout.mounts.items()]:
            if is_within(top, path):
                yield key
            elif is_within(path, top):
                yield join(key, path[len(top) :].lstrip(b"/"))

    def attributes(self, node: Node) -> Attributes:
        """Return the extended attributes of a file or a directory."""
        place = node.place
        if node.key is not None or place is None or not (place.path and place.layers):
            return node.file.attributes
        can_have_attributes = node.is_directory or stat.S_ISREG(node.file.mode)
        return self._files.attributes(place) if can_have_attributes else ()

    @contextlib.contextmanager
    def open(self, node: Node) -> Iterator[Content]:
        """Return the data of a regular file."""
        if node.file.digest:
            raise OSError(errno.EAGAIN, "a link in its path has changed during the call", node.path)
        if node.place is None:
            extents = [(each.offset, each.size) for each in node.file.pieces]
            yield Content(extents, lambda offset, size: self._read_saved(node.file, offset, size))
            return

        def read(offset: int, size: int) -> bytes:
            self.on_part()
            if len(data := os.pread(opened, size, offset)) != size:
                raise OSError(errno.EIO, "it has changed on the node", node.path)
            return data

        with self._files.open(node.place) as opened:
            check_allowance(node.file.size // DATA_DISCOUNT)
            ranges = data_ranges(opened, 0, node.file.size)
            yield Content([(start, end - start) for start, end in ranges], read)

    def _read_saved(self, file: File, offset: int, size: int) -> bytes:
        self.on_part()
        data = bytearray(size)
        pieces = file.pieces
        number = bisect.bisect(pieces, offset, key=lambda each: each.offset + each.size)
        while number < len(pieces) and (piece := pieces[number]).offset < offset + size:
            start = max(offset, piece.offset)
            end = min(offset + size, piece.offset + piece.size)
            part = replace(piece, start=piece.start + start - piece.offset, size=end - start)
            if len(read := self._read(part)) != part.size:
                raise OSError(errno.EIO, "a chunk of the snapshot is damaged")
            data[start - offset : end - offset] = read
            number += 1
        return bytes(data)


def is_within(path: bytes, top: bytes) -> bool:
    """Return whether a path is at or below another one. Neither ends with a slash."""
    return not top or path == top or path.startswith(top + b"/")


def no_such_path() -> OSError:
    """Return the error for a path that a view does not have."""
    return OSError(errno.ENOENT, _NO_SUCH_PATH)


def is_missing_on_node(error: OSError) -> bool:
    """Return whether the node lacks a file of its own, which says nothing about a view's paths."""
    return error.errno == errno.ENOENT and error.strerror != _NO_SUCH_PATH


def _error(code: int) -> OSError:
    return OSError(code, os.strerror(code))

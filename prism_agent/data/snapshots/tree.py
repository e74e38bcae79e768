"""The files of a snapshot as plain data, and the layers that lead from one tree to the next.

A *tree* has all that a sandbox has changed in its image, with the paths that the files have on a
disk: `0/upper/etc/motd` for `/etc/motd`, `1/upper` and so on for the system directories of the
image `host`, and `mounts` for the directories that the sandbox's own mounts show.

Trees are immutable. So two trees share the directories in which they are equal.
"""

import itertools
import operator
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from typing import Final, NamedTuple, TypeAlias

import msgspec

from prism_formats.archive.attributes import is_copied

#: Approximate memory for one entry of a directory.
NAME_BYTES: Final = 350
#: Approximate memory for a piece or an attribute.
PART_BYTES: Final = 150
#: The upper directories of the overlays, and the directory with the sandbox's own mounts.
UPPERS: Final = tuple(b"%d/upper" % number for number in range(8))
MOUNTS: Final = b"mounts"
#: A file whose holes have at least this size counts as sparse.
_SPARSE_BYTES: Final = 1024 * 1024
_KINDS: Final = frozenset({stat.S_IFREG, stat.S_IFLNK, stat.S_IFIFO, stat.S_IFSOCK})
#: No entry of a directory has one of these names.
_RESERVED_NAMES: Final = frozenset({b"", b".", b".."})
#: The highest valid id of a user or group. Linux reserves the next one, which is -1 in 32 bits.
_ID_MAX: Final = 2**32 - 2
#: The length of the BLAKE3 hash that names a chunk.
_DIGEST_BYTES: Final = 32
#: NAME_MAX of the kernel.
_NAME_BYTES_MAX: Final = 255

Attributes: TypeAlias = tuple[tuple[bytes, bytes], ...]


class Piece(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A data extent of a file: `size` bytes at `offset`, stored in a chunk from `start` on."""

    offset: int
    size: int
    chunk: bytes
    chunk_bytes: int
    start: int = 0


class File(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Anything but a directory. The ids are those in the sandbox.

    Attributes:
        mode: Its type and permissions.
        attributes: Its extended attributes, in the order of their names.
        target: The target of a symbolic link, or the `digest` of a regular file.
        link: Equal for the hard links of one file; 0 means that it has none.
        is_database: Whether it has the header of a database that readers map into their memory.
    """

    mode: int
    uid: int = 0
    gid: int = 0
    modified_ns: int = 0
    attributes: Attributes = ()
    size: int = 0
    pieces: tuple[Piece, ...] = ()
    target: bytes = b""
    link: int = 0
    is_database: bool = False

    @property
    def data_bytes(self) -> int:
        """Its size without holes."""
        return sum(piece.size for piece in self.pieces)

    @property
    def digest(self) -> bytes:
        """Only in the tree of a diff, for a file whose data was not stored: its `digest_of`."""
        return self.target if self.target and stat.S_ISREG(self.mode) else b""

    @property
    def hole_bytes(self) -> int:
        """Size of its holes if it is sparse, and otherwise 0."""
        if self.size < _SPARSE_BYTES:
            return 0
        size = self.size - self.data_bytes
        return size if size >= _SPARSE_BYTES else 0

    @property
    def memory_bytes(self) -> int:
        """The approximate memory that the file and its name use."""
        size = NAME_BYTES + PART_BYTES * len(self.pieces) + len(self.target)
        for name, value in self.attributes:
            size += PART_BYTES + len(name) + len(value)
        return size


#: Stands for a removed file or directory. It hides what the image has under its name, if anything.
WHITEOUT: Final = File(stat.S_IFCHR)
#: In a diff or a step: the `target` of a directory whose changes are too many, and are left out.
OMITTED: Final = b"omitted"


class Directory(msgspec.Struct, frozen=True, array_like=True, dict=True):
    """A directory.

    Attributes:
        properties: Its mode, owner, time and attributes.
        origin: The directory of the image whose files it shows too, relative to the root of its
            overlay. The path differs from its own if it was renamed. None: no image files show.
        files: Its files by name.
        directories: The names of the directories in it that are in the tree.
    """

    properties: File
    origin: bytes | None
    files: dict[bytes, File]
    directories: frozenset[bytes] = frozenset()

    @property
    def is_omitted(self) -> bool:
        """Whether it is marked as `OMITTED`."""
        return self.properties.target == OMITTED

    @cached_property
    def databases(self) -> tuple[bytes, ...]:
        """The names of its databases, and of the files that SQLite maps together with them."""
        names = [name for name, file in self.files.items() if file.is_database]
        return *names, *(it + b"-shm" for it in names if it + b"-shm" in self.files)

    @cached_property
    def linked_bytes(self) -> tuple[int, dict[int, int]]:
        """The part of `data_bytes` in files with hard links, and the size for each `link`."""
        sizes = [(file.link, file.data_bytes) for file in self.files.values() if file.link]
        return sum(size for _, size in sizes), dict(sizes)

    @cached_property
    def links(self) -> frozenset[int]:
        """The `link` numbers of the files in the directory that have hard links."""
        return frozenset(file.link for file in self.files.values() if file.link)

    @cached_property
    def has_digests(self) -> bool:
        """Whether one of its files has a `File.digest`."""
        return any(file.digest for file in self.files.values() if file.target)

    @cached_property
    def data_bytes(self) -> int:
        """Size of the data of its files."""
        return sum(piece.size for file in self.files.values() for piece in file.pieces)

    @cached_property
    def size_bytes(self) -> int:
        """Size of its files with their holes."""
        return sum([file.size for file in self.files.values()])

    @cached_property
    def hole_bytes(self) -> int:
        """Size of the holes in its sparse files."""
        return sum(file.hole_bytes for file in self.files.values())

    @cached_property
    def memory_bytes(self) -> int:
        """The approximate memory. Each hard link counts, as in a manifest."""
        size = sum(map(len, self.files)) + self.properties.memory_bytes + len(self.origin or b"")
        for file in self.files.values():
            if file.attributes or file.target:
                size += file.memory_bytes
            else:  # the same without a call, for most files
                size += NAME_BYTES + PART_BYTES * len(file.pieces)
        return size

    def origin_of(self, name: bytes) -> bytes | None:
        """Return the origin of a directory in it that was neither renamed nor replaced."""
        return None if self.origin is None else join(self.origin, name)


_EMPTY: Final = Directory(WHITEOUT, None, {})
#: The directories by their paths. Each one comes after its parent.
Tree: TypeAlias = Mapping[bytes, Directory]


class Change(NamedTuple):
    """A directory in a layer.

    Attributes:
        directory: With only the files that have changed, and without `directories`.
        is_new: Whether it hides what the earlier layers have at its path.
    """

    path: bytes
    directory: Directory
    is_new: bool


def join(path: bytes, name: bytes) -> bytes:
    """Return the path of a name in a directory. The empty path is the root."""
    return path + b"/" + name if path else name


def is_root(path: bytes) -> bool:
    """Return whether a path is a root of a tree: an upper directory, or `MOUNTS`."""
    return path == MOUNTS or path in UPPERS


def memory_bytes_of(tree: Tree) -> int:
    """Return the approximate memory that a tree uses."""
    return sum(len(path) + each.memory_bytes for path, each in tree.items())


def file_bytes_of(tree: Tree) -> int:
    """Return the size of all files without their holes. A file with hard links counts once."""
    size_bytes = 0
    linked = dict[int, int]()
    for each in tree.values():
        size_bytes += each.data_bytes - each.linked_bytes[0]
        linked |= each.linked_bytes[1]
    return size_bytes + sum(linked.values())


def below(tree: Tree, top: bytes) -> Iterator[bytes]:
    """Yield the path of a directory, and of all directories in it, each after its parent."""
    waiting = [top]
    while waiting:
        yield (path := waiting.pop())
        waiting += (path + b"/" + name for name in tree[path].directories)


def unshared_paths(old: Mapping[bytes, object], new: Mapping[bytes, object]) -> list[bytes]:
    """Return the paths at which two trees do not have the same object, in the order of `new`.

    The paths that only `old` has come last. No Python code runs for a shared directory.
    """
    paths = [*itertools.compress(new, map(operator.is_not, new.values(), map(old.get, new)))]
    added = [path for path in paths if path not in old]
    if len(new) - len(added) < len(old):
        paths += itertools.filterfalse(new.__contains__, old)
    return paths


def changes_between(old: Tree, new: Tree) -> list[Change] | None:
    """Return the layer that turns one tree into a later one of the same sandbox.

    The layer is empty if the trees are equal. The result is None if a directory of the image was
    renamed: overlayfs would look for its files in the earlier layers, so only the lowest layer can
    record a rename.
    """
    changed: dict[bytes, dict[bytes, File]] = {}
    fresh = set[bytes]()
    links = set[int]()
    waiting = unshared_paths(old, new)[::-1]
    while waiting:
        if (path := waiting.pop()) in fresh:
            continue
        earlier = old.get(path)
        if (directory := new.get(path)) is None:
            links |= old[path].links
            continue
        parent_path, _, name = path.rpartition(b"/")
        if earlier is None or parent_path in fresh or earlier.origin != directory.origin:
            if old and not is_root(path) and directory.origin is not None:
                is_hidden = earlier is not None or (
                    parent_path in old and name in old[parent_path].files
                )
                if is_hidden or directory.origin != new[parent_path].origin_of(name):
                    return None
            fresh.add(path)
            if earlier is not None:  # it also hides the subdirectories that have not changed
                waiting += (path + b"/" + each for each in directory.directories)
            changed[path] = directory.files
            links |= directory.links | (earlier.links if earlier else set())
        elif earlier is not directory and earlier != directory:
            changed[path] = files = _changed_files(earlier, directory)
            links.update(file.link for file in files.values())
            names = (*files, *(directory.directories - earlier.directories))
            links.update(earlier.files.get(each, WHITEOUT).link for each in names)
    # Hard links work only within a layer, so all names of a file go together.
    for path, directory in new.items() if links - {0} else ():
        if not links.isdisjoint(directory.links):
            named = {
                name: it for name, it in directory.files.items() if it.link and it.link in links
            }
            changed[path] = changed.get(path, {}) | named
    return _with_parents(new, changed, fresh)


def _changed_files(old: Directory, new: Directory) -> dict[bytes, File]:
    before = old.files
    files = {
        name: file
        for name, file in new.files.items()
        if (earlier := before.get(name)) is not file and earlier != file
    }
    removed = (before.keys() | old.directories) - new.files.keys() - new.directories
    return files | dict.fromkeys(sorted(removed), WHITEOUT)


def _with_parents(
    tree: Tree, changed: dict[bytes, dict[bytes, File]], fresh: set[bytes]
) -> list[Change]:
    for path in tuple(changed):
        while not is_root(path) and (path := path.rpartition(b"/")[0]) not in changed:
            changed[path] = {}
    # This is the order of the lists of names, which would take 20 times the memory of the paths.
    return [
        Change(path, Directory(tree[path].properties, tree[path].origin, files), path in fresh)
        for path, files in sorted(changed.items(), key=lambda each: each[0].replace(b"/", b"\0"))
    ]


def apply(
    old: Tree, changes: Iterable[Change], is_allowed: Callable[[bytes], bool] = is_copied
) -> Tree:
    """Apply a layer to a tree, and return the result. The layer may come from a hostile node.

    `is_allowed` says which extended attributes its files may have.

    Raises:
        ValueError: No sandbox can have these files.
    """
    tree = dict(old)
    children = dict[bytes, set[bytes]]()

    def remove(top: bytes) -> None:
        for each in [*below(tree, top)] if top in tree else ():
            del tree[each]

    for path, change, is_new in changes:
        parent_path, _, name = path.rpartition(b"/")
        if path in children or not (is_root(path) or parent_path in children):
            raise ValueError("a directory is listed twice, or before its parent")
        _check_directory(path, change, is_allowed)
        if is_new and path in tree:
            remove(path)
        earlier = tree.get(path, _EMPTY)
        children[path] = set(earlier.directories)
        for replaced in earlier.directories and earlier.directories & change.files.keys():
            remove(path + b"/" + replaced)
            children[path].remove(replaced)
        files = earlier.files | change.files
        if change.origin is None and WHITEOUT in files.values():
            files = {key: file for key, file in files.items() if file != WHITEOUT}
        tree[path] = Directory(change.properties, change.origin, files)
        if not is_root(path):
            tree[parent_path].files.pop(name, None)
            children[parent_path].add(name)
    for path, names in children.items():
        if names:
            tree[path] = msgspec.structs.replace(tree[path], directories=frozenset(names))
    return tree


def check_tree(tree: Tree, checked: Tree) -> None:
    """Raise a ValueError if no sandbox can have these files. `checked` is a valid, similar tree."""
    expected = set[bytes]()
    for path, directory in tree.items():
        if not (is_root(path) or path in expected):
            raise ValueError("a directory is not in its parent")
        expected.discard(path)
        if directory is not checked.get(path):
            _check_directory(path, directory, is_copied)
        for name in directory.directories:
            if b"/" in name or name in directory.files or (child := join(path, name)) not in tree:
                raise ValueError("a directory is missing, or is a file too")
            expected.add(child)


def _check_directory(
    path: bytes, directory: Directory, is_allowed: Callable[[bytes], bool]
) -> None:
    origin = {*directory.origin.split(b"/")} if directory.origin else ()
    names = path.rpartition(b"/")[2], *origin, *directory.files
    text = b"".join(names)
    is_too_long = len(text) > _NAME_BYTES_MAX and max(map(len, names)) > _NAME_BYTES_MAX
    if is_too_long or ord("/") in text or 0 in text or not _RESERVED_NAMES.isdisjoint(names):
        raise ValueError("a file has an invalid name")
    # `_check_file` comes first: the functions of `stat` raise OverflowError for an invalid mode.
    _check_file(directory.properties, is_allowed)
    if not stat.S_ISDIR(directory.properties.mode):
        raise ValueError("a directory has another type")
    for file in directory.files.values():
        _check_file(file, is_allowed)
        if stat.S_IFMT(file.mode) not in _KINDS and file != WHITEOUT:
            raise ValueError("a file has an unknown type")


def _check_file(file: File, is_allowed: Callable[[bytes], bool]) -> None:
    is_valid = (
        0 <= file.mode <= 0xFFFF
        and 0 <= file.uid <= _ID_MAX
        and 0 <= file.gid <= _ID_MAX
        and 0 <= file.size < 1 << 63
        and -(1 << 63) <= file.modified_ns < 1 << 64
        and file.link >= 0
        and (stat.S_ISREG(file.mode) or not file.pieces)
        and not (file.target and 0 in file.target)
    )
    for name, _ in file.attributes:
        is_valid &= is_allowed(name) and 0 not in name
    end = 0
    for piece in file.pieces:
        is_in_chunk = 0 <= piece.start < piece.start + piece.size <= piece.chunk_bytes
        if not is_in_chunk or piece.offset < end or len(piece.chunk) != _DIGEST_BYTES:
            is_valid = False
        end = piece.offset + piece.size
    if not is_valid or end > file.size:
        raise ValueError("a file has invalid properties")

"""Writes the changes in a sandbox as the archive of a layer.

The upper directory of an overlay has all new and changed files. It marks removed files with
character devices, and replaced directories with attributes. The archive has files with the prefix
`.wh.` instead.

A renamed directory of the image has only its old path in an attribute. An archive cannot express
a rename, so it gets all files of the directory, which the node reads from the image's layers.

The system calls may be made in a virtual machine. Then each of their results is untrusted.
"""

import contextlib
import errno
import os
import stat
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from prism_agent.data.images.errors import ImageError
from prism_agent.data.images.image import MountedLayer
from prism_agent.data.images.merged import MergedLayers, find_origin
from prism_agent.data.workers.allowance import need
from prism_agent.linux.kernel import Kernel, calling, current
from prism_agent.linux.open_inside import open_below
from prism_agent.linux.user_namespace import owner_in_sandboxes
from prism_contract.limits import CHUNK_BYTES_MAX, MIB
from prism_contract.names import shorten
from prism_formats.archive.attributes import read_attributes
from prism_formats.archive.directories import DirectoryWalk
from prism_formats.archive.entry import END, Entry, Kind, encode, padding
from prism_formats.archive.system import system

#: The directory with all changes in the root directory, on the disk of a sandbox.
_UPPER: Final = "0/upper"
WHITEOUT_PREFIX: Final = b".wh."
OPAQUE_MARKER: Final = b".wh..wh..opq"
#: Files that the launcher writes for each sandbox (supervisor/src/launcher/create.c), as Docker
#: does. They are left out of layers, because the next sandbox or container needs other contents.
SANDBOX_SPECIFIC_PATHS: Final = frozenset({b"etc/hostname", b"etc/hosts", b"etc/resolv.conf"})
#: Other file systems are mounted there.
MOUNT_POINTS: Final = frozenset({b"dev", b"proc", b"sys"})
#: Programs cannot open longer paths, so Docker could not unpack such an image.
_PATH_BYTES_MAX: Final = 4095
#: Number of files that are opened in advance, so that the kernel reads many of them at once. A
#: copied disk is not in memory yet, and otherwise each small file would wait for the disk.
_FILES_AHEAD: Final = 128
#: Number of bytes prefetched from each file. The kernel itself reads ahead in larger files.
_BYTES_AHEAD: Final = 128 * 1024
#: Memory for the names of directories that are still to visit, and of files with several names.
_NAMES_BYTES_MAX: Final = 128 * MIB
_BYTES_PER_NAME: Final = 128
_READ_FLAGS: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
_SECOND_NS: Final = 10**9
_NODE_KERNEL: Final = Kernel()


class _Level(NamedTuple):
    """An upper directory on the path from the root to the current directory."""

    #: The directory's path in the image, from `find_origin`.
    origin: bytes | None
    #: Whether the new layer hides everything that the image has at this path.
    is_replaced: bool
    #: The subdirectories that were not visited yet.
    waiting: list[bytes]


class _Changes:
    """Reads the upper directory of an overlay.

    Args:
        root: Descriptor of the directory.
        image: The layers below it.
        exclude: Paths whose changes are left out.
    """

    def __init__(self, root: int, image: MergedLayers, exclude: frozenset[bytes]) -> None:
        self._root = root
        self._image = image
        self._exclude = exclude
        self._uid_offset = owner_in_sandboxes(0)
        #: For each file with hard links: its first path, and the number of links not seen yet.
        self._hard_links: dict[tuple[Kernel, int, int], tuple[bytes, int]] = {}
        self._names_bytes = 0
        #: The path that is being read, for error messages.
        self.path = b""

    def archive(self) -> Iterator[bytes]:
        """Yield the archive.

        Raises:
            OSError: A file cannot be read: `path`.
        """
        with contextlib.closing(DirectoryWalk(self._root, os.O_RDONLY)) as walk:
            stack = [_Level(b"", False, (yield from self._files(self._root, b"", None)))]
            while stack:
                if stack[-1].waiting:
                    stack.append((yield from self._enter(walk, stack[-1])))
                    continue
                stack.pop()
                if stack:
                    walk.leave()
        yield END

    def _enter(self, walk: DirectoryWalk, parent: _Level) -> Generator[bytes, None, _Level]:
        """Enter the next directory, and yield it and its entries, except upper subdirectories."""
        name = parent.waiting.pop()
        self._account_name(name, -1)
        self.path = path = b"/".join([*walk.names, name])
        yield self._directory(walk.enter(name), walk.descriptor, path)
        origin = find_origin(walk.descriptor, name, parent.origin)
        if origin and len(origin) > _PATH_BYTES_MAX:
            origin = None  # no layer has such a path
        is_replaced = parent.is_replaced or origin != path
        if is_replaced and not parent.is_replaced:
            yield encode(Entry(path + b"/" + OPAQUE_MARKER, Kind.FILE))
        seen = set[bytes]() if origin and is_replaced else None
        waiting = yield from self._files(walk.descriptor, path + b"/", seen)
        if origin and seen is not None:
            yield from _on_node(self._from_image(origin, path, seen))
        return _Level(origin, is_replaced, waiting)

    def _from_image(
        self, origin: bytes, top: bytes, seen: set[bytes]
    ) -> Generator[bytes, None, None]:
        """Yield the image's tree at `origin` under the path `top`, except the names in `seen`."""
        waiting = [top]
        self._account_name(top, 1)
        while waiting:
            self.path = path = waiting.pop()
            self._account_name(path, -1)
            for number, directory in enumerate(self._image.directories(origin + path[len(top) :])):
                try:
                    if number == 0 and path != top:
                        yield self._directory(system.fstat(directory), directory, path)
                    names = yield from self._files(directory, path + b"/", seen)
                finally:
                    system.close(directory)
                for name in names:
                    waiting.append(path + b"/" + name)
                    self._account_name(name, -1)
                    self._account_name(waiting[-1], 1)
            while seen:
                self._account_name(seen.pop(), -1)

    def _account_name(self, name: bytes, sign: int) -> None:
        """Charge the memory of a name (`sign` 1), or release it (`sign` -1)."""
        self._names_bytes += sign * (len(name) + _BYTES_PER_NAME)
        if self._names_bytes > _NAMES_BYTES_MAX:
            raise OSError(errno.E2BIG, "there are too many directories or hard links")

    def _entry(self, path: bytes, kind: Kind, status: os.stat_result, target: bytes = b"") -> Entry:
        owner = (status.st_uid - self._uid_offset, status.st_gid - self._uid_offset)
        # As in Docker, times are whole seconds. Then most files need only one header.
        modified_ns = status.st_mtime_ns // _SECOND_NS * _SECOND_NS
        return Entry(path, kind, stat.S_IMODE(status.st_mode), *owner, modified_ns, target=target)

    def _directory(self, status: os.stat_result, directory: int, path: bytes) -> bytes:
        entry = self._entry(path, Kind.DIRECTORY, status)
        entry.attributes = read_attributes(directory, lambda number: number - self._uid_offset)
        return encode(entry)

    def _files(
        self, directory: int, prefix: bytes, seen: set[bytes] | None
    ) -> Generator[bytes, None, list[bytes]]:
        """Yield the entries of a directory except subdirectories, and return the subdirectories.

        If the directories of several layers are merged, `seen` collects their names. A name hides
        the same name in lower layers, so the archive needs no whiteout.
        """
        directories = []
        opened = _open_ahead(directory, self._entries(directory, prefix, seen))
        with contextlib.closing(opened):
            for dir_entry, source in opened:
                name = os.fsencode(dir_entry.name)
                self.path = path = prefix + name
                if source >= 0:
                    yield from self._file(source, path)
                elif dir_entry.is_dir(follow_symlinks=False):
                    if path not in MOUNT_POINTS:
                        self._account_name(name, 1)
                        directories.append(name)
                else:
                    status = system.stat(name, dir_fd=directory, follow_symlinks=False)
                    if stat.S_ISLNK(status.st_mode):
                        target = system.readlink(name, dir_fd=directory)
                        yield encode(self._entry(path, Kind.SYMLINK, status, target))
                    elif stat.S_ISCHR(status.st_mode) and status.st_rdev == 0 and seen is None:
                        yield encode(Entry(prefix + WHITEOUT_PREFIX + name, Kind.FILE))
        return directories

    def _entries(
        self, directory: int, prefix: bytes, seen: set[bytes] | None
    ) -> Iterator["os.DirEntry[str]"]:
        """Yield the entries of a directory that belong in the layer."""
        with system.scandir(directory) as entries:
            for dir_entry in entries:
                need()
                name = os.fsencode(dir_entry.name)
                self.path = path = prefix + name
                # A name with the whiteout prefix would be treated as a deletion.
                if (
                    path in SANDBOX_SPECIFIC_PATHS
                    or path in self._exclude
                    or name.startswith(WHITEOUT_PREFIX)
                ):
                    continue
                if seen is not None:
                    if name in seen:
                        continue
                    self._account_name(name, 1)
                    seen.add(name)
                if len(path) > _PATH_BYTES_MAX:
                    raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG))
                yield dir_entry

    def _file(self, source: int, path: bytes) -> Iterator[bytes]:
        status = system.fstat(source)
        if not stat.S_ISREG(status.st_mode):
            return  # it was replaced meanwhile, which is possible without root on the node
        entry = self._entry(path, Kind.FILE, status)
        if status.st_nlink > 1:
            # A guest and the node can have devices with the same number.
            key = (current.kernel, status.st_dev, status.st_ino)
            first, links_left = self._hard_links.pop(key, (path, status.st_nlink))
            self._account_name(first, (links_left > 1) - (first is not path))
            if links_left > 1:
                self._hard_links[key] = (first, links_left - 1)
            if first is not path:
                entry.kind, entry.target = Kind.HARD_LINK, first
                yield encode(entry)
                return
        entry.attributes = read_attributes(source, lambda number: number - self._uid_offset)
        entry.size = left_bytes = status.st_size
        yield encode(entry)
        while left_bytes:
            if not (data := system.read(source, min(left_bytes, CHUNK_BYTES_MAX))):
                raise OSError(errno.EIO, "it became shorter during the copy")
            left_bytes -= len(data)
            yield data
        yield padding(entry.size)


def read_changes(
    disk: Path, layers: Sequence[Path | MountedLayer], exclude: Iterable[str] = ()
) -> Generator[bytes, None, None]:
    """Yield the changes on the disk of a sandbox, which must not change, as an archive. Blocking.

    Sockets and pipes are left out.

    Args:
        disk: The top directory of the disk. Its contents are untrusted.
        layers: The layers of its image, topmost first.
        exclude: Absolute paths in the sandbox whose changes are left out.

    Raises:
        ImageError: A file cannot be read.
        OSError: The directory cannot be opened.
    """
    top = system.open(disk, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        root = open_below(top, _UPPER, os.O_RDONLY | os.O_DIRECTORY)
    except OSError as error:
        raise ImageError(f"the sandbox's disk is damaged: {error.strerror}") from None
    finally:
        system.close(top)
    image = MergedLayers(layers)
    changes = _Changes(root, image, frozenset(os.fsencode(path.strip("/")) for path in exclude))
    try:
        yield from changes.archive()
    except OSError as error:
        raise not_copied(changes.path, error) from None
    finally:
        image.close()
        system.close(root)


def not_copied(path: bytes, error: OSError) -> ImageError:
    """Return the error for a file, with a relative path, that cannot go into a layer."""
    shown = shorten(f"/{os.fsdecode(path)}")
    if error.errno == errno.ENAMETOOLONG:
        return ImageError(
            f"the sandbox's file {shown} has a path of {len(path)} bytes, and an "
            f"image can have at most {_PATH_BYTES_MAX}: remove the file, or move it"
        )
    return ImageError(f"the sandbox's file {shown} cannot be copied: {error.strerror}")


def _on_node(parts: Generator[bytes, None, None]) -> Iterator[bytes]:
    """Yield parts whose system calls are made on the node, also while a guest's disk is read."""
    try:
        while True:
            with calling(os, _NODE_KERNEL):
                data = next(parts, None)
            if data is None:
                return
            yield data
    finally:
        with calling(os, _NODE_KERNEL):
            parts.close()


def _open_ahead(
    directory: int, entries: Iterable["os.DirEntry[str]"]
) -> Generator[tuple["os.DirEntry[str]", int], None, None]:
    """Yield the entries of a directory, each file with an open descriptor, and all others with -1.

    The next files are open already, so the kernel reads many of them at once. The generator closes
    all descriptors.
    """
    opened: deque[tuple[os.DirEntry[str], int]] = deque()
    try:
        for dir_entry in entries:
            source = -1
            if dir_entry.is_file(follow_symlinks=False):
                source = system.open(dir_entry.name, _READ_FLAGS, dir_fd=directory)
            opened.append((dir_entry, source))
            if source >= 0:
                with contextlib.suppress(OSError):  # it was replaced by something else
                    system.posix_fadvise(source, 0, _BYTES_AHEAD, os.POSIX_FADV_WILLNEED)
            if len(opened) > _FILES_AHEAD:
                yield opened[0]
                _close(opened.popleft()[1])
        while opened:
            yield opened[0]
            _close(opened.popleft()[1])
    finally:
        for _, source in opened:
            _close(source)


def _close(descriptor: int) -> None:
    if descriptor >= 0:
        system.close(descriptor)

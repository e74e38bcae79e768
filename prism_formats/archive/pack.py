"""Reads a file or a directory tree as a tar archive."""

import errno
import os
import stat
from array import array
from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import Final

from prism_contract.errors import PrismError, WrongStateError
from prism_contract.limits import CHUNK_BYTES_MAX, KIB, MIB
from prism_formats.archive.attributes import drop_privileges, read_attributes
from prism_formats.archive.directories import Check, DirectoryWalk, no_check, reopen
from prism_formats.archive.entry import END, Entry, Kind, padding
from prism_formats.archive.parts import Part, PartBuilder
from prism_formats.archive.problems import Problem, reason
from prism_formats.archive.reader import EXTENTS_MAX, PATH_BYTES_MAX
from prism_formats.archive.system import system
from prism_formats.checkpoints import checkpoint

#: Files below this size are not checked for holes, so their holes are sent as zeros.
_SPARSE_MIN: Final = 64 * KIB
#: Files with hard links whose first path is remembered. Further links are sent as separate files.
_LINKED_FILES_MAX: Final = 100_000
#: Total length of the remembered paths, which bounds the memory for a tree with long paths.
_LINKED_BYTES_MAX: Final = 16 * MIB
#: Memory for the names of directories that are still to be read, which are the siblings of the
#: current directory and of its ancestors. Enough for 250,000 short names.
_WAITING_BYTES_MAX: Final = 16 * MIB
#: Estimated memory of a waiting name, besides its bytes.
_NAME_OVERHEAD_BYTES: Final = 48
#: NAME_MAX of Linux, and a slash. The path of a directory must leave this room for its files.
_NAME_BYTES_MAX: Final = 256


class Packer(PartBuilder):
    """Reads a file or a directory as an archive.

    Args:
        root: O_PATH descriptor of the regular file or directory. The caller closes it.
        name: Its name in the archive; `.` for the contents of a directory.
        check: Raises PrismError or OSError for the descriptor of a file or directory that must not
            be read, such as /proc.
        owner_of: Returns the user and group id that the archive gives to a file.
        id_of: Maps a single user or group id to the id in the archive, as needed for an ACL.

    Attributes:
        data_bytes: Bytes of file data that were read so far.
        total_bytes: The final value of `data_bytes`; None if it is not known.
    """

    #: Whether the archive has the holes of files, in the sparse format of GNU tar.
    keeps_holes = True
    #: Whether files keep their set-id bits and capabilities.
    keeps_privileges = True

    def __init__(
        self,
        root: int,
        name: bytes,
        check: Check = no_check,
        owner_of: Callable[[os.stat_result], tuple[int, int]] = lambda status: (
            status.st_uid,
            status.st_gid,
        ),
        id_of: Callable[[int], int] = lambda number: number,
    ) -> None:
        super().__init__()
        self.total_bytes: int | None = None
        self._root = root
        self._name = name
        self._check = check
        self._owner_of = owner_of
        self._id_of = id_of
        #: For each file with hard links: its first path, and the number of links not seen yet.
        self._linked: dict[tuple[int, int], tuple[bytes, int]] = {}
        self._linked_bytes = 0
        self._has_split_links = False
        self._waiting_bytes = 0

    def parts(self) -> Generator[Part, None, None]:
        """Yield the parts of the archive.

        Raises:
            OSError: The file or directory itself cannot be read.
            PrismError: The copy cannot continue.
        """
        status = system.fstat(self._root)
        if stat.S_ISDIR(status.st_mode):
            yield from self._pack_tree(status)
        elif not stat.S_ISREG(status.st_mode):
            raise WrongStateError(
                "it is not a regular file or a directory", reason="FILE_NOT_REGULAR"
            )
        else:
            self.total_bytes = status.st_size
            yield from self._pack_file(self._root, b"", status)
        self._add(END)
        yield from self._flush()

    # ── Directories ──

    def _pack_tree(self, status: os.stat_result) -> Iterator[Part]:
        listed = reopen(self._root, os.O_RDONLY | os.O_DIRECTORY)
        walk = DirectoryWalk(listed, os.O_RDONLY, self._check)
        try:
            self._check(listed, status)
            self._add_directory(listed, b"", status)
            #: For each directory from the root to the current one: its subdirectories that are
            #: still to be visited.
            waiting = [(yield from self._pack_directory(walk.descriptor, b""))]
            while waiting:
                checkpoint()
                if self._is_due():
                    yield from self._flush()
                if not waiting[-1]:
                    waiting.pop()
                    if waiting:
                        walk.leave()
                    continue
                name = waiting[-1].pop()
                self._waiting_bytes -= len(name) + _NAME_OVERHEAD_BYTES
                path = b"/".join([*walk.names, name])
                try:
                    if len(self._in_archive(path)) + _NAME_BYTES_MAX > PATH_BYTES_MAX:
                        raise OSError(errno.ENAMETOOLONG, "")
                    status = walk.enter(name)
                except (OSError, PrismError) as error:
                    self._fail(path, error)
                    continue
                self._add_directory(walk.descriptor, path, status)
                waiting.append((yield from self._pack_directory(walk.descriptor, path + b"/")))
        finally:
            walk.close()
            system.close(listed)

    def _add_directory(self, directory: int, path: bytes, status: os.stat_result) -> None:
        entry = self._entry(path, Kind.DIRECTORY, status)
        entry.attributes = self._attributes(directory, path)
        self._add_entry(entry)

    def _attributes(self, file: int, path: bytes) -> dict[bytes, bytes]:
        """Return the extended attributes of a file. On failure, record a warning and return {}."""
        try:
            return read_attributes(file, self._id_of)
        except OSError as error:
            message = f"its extended attributes were left out: {reason(error)}"
            self._add_problem(Problem(path, message, is_warning=True))
            return {}

    def _pack_directory(self, directory: int, prefix: bytes) -> Generator[Part, None, list[bytes]]:
        """Pack a directory's entries except subdirectories, and return the subdirectory names.

        The listing is not kept in memory: a hostile directory can have millions of names.

        Raises:
            WrongStateError: Too many directories wait to be read.
        """
        directories: list[bytes] = []
        with system.scandir(directory) as entries:
            for child in entries:
                checkpoint()
                name = os.fsencode(child.name)
                path = prefix + name
                is_directory = False
                try:
                    if is_directory := child.is_dir(follow_symlinks=False):
                        directories.append(name)
                    elif child.is_symlink():
                        target = system.readlink(name, dir_fd=directory)
                        status = system.stat(name, dir_fd=directory, follow_symlinks=False)
                        self._add_header(self._entry(path, Kind.SYMLINK, status, target))
                    else:
                        file = system.open(
                            name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory
                        )
                        try:
                            yield from self._pack_file(file, path, system.fstat(file))
                        finally:
                            system.close(file)
                except FileNotFoundError:
                    continue  # removed meanwhile
                except (OSError, PrismError) as error:
                    self._fail(path, error)
                if is_directory:
                    self._count_waiting(name)
                if self._is_due():
                    yield from self._flush()
        return directories

    def _count_waiting(self, name: bytes) -> None:
        self._waiting_bytes += len(name) + _NAME_OVERHEAD_BYTES
        if self._waiting_bytes > _WAITING_BYTES_MAX:
            raise WrongStateError(
                "there are too many sibling directories: pack them with tar, and copy that file",
                reason="TOO_MANY_DIRECTORIES",
            )

    def _add_entry(self, entry: Entry) -> None:
        if not self.keeps_privileges:
            drop_privileges(entry)
        self._add_header(entry)

    def _in_archive(self, path: bytes) -> bytes:
        return self._name + b"/" + path if path else self._name

    def _entry(self, path: bytes, kind: Kind, status: os.stat_result, target: bytes = b"") -> Entry:
        uid, gid = self._owner_of(status)
        return Entry(
            self._in_archive(path),
            kind,
            stat.S_IMODE(status.st_mode),
            uid,
            gid,
            status.st_mtime_ns,
            target=target,
        )

    # ── Files ──

    def _pack_file(self, file: int, path: bytes, status: os.stat_result) -> Iterator[Part]:
        """Pack a file.

        Args:
            file: O_PATH descriptor of the file.
            path: Its path, relative to the root.
            status: The file's `stat` result.
        """
        if not stat.S_ISREG(status.st_mode):
            what = "a socket" if stat.S_ISSOCK(status.st_mode) else "a pipe or a device"
            self._add_problem(Problem(path, f"skipped: it is {what}", is_warning=True))
            return
        self._check(file, status)
        entry = self._entry(path, Kind.FILE, status)
        if status.st_nlink > 1 and self._is_linked(entry, status):
            self._add_entry(entry)
            return
        descriptor = reopen(file, os.O_RDONLY)
        try:
            entry.attributes = self._attributes(descriptor, path)
            size = status.st_size
            # EROFS, which has the files of images, counts holes in `st_blocks`.
            may_have_holes = status.st_blocks * 512 < size or size > CHUNK_BYTES_MAX
            if self.keeps_holes and size >= _SPARSE_MIN and may_have_holes:
                entry.extents = _find_extents(descriptor, size)
            if size <= CHUNK_BYTES_MAX and entry.extents is None:
                # The file is read before its header is written: its size may have changed.
                data = _read_all(descriptor, size)
                entry.size = len(data)
                self._add_file(entry, path, status)
                self._add(data)
                self._add(padding(len(data)))
                self.data_bytes += len(data)
                return
            entry.size = size
            if not path:
                self.total_bytes = entry.data_bytes
            self._add_file(entry, path, status)
            yield from self._flush()
            yield from self._pack_extents(
                path, entry.extents or (0, size), partial(system.pread, descriptor)
            )
            self._add(padding(entry.data_bytes))
        finally:
            system.close(descriptor)

    def _add_file(self, entry: Entry, path: bytes, status: os.stat_result) -> None:
        """Add the header of a file. Only from now on can its other names link to it."""
        self._add_entry(entry)
        if status.st_nlink <= 1:
            return
        size = self._linked_bytes + len(entry.path)
        if len(self._linked) < _LINKED_FILES_MAX and size <= _LINKED_BYTES_MAX:
            self._linked[status.st_dev, status.st_ino] = (entry.path, status.st_nlink - 1)
            self._linked_bytes = size
        elif not self._has_split_links:
            self._has_split_links = True
            message = "too many hard links: this one and others were copied as separate files"
            self._add_problem(Problem(path, message, is_warning=True))

    def _is_linked(self, entry: Entry, status: os.stat_result) -> bool:
        """If the archive already has this file, turn `entry` into a hard link and return True."""
        key = (status.st_dev, status.st_ino)
        first, links_remaining = self._linked.get(key, (b"", 0))
        if not first:
            return False
        if links_remaining > 1:
            self._linked[key] = (first, links_remaining - 1)
        else:
            del self._linked[key]
            self._linked_bytes -= len(first)
        entry.kind = Kind.HARD_LINK
        entry.target = first
        return True


def _read_all(descriptor: int, size: int) -> bytes:
    """Return the contents of a small file; at most 1 MiB of a file that grows."""
    data = system.read(descriptor, size or CHUNK_BYTES_MAX)
    if not size and data:
        # The file is in a virtual file system such as /proc, which does not report its size.
        while more := system.read(descriptor, CHUNK_BYTES_MAX):
            if len(data) >= CHUNK_BYTES_MAX:
                if system.fstat(descriptor).st_size:
                    break  # an ordinary file that was empty a moment ago
                raise OSError(errno.EFBIG, "it reports no size, and has more than 1 MiB")
            data += more
    return data


def _find_extents(descriptor: int, size: int) -> "array[int] | None":
    """Return offset and size of each extent with data; None if the file has no holes."""
    extents = array("q")
    at = 0
    while at < size:
        checkpoint()
        try:
            start = system.lseek(descriptor, at, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            break  # only a hole follows
        if start >= size:
            break
        at = min(system.lseek(descriptor, start, os.SEEK_HOLE), size)
        if len(extents) >= 2 * EXTENTS_MAX - 4:
            at = size  # the last extents are sent with their holes
        extents.extend((start, at - start))
    system.lseek(descriptor, 0, os.SEEK_SET)
    if list(extents) == [0, size]:
        return None
    if at < size or not extents:
        extents.extend((size, 0))  # as GNU tar does: it tells old readers the size
    return extents

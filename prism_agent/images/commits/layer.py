"""Copies the changes in a sandbox as a layer of an image.

The upper directory of an overlay has all new and changed files. It marks removed files with
character devices, and replaced directories with attributes. The copy has the same form, and so have
the layers in the node's storage. The archive of a layer has files with the prefix `.wh.` instead.
"""

import contextlib
import errno
import os
import stat
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from pathlib import Path
from typing import Final

from prism_agent.images.commits.layer_archive import LayerArchive, NewLayer
from prism_agent.images.commits.tar_split import DRAFT
from prism_agent.images.errors import ImageError
from prism_agent.linux.user_namespace import owner_in_sandboxes
from prism_common.archive.attributes import read_attributes, write_attributes
from prism_common.archive.directories import DirectoryWalk
from prism_common.archive.entry import Entry, Kind, encode, padding
from prism_common.limits import CHUNK_BYTES_MAX
from prism_common.names import shorten
from prism_daemon.files import write_all

_REMOVED: Final = b".wh."
_REPLACED: Final = b".wh..wh..opq"
#: Without root on the node, overlays use attributes with the second prefix.
_PREFIXES: Final = ("trusted.overlay.", "user.overlay.")
#: What the launcher writes for each sandbox (supervisor/src/launcher/create.c), as Docker does. The
#: next sandbox or container has other values.
_OF_THE_SANDBOX: Final = frozenset({b"etc/hostname", b"etc/hosts", b"etc/resolv.conf"})
#: Other file systems are mounted there.
_MOUNT_POINTS: Final = frozenset({b"dev", b"proc", b"sys"})
#: Programs cannot open longer paths, so Docker could not unpack such an image.
_PATH_BYTES_MAX: Final = 4095
#: Files that are opened before their turn, so that the kernel reads many of them at once. A copied
#: disk is not in memory yet, and otherwise each small file would wait for the disk.
_FILES_AHEAD: Final = 128
#: What is read ahead of each file. The kernel itself reads ahead in larger files.
_BYTES_AHEAD: Final = 128 * 1024
_OLD: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
_NEW: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
_ZEROS: Final = bytes(CHUNK_BYTES_MAX)
_SECOND_NS: Final = 10**9


class _LayerCopy:
    """Copies the upper directory of an overlay.

    Args:
        root: Descriptor of the directory.
        target: Descriptor of an empty directory for the files.
        archive: The archive of the same files.
        exclude: Paths whose changes are left out.
    """

    def __init__(
        self, root: int, target: int, archive: LayerArchive, exclude: frozenset[bytes]
    ) -> None:
        self._root = root
        self._target = target
        self._archive = archive
        self._exclude = exclude
        self._shift = owner_in_sandboxes(0)
        #: The copy of each file that has several names, and how many are still to come.
        self._linked: dict[int, tuple[bytes, int]] = {}
        #: What is being copied, for errors.
        self.path = b""

    def run(self) -> None:
        """Copy everything.

        Raises:
            OSError: A file cannot be read or written: `path`.
        """
        walk = DirectoryWalk(self._root, os.O_RDONLY)
        try:
            _refuse_redirect(self._root)
            #: For each directory on the way to the current one: directories still to visit.
            waiting = [self._copy_files(self._root, b"")]
            statuses: list[os.stat_result] = []
            while waiting:
                if waiting[-1]:
                    name = waiting[-1].pop()
                    self.path = b"/".join([*walk.names, name])
                    statuses.append(walk.enter(name))
                    self._copy_directory(walk.descriptor, self.path, statuses[-1])
                    waiting.append(self._copy_files(walk.descriptor, self.path + b"/"))
                    continue
                waiting.pop()
                if waiting:
                    # Nothing changes this directory any more.
                    self._set_times(b"/".join(walk.names), statuses.pop())
                    walk.leave()
        finally:
            walk.close()

    def _entry(self, path: bytes, kind: Kind, status: os.stat_result, target: bytes = b"") -> Entry:
        owner = (status.st_uid - self._shift, status.st_gid - self._shift)
        mode = stat.S_IMODE(status.st_mode)
        return Entry(path, kind, mode, *owner, _modified_ns(status), target=target)

    def _copy_directory(self, directory: int, path: bytes, status: os.stat_result) -> None:
        _refuse_redirect(directory)
        entry = self._entry(path, Kind.DIRECTORY, status)
        entry.attributes = read_attributes(directory, lambda number: number - self._shift)
        self._archive.add(encode(entry))
        os.mkdir(path, 0o700, dir_fd=self._target)
        copy = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=self._target)
        try:
            self._set_properties(copy, status, entry)
            name, value = _overlay_attribute(directory, "opaque")
            if value == b"y":
                os.setxattr(copy, name, value)
                self._archive.add(encode(Entry(path + b"/" + _REPLACED, Kind.FILE)))
        finally:
            os.close(copy)

    def _copy_files(self, directory: int, prefix: bytes) -> list[bytes]:
        """Copy what is in a directory, except its directories, and return their names."""
        directories = []
        opened = _open_ahead(directory, self._entries(directory, prefix))
        with contextlib.closing(opened):
            for found, source in opened:
                name = os.fsencode(found.name)
                self.path = path = prefix + name
                if source >= 0:
                    self._copy_file(source, path)
                elif found.is_dir(follow_symlinks=False):
                    if path not in _MOUNT_POINTS:
                        directories.append(name)
                else:
                    status = os.stat(name, dir_fd=directory, follow_symlinks=False)
                    if stat.S_ISLNK(status.st_mode):
                        self._copy_link(os.readlink(name, dir_fd=directory), path, status)
                    elif stat.S_ISCHR(status.st_mode) and status.st_rdev == 0:
                        self._archive.add(encode(Entry(prefix + _REMOVED + name, Kind.FILE)))
                        os.mknod(path, stat.S_IFCHR, 0, dir_fd=self._target)
        return directories

    def _entries(self, directory: int, prefix: bytes) -> Iterator["os.DirEntry[str]"]:
        """Yield what is in a directory and belongs to the image."""
        with os.scandir(directory) as entries:
            for found in entries:
                name = os.fsencode(found.name)
                self.path = path = prefix + name
                # A name with the prefix would remove another file.
                if not (
                    path in _OF_THE_SANDBOX or path in self._exclude or name.startswith(_REMOVED)
                ):
                    yield found

    def _copy_link(self, target: bytes, path: bytes, status: os.stat_result) -> None:
        self._archive.add(encode(self._entry(path, Kind.SYMLINK, status, target)))
        os.symlink(target, path, dir_fd=self._target)
        os.chown(path, status.st_uid, status.st_gid, dir_fd=self._target, follow_symlinks=False)
        self._set_times(path, status)

    def _copy_file(self, source: int, path: bytes) -> None:
        status = os.fstat(source)
        if not stat.S_ISREG(status.st_mode):
            return  # it was replaced meanwhile, which is possible without root on the node
        entry = self._entry(path, Kind.FILE, status)
        if status.st_nlink > 1:
            first, left = self._linked.pop(status.st_ino, (path, status.st_nlink))
            if left > 1:
                self._linked[status.st_ino] = (first, left - 1)
            if first is not path:
                entry.kind, entry.target = Kind.HARD_LINK, first
                self._archive.add(encode(entry))
                os.link(first, path, src_dir_fd=self._target, dst_dir_fd=self._target)
                return
        entry.attributes = read_attributes(source, lambda number: number - self._shift)
        entry.size = status.st_size
        self._archive.add(encode(entry))
        copy = os.open(path, _NEW, 0o600, dir_fd=self._target)
        try:
            if entry.size:
                self._archive.begin_file(path, entry.size)
                self._copy_data(source, copy, entry.size)
                self._archive.add(padding(entry.size))
            self._set_properties(copy, status, entry)
            os.utime(copy, ns=(entry.modified_ns, entry.modified_ns))
        finally:
            os.close(copy)

    def _copy_data(self, source: int, copy: int, size: int) -> None:
        done = 0
        while done < size:
            data = os.read(source, min(size - done, CHUNK_BYTES_MAX))
            if not data:
                raise OSError(errno.EIO, "it became shorter during the copy")
            self._archive.add_data(data)
            done += len(data)
            if len(data) == CHUNK_BYTES_MAX and data == _ZEROS:
                os.lseek(copy, done, os.SEEK_SET)  # it stays a hole
                os.ftruncate(copy, done)
            else:
                write_all(copy, data)

    def _set_properties(self, copy: int, status: os.stat_result, entry: Entry) -> None:
        os.fchown(copy, status.st_uid, status.st_gid)
        os.fchmod(copy, entry.mode)
        if entry.attributes:
            write_attributes(
                copy, entry.attributes, lambda number: number + self._shift, keep_rights=True
            )

    def _set_times(self, path: bytes, status: os.stat_result) -> None:
        times = (_modified_ns(status),) * 2
        os.utime(path, ns=times, dir_fd=self._target, follow_symlinks=False)


def write_layer(
    upper: Path, layer: Path, check: Callable[[int], None], exclude: Iterable[str] = ()
) -> NewLayer:
    """Copy the upper directory of an overlay, which must not change, as a layer. Blocking.

    Sockets and pipes are left out.

    Args:
        upper: The directory.
        layer: The new directory of the layer.
        check: Called with the size of the layer from time to time. An exception ends the call.
        exclude: Absolute paths in the sandbox whose changes are left out.

    Raises:
        ImageError: A file cannot be copied.
        OSError: The layer cannot be written.
    """
    files = layer / "diff"
    files.mkdir(parents=True)
    root = os.open(upper, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    target = os.open(files, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    archive = LayerArchive(layer / DRAFT, check)
    try:
        left_out = frozenset(os.fsencode(path.strip("/")) for path in exclude)
        copy = _LayerCopy(root, target, archive, left_out)
        try:
            copy.run()
        except OSError as error:
            path = shorten(f"/{os.fsdecode(copy.path)}")
            if error.errno == errno.ENAMETOOLONG:
                raise ImageError(
                    f"the sandbox's file {path} has a path of {len(copy.path)} bytes, and an "
                    f"image can have at most {_PATH_BYTES_MAX}: remove the file, or move it"
                ) from None
            raise ImageError(
                f"the sandbox's file {path} cannot be copied: {error.strerror}"
            ) from None
        return archive.finish()
    finally:
        archive.close()
        os.close(target)
        os.close(root)


def _open_ahead(
    directory: int, entries: Iterable["os.DirEntry[str]"]
) -> Generator[tuple["os.DirEntry[str]", int], None, None]:
    """Yield the entries of a directory, each file with an open descriptor, and all others with -1.

    The next files are open already, so the kernel reads many of them at once. The generator closes
    all descriptors.
    """
    opened: deque[tuple[os.DirEntry[str], int]] = deque()
    try:
        for found in entries:
            source = -1
            if found.is_file(follow_symlinks=False):
                source = os.open(found.name, _OLD, dir_fd=directory)
            opened.append((found, source))
            if source >= 0:
                with contextlib.suppress(OSError):  # it was replaced by something else
                    os.posix_fadvise(source, 0, _BYTES_AHEAD, os.POSIX_FADV_WILLNEED)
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
        os.close(descriptor)


def _modified_ns(status: os.stat_result) -> int:
    # As in Docker, times are whole seconds. Then most files need only one header.
    return status.st_mtime_ns // _SECOND_NS * _SECOND_NS


def _refuse_redirect(directory: int) -> None:
    if _overlay_attribute(directory, "redirect")[1]:
        raise OSError(errno.ENOTSUP, "it was moved, and overlays of this node use redirect_dir")


def _overlay_attribute(directory: int, name: str) -> tuple[str, bytes]:
    """Return the complete name and the value of an attribute; the value is empty without one."""
    for prefix in _PREFIXES:
        try:
            return prefix + name, os.getxattr(directory, prefix + name)
        except OSError as error:
            if error.errno not in (errno.ENODATA, errno.ENOTSUP):
                raise
    return "", b""

"""The source of a bind mount on this machine.

A container can create files and links in the source, and in the sources of other mounts that
contain it. So each access walks the path from the root directory, and follows no symbolic link.
"""

import os
import posixpath
import secrets
import shutil
import stat
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from typing import IO, Final, NamedTuple

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.errors import ClientError
from prism_contract.limits import MIB
from prism_formats.archive import links
from prism_formats.archive.local import pack
from prism_formats.archive.parts import Part

DIRECTORY = pb.FILE_TYPE_DIRECTORY
FILE = pb.FILE_TYPE_REGULAR
LINK = pb.FILE_TYPE_SYMLINK
#: Maximum number of files in one mount. The client keeps two lists of them in memory.
FILES_MAX: Final = 500_000
_KINDS: Final = {stat.S_IFDIR: DIRECTORY, stat.S_IFREG: FILE, stat.S_IFLNK: LINK}
if sys.platform == "win32":  # there, this module is imported but not used
    _DIRECTORY = _NO_FOLLOW = _NO_BLOCK = 0
else:
    _DIRECTORY = os.O_DIRECTORY
    _NO_FOLLOW = os.O_NOFOLLOW
    _NO_BLOCK = os.O_NONBLOCK
#: With O_PATH, the parent directories of a path do not need read permission.
_TRAVERSE_FLAGS: Final = getattr(os, "O_PATH", os.O_RDONLY) | _DIRECTORY | _NO_FOLLOW


class Entry(NamedTuple):
    """The attributes by which files are compared. For a directory, only kind and mode."""

    kind: int
    mode: int
    size_bytes: int = 0
    modify_ns: int = 0
    change_ns: int = 0
    link_target: str = ""


#: Entries by their paths relative to the mount. The mount itself has the empty path.
Tree = dict[str, Entry]


class LocalTree:
    """A local file or directory tree. The methods block, and raise `OSError`.

    Args:
        source: Its absolute path, without symbolic links.
    """

    def __init__(self, source: str) -> None:
        self.source = source

    @contextmanager
    def _open_parent(self, path: str) -> Iterator[tuple[int, str]]:
        """Yield a descriptor of the parent directory of a path, and the path's base name."""
        *parents, name = filter(None, f"{self.source}/{path}".split("/"))
        directory = os.open("/", _TRAVERSE_FLAGS)
        try:
            for each in parents:
                parent = directory
                directory = os.open(each, _TRAVERSE_FLAGS, dir_fd=directory)
                os.close(parent)
            yield directory, name
        finally:
            os.close(directory)

    @contextmanager
    def _opened(self, path: str, flags: int = os.O_RDONLY) -> Iterator[int]:
        with self._open_parent(path) as (directory, name):
            flags |= _NO_FOLLOW | _NO_BLOCK
            descriptor = os.open(name, flags, 0o600, dir_fd=directory)
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    def create(self) -> None:
        """Create the source as a directory, with its parents."""
        parent = posixpath.dirname(self.source)
        if not os.path.lexists(parent):
            LocalTree(parent).create()
        with self._open_parent("") as (directory, name):
            os.mkdir(name, dir_fd=directory)

    def find(self, path: str) -> Entry | None:
        """Return an entry; None if it is missing, or a device, pipe or socket."""
        with (
            suppress(FileNotFoundError, NotADirectoryError),
            self._open_parent(path) as (directory, name),
        ):
            return _read_entry(directory, name)
        return None

    def case_variants(self, path: str) -> set[str]:
        """Return the other files in the directory of a path whose names differ only in case."""
        parent, name = posixpath.split(path)
        with suppress(OSError), self._opened(parent, _DIRECTORY) as directory:
            names = {each for each in os.listdir(directory) if each.casefold() == name.casefold()}
            # If a name exists but is not listed, the file system is case-insensitive.
            if name in names or _read_entry(directory, name) is None:
                return {posixpath.join(parent, each) for each in names - {name}}
        return set()

    def owner(self, path: str) -> tuple[int, int]:
        """Return the user and the group of a directory."""
        with self._opened(path) as descriptor:
            status = os.fstat(descriptor)
        return status.st_uid, status.st_gid

    def scan(self, is_hidden: Callable[[str], bool]) -> Tree:
        """Return all entries."""
        root = self.find("")
        tree = {"": root} if root else {}
        waiting = [""] if root and root.kind == DIRECTORY else []
        while waiting:
            path = waiting.pop()
            with suppress(FileNotFoundError), self._opened(path, _DIRECTORY) as directory:
                for name in os.listdir(directory):
                    child = posixpath.join(path, name)
                    if not is_hidden(child) and (entry := _read_entry(directory, name)):
                        tree[child] = entry
                        if entry.kind == DIRECTORY:
                            waiting.append(child)
            if len(tree) > FILES_MAX:
                raise ClientError(f"{self.source} has more than {FILES_MAX:,} files; use a volume")
        return tree

    def has_content(self, path: str, content: IO[bytes]) -> bool:
        """Return whether a path is a regular file with the rest of `content`."""
        if (entry := self.find(path)) is None or entry.kind != FILE:
            return False
        with self._opened(path) as descriptor, open(descriptor, "rb", closefd=False) as file:
            while data := content.read(MIB):
                if file.read(len(data)) != data:
                    return False
            return not file.read(1)

    def pack(self, path: str, name: str) -> Generator[Part, None, None]:
        """Yield an archive that contains the file or directory `path` under the name `name`."""
        with self._opened(path) as descriptor:
            yield from pack(f"/dev/fd/{descriptor}", os.fsencode(name))

    def remove(self, path: str) -> None:
        """Remove a file, a link or an empty directory, if there is one."""
        with suppress(FileNotFoundError), self._open_parent(path) as (directory, name):
            is_directory = stat.S_ISDIR(os.lstat(name, dir_fd=directory).st_mode)
            (os.rmdir if is_directory else os.unlink)(name, dir_fd=directory)

    def put(self, path: str, entry: Entry, content: IO[bytes] | None = None) -> None:
        """Create or change a directory, a link, or a file with this content.

        As with a real mount, a file keeps its inode, since programs may have it open. A file with
        several hard links gets a new inode, because the other links can be outside of the mount.
        The file gets no owner and no special permission bits. A device, pipe or socket is never
        opened.
        """
        old = self.find(path)
        if old is not None and (old.kind != entry.kind or self._has_hard_links(path)):
            self.remove(path)
            old = None
        if entry.kind == LINK:
            with self._open_parent(path) as (directory, name):
                if old is None and os.access(name, os.F_OK, dir_fd=directory):
                    raise FileExistsError("a pipe, a socket or a device has this name already")
                new = f".prism-{secrets.token_hex(8)}"
                os.symlink(entry.link_target, new, dir_fd=directory)
                links.place_marked(new, name, directory)
        elif content is None:
            with suppress(FileExistsError), self._open_parent(path) as (directory, name):
                os.mkdir(name, dir_fd=directory)
            with suppress(PermissionError), self._opened(path, _DIRECTORY) as descriptor:
                special_bits = os.fstat(descriptor).st_mode & (stat.S_ISVTX | stat.S_ISGID)
                os.chmod(descriptor, entry.mode | stat.S_IRWXU | special_bits)
        else:
            if old is not None:
                # Clear the setuid bit first, so that it never applies to the new content.
                with suppress(PermissionError), self._opened(path) as descriptor:
                    os.chmod(descriptor, old.mode | stat.S_IWUSR)
            flags = os.O_TRUNC if old else os.O_CREAT | os.O_EXCL
            with self._opened(path, os.O_WRONLY | flags) as descriptor:
                with open(descriptor, "wb", closefd=False) as file:
                    shutil.copyfileobj(content, file)
                with suppress(PermissionError):  # it belongs to another user
                    os.chmod(descriptor, entry.mode)
                    os.utime(descriptor, ns=(entry.modify_ns, entry.modify_ns))

    def _has_hard_links(self, path: str) -> bool:
        with self._open_parent(path) as (directory, name):
            status = os.lstat(name, dir_fd=directory)
        return stat.S_ISREG(status.st_mode) and status.st_nlink > 1


def _read_entry(directory: int, name: str) -> Entry | None:
    try:
        status = os.lstat(name, dir_fd=directory)
        kind = _KINDS.get(stat.S_IFMT(status.st_mode))
        mode = status.st_mode & 0o777
        target = os.readlink(name, dir_fd=directory) if kind == LINK else ""
    except FileNotFoundError:
        return None
    if kind is None or kind == DIRECTORY:
        return Entry(kind, mode) if kind else None
    return Entry(kind, mode, status.st_size, status.st_mtime_ns, status.st_ctime_ns, target)

"""Creates a disk with the files of a snapshot that a sandbox cannot get from mounted layers."""

import contextlib
import errno
import functools
import itertools
import os
import re
import stat
import struct
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from prism_agent.data.disks import block_map
from prism_agent.data.disks.disk import GUEST_HEADER, Disks, wait_until_released
from prism_agent.data.disks.disk_copy import check_space, copy_range, data_bytes
from prism_agent.data.images.merged import overlay_prefix
from prism_agent.data.snapshots.tree import (
    MOUNTS,
    UPPERS,
    WHITEOUT,
    Directory,
    File,
    Piece,
    Tree,
    is_root,
    memory_bytes_of,
)
from prism_agent.data.workers.allowance import DATA_DISCOUNT
from prism_agent.data.workers.channel import ProtocolError
from prism_agent.data.workers.jobs import Descriptor, Grant, request
from prism_agent.linux.libc import check, libc
from prism_agent.linux.open_inside import open_deep
from prism_agent.linux.user_namespace import has_root, owner_in_sandboxes
from prism_formats.archive.attributes import write_attributes

#: The root of a tree with the files of a volume, which have no origin.
VOLUME: Final = b"."
#: The version of Linux from which overlayfs finds the holes of files in EROFS.
_COPIES_HOLES_SINCE: Final = (6, 13)
#: Reading and verifying a chunk takes as long as the work on a list of this size.
_PIECE_COST_BYTES: Final = 1024
_CREATE_FLAGS: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
_DIRECTORY: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
#: With these errors, a new disk refuses files: they are too many, too large or invalid.
_REFUSED_ERRNOS: Final = frozenset(
    {errno.ENOSPC, errno.EFBIG, errno.EMLINK, errno.EINVAL, errno.ERANGE, errno.EACCES}
)


class Placed(NamedTuple):
    """A file on a disk, with the path of its directory. A directory itself has the name `.`."""

    path: bytes
    name: bytes
    file: File


@contextlib.contextmanager
def new_disk(disks: Disks, path: Path, size_bytes: int) -> Iterator[int]:
    """Create a disk, or without root a directory. Return a descriptor of its top directory."""
    with contextlib.ExitStack() as stack:
        if has_root():
            disks.create(path, size_bytes)
            stack.callback(wait_until_released, path)
            stack.callback(os.close, mount := disks.mount(path))
            path = Path(f"/proc/self/fd/{mount}")
        else:
            for upper in UPPERS:
                (path / os.fsdecode(upper)).mkdir(parents=True)
        stack.callback(os.close, top := os.open(path, _DIRECTORY))
        yield top
        if has_root():
            sync_new_disk(top)


def sync_new_disk(top: int) -> None:
    """Flush a mounted disk. Only this reports that a write to the node's own disk has failed."""
    check(libc.syncfs(top), "write the new disk")


@contextlib.contextmanager
def new_guest_disk(
    disks: Disks, path: Path, size_bytes: int, on_part: Callable[[], None]
) -> Iterator[int]:
    """Like `new_disk`, for a machine. The disk gets its header after the node has unmounted it."""
    size_bytes -= size_bytes % block_map.BLOCK_BYTES + len(GUEST_HEADER)
    with new_disk(disks, path, size_bytes) as top:
        yield top
    with path.open("rb") as plain:
        path.unlink()
        check_space(path.parent, data_bytes(plain.fileno()))
        with open(os.open(path, _CREATE_FLAGS, 0o600), "wb") as marked:
            marked.write(GUEST_HEADER)
            marked.truncate(len(GUEST_HEADER) + size_bytes)
            copy_range(plain.fileno(), 0, marked.fileno(), len(GUEST_HEADER), size_bytes, on_part)
            os.fsync(marked.fileno())


@functools.cache
def kernel_fills_holes() -> bool:
    """Return whether the first write to a file of a layer also writes its holes to the disk."""
    return tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) < _COPIES_HOLES_SINCE


def has_system_links(path: bytes, directory: Directory) -> bool:
    """Return whether a directory has hard links, and is in a system directory of the image `host`.

    Overlays have no index there, so a write to a file of a layer would separate it from its links.
    """
    return path.startswith(UPPERS[1:]) and bool(directory.links)


def files_needed_on_disk(tree: Tree) -> Tree:
    """Return the part of a tree that must be on the disk even if the tree's layers are mounted."""
    fills_holes = kernel_fills_holes()
    needed = set[bytes]()
    for top, directory in tree.items():
        if (fills_holes and directory.hole_bytes) or has_system_links(top, directory):
            path = top
            while not (is_root(path) or path in needed):
                needed.add(path)
                path = path.rpartition(b"/")[0]
    part = dict[bytes, Directory]()
    for path, directory in tree.items():
        if path.startswith(MOUNTS):
            part[path] = directory
        elif is_root(path) or path in needed:
            has_links = has_system_links(path, directory)
            files = {
                name: it
                for name, it in directory.files.items()
                if (fills_holes and it.hole_bytes) or (has_links and it.link)
            }
            # Set no origin, so that overlayfs merges the directory with the same path in the
            # layers.
            part[path] = Directory(directory.properties, None, files)
    return part


class NewDisk(Grant):
    """Lets a job write to a new disk, given a descriptor of its top directory."""

    def __init__(self, top: int) -> None:
        self._top = top

    @request
    def open(self) -> Descriptor:
        """Return the top directory."""
        return Descriptor(os.dup(self._top))

    @request
    def add_symlink(self, path: bytes, name: bytes, target: bytes) -> None:
        """Create a link in a directory. A worker cannot, or it could put links into the store."""
        if b"/" in name:
            raise ProtocolError("the name of a link is a path")
        with _opened(self._top, path) as directory:
            os.symlink(target, name, dir_fd=directory)


def cost_of_filling(tree: Tree) -> int:
    """Return the size for `pin_to_process`. Even a piece of one byte may need a whole chunk."""
    pieces = sum(len(file.pieces) for each in tree.values() for file in each.files.values())
    size_bytes = sum(each.data_bytes for each in tree.values())
    return memory_bytes_of(tree) + pieces * _PIECE_COST_BYTES + size_bytes // DATA_DISCOUNT


def fill(
    disk: NewDisk, tree: Tree, read: Callable[[Piece], bytes], on_part: Callable[[], None]
) -> None:
    """Write files to a new disk that nothing else uses. Blocking.

    Each file is new, and is in a directory that was created here. So no link leads outside.

    Args:
        disk: Has the result of `new_disk`.
        tree: The files.
        read: Returns the data of a piece. If it raises, the call ends.
        on_part: Called for each file and directory. If it raises, the call ends.

    Raises:
        OSError: They cannot be written.
    """
    top = disk.open()
    try:
        set_properties(top, create_files(top, tree, disk.add_symlink, read, on_part))
    finally:
        os.close(top)


def is_refused_by_disk(error: OSError) -> bool:
    """Return whether the files have caused a failed write of `fill`, and not the node."""
    return has_root() and error.errno in _REFUSED_ERRNOS  # without root, the disk is the node's


def create_files(
    disk: int,
    tree: Tree,
    add_symlink: Callable[[bytes, bytes, bytes], None],
    read: Callable[[Piece], bytes] | None = None,
    on_part: Callable[[], None] = lambda: None,
) -> list[Placed]:
    """Create the files of `fill`, and return each once. Without `read`, no data is written."""
    linked = dict[int, Placed]()
    placed = list[Placed]()
    for path in tree:
        on_part()
        parent_path, _, name = path.rpartition(b"/")
        if path not in UPPERS and path != VOLUME:
            with _opened(disk, parent_path or b".") as parent:
                os.mkdir(name, 0o700, dir_fd=parent)
        with _opened(disk, path) as directory:
            if parent_path in tree and tree[path].origin != tree[parent_path].origin_of(name):
                _set_origin(directory, tree[path].origin)
            for name, file in tree[path].files.items():
                on_part()
                if (first := linked.get(file.link)) is not None:
                    with _opened(disk, first.path) as other:
                        os.link(
                            first.name,
                            name,
                            src_dir_fd=other,
                            dst_dir_fd=directory,
                            follow_symlinks=False,
                        )
                    continue
                if stat.S_ISLNK(file.mode):
                    add_symlink(path, name, file.target)
                else:
                    _create(directory, name, file, read)
                placed.append(Placed(path, name, file))
                if file.link:
                    linked[file.link] = placed[-1]
        placed.append(Placed(path, b".", tree[path].properties))
    return placed


def set_properties(disk: int, placed: Iterable[Placed]) -> None:
    """Set owners, modes, attributes and times.

    Call this last: writes would change the times, and new files would inherit ACLs.
    """
    shift = owner_in_sandboxes(0)
    for path, files in itertools.groupby(placed, lambda each: each.path):
        with _opened(disk, path) as directory:
            for _, name, file in files:
                if file != WHITEOUT:
                    _set_properties(directory, name, file, shift)


def _set_origin(directory: int, origin: bytes | None) -> None:
    if origin is None:
        os.setxattr(directory, overlay_prefix() + "opaque", b"y")
    elif has_root():
        os.setxattr(directory, overlay_prefix() + "redirect", b"/" + origin)
    else:
        text = "a directory of its image was renamed, which needs prism-agent to run as root"
        raise OSError(errno.ENOTSUP, text)


def _create(directory: int, name: bytes, file: File, read: Callable[[Piece], bytes] | None) -> None:
    if stat.S_ISREG(file.mode):
        with open(os.open(name, _CREATE_FLAGS, 0o600, dir_fd=directory), "wb") as new:
            for piece in file.pieces:
                if read is not None:
                    new.seek(piece.offset)
                    new.write(read(piece))
                elif len(file.pieces) > 1:  # preallocate, because the pieces arrive in any order
                    os.posix_fallocate(new.fileno(), piece.offset, piece.size)
            new.truncate(file.size)
    else:
        os.mknod(name, stat.S_IFMT(file.mode), dir_fd=directory)


def _set_properties(directory: int, name: bytes, file: File, shift: int) -> None:
    os.chown(name, file.uid + shift, file.gid + shift, dir_fd=directory, follow_symlinks=False)
    if not stat.S_ISLNK(file.mode):
        os.chmod(name, stat.S_IMODE(file.mode), dir_fd=directory)
        path = os.fsdecode(b"/proc/self/fd/%d/%s" % (directory, name))
        try:
            write_attributes(path, dict(file.attributes), shift.__add__, keep_privileges=True)
        except (ValueError, struct.error) as error:  # a shifted id may not fit into 32 bits
            raise OSError(errno.EINVAL, f"a file has an invalid attribute: {error}") from None
    os.utime(name, ns=(file.modified_ns,) * 2, dir_fd=directory, follow_symlinks=False)


@contextlib.contextmanager
def _opened(disk: int, path: bytes) -> Iterator[int]:
    directory = open_deep(disk, path, _DIRECTORY)
    try:
        yield directory
    finally:
        os.close(directory)

"""Copies the disks of sandboxes.

On a file system that can share blocks (XFS with reflink, Btrfs), a copy takes milliseconds, and
space only for what is changed later. On others the data is copied.
"""

import errno
import fcntl
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, TypeVar

from prism_agent.storage.directory import bytes_above_reserve
from prism_agent.storage.file_remover import remove_tree
from prism_contract.limits import MIB
from prism_contract.threads import run_in_thread
from prism_formats.archive.system import system

#: ioctl request for a reflink, from <linux/fs.h>.
_FICLONE: Final = 0x4004_9409
#: A copy can be cancelled after each part of this size.
_PART_BYTES: Final = 64 * MIB
#: Copies can take many seconds. They have their own thread pool, so they do not delay other work.
_threads: Final = ThreadPoolExecutor(2, "disk-copy")
#: A copy of a VM also waits for its untrusted guest. So each such copy gets its own thread.
_machine_threads: Final = ThreadPoolExecutor(4096, "machine-copy")
_Result = TypeVar("_Result")


async def run_copy(
    copy: Callable[[], _Result], stop: threading.Event, *, waits_for_guest: bool = False
) -> _Result:
    """Run a function that copies a disk in a thread, and return its result.

    Args:
        copy: The function. It should end soon after `stop` is set.
        stop: Set if the caller is cancelled. The function has ended when this call ends.
        waits_for_guest: Whether the copy waits for a running virtual machine.
    """
    threads = _machine_threads if waits_for_guest else _threads
    return await run_in_thread(copy, pool=threads, stop=stop.set)


def remove_disk(path: Path) -> None:
    """Remove a disk, or the directory that takes its place. Does nothing if there is none."""
    if path.is_dir():
        remove_tree(path)
    else:
        path.unlink(missing_ok=True)


def disk_data_bytes(path: Path) -> int:
    """Return the space that the data of a disk takes."""
    return path.stat().st_blocks * 512


def copy_file(source: int, target: Path) -> None:
    """Copy an open file to a new one, without its holes.

    Args:
        source: Descriptor of the file.
        target: The new file, which must not exist. After an error it is incomplete.

    Raises:
        OSError: ENOSPC: The node's disk has too little space. Or another error.
    """
    with target.open("xb") as new:
        os.fchmod(new.fileno(), 0o600)
        if not share_blocks(source, new.fileno()):
            check_space(target.parent, data_bytes(source))
            _copy_data(source, new.fileno())


def share_blocks(source: int, target: int) -> bool:
    """Clone a file into an empty file (reflink). Return False if that is not supported."""
    try:
        fcntl.ioctl(target, _FICLONE, source)
    except OSError:
        return False
    return True


def data_bytes(file: int) -> int:
    """Return the space that the data of an open file takes."""
    return os.fstat(file).st_blocks * 512


def check_space(directory: Path | int, size_bytes: int) -> None:
    """Check that a copy fits on the node's disk without using the reserve.

    Raises:
        OSError: ENOSPC: There is not enough space.
    """
    free_bytes = bytes_above_reserve(os.statvfs(directory))
    if size_bytes > max(free_bytes, _PART_BYTES):
        raise OSError(
            errno.ENOSPC,
            f"the copy of the disk needs {size_bytes >> 20} MiB, and the node's disk has "
            f"{max(0, free_bytes) >> 20} MiB left for it: free some space, or use another node",
        )


def check_reserve(directory: Path, done_bytes: int | None = None) -> None:
    """Check during a copy that the reserve of the node's disk is still free.

    `check_space` is not enough for a copy from another node, which can lie about its size.
    With `done_bytes`, a copy of up to 64 MiB may use the reserve.

    Raises:
        OSError: ENOSPC: The reserve is in use.
    """
    if (done_bytes is None or done_bytes > _PART_BYTES) and bytes_above_reserve(
        os.statvfs(directory)
    ) < 0:
        text = "the node's disk has no space left for the copy: free some, or use another node"
        raise OSError(errno.ENOSPC, text)


def _copy_data(old: int, new: int) -> None:
    os.ftruncate(new, os.fstat(old).st_size)
    for start, end in data_ranges(old):
        os.lseek(new, start, os.SEEK_SET)
        while start < end:
            copied_bytes = os.sendfile(new, old, start, min(end - start, _PART_BYTES))
            if not copied_bytes:
                raise OSError(errno.EIO, "the file became shorter during the copy")
            start += copied_bytes


def data_ranges(file: int, begin: int = 0, limit: int = 1 << 63) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each part of an open file that is not a hole."""
    size = min(system.fstat(file).st_size, limit)
    end = begin
    while end < size:
        try:
            start = system.lseek(file, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:  # only a hole follows
                return
            raise
        if start >= size:
            return
        end = min(system.lseek(file, start, os.SEEK_HOLE), size)
        yield start, end


def _copy_part(old: int, new: int, size_bytes: int, old_offset: int, new_offset: int) -> int:
    try:
        return os.copy_file_range(old, new, size_bytes, old_offset, new_offset)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        return os.pwrite(new, os.pread(old, min(size_bytes, MIB), old_offset), new_offset)


def copy_range(
    old: int,
    old_offset: int,
    new: int,
    new_offset: int,
    size_bytes: int,
    on_part: Callable[[], None] = lambda: None,
) -> None:
    """Copy a part of an open file into a hole of another one. They share blocks if they can."""
    for start, end in data_ranges(old, old_offset, old_offset + size_bytes):
        while start < end:
            on_part()
            size = min(end - start, _PART_BYTES)
            target_offset = new_offset + start - old_offset
            if not (copied_bytes := _copy_part(old, new, size, start, target_offset)):
                raise OSError(errno.EIO, "the file became shorter during the copy")
            start += copied_bytes

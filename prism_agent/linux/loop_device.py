"""Attaches files to loop devices, so that the file system in a file can be mounted."""

import contextlib
import errno
import fcntl
import functools
import os
import random
import struct
import time
from pathlib import Path
from typing import Final

#: Numbers of ioctl requests, from <linux/loop.h>.
_LOOP_CTL_GET_FREE: Final = 0x4C82
_LOOP_CONFIGURE: Final = 0x4C0A
_LOOP_GET_STATUS64: Final = 0x4C05
_LOOP_SET_DIRECT_IO: Final = 0x4C08
#: Sets the read-ahead of a block device (<linux/fs.h>).
_BLKRASET: Final = 0x1262
#: How far the kernel reads ahead in files. It is always set, because a device keeps its last value.
AHEAD_BYTES: Final = 2560 * 1024
#: Size of struct loop_info64, which begins with the device and the inode of the file.
_STATUS_BYTES: Final = 232
#: From <linux/loop.h>.
_LO_FLAGS_AUTOCLEAR: Final = 4
_LO_FLAGS_DIRECT_IO: Final = 16
#: struct loop_config: descriptor, block size, five 64-bit fields, three 32-bit fields, the flags.
#: All other fields are 0.
_CONFIGURATION: Final = struct.Struct("=II40x12xI240x")
#: The block size if the file system has no single block device, as with Btrfs.
_SECTOR_BYTES: Final = 512
_CONTROL: Final = "/dev/loop-control"
#: Errors of `open` if the kernel has no loop driver, or has not loaded it.
_NO_DRIVER: Final = frozenset({errno.ENOENT, errno.ENODEV, errno.ENXIO})
#: Errors of `open` that say nothing about the device. Its disk may still be mounted.
_SHORTAGES: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})
#: The device that was last attached to a file, by the file's device and inode; empty if none was.
_device_names: dict[tuple[int, int], str] = {}
#: The file of each device at its last scan, which may be old. So a restarted agent needs only one
#: scan for the disks of all sandboxes.
_scanned_files: dict[str, tuple[int, int] | None] = {}
#: Another program can take a free device first.
_ATTEMPTS: Final = 64
#: Randomized backoff: the maximum delay grows by this much after each failure. Otherwise 20 agents
#: on one machine collide until they run out of attempts.
_BACKOFF_STEP_S: Final = 0.0005
#: The kernel's queue of a loop device: 160 MiB can wait for the disk below it.
_LONG_QUEUE: Final = {"max_sectors_kb": 1280, "nr_requests": 128}
#: With 2 MiB, a device writes nearly as fast, and others do not wait for seconds behind its data.
#: `nr_requests` marks a short queue, so it is lowered first and raised last.
_SHORT_QUEUE: Final = {"nr_requests": 16, "max_sectors_kb": 128}


def attach(path: Path, *, read_only: bool = False) -> int:
    """Attach a file to a free loop device.

    The kernel detaches the file when nothing uses the device any more: neither the returned
    descriptor nor a mounted file system.

    Returns:
        A descriptor of the device.

    Raises:
        OSError: This machine has no loop devices, or the file cannot be opened.
    """
    file = os.open(path, (os.O_RDONLY if read_only else os.O_RDWR) | os.O_CLOEXEC)
    try:
        block_bytes = _block_bytes(os.fstat(file).st_dev)
        control = _open_control()
        try:
            for attempt in range(_ATTEMPTS):
                number = fcntl.ioctl(control, _LOOP_CTL_GET_FREE)
                device = os.open(f"/dev/loop{number}", os.O_RDWR | os.O_CLOEXEC)
                try:
                    # Direct I/O: the machine then caches the data once and not twice.
                    flags = _LO_FLAGS_AUTOCLEAR | _LO_FLAGS_DIRECT_IO
                    configuration = _CONFIGURATION.pack(file, block_bytes, flags)
                    fcntl.ioctl(device, _LOOP_CONFIGURE, configuration)
                    set_read_ahead(device, AHEAD_BYTES)
                except OSError as error:
                    os.close(device)
                    if error.errno != errno.EBUSY:
                        raise
                    time.sleep(random.uniform(0, attempt * _BACKOFF_STEP_S))  # noqa: S311
                else:
                    status = os.fstat(file)
                    _device_names[status.st_dev, status.st_ino] = f"loop{number}"
                    _set_queue(f"loop{number}", is_short=False)  # a device keeps its last queue
                    return device
        finally:
            os.close(control)
    finally:
        os.close(file)
    raise OSError(errno.EBUSY, "no free loop device")


def set_read_ahead(device: int, size_bytes: int) -> None:
    """Set how far the kernel reads ahead in the files of a device that are opened from now on."""
    fcntl.ioctl(device, _BLKRASET, size_bytes // _SECTOR_BYTES)


def shorten_queue(path: Path) -> None:
    """Let the device of a file send little data at a time. Raises like `find`.

    The device stands still for 40 ms, which is why devices do not begin with a short queue.
    """
    if device := find(path):
        _set_queue(os.path.basename(device), is_short=True)


def _set_queue(name: str, *, is_short: bool) -> None:
    queue = Path(f"/sys/block/{name}/queue")
    with contextlib.suppress(OSError):  # /sys can be read-only, which only costs speed
        was_short = int((queue / "nr_requests").read_bytes()) == _SHORT_QUEUE["nr_requests"]
        if was_short != is_short:
            for setting, value in (_SHORT_QUEUE if is_short else _LONG_QUEUE).items():
                (queue / setting).write_text(str(value))


def use_page_cache(device: int) -> None:
    """Let a device read its file through the page cache, in place of direct I/O."""
    fcntl.ioctl(device, _LOOP_SET_DIRECT_IO, 0)


@functools.cache
def _block_bytes(device: int) -> int:
    """Return the size of the smallest blocks that programs can write to a disk with O_DIRECT.

    With larger blocks, a loop device would refuse writes that work on the node. With smaller
    blocks, the kernel would not use direct I/O.

    Args:
        device: The device number of files on the disk.
    """
    path = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve()
    for directory in (path, path.parent):  # a partition has the blocks of its disk
        with contextlib.suppress(FileNotFoundError):
            return int((directory / "queue/logical_block_size").read_text())
    return _SECTOR_BYTES


def _open_control() -> int:
    """Open the device that gives out loop devices.

    Raises:
        OSError: This machine has no loop devices; the text says how to get them.
    """
    try:
        return os.open(_CONTROL, os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        if error.errno not in _NO_DRIVER:
            raise
        text = (
            "this machine has no loop devices, which the disks of sandboxes need: run `modprobe "
            f"loop` as root; a container also needs {_CONTROL} from its host"
        )
        raise OSError(error.errno, text) from None


def device_path(descriptor: int) -> str:
    """Return the path of an open loop device."""
    return os.readlink(f"/proc/self/fd/{descriptor}")


def find(path: Path) -> str | None:
    """Return the path of the loop device that uses a file; None if there is none.

    Files are compared by device and inode, since the kernel may know a file by another path.

    Raises:
        FileNotFoundError: The file does not exist.
    """
    status = path.stat()
    file = (status.st_dev, status.st_ino)
    name = _device_names.get(file)
    if name is None:
        name = _scanned_device(_scanned_files.copy(), file)
    if name and _backing_file_by_name(name) != file:
        name = None
    if not name and file not in _device_names:
        names = [it for it in os.listdir("/sys/block") if it.startswith("loop")]
        if status.st_nlink == 1 and not path.is_symlink():  # the file has no other name
            names = [it for it in names if _may_use(it, path.name)]
        scanned = {it: _backing_file_by_name(it) for it in names}
        _scanned_files.update(scanned)
        name = _scanned_device(scanned, file)
    if name:
        _device_names[file] = name
        return f"/dev/{name}"
    _device_names.pop(file, None)
    return None


def _scanned_device(files: dict[str, tuple[int, int] | None], file: tuple[int, int]) -> str | None:
    return next((name for name, each in files.items() if each == file), None)


def _may_use(name: str, file_name: str) -> bool:
    """Return whether a loop device may use a file with this name, without touching the device.

    Opening a device, and asking for its inode, can wait as long as its file does not answer: a
    network volume or a layer of an image. That must not delay the disks of other sandboxes.
    """
    try:
        known_as = os.fsdecode(Path(f"/sys/block/{name}/loop/backing_file").read_bytes())
    except OSError as error:
        return error.errno != errno.ENOENT
    # A file whose first name was removed can still have a second one.
    return known_as.endswith((f"/{file_name}\n", " (deleted)\n"))


def open_device(path: Path) -> int | None:
    """Open the loop device that uses a file; return None if there is none.

    As long as the descriptor is open, the kernel does not detach the file from the device.

    Raises:
        FileNotFoundError: The file does not exist.
    """
    status = path.stat()
    name = find(path)
    if name is None:
        return None
    if (device := _open_if_usable(name)) is None:
        return None
    # It may even belong to another file now.
    if _backing_file(device) == (status.st_dev, status.st_ino):
        return device
    os.close(device)
    return None


def mark_new(path: Path) -> None:
    """Record that no loop device uses a new file. Otherwise `find` would scan all devices."""
    status = path.stat()
    _device_names[status.st_dev, status.st_ino] = ""


def _backing_file_by_name(name: str) -> tuple[int, int] | None:
    """Return device and inode of the file that a loop device uses; None if it uses none."""
    if not os.path.exists(f"/sys/block/{name}/loop"):
        return None
    if (device := _open_if_usable(f"/dev/{name}")) is None:
        return None
    try:
        return _backing_file(device)
    finally:
        os.close(device)


def _open_if_usable(path: str) -> int | None:
    """Open a loop device; return None if it was detached meanwhile, or is not for this agent."""
    try:
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        if error.errno in _SHORTAGES:
            raise
        return None


def _backing_file(device: int) -> tuple[int, int] | None:
    """Return device and inode of the file that an open loop device uses; None if it uses none."""
    try:
        status = fcntl.ioctl(device, _LOOP_GET_STATUS64, bytes(_STATUS_BYTES))
    except OSError:
        return None
    return struct.unpack_from("=QQ", status)

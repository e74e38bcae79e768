"""The disk of a sandbox: a sparse file with a file system, which holds the sandbox's changes.

The file has the size of the sandbox's disk limit, but takes only the space of its contents. So a
full disk is ENOSPC inside the sandbox, and other sandboxes do not notice. The user ids on the disk
are those inside the sandbox.

Project quotas would need an option of the node's file system that many kernels lack. With btrfs
subvolumes, random writes were two to five times slower, and one damaged file system would affect
all sandboxes. If the node's disk is full, writes to these sparse files fail with I/O errors.
"""

import contextlib
import errno
import fcntl
import logging
import os
import struct
import subprocess
import tempfile
import threading
import time
from pathlib import Path
from typing import BinaryIO, Final

from prism_agent.data.disks.disk_copy import copy_file
from prism_agent.linux import loop_device
from prism_agent.linux.mounts import create_mount
from prism_contract.limits import MIB
from prism_daemon_base.files import sync_directory

logger = logging.getLogger(__name__)

#: File name of a sandbox's disk, in the sandbox's directory.
DISK: Final = "disk"
#: The first bytes of a VM disk. The file system follows the header. The node must never mount
#: such a disk, nor check it: a guest has written its bytes (docs/adr/0160).
GUEST_MAGIC: Final = b"PRISM GUEST DISK 1\n"
#: The rest of the header describes a saved machine, if there is one (`saved_machine.py`).
GUEST_HEADER: Final = GUEST_MAGIC.ljust(4096, b"\0")
#: Version of the content of new disks. Templates of another version are not used.
_LAYOUT: Final = 1
#: Number of templates to keep. Users choose the sizes of disks.
_TEMPLATES_MAX: Final = 16
#: Number of overlays that can have their writable directories on a disk.
TREES_MAX: Final = 8
#: Number of empty files on each disk. If a sandbox has used up all inodes, the launcher removes
#: these files so that the sandbox can start. Same as SPARE_FILES in supervisor/src/root.c.
SPARE_FILES: Final = 4
_MKFS: Final = (
    "mkfs.ext4", "-q", "-F", "-b", "4096", "-m", "0", "-O", "^resize_inode,^inline_data",
    "-E", "lazy_itable_init=1,lazy_journal_init=1,nodiscard,root_owner=0:0",
)  # fmt: skip
#: The block size of the file system. It must match `-b` in `_MKFS`.
BLOCK_BYTES: Final = 4096
#: ext4 does not use the end of a file if that is too small for the tables of a block group.
_UNUSED_BLOCKS_MAX: Final = 2200
#: Timeout for mkfs.ext4, e2fsck or resize2fs. A disk can have millions of files to check.
_TOOL_TIMEOUT_S: Final = 600.0
#: Exit status of e2fsck if there is no error left.
_E2FSCK_SUCCESS_CODES: Final = (0, 1, 2)
#: Fields of the superblock: all inodes, blocks, inodes of a group, bytes of an inode, and log2 of
#: the number of groups whose inodes are next to each other.
_SUPERBLOCK: Final = struct.Struct("<II32xI44xH282xB")
#: Where ext4 has its superblock, in bytes from the start of the file system.
_SUPERBLOCK_OFFSET: Final = 1024
#: Position of the first block with inodes: a 32-bit number in the descriptor of the first group.
_INODES_OFFSET: Final = BLOCK_BYTES + 8
#: Number of blocks in each of the two ranges that `_read_ahead` prefetches.
_READ_AHEAD_BLOCKS: Final = 40
#: `noinit_itable`: otherwise the kernel would write all empty inode tables, 160 MB for 10 GiB.
#: `errors`: otherwise the superblock sets the behaviour, and a network volume could ask for a
#: kernel panic.
OPTIONS: Final = {"noinit_itable": None, "discard": None, "errors": "continue"}
#: Fields of the superblock: the magic number, the device with the journal, and mount options.
_EXTERNAL_FIELDS: Final = struct.Struct("<56xH170xI280x64s")
#: EXT4_SUPER_MAGIC of <linux/magic.h>.
_EXT4_MAGIC: Final = 0xEF53
#: Errors of the kernel if it cannot mount a damaged file system.
_CORRUPTION_ERRNOS: Final = frozenset({errno.EINVAL, errno.EIO, errno.EUCLEAN, errno.EBADMSG})
#: Stops all writes of a file system.
_EXT4_IOC_SHUTDOWN: Final = 0x8004_587D
#: EXT4_GOING_FLAGS_NOLOGFLUSH: the shutdown writes neither the journal nor data first.
_NO_FLUSH: Final = 2
#: By default, the wait until a disk is unmounted fails with EBUSY after this time.
_RELEASE_TIMEOUT_S: Final = 30.0
#: Time between two checks during that wait.
_RELEASE_INTERVAL_S: Final = 0.005
#: Release timeout for a deleted disk. The last process has flushed its data before it ended.
_DISCARD_TIMEOUT_S: Final = 0.5


class Disks:
    """Creates and mounts the disks of sandboxes. All methods block, and can run in any thread.

    Args:
        templates: Directory for an empty disk of each size, from which new disks are copied.
        for_guests: Whether new disks are for virtual machines. The node never mounts such disks.
    """

    #: Held while a template is made. Several runtimes of an agent share the templates.
    _lock: Final = threading.Lock()

    def __init__(self, templates: Path, *, for_guests: bool = False) -> None:
        self._templates = templates
        self._header = GUEST_HEADER if for_guests else b""

    def create(self, path: Path, size_bytes: int) -> None:
        """Create an empty disk.

        Raises:
            OSError: The file exists, the node's disk is full, or mkfs.ext4 is missing.
        """
        if path.exists():
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))
        # If the agent is killed meanwhile, an incomplete disk must not have the final name.
        draft = path.with_suffix(".new")
        draft.unlink(missing_ok=True)
        try:
            with self._open_template(size_bytes) as template:
                copy_file(template.fileno(), draft)
            draft.rename(path)
        except BaseException:
            draft.unlink(missing_ok=True)
            raise

    def open(self, path: Path, size_bytes: int) -> int:
        """Mount the disk of a sandbox, as `mount` does, and create it if it is missing.

        The disk grows if it is smaller than `size_bytes`. It is repaired if the kernel cannot mount
        it, for example after the machine has lost its power.

        Raises:
            OSError: The disk is still in use, the node's disk is full, or this disk is damaged.
        """
        if not path.exists():
            self.create(path, size_bytes)
            return self.mount(path)
        return self.open_existing(path, size_bytes)

    @staticmethod
    def open_existing(path: Path, size_bytes: int) -> int:
        """Mount an existing disk. Like `open`, this repairs or grows the disk if necessary.

        Raises:
            OSError: FileNotFoundError if the disk does not exist; otherwise as for `open`.
        """
        wait_until_released(path)
        unused_blocks = _UNUSED_BLOCKS_MAX if path.stat().st_size >= size_bytes else 0
        try:
            mount, blocks = _mount(path)
        except OSError as error:
            if error.errno not in _CORRUPTION_ERRNOS:
                raise
            logger.warning("repairing a disk", extra={"disk": str(path), "error": str(error)})
            _repair(path)
            mount, blocks = _mount(path)
        if blocks + unused_blocks >= size_bytes // BLOCK_BYTES:
            return mount
        os.close(mount)
        wait_until_released(path)
        _grow(path, size_bytes)
        return _mount(path)[0]

    @staticmethod
    def mount(path: Path) -> int:
        """Mount a disk, and return a descriptor of the mount. It is not attached to any path.

        Raises:
            OSError: The kernel cannot mount it.
        """
        return _mount(path)[0]

    def _open_template(self, size_bytes: int) -> BinaryIO:
        """Open the template for a size, and make it if it is missing. Only a few are kept."""
        suffix = "-guest" if self._header else ""
        template = self._templates / f"disk-{_LAYOUT}-{size_bytes}{suffix}"
        with self._lock:
            if not template.exists():
                self._templates.mkdir(mode=0o700, parents=True, exist_ok=True)
                templates = self._templates.glob("disk-*")
                by_age = sorted(templates, key=lambda each: each.stat().st_mtime_ns)
                for old in by_age[: 1 - _TEMPLATES_MAX]:
                    old.unlink()
                self._make_template(template, size_bytes)
            return template.open("rb")

    def _make_template(self, template: Path, size_bytes: int) -> None:
        draft = template.with_suffix(".new")
        draft.unlink(missing_ok=True)
        with tempfile.TemporaryDirectory(dir=self._templates) as contents:
            for number in range(TREES_MAX):
                for name in ("upper", "work"):
                    directory = Path(contents, str(number), name)
                    directory.mkdir(parents=True)
                    directory.chmod(0o755)
            spare = Path(contents, "spare")
            spare.mkdir()
            for number in range(SPARE_FILES):
                (spare / str(number)).touch()
            with draft.open("wb") as file:
                file.truncate(size_bytes)
            offset = len(self._header)
            # The last argument of `_MKFS` is a list of options.
            command = (*_MKFS[:-1], f"{_MKFS[-1]},offset={offset}", *_journal_options(size_bytes))
            _run(*command, "-d", contents, str(draft), str((size_bytes - offset) // BLOCK_BYTES))
            with draft.open("r+b", buffering=0) as file:
                file.write(self._header)
                os.fsync(file.fileno())  # a template is still used after a power failure
            draft.rename(template)


def open_top(path: Path, *, is_mounted: bool) -> int:
    """Return a descriptor of the top directory of a disk, which keeps the disk mounted."""
    with contextlib.ExitStack() as stack:
        if path.is_file():
            if not is_mounted:
                wait_until_released(path)
            stack.callback(os.close, mount := (mount_again if is_mounted else Disks.mount)(path))
            path = Path(f"/proc/self/fd/{mount}")
        return os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)


def is_guest_disk(path: Path) -> bool:
    """Return whether a file is the disk of a virtual machine."""
    with path.open("rb", buffering=0) as file:
        return file.read(len(GUEST_MAGIC)) == GUEST_MAGIC


def check_foreign(path: Path) -> None:
    """Raise an OSError unless a disk received as blocks is a VM disk, which is never mounted."""
    if not is_guest_disk(path):
        text = "the source sends wrong data: only the disk of a virtual machine may come as blocks"
        raise OSError(errno.EMEDIUMTYPE, text)


def create_empty(path: Path, size_bytes: int) -> None:
    """Create a disk without any files. The disk is synced, so it survives a power failure.

    Raises:
        OSError: The node's disk is full, or mkfs.ext4 is missing.
    """
    draft = path.with_suffix(".new")
    with draft.open("wb") as file:
        file.truncate(size_bytes)
        _run(*_MKFS, *_journal_options(size_bytes), str(draft))
        os.fsync(file.fileno())
    draft.rename(path)
    sync_directory(path.parent)


def _run(program: str, *arguments: str, accepted: tuple[int, ...] = (0,)) -> None:
    """Run a program of e2fsprogs.

    Raises:
        OSError: It is not installed, did not end in time, or its exit status is not accepted.
    """
    try:
        result = subprocess.run(  # noqa: S603
            [program, *arguments],
            capture_output=True,
            text=True,
            errors="replace",  # e2fsck prints the label of the disk
            timeout=_TOOL_TIMEOUT_S,
            check=False,
        )
    except FileNotFoundError:
        text = f"{program} is not installed (Debian: apt install e2fsprogs)"
        raise OSError(errno.ENOENT, text) from None
    except subprocess.TimeoutExpired:
        raise OSError(errno.ETIMEDOUT, f"{program} did not end in time") from None
    if result.returncode not in accepted:
        # The last line has the reason; the first one is the program's version.
        reason = result.stderr.strip().rpartition("\n")[2]
        raise OSError(errno.EIO, reason or f"{program} ended with status {result.returncode}")


def _journal_options(size_bytes: int) -> tuple[str, str]:
    """Return the options of mkfs.ext4 for the journal.

    The journal makes the disk consistent after a crash of the machine. It is small, because the
    kernel writes to all of it. A very small disk has none.
    """
    size_bytes += len(GUEST_HEADER)  # `new_guest_disk` makes a disk that is smaller by its header
    if size_bytes < 64 * MIB:
        return ("-O", "^has_journal")
    return ("-J", f"size={16 if size_bytes >= 1024 * MIB else 4}")


def _repair(path: Path) -> None:
    """Check a disk that is not mounted, and correct all errors.

    Raises:
        OSError: The disk cannot be repaired.
    """
    try:
        # -j: a copy of the superblock could name a device of the node as its external journal.
        _run("e2fsck", "-f", "-y", "-j", os.devnull, str(path), accepted=_E2FSCK_SUCCESS_CODES)
    except OSError as error:
        what = "the sandbox's disk" if path.name == DISK else "the disk of a volume"
        text = f"{what} is damaged: {error.strerror}"
        raise OSError(error.errno, text) from None


def _grow(path: Path, size_bytes: int) -> None:
    """Give a disk that is not mounted its new size.

    After an error the disk keeps its size, because its owner needs a sandbox that starts.

    Raises:
        OSError: The disk is damaged.
    """
    _repair(path)
    try:
        # resize2fs also makes the file larger.
        _run("resize2fs", str(path), str(size_bytes // BLOCK_BYTES))
        os.truncate(path, size_bytes)
    except OSError as error:
        logger.warning("cannot grow a disk", extra={"disk": str(path), "error": error.strerror})


def _mount(path: Path) -> tuple[int, int]:
    """Mount a disk, and return a descriptor of the mount, and the number of blocks.

    Raises:
        OSError: The kernel cannot mount it.
    """
    if is_guest_disk(path):
        text = "this is the disk of a virtual machine: create the sandbox with --runtime vm"
        raise OSError(errno.EMEDIUMTYPE, text)
    _check_superblock(path)
    device = loop_device.attach(path)
    try:
        mount = create_mount("ext4", loop_device.device_path(device), OPTIONS)
        try:
            return mount, _read_ahead(device)
        except BaseException:
            os.close(mount)
            raise
    finally:
        os.close(device)


def _check_superblock(path: Path) -> None:
    """Raise an OSError if a disk could make the kernel open a path or a device of the node."""
    with path.open("rb", buffering=0) as file:
        data = os.pread(file.fileno(), _EXTERNAL_FIELDS.size, _SUPERBLOCK_OFFSET)
    magic, journal, options = _EXTERNAL_FIELDS.unpack(data.ljust(_EXTERNAL_FIELDS.size, b"\0"))
    if magic == _EXT4_MAGIC and (journal or any(options)):
        text = "the disk has its own mount options or an external journal, so Prism did not make it"
        raise OSError(errno.EMEDIUMTYPE, text)


def _read_ahead(device: int) -> int:
    """Prefetch the disk blocks that a sandbox reads at its start. Return the disk's block count.

    These are about thirty blocks in two places: at the beginning, and where the files begin.
    Without this, the start and the first command would wait for each of them. The disk must be
    mounted, because a mount empties the cache of its device. Disks below 1 GiB have their journal
    in the second place, so they are read ahead only in part.
    """
    # The file size is not reliable: the agent may have been killed while the disk grew.
    header = os.pread(device, 2 * BLOCK_BYTES, 0)
    all_inodes, blocks, inodes, inode_bytes, flex = _SUPERBLOCK.unpack_from(
        header, _SUPERBLOCK_OFFSET
    )
    first_inodes = int.from_bytes(header[_INODES_OFFSET : _INODES_OFFSET + 4], "little")
    files = first_inodes * BLOCK_BYTES + min(all_inodes, inodes << flex) * inode_bytes
    for start in (0, files):
        os.posix_fadvise(device, start, _READ_AHEAD_BLOCKS * BLOCK_BYTES, os.POSIX_FADV_WILLNEED)
    return int(blocks)


def mount_again(path: Path) -> int:
    """Return a descriptor of a second mount of a mounted disk, which keeps it mounted.

    Raises:
        OSError: The disk is not mounted.
    """
    device = loop_device.find(path)
    if device is None:
        raise OSError(errno.ENODEV, f"{path.name} is not mounted")
    return create_mount("ext4", device, OPTIONS)


def unwritten_bytes(path: Path) -> int:
    """Return the size of a disk's new data in memory. Raises an OSError if it is not mounted."""
    name = os.path.basename(loop_device.find(path) or "")
    return int(Path("/sys/fs/ext4", name, "delayed_allocation_blocks").read_bytes()) * BLOCK_BYTES


def shut_down(path: Path) -> None:
    """Stop all writes to a mounted disk, and drop its unwritten data. Raises an OSError.

    Use this rarely: the kernel prints an alert on the console, as if a disk had failed.
    """
    if (device := loop_device.open_device(path)) is None:
        return
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, device)  # until then, no other disk can get the device
        unwritten_bytes(path)  # fails for the disk of a guest, which the node must never mount
        stack.callback(os.close, mount := mount_again(path))
        stack.callback(os.close, root := os.open(".", os.O_RDONLY | os.O_CLOEXEC, dir_fd=mount))
        fcntl.ioctl(root, _EXT4_IOC_SHUTDOWN, _NO_FLUSH.to_bytes(4, "little"))


def wait_until_discarded(path: Path) -> None:
    """Wait until no file system of a deleted disk is mounted any more.

    A program of another sandbox can keep a file of the disk open: it can get one through a socket
    in a volume that both use. Then the disk is truncated at once, and the caller tries again
    later. The caller must not wait in a thread, because a project can have many such sandboxes.

    Raises:
        OSError: EBUSY: It is still mounted.
    """
    try:
        wait_until_released(path, _DISCARD_TIMEOUT_S)
    except OSError:
        with contextlib.suppress(OSError):
            shut_down(path)
        os.truncate(path, 0)
        raise


def wait_until_released(path: Path, timeout_s: float = _RELEASE_TIMEOUT_S) -> None:
    """Wait until no file system of a disk is mounted any more.

    The kernel unmounts a disk shortly after the last process of its sandbox. Mounting it a second
    time before that would damage it.

    Raises:
        OSError: EBUSY: It is still mounted after a time limit.
    """
    deadline_s = time.monotonic() + timeout_s
    with contextlib.suppress(FileNotFoundError):
        while loop_device.find(path):
            if time.monotonic() > deadline_s:
                raise OSError(errno.EBUSY, f"{path.name} is still mounted")
            time.sleep(_RELEASE_INTERVAL_S)

"""Reads the disk of a virtual machine with system calls in its guest (docs/adr/0160).

Root in the guest can make up each answer. So the answers have limits in bytes, entries and time,
and their result must be a tree that an honest sandbox could have too.

Parsing the guest's ext4 on the node would be a second reader, and the guest could lie there as
well.
"""

import contextlib
import errno
import os
import socket
import stat
import struct
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from prism_agent.data.disks.block_map import map_of
from prism_agent.data.disks.disk_copy import disk_data_bytes
from prism_agent.data.snapshots.budget import Budget
from prism_agent.data.snapshots.scan import CHANGED, CUT, Listing, OpenDisk, parse_listings
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_agent.data.snapshots.tree import UPPERS, File, Tree, check_tree, file_bytes_of
from prism_agent.data.workers.allowance import require_worker
from prism_agent.linux.guest_calls import GuestSystem, is_of_guest
from prism_agent.linux.kernel import calling
from prism_contract.errors import QueueFullError, SandboxGoneError, WrongStateError
from prism_contract.limits import MIB

#: STREAM_FOR_DISK in `guest/supervisor/src/vm/agent.h`.
_DISK_STREAM_TYPE: Final = 65_536
#: The ioctl FIFREEZE of <linux/fs.h>: flushes a file system, and blocks its writers.
_FREEZE: Final = 0xC004_5877
#: The ioctl FITHAW: lets the writers continue.
_THAW: Final = 0xC004_5878
#: Timeout for one answer, which may need a scan or a sync of the whole disk.
_SILENCE_S: Final = 120.0
#: For all its answers, a guest has this time plus a second for each MiB that the disk takes.
_TIMEOUT_S: Final = 300.0
#: Bounds that sum, because a guest decides how much its disk takes.
_TIMEOUT_S_MAX: Final = 3600.0
#: How often a wait checks for a stop request or a timeout.
_POLL_INTERVAL_S: Final = 0.2
#: FILES_MAX in `scan/scan.c`. It is checked again, because a guest can lie.
_FILES_MAX: Final = 1_500_000
#: Bounds the output of one scan, which is held in memory.
_LISTING_BYTES_MAX: Final = 256 * MIB
#: ext4 has one block for the target of a link.
_TARGET_BYTES_MAX: Final = 4095
#: The attributes of a file have one block too, but ACLs are packed there.
_ATTRIBUTES_BYTES_MAX: Final = 16_384
#: XATTR_NAME_MAX of the kernel.
_ATTRIBUTE_NAME_BYTES_MAX: Final = 255
#: The directories that `mount_storage` in `guest/supervisor/src/vm/linux.c` makes on the disk.
_ENGINE_DIRECTORIES: Final = ("storage-containerd", "storage-containers", "storage-docker")


class ChangesRefusedError(WrongStateError):
    """A machine does not tell its changes, or its answer is impossible."""

    reason = "CHANGES_REFUSED"


def _refused(why: object) -> ChangesRefusedError:
    return ChangesRefusedError(f"the virtual machine does not tell its changes properly: {why}")


class _LimitedSystem(GuestSystem):
    """Makes system calls in a guest until a deadline, or until `check_stop` raises an error."""

    def __init__(
        self, connection: socket.socket, check_stop: Callable[[], None], timeout_s: float
    ) -> None:
        super().__init__(connection, self._check_time)
        connection.settimeout(_POLL_INTERVAL_S)
        self._check_stop = check_stop
        self._heard_s = time.monotonic()
        self._end_s = self._heard_s + timeout_s
        #: How much more data of files the guest may send.
        self.left_bytes = 0
        #: Its waits for other machines extend the deadline.
        self.budget = Budget(check_stop)

    def _check_time(self) -> bool:
        self._check_stop()
        if time.monotonic() >= min(self._end_s + self.budget.waited_s, self._heard_s + _SILENCE_S):
            self._end_s = 0  # the stream is in the middle of an answer
            raise _refused("it takes too long")
        return True

    def _transfer(self, move: Callable[[memoryview], int], view: memoryview) -> int:
        self._heard_s = time.monotonic()
        self._check_time()
        return super()._transfer(move, view)

    def _broken(self) -> ChangesRefusedError:
        return _refused("its answer breaks off")

    def pread(self, descriptor: int, size: int, offset: int) -> bytes:
        self.left_bytes -= len(data := super().pread(descriptor, size, offset))
        if self.left_bytes < 0:
            raise _refused("it sends more data than its disk can hold")
        return data


class GuestDisk(OpenDisk):
    """The disk of a running machine. `system` must be redirected to the machine."""

    is_on_node = False

    def __init__(self, guest: _LimitedSystem, size_bytes: int, may_omit: bool) -> None:
        super().__init__(guest.open(".", os.O_RDONLY | os.O_DIRECTORY), self._frozen)
        self._guest = guest
        self._size_bytes = size_bytes
        self._may_omit = may_omit

    def has_containers(self) -> bool:
        """Return whether a container engine has data on the disk, which no scan lists."""
        return any(map(self._has_entries, _ENGINE_DIRECTORIES))

    def _has_entries(self, name: str) -> bool:
        guest = self._guest
        try:
            directory = guest.open(name, os.O_RDONLY | os.O_DIRECTORY, dir_fd=self.top)
        except (FileNotFoundError, NotADirectoryError):
            return False
        with guest.scandir(directory) as entries:
            first = next(entries, None)
        guest.close(directory)
        return first is not None

    def time_ns(self, clock: int = time.CLOCK_REALTIME) -> int:
        """Read a clock of the guest."""
        return self._guest.clock_gettime_ns(clock)

    def sync(self) -> None:
        """Let the guest flush its dirty pages."""
        self._guest.syncfs(self.top)

    def list_all(self, budget: Budget, option: str) -> tuple[list[Listing], int]:
        """Run the scanner in the guest. Each pass begins with this, and may read the disk once."""
        guest = self._guest
        data = bytearray()
        guest.left_bytes = self._size_bytes
        guest.budget = budget
        output, status = guest.scan(self.top, option)
        if status & ~CUT not in (0, CHANGED):
            raise _refused("it has too many files, or too little memory to list them")
        while part := guest.read(output, MIB):
            budget.charge(len(part))
            data += part
            if len(data) > _LISTING_BYTES_MAX:
                raise _refused("its list of files is too long")
        guest.close(output)
        listings = list[Listing]()
        count = 0
        for each in parse_listings(bytes(data), budget):
            if max(count := count + each.length, len(listings)) > _FILES_MAX:
                raise _refused("it lists too many files")
            listings.append(each)
        return listings, status

    def check(self, tree: Tree, earlier: Tree) -> None:
        """Refuse a tree that no disk of this size can have."""
        check_tree(tree, earlier)
        _check_files(tree, earlier)
        if file_bytes_of(tree) > self._size_bytes:
            raise _refused("it has more data than its disk can hold")
        if UPPERS[0] not in tree or tree[UPPERS[0]].is_omitted:
            raise _refused("it has no root directory")
        if not self._may_omit and any(each.is_omitted for each in tree.values()):
            raise _refused("it leaves out a directory")

    @contextlib.contextmanager
    def _frozen(self) -> Iterator[None]:
        self._guest.ioctl(self.top, _FREEZE)
        yield  # after an error, the guest thaws the disk when the stream ends
        self._guest.ioctl(self.top, _THAW)


def _check_files(tree: Tree, checked: Tree) -> None:
    """Refuse files that ext4 cannot have. No layer or disk could be made of them later."""
    linked = dict[int, File]()
    for path, directory in tree.items():
        if directory is checked.get(path) and not directory.links:
            continue
        for file in (directory.properties, *directory.files.values()):
            first = linked.setdefault(file.link, file) if file.link else file
            if (first.mode, first.size) != (file.mode, file.size):
                raise _refused("the hard links of a file differ")
            if stat.S_ISLNK(file.mode) and not 0 < len(file.target) <= _TARGET_BYTES_MAX:
                raise _refused("a symbolic link is empty or too long")
            size_bytes = 0
            for name, value in file.attributes:
                size_bytes += len(name) + len(value)
                if size_bytes > _ATTRIBUTES_BYTES_MAX or len(name) > _ATTRIBUTE_NAME_BYTES_MAX:
                    raise _refused("the attributes of a file are too large")


def measure_disk(path: Path) -> tuple[int, int]:
    """Return the size of a machine's disk, and how much data it can have now."""
    size_bytes = path.stat().st_size
    if map_of(path).exists():  # a base snapshot may have data in any block
        return size_bytes, size_bytes
    return size_bytes, disk_data_bytes(path)


@contextlib.contextmanager
def open_in_guest(
    source: SourceDisk,
    connect: Callable[[], int],
    check_stop: Callable[[], None],
    measure: Callable[[], tuple[int, int]],
) -> Iterator[GuestDisk]:
    """Open the disk of a running machine. `connect` is its `Guest.open_changes`."""
    # So a worker of the project parses the answers, and never the agent.
    require_worker()
    size_bytes, stored_bytes = measure()
    try:
        stream = socket.socket(fileno=connect())
    except (SandboxGoneError, QueueFullError) as error:  # it can power off, or accept no streams
        check_stop()
        raise _refused(error) from None
    with (
        stream,
        read_through(stream, check_stop, size_bytes, stored_bytes, source.may_omit) as disk,
    ):
        yield disk


@contextlib.contextmanager
def read_through(
    stream: socket.socket,
    check_stop: Callable[[], None],
    size_bytes: int,
    stored_bytes: int,
    may_omit: bool,
) -> Iterator[GuestDisk]:
    """Send this thread's `system` calls to a guest during the block.

    Raises:
        ChangesRefusedError: For each error of the block that the guest can have made up. With
            ENOSPC, for example, it could otherwise blame the node.
    """
    guest = _LimitedSystem(stream, check_stop, min(_TIMEOUT_S + stored_bytes / MIB, _TIMEOUT_S_MAX))
    try:
        with calling(guest, guest):
            guest.begin(_DISK_STREAM_TYPE)
            yield GuestDisk(guest, size_bytes, may_omit)
    except (ValueError, struct.error) as error:
        raise _refused(error) from None
    except OSError as error:
        if is_of_guest(error) or error.errno in (errno.EINVAL, errno.ENAMETOOLONG):
            raise _refused(error.strerror) from None
        raise

"""Lists the files on the disk of a sandbox.

`supervisor/src/scan/scan.h` lists all files. Later, only directories with changed inodes are
listed.
"""

import contextlib
import errno
import os
import stat
import struct
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from prism_agent.data.snapshots.budget import Budget
from prism_agent.data.snapshots.inodes import (
    Fingerprint,
    Tables,
    changed_inodes,
    fingerprint_of,
    has_fingerprint,
    read_tables,
)
from prism_agent.data.snapshots.tree import Tree, join
from prism_agent.linux.libc import check, libc
from prism_agent.linux.loop_device import open_device
from prism_agent.linux.open_inside import open_deep
from prism_agent.paths import SUPERVISOR

_FILE: Final = struct.Struct("=QqqqIIIIII")
_DIRECTORY: Final = struct.Struct("=IIIIQ")
#: Where a directory's own `_FILE` begins in its listing: after four 32-bit numbers.
_SELF_AT: Final = 16
#: Bits in the exit status of the C scanner: an entry vanished or was replaced during the scan.
CHANGED: Final = 3
#: The exit status for a disk that exceeds the scanner's limits.
_TOO_LARGE: Final = 4
#: A bit in the exit status: some directories were listed as empty.
CUT: Final = 8
#: A disk with the most files takes a minute if none of them is in memory.
_TIMEOUT_S: Final = 600
#: Limits the inodes read from the tables. It is above 1, because removed files leave unused inodes.
_INODES_PER_FILE: Final = 8
#: This many inodes may be read however few files the disk has.
_INODES_MIN: Final = 200_000
#: A full scan in C is faster if more entries than this, and more than a quarter of all, are stale.
_RELISTED_MIN: Final = 500
#: The files of a directory mostly have adjacent inodes, so an index of such ranges is small.
_RANGE_INODES: Final = 64
#: Deeper directories are left to the scan in C, which enforces the limits.
_DEPTH_MAX: Final = 64
#: PATH_MAX of the kernel, without the NUL. Longer paths are left to the scan in C too.
_PATH_BYTES_MAX: Final = 4095
#: Smaller listings are below WEIGHT_MAX of the C scanner, unless they have long symbolic links.
_LIGHT_BYTES: Final = (400 << 20) // 10
#: Maximum wait for a loop device to become idle. After it, the disk is frozen for a moment.
_DEVICE_WAIT_S: Final = 1.0
#: From <linux/major.h>.
_LOOP_MAJOR: Final = 7
#: The clock with which the kernel stamps files.
_CLOCK_REALTIME_COARSE: Final = 5
#: DEPTH_MAX of the C scanner.
_SCANNED_DEPTH_MAX: Final = 2051
_SUBDIRECTORY: Final = _FILE.pack(0, 0, 0, 0, 0, stat.S_IFDIR, 0, 0, 0, 0)
_WHITEOUT: Final = _FILE.pack(0, 0, 0, 0, 0, stat.S_IFCHR, 0, 0, 0, 0)


class Status(NamedTuple):
    """A `struct scanned_file`. The ids are those on the node."""

    inode: int
    size: int
    changed_ns: int
    modified_s: int
    modified_ns: int
    mode: int
    uid: int
    gid: int
    links: int
    is_device: int

    def describes(self, found: os.stat_result) -> bool:
        """Return whether a file is still the one that was scanned, and has not changed."""
        return (found.st_ino, found.st_size, found.st_ctime_ns) == self[:3]


class Listing(NamedTuple):
    """A directory and its entries.

    Attributes:
        path: Its path on the disk.
        length: The number of its entries.
        data: The raw scan output for the directory. If the output is the same as before, nothing in
            the directory has changed, except perhaps in its subdirectories.
    """

    path: bytes
    inode: int
    length: int
    data: bytes

    @property
    def status(self) -> Status:
        """The status of the directory itself."""
        return Status._make(_FILE.unpack_from(self.data))

    def entries(self) -> Iterator[tuple[bytes, tuple[int, ...]]]:
        """Yield the name of each entry, and the fields of its `Status`."""
        end = _FILE.size * (1 + self.length)
        files = _FILE.iter_unpack(memoryview(self.data)[_FILE.size : end])
        return zip(self.data[end:].split(b"\0"), files, strict=False)

    def inodes(self) -> Collection[int]:
        """Return its own inode, and those of its entries except directories."""
        return memoryview(self.data)[: _FILE.size * (1 + self.length)].cast("Q")[:: _FILE.size // 8]

    def children(self) -> set[bytes]:
        """Return the paths of the directories in it that a scan enters."""
        paths = {join(self.path, name) for name, it in self.entries() if it[5] == stat.S_IFDIR}
        return {it for it in paths if it != b"lost+found" and it.partition(b"/")[2] != b"work/work"}


class _Listings:
    """The directories of a disk, with an index that finds them by the inodes in them."""

    def __init__(self, listings: Iterable[Listing] = ()) -> None:
        #: Each directory comes after its parent.
        self.by_path: dict[bytes, Listing] = {}
        self.size_bytes = 0
        #: For each range of inodes: the paths of the listings that have one of these inodes.
        self._by_range = defaultdict[int, set[bytes]](set)
        for each in listings:
            self.put(each)

    def put(self, listing: Listing) -> None:
        if (old := self.by_path.get(listing.path)) is not None:
            self._remove_from_index(old)
        self.by_path[listing.path] = listing
        self.size_bytes += len(listing.data) + len(listing.path)
        for each in _ranges(listing.inodes()):
            self._by_range[each].add(listing.path)

    def remove_trees(self, paths: set[bytes]) -> None:
        while paths:
            self._remove_from_index(listing := self.by_path.pop(paths.pop()))
            paths |= listing.children()

    def _remove_from_index(self, listing: Listing) -> None:
        self.size_bytes -= len(listing.data) + len(listing.path)
        for each in _ranges(listing.inodes()):
            self._by_range[each].remove(listing.path)

    def with_inodes(self, inodes: set[int]) -> list[Listing]:
        """Return the listings that have one of the inodes, each after its parent."""
        paths = {path for each in _ranges(inodes) for path in self._by_range.get(each, ())}
        listings = (self.by_path[path] for path in sorted(paths))
        return [it for it in listings if not inodes.isdisjoint(it.inodes())]


def _ranges(inodes: Iterable[int]) -> set[int]:
    return {inode // _RANGE_INODES for inode in inodes if inode}


class OpenDisk:
    """A disk that this node has mounted. `GuestDisk` is the same for a machine. Methods block.

    Args:
        top: Descriptor of its top directory, for the calls of `system`.
        frozen: Lets all writes wait during a block; None if that is not possible.
        may_map_files: As `DiskUser.may_map_files`.
        open_device: Returns a descriptor of its block device. A worker has no /dev.
    """

    is_on_node = True

    def __init__(
        self,
        top: int,
        frozen: Callable[[], contextlib.AbstractContextManager[None]] | None = None,
        may_map_files: Callable[[], bool] = lambda: True,
        open_device: Callable[[], int] | None = None,
    ) -> None:
        self.top = top
        self.frozen = frozen
        self._may_map_files = may_map_files
        self.open_device = open_device or self._open_loop_device

    def _open_loop_device(self) -> int:
        return os.open(f"/dev/loop{os.minor(os.fstat(self.top).st_dev)}", os.O_RDONLY)

    def has_containers(self) -> bool:
        """Return whether a container engine has data on the disk, which no scan lists."""
        return False

    def time_ns(self, clock: int = time.CLOCK_REALTIME) -> int:
        """Read a clock of the kernel that writes to the disk."""
        return time.clock_gettime_ns(clock)

    def next_tick(self) -> int:
        """Return a timestamp after all past changes, and not after any future change."""
        now_ns = self.time_ns()
        while (tick_ns := self.time_ns(_CLOCK_REALTIME_COARSE)) <= now_ns:
            time.sleep(0.001)
            now_ns = min(now_ns, self.time_ns())  # somebody may set the clock back
        return tick_ns

    def sync(self) -> None:
        """Make sure that each later write changes the ctime of its file."""
        if not self._may_map_files():
            return
        check(libc.syncfs(self.top), "sync the sandbox's disk")
        if not _wait_for_device(self.top) and self.frozen is not None:
            with self.frozen():  # a freeze waits for those writes, and lets no new ones begin
                pass

    def list_all(self, budget: Budget, option: str) -> tuple[list[Listing], int]:
        """Run the scanner in C. Return all directories, and its exit status."""
        return _run_scan(self.top, budget, option)

    def check(self, tree: Tree, earlier: Tree) -> None:
        """Check a tree that was read after `earlier`. The node's own kernel needs no check."""


class ScannerState(NamedTuple):
    """The fields of a `Scanner` as plain data."""

    listings: list[Listing]
    tables: Tables
    recently_changed: set[int]
    file_count: int


class Scanner:
    """Lists one disk incrementally. For one thread at a time.

    Args:
        is_volume: Whether it is a volume. Then each scan lists all, and leaves out no directory.
    """

    def __init__(self, *, is_volume: bool = False) -> None:
        self._is_volume = is_volume
        #: Empty means that the next scan must list all.
        self._listings = _Listings()
        #: The inode change times, read before `_listings` were made.
        self._tables: Tables = {}
        #: Inodes that changed so recently that another write might not change their ctime.
        self._recently_changed: set[int] = set()
        #: The number of files at the last full scan.
        self._file_count = 0
        #: Whether directories that are nested too deeply may be listed as empty, and whether the
        #: last scan has done that. Their paths are always too long for a `View`.
        self.may_cut = self.is_cut = False
        #: Whether directories with too many files may be cut too. Their status has `is_device`.
        self.may_omit = False

    @property
    def _inodes_max(self) -> int:
        return max(_INODES_MIN, _INODES_PER_FILE * self._file_count)

    @property
    def fingerprint(self) -> Fingerprint | None:
        """The argument of `is_unchanged` for the last scan; None if it would prove nothing."""
        is_settled = self._listings.by_path and not self._recently_changed
        return fingerprint_of(self._tables) if is_settled else None

    def dump(self, known: Container[bytes]) -> ScannerState | None:
        """Return the last scan without the listings at `known`; None if the next one lists all."""
        if not self._listings.by_path:
            return None
        listings = [it for it in self._listings.by_path.values() if it.path not in known]
        return ScannerState(listings, self._tables, self._recently_changed, self._file_count)

    def load(self, state: ScannerState, known: Iterable[Listing]) -> None:
        """Undo `dump`, given the listings that it has left out."""
        self._listings = _Listings(sorted((*state.listings, *known)))
        self._tables = state.tables
        self._recently_changed = state.recently_changed
        self._file_count = state.file_count

    def scan(
        self, disk: OpenDisk, began_ns: int, budget: Budget
    ) -> tuple[dict[bytes, Listing], bool]:
        """Return the directories of a disk, each after its parent, and whether all could be read.

        Args:
            disk: The disk.
            began_ns: Each change from now on gets at least this time.
            budget: Counts the result.

        Raises:
            OSError: They cannot be listed, or are too many.
        """
        if self._is_volume:
            return self._scan_all(disk, budget, "volume")
        listings = self._listings
        self._listings = _Listings()
        tables = None
        if disk.is_on_node:
            tables = read_tables(disk.top, disk.open_device, self._inodes_max)
        changed = changed_inodes(self._tables, tables or {})
        stale = self._recently_changed.union(changed)
        entries_max = max(_RELISTED_MIN, self._file_count // 4)
        is_updated = tables and listings.by_path and _update(disk.top, listings, stale, entries_max)
        if tables and is_updated and not (self.may_omit and listings.size_bytes > _LIGHT_BYTES):
            budget.reuse(listings.size_bytes)
        else:
            found, is_whole = self._scan_all(disk, budget, "omit" if self.may_omit else "")
            self._file_count = sum(each.length for each in found.values())
            if self.is_cut or not (tables and is_whole):
                return found, is_whole
            listings = _Listings(found.values())
        self._listings = listings
        self._tables = tables
        self._recently_changed = {
            inode for inode, time_ns in changed.items() if time_ns >= began_ns
        }
        return listings.by_path, True

    def _scan_all(
        self, disk: OpenDisk, budget: Budget, option: str
    ) -> tuple[dict[bytes, Listing], bool]:
        listings, status = disk.list_all(budget, option)
        self.is_cut = bool(status & CUT)
        if self.is_cut and not self.may_cut:
            raise OSError(errno.E2BIG, "it has directories that are nested too deeply: remove them")
        return {each.path: each for each in listings}, not status & CHANGED


def is_unchanged(path: Path, fingerprint: Fingerprint | None) -> bool:
    """Return True if no inode of a mounted disk has changed since a scan began."""
    if fingerprint is None or (device := open_device(path)) is None:
        return False
    try:
        return has_fingerprint(device, fingerprint)
    finally:
        os.close(device)


def _wait_for_device(disk: int) -> bool:
    """Wait for asynchronous writes, which hold no lock. Return whether all have ended."""
    device = os.fstat(disk).st_dev
    end_s = time.monotonic() + _DEVICE_WAIT_S
    if os.major(device) == _LOOP_MAJOR:
        in_flight = Path(f"/sys/dev/block/{_LOOP_MAJOR}:{os.minor(device)}/inflight")
        with contextlib.suppress(FileNotFoundError):
            while int(in_flight.read_bytes().split()[1]):
                if time.monotonic() >= end_s:
                    return False
                time.sleep(0.001)
    return True


def _update(disk: int, listings: _Listings, stale: set[int], entries_max: int) -> bool:
    """List again the directories with stale inodes. Return False if a full scan is needed."""
    if len(stale) > 2 * entries_max:
        return False
    for first in listings.with_inodes(stale):
        waiting = [first.path] if listings.by_path.get(first.path) is first else []
        while waiting:
            path = waiting.pop()
            is_deep = path.count(b"/") > _DEPTH_MAX or len(path) > _PATH_BYTES_MAX
            if is_deep or (new := _list(disk, path, entries_max)) is None:
                return False
            old = listings.by_path.get(path)
            listings.put(new)
            before = set() if old is None else old.children()
            after = new.children()
            unchanged = before & after if old is not None and old.inode == new.inode else set()
            listings.remove_trees(before - unchanged)
            waiting += after - unchanged
            entries_max -= 1 + new.length
    return True


def _list(disk: int, path: bytes, entries_max: int) -> Listing | None:
    """List one directory as the scan in C does; None if it is changing, or has too many entries."""
    files = list[bytes]()
    names = list[bytes]()
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        directory = open_deep(disk, path or b".", os.O_RDONLY | os.O_DIRECTORY)
        stack.callback(os.close, directory)
        for entry in stack.enter_context(os.scandir(directory)):
            if len(files) >= entries_max:
                return None
            found = entry.stat(follow_symlinks=False)
            files.append(_SUBDIRECTORY if stat.S_ISDIR(found.st_mode) else _encode_status(found))
            names.append(os.fsencode(entry.name) + b"\0")
        own = os.fstat(directory)
        return Listing(
            path, own.st_ino, len(files), b"".join((_encode_status(own), *files, *names))
        )
    return None


def _encode_status(found: os.stat_result) -> bytes:
    if stat.S_ISCHR(found.st_mode) and not found.st_rdev:
        return _WHITEOUT
    return _FILE.pack(
        found.st_ino,
        found.st_size,
        found.st_ctime_ns,
        *divmod(found.st_mtime_ns, 10**9),
        found.st_mode,
        found.st_uid,
        found.st_gid,
        found.st_nlink,
        bool(found.st_rdev),
    )


def _run_scan(disk: int, budget: Budget, option: str) -> tuple[list[Listing], int]:
    command = [str(SUPERVISOR), "scan", option]
    with open(os.memfd_create("scan", os.MFD_CLOEXEC), "rb", buffering=0) as output:
        try:
            result = subprocess.run(  # noqa: S603
                command,
                stdin=disk,
                stdout=output,
                stderr=subprocess.PIPE,
                env={},
                timeout=_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise OSError(errno.ETIMEDOUT, "its files cannot be listed in time") from None
        if result.returncode & ~CUT not in (0, CHANGED):
            reason = result.stderr.decode(errors="replace").strip()
            number = errno.E2BIG if result.returncode == _TOO_LARGE else errno.EIO
            raise OSError(number, reason or "its files cannot be listed")
        budget.charge(output.tell())
        output.seek(0)
        return [*parse_listings(output.readall(), budget)], result.returncode


def parse_listings(data: bytes, budget: Budget) -> Iterator[Listing]:
    """Parse the output of the scanner. Raises a ValueError or a struct.error if it is invalid."""
    ancestors = list[bytes]()
    at = 0
    while at < len(data):
        depth, name_bytes, count, names_bytes, inode = _DIRECTORY.unpack_from(data, at)
        name_at = at + _SELF_AT + _FILE.size
        entries_at = name_at + name_bytes
        end = entries_at + _FILE.size * count + names_bytes
        name = data[name_at:entries_at]
        is_whole = end <= len(data) and data.count(0, end - names_bytes, end) == count
        if not is_whole or depth > min(len(ancestors), _SCANNED_DEPTH_MAX) or b"/" in name:
            raise ValueError("its list of files is invalid")
        ancestors[depth:] = [join(ancestors[depth - 1], name) if depth else b""]
        budget.charge(len(ancestors[-1]))
        own = data[at + _SELF_AT : name_at] + data[entries_at:end]
        yield Listing(ancestors[-1], inode, count, own)
        at = end

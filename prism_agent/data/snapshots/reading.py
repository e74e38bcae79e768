"""Reads the changes on a sandbox's disk since the previous scan pass (docs/adr/0181).

A file is unchanged if `stat` returns the same values as before. These include the ctime, which no
program can set. Three kinds of writes would not change the ctime:

- A write in progress. So a pass waits until the write finishes.
- A second write within one tick of the kernel's clock. So a pass waits for the next tick, and
  trusts no file with a later ctime.
- A write to a mapped page that is already dirty. So a pass first flushes all dirty pages. The
  kernel then write-protects them again, and updates the ctime at the next write. A sandbox without
  programs needs no flush, because each new mapping begins write-protected.

If no file has a ctime after the start of a pass, the pass is a consistent point-in-time view.

Otherwise another pass follows, and the last one freezes the disk. A freeze takes 40 to 100 ms, so
it is not the rule. The freezer of cgroups would cause EINTR, and not stop file calls. fanotify
misses writes through `mmap`, and its queues overflow.
"""

import contextlib
import errno
import hashlib
import operator
import os
import re
import stat
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import msgspec
from msgspec import field
from msgspec.structs import replace

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.disks.disk_copy import data_ranges
from prism_agent.data.images.merged import overlay_attribute
from prism_agent.data.snapshots.budget import Budget
from prism_agent.data.snapshots.digests import Digester
from prism_agent.data.snapshots.packing import Packer
from prism_agent.data.snapshots.plain_files import FILE_BYTES_MAX, PATH_BYTES_MAX, PlainFiles
from prism_agent.data.snapshots.scan import Listing, OpenDisk, Scanner, Status
from prism_agent.data.snapshots.tree import (
    MOUNTS,
    NAME_BYTES,
    OMITTED,
    PART_BYTES,
    UPPERS,
    WHITEOUT,
    Attributes,
    File,
    Piece,
)
from prism_agent.data.workers.allowance import DATA_DISCOUNT, check_allowance
from prism_agent.linux.open_inside import open_deep
from prism_agent.linux.user_namespace import owner_in_sandboxes
from prism_formats.archive.attributes import is_copied, read_attributes
from prism_formats.archive.system import system

#: An attribute of the files with hard links in a layer, with their `File.link`. overlayfs copies it
#: with the file, and no sandbox sees it.
LINK_ATTRIBUTE: Final = b"trusted.prism.link"
_NO_ATTRIBUTE: Final = "trusted.prism.none"
#: The header of a .pyc file has the time at which its source was installed (PEP 552). The rest is
#: the same for each installation.
_PYC_HEADER_BYTES: Final = 16
#: The headers of SQLite and LMDB.
_DATABASE: Final = re.compile(rb"SQLite format 3\0|.{16}\xde\xc0\xef\xbe", re.DOTALL)
#: The size of such a database is a multiple of this, so other files need no check.
_PAGE_BYTES: Final = 512
#: A file with a ctime further in the future was written before the clock was set back.
_FUTURE_TOLERANCE_NS: Final = 10**9
#: Where overlayfs keeps its copy of each file of a layer that has hard links, and was changed.
INDEXES: Final = frozenset(each.replace(b"upper", b"work/index") for each in UPPERS)
_SAVED_PREFIXES: Final = tuple(each + b"/" for each in (*UPPERS, MOUNTS))
_READ_FLAGS: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
#: Errors that mean that a program has changed, removed or replaced a file.
_CHANGED_ERRNOS: Final = frozenset(
    {
        errno.ESTALE,
        errno.ENOENT,
        errno.ENOTDIR,
        errno.ELOOP,
        errno.ENXIO,
        errno.EXDEV,
        errno.EISDIR,
        errno.ESPIPE,
        errno.EINVAL,
    }
)
#: Sorts the pieces of a file.
_OFFSET: Final = operator.attrgetter("offset")
#: Sorts listings in an order that is the same on each disk.
_PATH: Final = operator.attrgetter("path")
_INODE: Final = operator.attrgetter("listing.inode")
#: `PlainFiles` reads a file once for each name. Installers often link a file from their cache.
_PLAIN_LINKS_MAX: Final = 2
#: Earlier times of files are clamped, because msgpack has no smaller integer.
_TIME_NS_MIN: Final = -(2**63)
#: The largest integer of msgpack.
_TIME_NS_MAX: Final = 2**64 - 1


class ScannedDirectory(msgspec.Struct, array_like=True, gc=False):
    """A directory on the disk, as a scan pass has read it.

    Attributes:
        files: The files that did not change while they were read.
        digested: The names of those that have a `File.digest`.
        is_whole: Whether the directory and all its files were unchanged while they were read.
        redirect: The overlayfs redirect xattr: the old path of a renamed directory. None: the
            directory is opaque.
        replaces: For an overlayfs index directory: the `File.link` of each file's original; 0 means
            that the original is in the image.
    """

    listing: Listing
    files: dict[bytes, File] = field(default_factory=dict)
    directories: set[bytes] = field(default_factory=set)
    digested: list[bytes] = field(default_factory=list)
    is_whole: bool = False
    properties: File = WHITEOUT
    redirect: bytes | None = b""
    replaces: dict[bytes, int] = field(default_factory=dict)

    def add(self, name: bytes, file: File) -> None:
        """Add a file that did not change while it was read."""
        self.files[name] = file
        if file.target and file.digest:
            self.digested.append(name)


#: The scanned directories of a disk by their paths. No two have the same inode. The results of two
#: passes share the directories that have not changed.
ScannedDisk = dict[bytes, ScannedDirectory]


class _Unread(NamedTuple):
    """A directory that a pass must read.

    Attributes:
        is_queued: Whether the directory is in `PlainFiles`.
        files: For each new or changed file: its name, its status, and whether it is queued too.
    """

    read: ScannedDirectory
    is_queued: bool
    files: list[tuple[bytes, Status, bool]]


class ScanPass:
    """One pass over a disk that reads the changed files. Methods block.

    Args:
        disk: The disk. Its contents are untrusted.
        salt: Makes the numbers of hard links different from those of other disks.
        store: Stores a chunk, and returns its digest.
        on_part: Called for each directory and chunk. It raises an error to cancel the pass.
        budget: Is charged for the memory of the results.
        is_frozen: Whether the disk is frozen.
        is_volume: Whether the disk is a volume, which has no special overlayfs paths.
        is_kept: Chooses extended attributes by their names.
        deduplicates: Make the same chunks of the same files on any disk, although they are more.
        needed: As for `Digester`.
    """

    def __init__(
        self,
        disk: OpenDisk,
        salt: str,
        store: Callable[[bytes], bytes],
        on_part: Callable[[], None],
        budget: Budget,
        *,
        is_frozen: bool = False,
        is_volume: bool = False,
        is_kept: Callable[[bytes], bool] = is_copied,
        deduplicates: bool = False,
        needed: tuple[bytes, ...] | None = None,
    ) -> None:
        self._is_kept = is_kept
        self._digester = Digester(needed and (*needed, *INDEXES), on_part)
        self._saved = (b"",) if is_volume else _SAVED_PREFIXES
        # A machine has no index. The node would open the file handles that a made-up one names.
        self._indexes = INDEXES if disk.is_on_node and not is_volume else frozenset[bytes]()
        self._budget = budget
        self._is_frozen = is_frozen
        self._disk = disk
        self._salt = salt
        self._on_part = on_part
        self._uid_offset = owner_in_sandboxes(0)
        self._began_ns = self._unread_bytes = 0
        self._unread_count = 0
        self._plain = PlainFiles()
        self._may_queue = disk.is_on_node and needed is None

        def store_chunk(data: bytes) -> bytes:
            on_part()
            return store(data)

        self._deduplicates = deduplicates
        self._packer = Packer(store_chunk, is_content_defined=deduplicates)
        self._headers = Packer(store_chunk, is_content_defined=False)
        #: The result of `_read_file` for each file, and the names that the file has.
        self._files: dict[
            Status, tuple[Attributes, bytes, list[Piece], list[tuple[ScannedDirectory, bytes]]]
        ] = {}
        #: The inodes of the files with `File.is_database`.
        self._databases = set[int]()
        #: Whether the pass was a consistent point-in-time view of the disk.
        self.is_consistent = False
        #: Seconds to wait until each ctime that was too new for this pass is in the past.
        self.wait_s = 0.0

    def read(self, known: ScannedDisk, scanner: Scanner) -> ScannedDisk:
        """Read the new and the changed files, and return the updated map of directories.

        Raises:
            OSError: The disk cannot be read, or a chunk cannot be stored.
        """
        self._began_ns = self._disk.next_tick()
        self._disk.sync()
        listings, self.is_consistent = scanner.scan(self._disk, self._began_ns, self._budget)
        found, unread = self._compare(known, listings)
        with self._plain.reading(self._disk.top):
            for each in unread:
                self._read_directory(each)
                self.is_consistent &= each.read.is_whole
        self._add_files()
        return found

    def _compare(
        self, known: ScannedDisk, listings: dict[bytes, Listing]
    ) -> tuple[ScannedDisk, list[_Unread]]:
        """Return all directories with their unchanged files, and what is left to read."""
        stale = [
            listing
            for listing, read in zip(listings.values(), map(known.get, listings), strict=True)
            if read is None or read.listing is not listing or not read.is_whole or read.digested
        ]
        found = known.copy()
        outdated = [known[it.path] for it in stale if it.path in known]
        if len(listings) - len(stale) + len(outdated) < len(known):
            outdated += map(found.pop, known.keys() - listings.keys())
        by_inode = {it.listing.inode: it for it in outdated}
        unread = list[_Unread]()
        arrived = list[bytes]()
        for listing in sorted(stale, key=_PATH) if self._deduplicates else stale:
            if not ((listing.path + b"/").startswith(self._saved) or listing.path in self._indexes):
                continue
            if (read := by_inode.get(listing.inode)) is not None and read.digested:
                read = self._without_needed_digests(read, listing.path)
            if read is None or not read.is_whole or read.listing.data != listing.data:
                unread.append(self._find_unread(listing, read))
                read = unread[-1].read
            elif read.listing.path == listing.path:
                read.listing = listing  # it is equal, and the next pass compares identities
            else:  # a directory above it has a new name
                read = replace(read, listing=listing)
            found[listing.path] = read
            if listing.path not in known or known[listing.path].listing.inode != listing.inode:
                arrived.append(listing.path)
        # A directory that moves during a scan can be listed twice.
        if arrived and len(set(map(_INODE, found.values()))) < len(found):
            self.is_consistent = False
            for path in arrived:  # so the next pass checks them again
                del found[path]
        return found, unread

    def _add_files(self) -> None:
        """Store the last chunks, and add the files that were read to their directories."""
        self._packer.flush()
        self._headers.flush()
        for status, (attributes, target, pieces, names) in self._files.items():
            link = 0
            if status.links > 1 or names[0][0].listing.path in self._indexes:
                digest = hashlib.sha256(f"{self._salt} {status.inode}".encode()).digest()
                link = int.from_bytes(digest[:7]) + 1
            if len(pieces) > 1:
                pieces.sort(key=_OFFSET)
            size = status.size if stat.S_ISREG(status.mode) else 0
            mode, uid, gid, time_ns = self._properties(status)
            is_database = status.inode in self._databases
            file = File(
                mode=mode,
                uid=uid,
                gid=gid,
                modified_ns=time_ns,
                attributes=attributes,
                size=size,
                pieces=tuple(pieces),
                target=target,
                link=link,
                is_database=is_database,
            )
            for read, name in names:
                read.add(name, file)

    def _without_needed_digests(self, read: ScannedDirectory, path: bytes) -> ScannedDirectory:
        needed = {name for name in read.digested if self._digester.is_needed(path, name)}
        files = {name: file for name, file in read.files.items() if name not in needed}
        return replace(read, files=files, is_whole=False) if needed else read

    def _find_unread(self, listing: Listing, earlier: ScannedDirectory | None) -> _Unread:
        read = ScannedDirectory(listing)
        unread = list[tuple[bytes, Status]]()
        before = {} if earlier is None else dict(earlier.listing.entries())
        for name, fields in listing.entries():
            if earlier is not None and before.get(name) == fields and name in earlier.files:
                read.add(name, earlier.files[name])
                if name in earlier.replaces:
                    read.replaces[name] = earlier.replaces[name]
            elif (status := Status._make(fields)).mode == stat.S_IFDIR:
                read.directories.add(name)
            elif stat.S_ISCHR(status.mode) and not status.is_device:
                read.files[name] = WHITEOUT
            elif not (status.is_device or stat.S_ISBLK(status.mode)):  # devices are left out
                unread.append((name, status))
        if self._deduplicates:
            unread.sort()
        self._on_part()
        self._budget.charge(NAME_BYTES * len(unread))
        self._unread_bytes += sum(status.size for _, status in unread)
        check_allowance(self._unread_bytes // DATA_DISCOUNT)
        self._unread_count += 1 + len(unread)
        if not self._is_frozen:  # the writes of a sandbox must not wait for other sandboxes
            self._budget.wait_for_turn(self._unread_count, self._unread_bytes)
        return self._queue(read, unread)

    def _queue(self, read: ScannedDirectory, files: list[tuple[bytes, Status]]) -> _Unread:
        """Add a directory and its small files to `PlainFiles`, if they are older than the pass."""
        path = read.listing.path
        own = read.listing.status
        is_ordinary = len(path) <= PATH_BYTES_MAX and path not in self._indexes
        if not (self._may_queue and is_ordinary and own.changed_ns < self._began_ns):
            return _Unread(read, False, [(name, status, False) for name, status in files])
        self._plain.add(path or b".", own)
        unread = _Unread(read, True, [])
        for name, status in files:
            is_queued = (
                stat.S_ISREG(status.mode)
                and status.size <= FILE_BYTES_MAX
                and status.links <= _PLAIN_LINKS_MAX
                and status.changed_ns < self._began_ns
            )
            if is_queued:
                self._plain.add(name, status)
            unread.files.append((name, status, is_queued))
        return unread

    def _read_directory(self, unread: _Unread) -> None:
        self._on_part()
        read = unread.read
        own = read.listing.status
        read.properties = File(*self._properties(own), target=OMITTED if own.is_device else b"")
        read.is_whole = True
        is_plain = unread.is_queued and self._plain.take(0) is not None
        directory = None
        try:
            for name, status, is_queued in unread.files:
                if is_queued and (data := self._plain.take(status.size)) is not None:
                    self._add_plain_file(read, name, status, data)
                    continue
                directory = self._try_open(read) if directory is None else directory
                if directory is None or not self._try_file(read, directory, name, status):
                    read.is_whole = False
            if not is_plain:
                directory = self._try_open(read) if directory is None else directory
                if directory is None or not self._try_attributes(read, directory):
                    read.is_whole = False
        finally:
            if directory is not None:
                system.close(directory)

    def _try_open(self, read: ScannedDirectory) -> int | None:
        check_allowance()
        with _unless_changed():
            path = read.listing.path or b"."
            return open_deep(self._disk.top, path, os.O_RDONLY | os.O_DIRECTORY)
        return None

    def _try_attributes(self, read: ScannedDirectory, directory: int) -> bool:
        with _unless_changed():
            read.properties = replace(read.properties, attributes=self._attributes(directory))
            is_opaque = overlay_attribute(directory, "opaque") == b"y"
            read.redirect = None if is_opaque else overlay_attribute(directory, "redirect")
            self._budget.charge(len(read.redirect or b""))
            self._check_unchanged(read.listing.status, system.fstat(directory))
            return True
        return False

    def _add_plain_file(
        self, read: ScannedDirectory, name: bytes, status: Status, data: bytes
    ) -> None:
        """Store a file with the same result as `_try_file`."""
        pieces: list[Piece] = []
        found = self._files.setdefault(status, ((), b"", pieces, []))
        found[3].append((read, name))
        if found[2] is not pieces:  # it was read under another name
            return
        if data:
            self._budget.charge(PART_BYTES)
        if start := self._header_bytes(name, status):
            self._headers.add(pieces, 0, data[:start])
        if start < len(data):
            self._packer.add(pieces, start, data[start:])
        if not status.size % _PAGE_BYTES and _DATABASE.match(data):
            self._databases.add(status.inode)

    def _header_bytes(self, name: bytes, status: Status) -> int:
        has_header = self._deduplicates and name.endswith(b".pyc")
        return min(status.size, _PYC_HEADER_BYTES) if has_header else 0

    def _try_file(
        self, read: ScannedDirectory, directory: int, name: bytes, status: Status
    ) -> bool:
        try:
            if read.listing.path in self._indexes:
                if name.startswith(b"#"):  # a temporary file of overlayfs
                    return True
                read.replaces[name] = self._original_link(directory, name)
            found = self._files.get(status)
            is_needed = self._digester.is_needed(read.listing.path, name)
            if found is None or (is_needed and found[1] and stat.S_ISREG(status.mode)):
                content = self._read_file(directory, name, status, is_needed=is_needed)
                found = self._files[status] = *content, found[3] if found else []
            found[3].append((read, name))
        except OSError as error:
            if error.errno not in _CHANGED_ERRNOS:
                raise
            return False
        return True

    def _original_link(self, directory: int, name: bytes) -> int:
        """Return the value in `replaces` for an index entry."""
        path = b"/proc/self/fd/%d/%s" % (directory, name)
        try:
            return int.from_bytes(system.getxattr(path, LINK_ATTRIBUTE, follow_symlinks=False))
        except OSError as error:
            if error.errno == errno.ENODATA:
                return 0
            raise

    def _read_file(
        self, directory: int, name: bytes, status: Status, *, is_needed: bool
    ) -> tuple[Attributes, bytes, list[Piece]]:
        """Return the attributes of a file, its `File.target`, and the pieces so far."""
        pieces = list[Piece]()
        if not stat.S_ISREG(status.mode):
            target = system.readlink(name, dir_fd=directory) if stat.S_ISLNK(status.mode) else b""
            self._check_unchanged(
                status, system.stat(name, dir_fd=directory, follow_symlinks=False)
            )
            self._budget.charge(len(target))
            return (), target, pieces
        source = system.open(name, _READ_FLAGS, dir_fd=directory)
        try:
            if status.size and not self._is_frozen:
                _wait_for_writers(source)
            digest = b"" if is_needed else self._digester.digest(source, status.size)
            # A file that is changing is read too: a later pass then stores only the differences.
            if status.size and not digest and system.lseek(source, 0, os.SEEK_HOLE) >= status.size:
                start = self._header_bytes(name, status)
                self._read_range(source, 0, start, pieces, self._headers)
                self._read_range(source, start, status.size, pieces, self._packer)
            elif status.size and not digest:
                for start, end in data_ranges(source, 0, status.size):
                    self._read_range(source, start, end, pieces, self._packer)
            if not status.size % _PAGE_BYTES and _DATABASE.match(system.pread(source, 20, 0)):
                self._databases.add(status.inode)
            attributes = self._attributes(source)
            self._check_unchanged(status, system.fstat(source))
        finally:
            system.close(source)
        return attributes, digest, pieces

    def _read_range(
        self, source: int, offset: int, end: int, pieces: list[Piece], packer: Packer
    ) -> None:
        """Store a range of a file. Chunk boundaries are fixed, so a write changes few chunks."""
        while offset < end:
            size = min(end - offset, CHUNK_BYTES - offset % CHUNK_BYTES)
            if len(data := system.pread(source, size, offset)) != size:
                raise OSError(errno.ESTALE, "it has changed")
            self._budget.charge(PART_BYTES)
            packer.add(pieces, offset, data)
            offset += size

    def _check_unchanged(self, scanned: Status, found: os.stat_result) -> None:
        changed_during_scan = (
            self._began_ns <= scanned.changed_ns <= self._disk.time_ns() + _FUTURE_TOLERANCE_NS
        )
        if changed_during_scan:
            self.wait_s = _FUTURE_TOLERANCE_NS / 1e9
        if changed_during_scan or not scanned.describes(found):
            raise OSError(errno.ESTALE, "it has changed")

    def _attributes(self, descriptor: int) -> Attributes:
        found = read_attributes(descriptor, lambda number: number - self._uid_offset, self._is_kept)
        for name, value in found.items():
            self._budget.charge(PART_BYTES + len(name) + len(value))
        return tuple(sorted(found.items()))

    def _properties(self, status: Status) -> tuple[int, int, int, int]:
        """Return the first fields of a `File`."""
        time_ns = status.modified_s * 10**9 + status.modified_ns
        if not _TIME_NS_MIN <= time_ns <= _TIME_NS_MAX:
            time_ns = _TIME_NS_MIN if time_ns < 0 else _TIME_NS_MAX
        # Without root, a few directories belong to the agent, which has no id in sandboxes.
        uid = status.uid - self._uid_offset if status.uid > self._uid_offset else 0
        gid = status.gid - self._uid_offset if status.gid > self._uid_offset else 0
        return status.mode, uid, gid, time_ns


def _wait_for_writers(file: int) -> None:
    """Wait for the writes to a file that have begun, also with O_DIRECT.

    Writes hold the inode lock. Removing a nonexistent xattr waits for that lock, and has no effect.
    """
    try:  # noqa: SIM105 - `suppress` would take as long as the call
        system.removexattr(file, _NO_ATTRIBUTE)
    except OSError:
        pass


@contextlib.contextmanager
def _unless_changed() -> Iterator[None]:
    """End a block early if a program changes or removes the file that the block reads."""
    try:
        yield
    except OSError as error:
        if error.errno not in _CHANGED_ERRNOS:
            raise

"""Reads the changes on a sandbox's disk since the previous scan pass (docs/adr/0181).

A file is unchanged if `stat` returns the same values as before. These include the ctime, which no
program can set. Three kinds of writes would not change the ctime:

- A write in progress. So a pass waits until the write finishes.
- A second write within one tick of the kernel's clock. So a pass waits for the next tick, and
  trusts no file with a later ctime.
- A write to a mapped page that is already dirty. So a pass first flushes all dirty pages. The
  kernel then write-protects them again, and updates the ctime at the next write.

If no file has a ctime after the start of a pass, the pass is a consistent point-in-time view.
"""

import contextlib
import errno
import hashlib
import operator
import os
import re
import stat
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Final

import msgspec

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.disks.disk_copy import data_ranges
from prism_agent.data.images.image import Image
from prism_agent.data.images.merged import overlay_attribute
from prism_agent.data.snapshots.budget import Budget
from prism_agent.data.snapshots.digests import Digester
from prism_agent.data.snapshots.image_links import ImageLinks
from prism_agent.data.snapshots.packing import Packer
from prism_agent.data.snapshots.scan import Listing, OpenDisk, Scanner, Status
from prism_agent.data.snapshots.tree import (
    MOUNTS,
    NAME_BYTES,
    OMITTED,
    PART_BYTES,
    UPPERS,
    WHITEOUT,
    Attributes,
    Directory,
    File,
    Piece,
    Tree,
    below,
    is_root,
)
from prism_agent.data.workers.allowance import DATA_DISCOUNT, need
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
#: The headers of SQLite and LMDB, and their smallest page size.
_DATABASE, _PAGE_BYTES = re.compile(rb"SQLite format 3\0|.{16}\xde\xc0\xef\xbe", re.DOTALL), 512
#: A file with a ctime further in the future was written before the clock was set back.
_FUTURE_TOLERANCE_NS: Final = 10**9
#: Where overlayfs keeps its copy of each file of a layer that has hard links, and was changed.
_INDEXES: Final = frozenset(each.replace(b"upper", b"work/index") for each in UPPERS)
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
_OFFSET, _PATH = operator.attrgetter("offset"), operator.attrgetter("path")
#: Times of files, which must fit into 64 bits.
_TIME_NS_MIN, _TIME_NS_MAX = -(2**63), 2**64 - 1


@dataclass(slots=True)
class _ScannedDirectory:
    """A directory on the disk, as a scan pass has read it.

    Attributes:
        files: The files that did not change while they were read.
        digested: The names of those that have a `File.digest`.
        is_whole: Whether the directory and all its files were unchanged while they were read.
        redirect: The overlayfs redirect xattr: the old path of a renamed directory. None: the
            directory is opaque.
        replaces: For an overlayfs index directory: the `File.link` of each file's original; 0 means
            that the original is in the image.
        image_links: For an index directory: finds the originals in the image.
        merged: Cache for `build_tree`: (name, parent's lower path, own lower path, merged
            directory).
    """

    listing: Listing
    files: dict[bytes, File] = field(default_factory=dict)
    directories: set[bytes] = field(default_factory=set)
    digested: list[bytes] = field(default_factory=list)
    is_whole: bool = False
    properties: File = WHITEOUT
    redirect: bytes | None = b""
    replaces: dict[bytes, int] = field(default_factory=dict)
    image_links: ImageLinks | None = None
    merged: tuple[bytes, bytes | None, bytes | None, Directory] | None = None

    def add(self, name: bytes, file: File) -> None:
        self.files[name] = file
        if file.digest:
            self.digested.append(name)


#: The scanned directories of a disk by inode, each after its parent.
DirectoriesByInode = dict[int, _ScannedDirectory]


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
        self._is_kept, self._digester = is_kept, Digester(needed and (*needed, *_INDEXES), on_part)
        self._saved = (b"",) if is_volume else _SAVED_PREFIXES
        # A machine has no index. The node would open the file handles that a made-up one names.
        self._indexes = _INDEXES if disk.is_on_node and not is_volume else frozenset[bytes]()
        self._budget, self._is_frozen = budget, is_frozen
        self._disk, self._salt, self._on_part = disk, salt, on_part
        self._uid_offset = owner_in_sandboxes(0)
        self._began_ns = self._unread_bytes = 0

        def store_chunk(data: bytes) -> bytes:
            on_part()
            return store(data)

        self._deduplicates = deduplicates
        self._packer = Packer(store_chunk, is_content_defined=deduplicates)
        self._headers = Packer(store_chunk, is_content_defined=False)
        #: The result of `_read_file` for each file, and the names that the file has.
        self._files: dict[
            Status, tuple[Attributes, bytes, list[Piece], list[tuple[_ScannedDirectory, bytes]]]
        ] = {}
        self._databases = set[Status]()
        #: Whether the pass was a consistent point-in-time view of the disk.
        self.is_consistent = False
        #: Seconds to wait until each ctime that was too new for this pass is in the past.
        self.wait_s = 0.0

    def read(self, known: DirectoriesByInode, scanner: Scanner) -> DirectoriesByInode:
        """Read the new and the changed files, and return the updated map of directories.

        Raises:
            OSError: The disk cannot be read, or a chunk cannot be stored.
        """
        self._began_ns = self._disk.next_tick()
        self._disk.sync()
        listings, self.is_consistent = scanner.scan(self._disk, self._began_ns, self._budget)
        found: DirectoriesByInode = {}
        for listing in sorted(listings, key=_PATH) if self._deduplicates else listings:
            if (read := known.get(listing.inode)) is not None and read.digested:
                read = self._without_needed_digests(read, listing.path)
            if read is not None and read.listing is listing and read.is_whole:
                self.is_consistent &= listing.inode not in found
                found[listing.inode] = read
                continue
            if not ((listing.path + b"/").startswith(self._saved) or listing.path in self._indexes):
                continue
            if read is not None and read.is_whole and read.listing.data == listing.data:
                read.listing = listing  # a directory above it may have a new name
            else:
                read = self._read_directory(listing, read)
            self.is_consistent &= read.is_whole and listing.inode not in found
            found[listing.inode] = read
        self._packer.flush()
        self._headers.flush()
        for status, (attributes, target, pieces, names) in self._files.items():
            link = 0
            if status.links > 1 or names[0][0].listing.path in self._indexes:
                digest = hashlib.sha256(f"{self._salt} {status.inode}".encode()).digest()
                link = int.from_bytes(digest[:7]) + 1
            pieces.sort(key=_OFFSET)
            size = status.size if stat.S_ISREG(status.mode) else 0
            fields = *self._properties(status), attributes, size, tuple(pieces), target, link
            file = File(*fields, is_database=status in self._databases)
            for read, name in names:
                read.add(name, file)
        return found

    def _without_needed_digests(self, read: _ScannedDirectory, path: bytes) -> _ScannedDirectory:
        needed = {name for name in read.digested if self._digester.is_needed(path, name)}
        files = {name: file for name, file in read.files.items() if name not in needed}
        return replace(read, files=files, is_whole=False) if needed else read

    def _read_directory(
        self, listing: Listing, earlier: _ScannedDirectory | None
    ) -> _ScannedDirectory:
        read, unread = _ScannedDirectory(listing), list[tuple[bytes, Status]]()
        if listing.path in self._indexes:
            cached = earlier.image_links if earlier else None
            read.image_links = cached or ImageLinks(int(listing.path[:1]))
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
        need(self._unread_bytes // DATA_DISCOUNT)
        if not self._is_frozen:  # the writes of a sandbox must not wait for other sandboxes
            self._budget.wait_for_turn(len(self._files) + len(unread), self._unread_bytes)
        with _unless_changed():
            directory = open_deep(
                self._disk.top, listing.path or b".", os.O_RDONLY | os.O_DIRECTORY
            )
            try:
                failed = [it for it in unread if not self._try_file(read, directory, *it)]
                own = *self._properties(listing.status), self._attributes(directory)
                read.properties = File(*own, target=OMITTED * listing.status.is_device)
                is_opaque = overlay_attribute(directory, "opaque") == b"y"
                read.redirect = None if is_opaque else overlay_attribute(directory, "redirect")
                self._budget.charge(len(read.redirect or b""))
                self._check_unchanged(listing.status, system.fstat(directory))
                read.is_whole = not failed
            finally:
                system.close(directory)
        return read

    def _try_file(
        self, read: _ScannedDirectory, directory: int, name: bytes, status: Status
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
                has_header = self._deduplicates and name.endswith(b".pyc")
                start = min(status.size, _PYC_HEADER_BYTES) if has_header else 0
                self._read_range(source, 0, start, pieces, self._headers)
                self._read_range(source, start, status.size, pieces, self._packer)
            elif status.size and not digest:
                for start, end in data_ranges(source, 0, status.size):
                    self._read_range(source, start, end, pieces, self._packer)
            if not status.size % _PAGE_BYTES and _DATABASE.match(system.pread(source, 20, 0)):
                self._databases.add(status)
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
        time_ns = min(
            max(status.modified_s * 10**9 + status.modified_ns, _TIME_NS_MIN), _TIME_NS_MAX
        )
        # Without root, a few directories belong to the agent, which has no id in sandboxes.
        uid, gid = max(0, status.uid - self._uid_offset), max(0, status.gid - self._uid_offset)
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


def build_tree(known: DirectoriesByInode, base: Tree, budget: Budget) -> Tree:
    """Return the files that overlayfs shows for a disk on top of the layers of a snapshot.

    Args:
        known: The result of a consistent scan pass.
        base: The tree of these layers; empty if there are none.
        budget: Is charged for the memory of the tree.

    Raises:
        OSError: An attribute of overlayfs is invalid, or the tree is too large.
    """
    tree, replaced = dict[bytes, Directory](), dict[int, File]()
    #: By its path: the path in `base` at which overlayfs looks for the lower part of a directory.
    lower_paths: dict[bytes, bytes | None] = {}
    for read in known.values():
        path = read.listing.path
        if path in _INDEXES:
            replaced.update((it, read.files[name]) for name, it in read.replaces.items() if it)
            continue
        parent, _, name = path.rpartition(b"/")
        above = lower_paths.get(parent)
        if read.merged is None or read.merged[:2] != (name, above):
            lower_path = _lower_path(path, read.redirect, above)
            lower = base.get(lower_path or b"")
            origin = lower.origin if lower else _origin_in_image(base, lower_path)
            read.merged = name, above, lower_path, _merge(read, origin, lower)
        _, _, lower_path, merged = read.merged
        lower_paths[path], tree[path] = lower_path, merged
        budget.charge(len(path) + len(lower_path or b"") + merged.memory_bytes)
        if lower_path and len(merged.directories) > len(read.directories):
            for name in merged.directories - read.directories:
                for each in below(base, lower_path + b"/" + name):
                    budget.charge(len(path) + len(each) + base[each].memory_bytes)
                    tree[path + each[len(lower_path) :]] = base[each]
    for path, directory in tree.items() if replaced else ():
        if not directory.links.isdisjoint(replaced):
            files = {name: replaced.get(file.link, file) for name, file in directory.files.items()}
            tree[path] = msgspec.structs.replace(directory, files=files)
            budget.charge(max(0, tree[path].memory_bytes - directory.memory_bytes))
    return tree


def with_image_links(
    tree: Tree, known: DirectoriesByInode, image: Image | None, budget: Budget
) -> Tree:
    """Add to a result of `build_tree` the image's files that have changed through another name."""
    for read in known.values():
        if read.image_links and not all(read.replaces.values()):
            entries = {name: read.files[name] for name, it in read.replaces.items() if not it}
            read.image_links.add_to(tree := dict(tree), entries, image, budget)
    return tree


def _lower_path(path: bytes, redirect: bytes | None, above: bytes | None) -> bytes | None:
    if path.startswith(MOUNTS):
        return None
    if is_root(path):
        return path
    if redirect is None:
        return None
    old = redirect or path.rpartition(b"/")[2]
    if old.startswith(b"/"):
        above, old = path[: len(UPPERS[0])], old[1:]
    if 0 in old or not {b"", b".", b".."}.isdisjoint(old.split(b"/")):
        raise OSError(errno.EINVAL, "a directory was renamed from an invalid path")
    return None if above is None else above + b"/" + old


def _origin_in_image(base: Tree, path: bytes | None) -> bytes | None:
    """Return the image directory that is visible at a path that is missing from `base`."""
    if path is None:
        return None
    if not base:
        return path[len(UPPERS[0]) + 1 :]
    names = list[bytes]()
    while path not in base and not is_root(path):
        path, _, name = path.rpartition(b"/")
        names.insert(0, name)
    if (nearest := base.get(path)) is None:
        return b"/".join(names)
    return None if names[0] in nearest.files else nearest.origin_of(b"/".join(names))


def _merge(read: _ScannedDirectory, origin: bytes | None, lower: Directory | None) -> Directory:
    files, directories = read.files, frozenset(read.directories)
    if lower is not None:
        lower_files = {name: it for name, it in lower.files.items() if name not in directories}
        files, directories = lower_files | files, directories | (lower.directories - files.keys())
    if origin is None and any(file is WHITEOUT for file in read.files.values()):
        files = {name: file for name, file in files.items() if file is not WHITEOUT}
    return Directory(read.properties, origin, files, directories)

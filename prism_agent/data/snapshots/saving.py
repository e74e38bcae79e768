"""Saves the files of a sandbox as layers. The cost depends on the changes (docs/adr/0181)."""

import contextlib
import errno
import os
import time
from collections.abc import Callable, Container, Iterator, Sequence, Set
from operator import attrgetter
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from prism_agent.data.chunks.blob import INDEX, blake3_digest
from prism_agent.data.chunks.grants import Id
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.disks.disk import open_top
from prism_agent.data.disks.disk_copy import check_reserve
from prism_agent.data.disks.freeze import recording_freeze
from prism_agent.data.snapshots import layer_format
from prism_agent.data.snapshots.budget import MEMORY_BYTES_MAX, Budget
from prism_agent.data.snapshots.filling import has_system_links
from prism_agent.data.snapshots.guest_disk import measure_disk, open_in_guest
from prism_agent.data.snapshots.image_links import ImageLinks
from prism_agent.data.snapshots.inodes import Fingerprint
from prism_agent.data.snapshots.merging import MergedDisk, with_image_links
from prism_agent.data.snapshots.reading import ScannedDisk, ScanPass
from prism_agent.data.snapshots.scan import OpenDisk, Scanner, ScannerState
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_agent.data.snapshots.tree import (
    MOUNTS,
    UPPERS,
    Change,
    Directory,
    Tree,
    apply,
    changes_between,
    file_bytes_of,
    memory_bytes_of,
    unshared_paths,
)
from prism_agent.data.workers.allowance import check_allowance
from prism_agent.data.workers.grants import Amount
from prism_agent.data.workers.jobs import (
    Descriptor,
    Grant,
    block_request,
    current_agent,
    request,
)
from prism_agent.linux import loop_device
from prism_contract.errors import SandboxGoneError, WrongStateError
from prism_contract.limits import MIB, SNAPSHOT_LAYERS_MAX

#: Maximum number of scan passes while the sandbox can write, and then with a frozen disk.
_PASSES: Final = 3
#: Another unfrozen pass follows only if the last pass took at least this long.
_LONG_PASS_S: Final = 0.1
#: Without root, the disk cannot be frozen. So passes repeat for this time, until one sees no
#: concurrent write.
_QUIET_WAIT_S: Final = 5.0
#: A large disk gets this many attempts, even if they take longer.
_QUIET_PASSES: Final = 5
#: A new layer is merged with the layer below, unless that layer has this many times more files and
#: chunks. So a snapshot has few layers, and files are rarely rewritten.
_GROWTH: Final = 4
#: A layer with no more files and chunks than this is cheap to rewrite, so it never counts as large.
_WEIGHT_MIN: Final = 64
#: All layers are merged if their data exceeds twice the size of the files plus this amount.
_GARBAGE_BYTES: Final = 16 * MIB
#: A layer has 16 TiB, including holes. The rest is for its metadata and for padding.
_LAYER_BYTES_MAX: Final = 14 << 40


class Level(NamedTuple):
    """A layer, together with the layers below it.

    Attributes:
        blob: The id of its blob.
        tree: The merged files of this layer and the layers below it.
        chunks: The sizes of its own chunks, by their names.
        weight: The number of its own files and pieces. That is what it costs to list them again.
        data_bytes: Size of its own files.
    """

    blob: str
    tree: Tree
    chunks: dict[str, int]
    weight: int
    data_bytes: int


class Saved(NamedTuple):
    """The files of a sandbox at one moment.

    Attributes:
        layers: The id of each blob and the size of its chunks, the lowest first.
        data_bytes: Size of all their chunks. Duplicates count once.
        added_bytes: Size of the chunks that the layers `added_to` do not have.
        needs_disk: Whether a sandbox must get some of the files on its disk before it starts.
        hole_bytes: Size of the holes in its sparse files.
        file_bytes: The result of `file_bytes_of`.
        has_digests: Whether some files have a `File.digest`.
    """

    layers: tuple[tuple[Id, Amount], ...]
    data_bytes: Amount
    added_bytes: Amount
    added_to: tuple[Id, ...]
    needs_disk: bool
    hole_bytes: int = 0
    file_bytes: int = 0
    has_digests: bool = False


class DiskAccess(Grant):
    """Opens and freezes a disk. `marker_directory` is for `recording_freeze`. Methods block."""

    def __init__(self, source: SourceDisk, marker_directory: Path) -> None:
        self._path = source.path
        self._guest = source.guest
        self._markers = marker_directory

    @request
    def open(self) -> Descriptor:
        """Call `Guest.open_changes`, or mount the disk of a stopped sandbox."""
        guest = self._guest
        return Descriptor(guest.open_changes() if guest else open_top(self._path, is_mounted=False))

    @request
    def is_file(self) -> bool:
        """Return whether the disk is a file. On a node without root, it is a directory."""
        return self._path.is_file()

    @request
    def open_device(self) -> Descriptor:
        """Open the block device of the mounted disk for reading."""
        if not self.is_file() or (device := loop_device.open_device(self._path)) is None:
            raise OSError(errno.ENODEV, "the disk has no device")
        return Descriptor(device)

    @request
    def measure(self) -> tuple[int, int]:
        """Call `measure_disk`."""
        return measure_disk(self._path)

    @request
    def may_map_files(self) -> bool:
        """Call `Guest.may_map_files`. A stopped sandbox has no processes."""
        return self._guest is not None and self._guest.may_map_files()

    @block_request
    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Let the writes of the sandbox wait during the block."""
        freeze = self._guest.freeze_disk if self._guest else contextlib.nullcontext
        with recording_freeze(self._markers, self._path), freeze():
            yield


@contextlib.contextmanager
def _open_disk(
    source: SourceDisk, access: DiskAccess, check_stop: Callable[[], None]
) -> Iterator[OpenDisk]:
    with contextlib.ExitStack() as stack:
        if source.is_of_guest:
            yield stack.enter_context(
                open_in_guest(source, access.open, check_stop, access.measure)
            )
        else:
            stack.callback(os.close, top := access.open())
            can_freeze = source.guest is not None and access.is_file()
            frozen = access.frozen if can_freeze else None
            open_device = access.open_device if current_agent.get(None) else None
            yield OpenDisk(top, frozen, access.may_map_files, open_device)


def read_level(chunks: ChunkStore, blob_id: str, lower: Tree) -> Level:
    """Return a layer whose chunks are on this node. Blocking.

    Raises:
        OSError: It is damaged.
    """
    blob = chunks.open(blob_id)
    check_allowance(len(blob.index.data))
    try:
        changes = layer_format.read_manifest(blob)
        tree = apply(lower, changes)
        sizes = layer_format.check_chunks(changes, blob.index)
    except ValueError as error:
        raise OSError(errno.EIO, f"a layer is damaged: {error}") from None
    check_allowance(memory_bytes := memory_bytes_of(tree))
    if memory_bytes > MEMORY_BYTES_MAX:
        raise OSError(errno.E2BIG, "it has too many files")
    sizes[f"{INDEX} {blob_id}"] = len(blob.index.data)
    return Level(blob_id, tree, sizes, _weight(changes), _data_bytes(changes))


class Saver:
    """Saves one disk incrementally, and caches the last scan. For one thread at a time.

    Args:
        chunks: Stores the layers.
        key: The `SourceDisk.key`.
        base: The layers below the disk, the lowest first.
        last: The layers of the disk's last save, or else `base`.
    """

    def __init__(
        self, chunks: ChunkStore, key: str, base: Sequence[Level], last: Sequence[Level]
    ) -> None:
        self._chunks = chunks
        self._base = base
        #: The layers of the last save. They have the chunks of all files that `reader` knows.
        self.levels = [*last]
        self.reader = DiskReader(key, base[-1].tree if base else {})

    @property
    def blobs(self) -> list[str]:
        """The ids of the blobs that must stay as long as this saver is used."""
        return [each.blob for each in self.levels]

    def save(
        self,
        source: SourceDisk,
        access: DiskAccess,
        hold: Callable[[str], None],
        check: Callable[[int], None],
    ) -> Saved:
        """Store the files that the disk has now. Blocking. Nothing is synced.

        Args:
            source: The disk.
            access: Mounts and freezes it.
            hold: Pins a new blob.
            check: Called with the size of the new chunks, for each MiB and at the end. If it
                raises, the call ends.

        Raises:
            OSError, PrismError: See `DiskReader.reading`; or the layer cannot be stored.
        """
        with self._chunks.drafting() as directory:
            # With omitted directories, files of the base can return that the last save lacks.
            draft = _Draft(self._chunks, directory, [*self.levels, *self._base], check)
            with self.reader.reading(source, access, draft.store) as tree:
                levels, changes = _plan(self.levels, tree)
                if changes:
                    levels.append(draft.finish(changes, tree, hold))
            earlier = self.levels
            self.levels = levels
        return describe(levels, earlier)


def save_tree(
    chunks: ChunkStore,
    tree: Tree,
    lower: Sequence[Level],
    others: Sequence[Level],
    in_log: Container[bytes],
    hold: Callable[[str], None],
    lacking: Set[str] = frozenset(),
) -> list[Level]:
    """Store files as layers. Blocking. Nothing is synced.

    Args:
        chunks: Stores the layers.
        tree: The files, which may come from a hostile node.
        lower: The layers with earlier files of the same sandbox.
        others: Layers that list some of the chunks.
        in_log: The digests of the remaining chunks. The new layer lacks them until they are read.
        hold: Pins the new blob.
        lacking: The names of the chunks that `others` lack. The new layer lacks them too.

    Raises:
        OSError: The files are invalid, or cannot be stored.
    """
    tree = {  # a sandbox that starts from these layers has exactly their files
        path: replace(it, properties=replace(it.properties, target=b"")) if it.is_omitted else it
        for path, it in tree.items()
    }
    levels, changes = _plan(lower, tree)
    if not changes:
        return levels
    sizes = {name: size for each in others for name, size in each.chunks.items()}
    files = (file for each in changes for file in each.directory.files.values())
    later_names = {*lacking}
    for digest, size in {(it.chunk, it.chunk_bytes) for file in files for it in file.pieces}:
        if (name := digest.hex()) not in sizes and digest in in_log:
            sizes[name] = size
            later_names.add(name)
        if sizes.get(name) != size:
            raise OSError(errno.EIO, "a chunk is missing, or has another size")
    with chunks.drafting() as path:
        draft = _Draft(chunks, path, others, lambda _: check_reserve(chunks.directory))
        return [*levels, draft.finish(changes, tree, hold, later_names)]


class ReaderState(NamedTuple):
    """What a `DiskReader` has read, and a tree, as plain data.

    Attributes:
        differences: Where the tree differs from `MergedDisk.directories`. None means removed.
    """

    known: ScannedDisk
    scanner: ScannerState | None
    differences: dict[bytes, Directory | None]


class DiskReader:
    """Reads the files of one disk incrementally. For one thread at a time. Methods block.

    Args:
        key: The `SourceDisk.key`.
        base: The tree of the layers below the disk.
        deduplicates: As for `ScanPass`. This is for steps, which may be cut like diffs.
    """

    def __init__(self, key: str, base: Tree, *, deduplicates: bool = False) -> None:
        self._key = key
        self._deduplicates = deduplicates
        self._merged = MergedDisk(base)
        self._image_links: dict[int, ImageLinks] = {}
        self._tree: Tree = {}
        self._scanner = Scanner()
        #: Whether `_merged` is the result of the last scan.
        self._is_current = False
        #: Approximate memory of the cached scan and its tree; 0 means that nothing was read yet.
        self.memory_bytes = 0
        #: For steps: `OpenDisk.has_containers` at the last `reading`.
        self.has_containers = False

    @property
    def fingerprint(self) -> Fingerprint | None:
        """With this, `scan.is_unchanged` says that a disk has the files of the last `reading`.

        That needs no flush: after the last pass, the first write to a mapped page sets a ctime.
        """
        return self._scanner.fingerprint if self._is_current else None

    @property
    def is_cut(self) -> bool:
        """Whether the last `reading` has left out directories that are too deep or too large."""
        return self._scanner.is_cut

    def dump(self, tree: Tree) -> ReaderState:
        """Return its state together with a tree. That of the last `reading` adds almost nothing."""
        known = self._merged.known
        scanner = self._scanner.dump(known) if self._is_current else None
        paths = unshared_paths(self._merged.directories, tree)
        return ReaderState(known, scanner, {path: tree.get(path) for path in paths})

    def load(self, state: ReaderState) -> Tree:
        """Undo `dump` in a new reader with the same arguments, and return the tree."""
        with Budget(check_allowance) as budget:
            self._merged = self._merged.updated(state.known, budget)
        if state.scanner is not None:
            self._scanner.load(state.scanner, (it.listing for it in state.known.values()))
        tree = {**self._merged.directories, **state.differences}
        return {path: it for path in sorted(tree) if (it := tree[path]) is not None}

    @contextlib.contextmanager
    def reading(
        self, source: SourceDisk, access: DiskAccess, store: Callable[[bytes], bytes]
    ) -> Iterator[Tree]:
        """Return the files that the disk has now. Unless the block fails, they are not read again.

        Args:
            source: The disk.
            access: Mounts and freezes it.
            store: Stores a chunk of a changed file, and returns its digest.

        Raises:
            OSError: The disk cannot be read.
            SandboxGoneError: `source.stop` was set.
            WrongStateError: The files keep changing, and the disk cannot be frozen; or the answer
                of a virtual machine is refused.
        """

        def check_stop() -> None:
            if source.stop.is_set():
                raise SandboxGoneError("the sandbox was stopped during the snapshot")

        self._is_current = False
        self._scanner.may_cut = self._deduplicates or source.needed is not None
        self._scanner.may_omit = source.may_omit
        with Budget(check_stop, is_of_guest=source.is_of_guest) as budget:
            with _open_disk(source, access, check_stop) as disk:
                known = self._read(source, disk, store, check_stop, budget)
                merged = self._merged.updated(known, budget)
                disk.check(tree := merged.tree(budget), self._tree)
                self._tree = tree
                self.has_containers = self._deduplicates and disk.has_containers()
            if self._deduplicates and not source.may_omit:  # a recovery makes a layer of this step
                _check_layer_size(tree)
            yield with_image_links(tree, known, source.image, budget, self._image_links)
        self._merged = merged
        self._is_current = True
        self.memory_bytes = budget.used_bytes

    def _read(
        self,
        source: SourceDisk,
        disk: OpenDisk,
        store: Callable[[bytes], bytes],
        check_stop: Callable[[], None],
        budget: Budget,
    ) -> ScannedDisk:
        """Repeat scan passes until one is a consistent point-in-time view of the disk."""
        known = self._merged.known
        wait_s = 0.0

        def is_consistent(*, is_frozen: bool = False) -> bool:
            nonlocal known, wait_s
            check_stop()
            scan_pass = ScanPass(
                disk,
                self._key,
                store,
                check_stop,
                budget,
                is_frozen=is_frozen,
                deduplicates=self._deduplicates,
                needed=source.needed,
            )
            known = scan_pass.read(known, self._scanner)
            budget.reset()
            wait_s = scan_pass.wait_s
            return scan_pass.is_consistent

        for _ in range(_PASSES):
            began_s = time.monotonic()
            if is_consistent():
                return known
            if time.monotonic() - began_s < _LONG_PASS_S:
                break
        if disk.frozen is not None:
            for _ in range(_PASSES):
                with disk.frozen():
                    if is_consistent(is_frozen=True):
                        return known
                if not wait_s:
                    break
                # Nothing could write, so the clock was set back, as in a machine after its boot.
                time.sleep(wait_s)
        if not disk.is_on_node:
            raise ValueError("its files change although its disk is frozen")
        passes = 0
        end_s = time.monotonic() + _QUIET_WAIT_S
        while (passes := passes + 1) <= _QUIET_PASSES or time.monotonic() < end_s:
            if is_consistent():
                return known
        raise WrongStateError(
            "the files of the sandbox keep changing, and a node without root cannot make its "
            "writes wait: pause or stop the sandbox first",
            reason="SANDBOX_RUNNING",
        )


class _Draft:
    """The directory of a new layer. It first collects all chunks that the scan passes read."""

    def __init__(
        self, chunks: ChunkStore, path: str, earlier: Sequence[Level], check: Callable[[int], None]
    ) -> None:
        self._chunks = chunks
        self._earlier = earlier
        self._check = check
        self.directory = path
        self._names = set[str]()
        self._size_bytes = 0

    def store(self, data: bytes) -> bytes:
        name = blake3_digest(data)
        if name not in self._names and not any(name in each.chunks for each in self._earlier):
            self._size_bytes += len(data)
            if self._size_bytes % MIB < len(data):
                self._check(self._size_bytes)
            self._chunks.put(self.directory, name, data)
            self._names.add(name)
        return bytes.fromhex(name)

    def finish(
        self,
        changes: list[Change],
        tree: Tree,
        hold: Callable[[str], None],
        missing: Set[str] = frozenset(),
    ) -> Level:
        try:
            encoded = layer_format.encode(changes, tree)
        except ValueError as error:
            raise OSError(errno.EFBIG, str(error)) from None
        sizes = {digest.hex(): size for digest, size in encoded.data.items()}
        sizes.update((self.store(data).hex(), len(data)) for data in encoded.new)
        if self._size_bytes:
            self._check(self._size_bytes)
        for name in self._names - sizes.keys():  # its file has changed again
            self._chunks.remove_chunk(self.directory, name)
        for name in sizes.keys() - self._names - missing:
            source_level = next(each for each in self._earlier if name in each.chunks)
            self._chunks.share_chunk(source_level.blob, self.directory, name)
        self._chunks.put_index(self.directory, encoded.listed)
        hold(blob_id := blake3_digest(encoded.listed))
        self._chunks.keep(self.directory, blob_id)
        sizes[f"{INDEX} {blob_id}"] = len(encoded.listed)
        return Level(blob_id, tree, sizes, _weight(changes), _data_bytes(changes))


def _plan(levels: Sequence[Level], tree: Tree) -> tuple[list[Level], list[Change]]:
    """Return the layers that a new snapshot keeps, and the changes of its own layer, if any."""
    # Layers with digests stay on top of the others, whose chunks the next snapshot can then reuse.
    exact = [*levels]
    is_exact = _is_exact(tree)
    while exact and not _is_exact(exact[-1].tree):
        exact.pop()
    kept_levels, fixed = (exact, 0) if is_exact else ([*levels], len(exact))
    data_bytes = sum(each.data_bytes for each in tree.values())
    while kept_levels:
        changes = changes_between(kept_levels[-1].tree, tree)
        if changes == []:
            return kept_levels, []
        if changes is None:
            break
        if len(kept_levels) == fixed:
            return kept_levels, changes
        all_bytes = sum(each.data_bytes for each in kept_levels[fixed:]) + _data_bytes(changes)
        if all_bytes > 2 * data_bytes + _GARBAGE_BYTES:
            del kept_levels[fixed:]
            continue
        is_large = kept_levels[-1].weight > max(_WEIGHT_MIN, _GROWTH * _weight(changes))
        if is_large and len(kept_levels) < SNAPSHOT_LAYERS_MAX:
            return kept_levels, changes
        kept_levels.pop()
    return [], changes_between({}, tree) or []


def _check_layer_size(tree: Tree) -> None:
    if sum(map(attrgetter("size_bytes"), tree.values())) > _LAYER_BYTES_MAX:
        raise OSError(errno.EFBIG, f"they have more than {_LAYER_BYTES_MAX >> 40} TiB with holes")


def _is_exact(tree: Tree) -> bool:
    return not any(each.has_digests or each.is_omitted for each in tree.values())


def _weight(changes: Sequence[Change]) -> int:
    files = (file for each in changes for file in each.directory.files.values())
    return len(changes) + sum(len(file.pieces) or 1 for file in files)


def _data_bytes(changes: Sequence[Change]) -> int:
    return sum(each.directory.data_bytes for each in changes)


def describe(levels: Sequence[Level], earlier: Sequence[Level]) -> Saved:
    """Return the result of a save that has turned `earlier` into `levels`."""
    chunks = {name: size for level in levels for name, size in level.chunks.items()}
    top = levels[-1]
    added = [] if any(top is each for each in earlier) else top.chunks
    # A new disk has plain upper directories, and overlayfs shows their properties, not the layers'.
    roots = [top.tree[each].properties for each in UPPERS if each in top.tree]
    has_own_root = any(
        (it.mode & 0o7777, it.uid, it.gid, it.attributes) != (0o755, 0, 0, ()) for it in roots
    )
    has_links = any(has_system_links(*each) for each in top.tree.items())
    return Saved(
        layers=tuple((level.blob, sum(level.chunks.values())) for level in levels),
        data_bytes=sum(chunks.values()),
        added_bytes=sum(
            chunks[name] for name in added if not any(name in each.chunks for each in earlier)
        ),
        added_to=tuple(each.blob for each in earlier),
        needs_disk=has_own_root or has_links or MOUNTS in top.tree,
        hole_bytes=min(sum(each.hole_bytes for each in top.tree.values()), 2**62),
        file_bytes=file_bytes_of(top.tree),
        has_digests=any(each.has_digests for each in top.tree.values()),
    )

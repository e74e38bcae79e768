"""Sends the files of a disk to another node, which writes them to a new disk.

So no kernel mounts a file system that another node has written. The blob is a layer blob without
the EROFS metadata. Its chunks do not enter the store on either node: the sender notes where they
are in the file of its disk. So it needs no free space, and nothing stays mounted.

Linux does not promise to resist a hostile ext4, and a link in place of `0/upper` could make a
directory of the node the writable layer of a sandbox. A network volume still comes as a file
system, so a node trusts no disk: it follows no link there, mounts it with `nodev` and `nosuid`,
turns `metacopy` off, and refuses a superblock that names mount options or an external journal.
"""

import contextlib
import errno
import os
import struct
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta

from prism_agent.data.chunks.blob import Blob, Index, blake3_digest
from prism_agent.data.chunks.disks import LANES
from prism_agent.data.chunks.fetcher import Fetcher, Source
from prism_agent.data.disks.disk import BLOCK_BYTES, Disks, create_empty, wait_until_released
from prism_agent.data.disks.disk_copy import check_reserve, check_space
from prism_agent.data.disks.volumes import LOST_AND_FOUND
from prism_agent.data.images.image import Image
from prism_agent.data.snapshots import layer_format
from prism_agent.data.snapshots.budget import Budget
from prism_agent.data.snapshots.filling import (
    VOLUME,
    NewDisk,
    Placed,
    cost_of_filling,
    create_files,
    set_properties,
    sync_new_disk,
)
from prism_agent.data.snapshots.levels import Levels
from prism_agent.data.snapshots.merging import build_tree, with_image_links
from prism_agent.data.snapshots.reading import ScannedDisk, ScanPass
from prism_agent.data.snapshots.scan import OpenDisk, Scanner
from prism_agent.data.snapshots.tree import (
    UPPERS,
    Directory,
    Piece,
    Tree,
    apply,
    changes_between,
    is_root,
    join,
)
from prism_agent.data.workers.allowance import check_allowance, pin_to_process
from prism_agent.data.workers.channel import ProtocolError
from prism_agent.data.workers.grants import Amount, OpenFile
from prism_agent.data.workers.jobs import (
    Descriptor,
    Grant,
    job,
    request,
)
from prism_agent.data.workers.runner import JobRunner
from prism_agent.linux import loop_device
from prism_agent.linux.extents import extents
from prism_agent.linux.open_inside import open_deep
from prism_agent.linux.user_namespace import has_root
from prism_contract.limits import GIB, MIB
from prism_formats.archive.attributes import is_user_settable

#: A part of a chunk: its offset in the chunk, its offset in the file of the disk, and its size.
_PLACE: Final = struct.Struct("<IQI")
#: Nothing writes to the disk, so the first pass is consistent, unless the clock was set back.
_PASSES: Final = 3
#: The node's free space shows only what was synced, so the receiver syncs after this much.
_SYNC_BYTES: Final = 256 * MIB
#: The receiver fetches chunks in batches of this size, one batch at a time in each lane.
_CHUNKS_PER_REQUEST: Final = 32
#: Maximum size of the index, the manifest and the places of a disk together.
_LISTS_BYTES_MAX: Final = 1 * GIB
#: No index has room for more chunks.
_CHUNKS_MAX: Final = 1 << 22
#: The layers and the image below a disk.
_Base: TypeAlias = tuple[Levels, Sequence[str], Image | None]


class FilesBlob(Blob):
    """The files of a disk as a blob. Methods block, and can run in any thread.

    Args:
        disk: The file of the disk. The files on it must not change while the blob is used.
        index: The index of the blob.
        parts: For each chunk: the data of a manifest chunk, or the disk locations of a file chunk.
    """

    def __init__(self, disk: Path, index: bytes, parts: Sequence[bytes]) -> None:
        self.path = str(disk)
        self.id = blake3_digest(index)
        self.index = Index(index)
        self._parts = parts

    @property
    def memory_bytes(self) -> int:
        """The approximate memory that the blob uses in the agent."""
        return 2 * len(self.index.data) + sum(map(len, self._parts))

    def first_reads(self) -> list[int]:
        """Return an empty list: the blob is always fetched completely, so nothing is prefetched."""
        return []

    def read(self, number: int) -> bytes:
        """Return a chunk. Raises an OSError if the disk was removed."""
        if number < self.index.content_chunks:
            return self._parts[number]
        chunk = memoryview(bytearray(self.index.size(number)))
        with open(self.path, "rb", buffering=0) as file:
            for start, offset, size in _PLACE.iter_unpack(self._parts[number]):
                os.preadv(file.fileno(), [chunk[start : start + size]], offset)
        return bytes(chunk)


def lists_files(index: bytes) -> bool:
    """Return whether an index claims to be that of a `FilesBlob`, and not of a disk's blocks."""
    try:
        return not Index(index).device_bytes
    except ValueError:
        return False


# ── the sender ──


def index_files(
    disk: Path,
    base: _Base | None,
    stop: threading.Event,
    owner: str,
    mount: Callable[[], int] | None = None,
) -> FilesBlob:
    """Read all files on a disk that nothing uses, and return them as a blob. Blocking.

    Args:
        disk: The disk, which this node has made.
        base: The layers below the disk; None means that the disk is a volume.
        stop: Ends the call when it is set.
        owner: Pays for the work.
        mount: Mounts the disk. Needed if other code may mount the disk at the same time.

    Raises:
        OSError: It cannot be read, or has too many files. ECANCELED: `stop` was set.
    """
    wait_until_released(disk)
    with _top_of(mount() if mount else Disks.open_existing(disk, 0)) as top:
        levels, blobs, image = base or (None, (), None)
        index, parts = JobRunner(owner).call(_index, OpenFile(top), levels, blobs, image, stop)
    if mount is None:
        wait_until_released(disk)
    return FilesBlob(disk, index, parts)


@job(message_bytes_max=_LISTS_BYTES_MAX)
def _index(
    disk: OpenFile,
    levels: Levels | None,
    blobs: Sequence[str],
    image: Image | None,
    stop: threading.Event,
) -> tuple[bytes, Annotated[list[bytes], Meta(max_length=_CHUNKS_MAX)]]:
    check_stop = partial(_check_stop, stop)
    base = None if levels is None else (levels, blobs, image)
    with _top_of(disk.duplicate()) as top, Budget(check_stop) as budget:
        known = _read(top, check_stop, budget, is_volume=base is None)
        places = _locate(top, _files_in(known), check_stop)
        tree = _volume_tree(known, budget) if base is None else _own_tree(known, base, budget)
        try:
            index, manifest = layer_format.encode_files(changes_between({}, tree) or [])
        except ValueError as error:
            raise OSError(errno.EFBIG, str(error)) from None
    return index, _parts(index, manifest, places)


def _read(
    top: int, check_stop: Callable[[], None], budget: Budget, *, is_volume: bool
) -> ScannedDisk:
    for _ in range(_PASSES):
        budget.reset()
        scan_pass = ScanPass(
            OpenDisk(top),
            "",
            lambda data: bytes.fromhex(blake3_digest(data)),
            check_stop,
            budget,
            is_frozen=True,
            is_volume=is_volume,
            is_kept=is_user_settable,
        )
        known = scan_pass.read({}, Scanner(is_volume=is_volume))
        if scan_pass.is_consistent:
            budget.reset()
            return known
        time.sleep(scan_pass.wait_s)
    raise OSError(errno.EBUSY, "its files keep changing")


def _files_in(known: ScannedDisk) -> Iterator[Placed]:
    for read in known.values():
        yield from (Placed(read.listing.path, name, file) for name, file in read.files.items())


def _volume_tree(known: ScannedDisk, budget: Budget) -> Tree:
    """Return the files of a volume, with the paths that they would have in a sandbox's root."""
    moved = {UPPERS[0] + (path and b"/" + path): read for path, read in known.items()}
    return build_tree(moved, {}, budget)


def _own_tree(known: ScannedDisk, base: _Base, budget: Budget) -> Tree:
    """Return the files that a new disk needs to show the same tree on top of the same layers.

    If a sandbox writes to a file of a layer that has hard links, overlayfs shows the new file under
    its other names by an index. That works only on this disk, so the new disk gets all names.
    """
    own = dict(build_tree(known, {}, budget))
    copied = {read.files[name].link for read in known.values() for name in read.replaces}
    budget.reset()
    merged_tree = build_tree(known, Levels.tree(*base[:2]), budget) if copied else {}
    merged_tree = with_image_links(merged_tree, known, base[2], budget, {})
    for path in (it for it in merged_tree if not copied.isdisjoint(merged_tree[it].links)):
        missing = list[bytes]()
        parent_path = path
        while parent_path not in own and not is_root(parent_path):
            missing.insert(0, parent_path)
            parent_path = parent_path.rpartition(b"/")[0]
        for each in missing:
            parent_path, _, name = each.rpartition(b"/")
            own[each] = Directory(
                merged_tree[each].properties, own[parent_path].origin_of(name), {}
            )
        names = {
            name: file for name, file in merged_tree[path].files.items() if file.link in copied
        }
        own[path] = msgspec.structs.replace(own[path], files=own[path].files | names)
    return own


def _locate(top: int, placed: Iterable[Placed], on_part: Callable[[], None]) -> dict[bytes, bytes]:
    """Return the places of the chunks of the given synced files, by the digests of the chunks."""
    places = defaultdict[bytes, bytearray](bytearray)
    seen = set[tuple[bytes, int, int]]()
    for path, name, file in placed:
        if not file.pieces:
            continue
        on_part()
        opened = open_deep(top, join(path, name), os.O_RDONLY | os.O_NONBLOCK)
        try:
            for piece in file.pieces:
                if (key := (piece.chunk, piece.start, piece.size)) not in seen:
                    seen.add(key)
                    for start, offset, size in extents(opened, piece.offset, piece.size):
                        places[piece.chunk] += _PLACE.pack(piece.start + start, offset, size)
        finally:
            os.close(opened)
    return {chunk: bytes(each) for chunk, each in places.items()}


def _parts(index: bytes, manifest: list[bytes], places: dict[bytes, bytes]) -> list[bytes]:
    parsed_index = Index(index)
    names = (
        bytes.fromhex(parsed_index.name(it)) for it in range(len(manifest), parsed_index.count)
    )
    return [*manifest, *(places.get(each, b"") for each in names)]


# ── the receiver ──


def receive_files(
    fetcher: Fetcher,
    index: bytes,
    sources: Sequence[Source],
    stop: threading.Event,
    disk: Path,
    size_bytes: int,
    disks: Disks | None,
    owner: str,
) -> None:
    """Create a disk with the files of a blob. Its file is not synced. Blocking.

    Args:
        fetcher: Reads the chunks, and checks them.
        index: From `Fetcher.read_index`. It is untrusted, and so are the chunks.
        sources: Where the chunks are, the best first.
        stop: Ends the call when it is set.
        disk: The new disk, which must not exist. After an error it is incomplete.
        size_bytes: The new disk's size.
        disks: Creates the disk of a sandbox; None means that it is a volume.
        owner: Pays for the work.

    Raises:
        DataUnavailableError: No source has one of the chunks.
        OSError: The files are invalid, or cannot be written. ECANCELED: `stop` was set.
    """
    if not has_root():
        raise OSError(errno.ENOTSUP, "prism-agent needs root to create a disk")

    def fetch_some(blob: Blob, numbers: Sequence[int]) -> list[bytes]:
        _check_stop(stop)
        fetcher.read_chunks(blob, numbers, sources, (found := dict[int, bytes]()).__setitem__)
        return [found[it] for it in numbers]

    def fetch(numbers: Sequence[int]) -> Iterator[bytes]:
        blob = FilesBlob(disk, index, ())
        ahead = deque[Future[list[bytes]]]()
        for at in range(0, len(numbers), _CHUNKS_PER_REQUEST):
            ahead.append(lanes.submit(fetch_some, blob, numbers[at : at + _CHUNKS_PER_REQUEST]))
            yield from ahead.popleft().result() if len(ahead) > LANES else ()
        while ahead:
            yield from ahead.popleft().result()

    def create(data_bytes: int, file_count: int) -> int:
        if data_bytes > size_bytes:
            raise OSError(errno.EFBIG, "the source sends a disk that is larger than its limit")
        check_space(disk.parent, data_bytes + BLOCK_BYTES * file_count)
        (create_empty if disks is None else disks.create)(disk, size_bytes)
        loop_device.mark_new(disk)
        stack.callback(wait_until_released, disk)
        return Disks.mount(disk)

    with contextlib.ExitStack() as stack, ThreadPoolExecutor(LANES, "disk-chunks") as lanes:
        arriving = ArrivingDisk(fetch, create, partial(check_reserve, disk.parent))
        with contextlib.closing(arriving):
            JobRunner(owner).call(_receive, index, disks is None, arriving, stop)


class ArrivingDisk(Grant):
    """Gives a job the chunks of a disk that moves to this node, and the new disk for them."""

    def __init__(
        self,
        fetch: Callable[[Sequence[int]], Iterator[bytes]],
        create: Callable[[int, int], int],
        report: Callable[[int], None],
    ) -> None:
        self._fetch = fetch
        self._create = create
        self._report = report
        self._chunks: Iterator[bytes] = iter(())
        self._mount: int | None = None

    def close(self) -> None:
        """Release the new disk."""
        if self._mount is not None:
            os.close(self._mount)

    @request
    def fetch(self, numbers: list[Amount]) -> None:
        """Choose the chunks that `next_chunk` returns. The agent fetches some of them ahead."""
        self._chunks = self._fetch(numbers)

    @request
    def next_chunk(self) -> bytes:
        """Return the next chunk of `fetch`."""
        return next(self._chunks)

    @request
    def create(self, data_bytes: Amount, file_count: Amount) -> Descriptor:
        """Create the disk if the node has space for its files, and return its mount."""
        if self._mount is not None:
            raise ProtocolError("the disk exists already")
        self._mount = self._create(data_bytes, file_count)
        return NewDisk(self._mount).open()

    @request
    def add_symlink(self, path: bytes, name: bytes, target: bytes) -> None:
        """Call `NewDisk.add_symlink`."""
        if self._mount is None:
            raise ProtocolError("the disk does not exist yet")
        NewDisk(self._mount).add_symlink(path, name, target)

    @request
    def report(self, done_bytes: Amount) -> None:
        """Report how much was written. Raises an OSError if the node's disk is full."""
        self._report(done_bytes)


@job()
def _receive(index: bytes, is_volume: bool, disk: ArrivingDisk, stop: threading.Event) -> None:
    def fetch(numbers: Sequence[int]) -> Iterator[bytes]:
        disk.fetch([*numbers])
        return (disk.next_chunk() for _ in numbers)

    try:
        blob, tree = _read_tree(fetch, index, is_volume=is_volume)
    except ValueError as error:
        raise OSError(errno.EBADMSG, f"the source sends wrong data: {error}") from None
    files = {it.link or -id(it): it for each in tree.values() for it in each.files.values()}
    total_bytes = sum(piece.size for file in files.values() for piece in file.pieces)
    pin_to_process(cost_of_filling(tree))
    check_stop = partial(_check_stop, stop)
    done_bytes = 0
    with _top_of(disk.create(total_bytes, len(tree) + len(files))) as top:
        if is_volume:
            os.rmdir(LOST_AND_FOUND, dir_fd=top)
        with _explaining_full():
            placed = create_files(top, tree, disk.add_symlink, on_part=check_stop)
            for written_bytes in _write_data(top, placed, fetch, blob):
                check_stop()
                if (done_bytes := done_bytes + written_bytes) % _SYNC_BYTES < written_bytes:
                    sync_new_disk(top)
                if done_bytes % MIB <= written_bytes or done_bytes == total_bytes:
                    disk.report(done_bytes)
            set_properties(top, placed)
        sync_new_disk(top)


def _read_tree(
    fetch: Callable[[Sequence[int]], Iterable[bytes]], index: bytes, *, is_volume: bool
) -> tuple[Blob, Tree]:
    """Return a blob that has only its manifest, and the checked files."""
    check_allowance(len(index) + (parsed_index := Index(index)).content_bytes)
    parsed_index.check()
    if parsed_index.device_bytes:
        raise ValueError("it has the blocks of a disk, and not its files")
    if parsed_index.content_bytes > layer_format.MANIFEST_BYTES_MAX:
        raise ValueError("its manifest is too large")
    blob = FilesBlob(Path(), index, [*fetch(range(parsed_index.content_chunks))])
    changes = layer_format.read_manifest(blob, parsed_index.content_bytes)
    layer_format.check_chunks(changes, parsed_index)
    tree = apply({}, changes, is_user_settable)
    if is_volume:
        if any(is_root(path) != (path == UPPERS[0]) for path in tree):
            raise ValueError("a directory is not in the volume")
        tree = {
            VOLUME + path.removeprefix(UPPERS[0]): msgspec.structs.replace(each, origin=None)
            for path, each in tree.items()
        }
    return blob, tree


def _write_data(
    top: int, placed: Iterable[Placed], fetch: Callable[[list[int]], Iterable[bytes]], blob: Blob
) -> Iterator[int]:
    """Fetch each chunk once, and write it to all files that have it. Yield each write's size."""
    users = defaultdict[bytes, list[tuple[Placed, Piece]]](list)
    for each in placed:
        for piece in each.file.pieces:
            users[piece.chunk].append((each, piece))

    def digest(number: int) -> bytes:
        return bytes.fromhex(blob.index.name(number))

    numbers = [*{digest(it): it for it in range(blob.index.count) if digest(it) in users}.values()]
    for number, data in zip(numbers, fetch(numbers), strict=True):
        for each, piece in users[digest(number)]:
            with open(open_deep(top, join(each.path, each.name), os.O_WRONLY), "wb") as file:
                file.seek(piece.offset)
                file.write(data[piece.start : piece.start + piece.size])
            yield piece.size


@contextlib.contextmanager
def _explaining_full() -> Iterator[None]:
    """Reword ENOSPC, to say that the new disk is full and not the node's disk."""
    try:
        yield
    except OSError as error:
        if error.strerror != os.strerror(errno.ENOSPC):
            raise
        text = "the files do not fit into a new disk of the same size: remove some"
        raise OSError(errno.ENOSPC, text) from None


# ── both ──


@contextlib.contextmanager
def _top_of(mount: int) -> Iterator[int]:
    """Return a descriptor of the top directory of a mount, and close both after the block."""
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, mount)
        top = os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=mount)
        stack.callback(os.close, top)
        yield top


def _check_stop(stop: threading.Event) -> None:
    if stop.is_set():
        raise OSError(errno.ECANCELED, "it was cancelled")

"""The snapshot of a virtual machine: one blob with its disk and its memory (docs/adr/0160).

The device of the blob has the format of `disks/saved_machine.py`. Each block that is not all zeros
is a chunk. The header block and the blocks after the memory are stored in the blob's metadata
section, like layer metadata, so a node fetches them before the start. `memory.py` stores
the memory of other sandboxes in the same way. All functions block.
"""

import contextlib
import errno
import itertools
import os
import tempfile
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from prism_agent.data.chunks.blob import Blob, Index, blake3_digest
from prism_agent.data.chunks.fetcher import Fetcher
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.disks import saved_machine
from prism_agent.data.disks.block_map import BLOCK_BYTES, changed_blocks, map_of, prepare_map
from prism_agent.data.disks.disk import GUEST_HEADER, wait_until_released
from prism_agent.data.disks.disk_copy import check_reserve, check_space, share_blocks
from prism_agent.data.disks.freeze import recording_freeze
from prism_agent.data.disks.saved_machine import SavedMachine, blocks_with_data
from prism_agent.data.snapshots.saving import Saved
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_contract.errors import PrismError, SandboxGoneError
from prism_contract.limits import DISK_BYTES_MAX, MIB

_ZEROS: Final = bytes(BLOCK_BYTES)
#: How much of a saved machine a start may write before it yields to other starts.
_YIELD_AFTER_BYTES: Final = 64 * MIB
#: How much of a guest's memory is fetched before the guest reads it.
_PREFETCH_CHUNKS: Final = 1024
#: A larger request would delay on-demand reads.
_CHUNKS_PER_REQUEST: Final = 32


class SavedBlob(NamedTuple):
    """A stored machine, the size of its disk, and its header if it has memory."""

    saved: Saved
    disk_bytes: int
    machine: SavedMachine | None


def save_machine(
    chunks: ChunkStore,
    source: SourceDisk,
    earlier: Sequence[str],
    marker_directory: Path,
    hold: Callable[[str], None],
    check: Callable[[int], None],
    with_memory: bool,
) -> SavedBlob:
    """Store a machine. Only what it has changed since its start is read. Nothing is synced.

    Args:
        chunks: Stores the blob.
        source: The VM's disk. Its base blob must be fully downloaded.
        earlier: The complete blob of its last snapshot, or else `source.layers`.
        marker_directory: The directory for the markers of `recording_freeze`.
        hold: Pins the new blob.
        check: Called with the size of the new chunks so far. If it raises, the call ends.
        with_memory: Also save the memory, if the guest supports that or the disk contains it.
    """
    with contextlib.ExitStack() as stack:
        stack.callback(chunks.remove, directory := chunks.new_directory())
        draft = Draft(chunks, directory, source, earlier, check)
        guest = source.guest
        if with_memory and guest and guest.memory and not guest.memory.obstacle:
            return draft.finish(guest.memory.save_copy(draft, draft.check_stop), hold)
        file = stack.enter_context(source.path.open("rb", buffering=0)).fileno()
        with contextlib.ExitStack() as frozen:
            if guest is None:
                wait_until_released(source.path)
            else:
                frozen.enter_context(recording_freeze(marker_directory, source.path))
                frozen.enter_context(guest.freeze_disk())
            machine = saved_machine.read_header(file)
            draft.add_disk(machine.disk_bytes if machine else os.fstat(file).st_size, frozen.close)
        if machine is None or machine.is_used or guest is not None or not with_memory:
            return draft.finish(None, hold)
        draft.add_file(file, machine.memory_offset, machine.end)
        return draft.finish(machine, hold)


class Draft:
    """The `MachineCopy` that becomes a blob."""

    def __init__(
        self,
        chunks: ChunkStore,
        directory: str,
        source: SourceDisk,
        earlier: Sequence[str],
        check: Callable[[int], None],
    ) -> None:
        self._chunks = chunks
        self._directory = directory
        self._source = source
        self._earlier = tuple(earlier)
        self._check = check
        self._base = chunks.open(source.layers[0]) if source.layers else None
        #: For each chunk that need not be stored again: a blob that has it. Empty: this draft.
        self._blob_by_chunk: dict[str, str] = {}
        for blob_id in dict.fromkeys((*source.layers, *earlier)):
            index = chunks.open(blob_id).index
            self._blob_by_chunk.update(dict.fromkeys(map(index.name, range(index.count)), blob_id))
        #: The names of the chunks, by their positions.
        self._blocks: dict[int, str] = {}
        self._first_block_data = b""
        self._disk_bytes = self._new_bytes = 0

    def check_stop(self) -> None:
        """Raise a SandboxGoneError if the copy must end."""
        if self._source.stop.is_set():
            raise SandboxGoneError("the sandbox was stopped during the snapshot")

    def keep(self, start: int, end: int) -> None:
        """See `MachineCopy`."""
        if (base := self._base) is None:
            raise damaged()
        for offset, number, at, size in _parts(base, start, end):
            if at or size != BLOCK_BYTES or (start + offset) % BLOCK_BYTES:
                raise damaged()
            self._blocks[start + offset] = base.index.name(number)

    def put(self, position: int, data: bytes) -> None:
        """See `MachineCopy`."""
        self.check_stop()
        if (data := data.ljust(BLOCK_BYTES, b"\0")) == _ZEROS:
            self._blocks.pop(position, None)
            return
        name = self._blocks[position] = blake3_digest(data)
        if name not in self._blob_by_chunk:
            self._new_bytes += BLOCK_BYTES
            self._check(self._new_bytes)
            self._chunks.put(self._directory, name, data)
            self._blob_by_chunk[name] = ""

    def add_file(self, file: int, start: int, end: int, offset: int = 0) -> None:
        """See `MachineCopy`."""
        self._read(file, blocks_with_data(file, start, end), end, offset)

    def _read(self, file: int, positions: Iterable[int], end: int, offset: int = 0) -> None:
        for at in positions:
            self.put(offset + at, os.pread(file, min(BLOCK_BYTES, end - at), at))

    def add_disk(self, size_bytes: int, release: Callable[[], None]) -> None:
        """See `MachineCopy`."""
        path = self._source.path
        changed = dict[int, bool]()
        self._disk_bytes = size_bytes = max(size_bytes, len(GUEST_HEADER))
        with (
            path.open("rb", buffering=0) as disk,
            tempfile.TemporaryFile(dir=self._directory) as clone,
        ):
            if self._base is not None:
                with map_of(path).open("rb", buffering=0) as blocks:
                    changed.update(changed_blocks(blocks.fileno(), size_bytes))
            if is_cloned := share_blocks(disk.fileno(), clone.fileno()):
                release()
            file = (clone if is_cloned else disk).fileno()
            self._first_block_data = os.pread(file, min(BLOCK_BYTES, size_bytes), 0)[
                len(GUEST_HEADER) :
            ]
            if self._base is None:
                self.add_file(file, BLOCK_BYTES, size_bytes)
            else:
                self._read(
                    file, (at for at, is_data in changed.items() if at and is_data), size_bytes
                )
        if not is_cloned:
            release()
        if self._base is not None:
            changed_chunks = self._blocks
            self._blocks = {}
            self.keep(0, _round_up_to_block(min(size_bytes, _read_header(self._base)[0])))
            self._blocks = {
                at: it for at, it in self._blocks.items() if at not in changed
            } | changed_chunks

    def finish(self, machine: SavedMachine | None, hold: Callable[[str], None]) -> SavedBlob:
        """Store the blob, and pin it with `hold`."""
        # Do not copy the header from the file: QEMU can modify it.
        self.put(0, saved_machine.encode_header(machine) + self._first_block_data)
        end = _round_up_to_block(machine.end if machine else self._disk_bytes)
        index_data = _encode(self._blocks, machine.state_offset if machine else end, end)
        names = set(self._blocks.values())
        blob_id = blake3_digest(index_data)
        for name in names:
            self.check_stop()
            if source_blob := self._blob_by_chunk[name]:
                self._chunks.share_chunk(source_blob, self._directory, name)
        self._chunks.put_index(self._directory, index_data)
        hold(blob_id)
        self._chunks.keep(self._directory, blob_id)
        size_bytes = len(names) * BLOCK_BYTES + len(index_data)
        added = sum(self._blob_by_chunk[name] not in self._earlier for name in names)
        added_bytes = 0 if blob_id in self._earlier else added * BLOCK_BYTES + len(index_data)
        saved = Saved(((blob_id, size_bytes),), size_bytes, added_bytes, self._earlier, False)
        return SavedBlob(saved, self._disk_bytes, machine)


def _encode(blocks: dict[int, str], state_offset: int, device_bytes: int) -> bytes:
    content = sorted(at for at in blocks if 0 < at < state_offset)
    order = [*content, *sorted(blocks.keys() - {*content})]
    extents = array("Q")
    for position, start in sorted((at, n * BLOCK_BYTES) for n, at in enumerate(order)):
        if extents and (extents[-3] + extents[-1], extents[-2] + extents[-1]) == (position, start):
            extents[-1] += BLOCK_BYTES
        else:
            extents.extend((position, start, BLOCK_BYTES))
    ends = array("Q", range(BLOCK_BYTES, (len(order) + 1) * BLOCK_BYTES, BLOCK_BYTES))
    digests = bytes.fromhex("".join(blocks[at] for at in order))
    return Index.encode(ends, digests, len(content) * BLOCK_BYTES, device_bytes, extents.tobytes())


def fetch_memory(fetcher: Fetcher, blob_id: str) -> None:
    """Prefetch the start of a VM's memory. Otherwise the guest would fault on each block."""
    # The VM reports the error when it reads the chunk.
    with contextlib.suppress(PrismError, OSError):
        if (machine := _read_header(blob := fetcher.open(blob_id))[1]) is not None:
            parts = _parts(blob, machine.memory_offset, machine.state_offset)
            numbers = [number for _, number, _, _ in itertools.islice(parts, _PREFETCH_CHUNKS)]
            for start in range(0, len(numbers), _CHUNKS_PER_REQUEST):
                fetcher.fetch(blob, numbers[start : start + _CHUNKS_PER_REQUEST])


def make_disk(
    fetcher: Fetcher, blob_id: str, path: Path, size_bytes: int, on_part: Callable[[], None]
) -> None:
    """Create a VM disk backed by a blob, with its block map and its ticket (see `ticket_of`).

    Raises:
        OSError: They cannot be written, or the blob is not a machine that fits into the size.
        DataUnavailableError: No source has the blob's metadata chunks.
    """
    blob = fetcher.open_for_mount(blob_id)
    metadata = range(blob.index.content_chunks, blob.index.count)
    fetcher.fetch(blob, [it for it in metadata if blob.read(it) is None])  # damaged on this disk
    (disk_bytes, machine) = _read_header(blob)
    memory_bytes = machine.memory_bytes if machine else 0
    if not len(GUEST_HEADER) <= disk_bytes <= size_bytes or memory_bytes > DISK_BYTES_MAX:
        raise damaged()
    with _new_file(path) as file:
        os.pwrite(file, GUEST_HEADER + _first_block(blob)[len(GUEST_HEADER) :], 0)
        os.ftruncate(file, disk_bytes)
    with _new_file(map_of(path)) as file:
        prepare_map(file, disk_bytes)
    saved_machine.ticket_of(path).unlink(missing_ok=True)
    if machine is not None:
        _write_ticket(blob, machine, path, on_part)


def make_ticket(
    fetcher: Fetcher, blob_id: str, disk: Path, on_part: Callable[[], None], *, with_pages: bool
) -> None:
    """Create the ticket for a blob with an empty disk, and its `pages_of`. Like `make_disk`."""
    blob = fetcher.open_for_mount(blob_id)
    machine = _read_header(blob)[1]
    if machine is None or machine.end > DISK_BYTES_MAX:
        raise damaged()
    _write_ticket(blob, machine, disk, on_part)
    if not with_pages:
        return
    check_space(disk.parent, machine.memory_bytes)
    for start in range(0, blob.index.content_chunks, _CHUNKS_PER_REQUEST):
        numbers = range(start, min(start + _CHUNKS_PER_REQUEST, blob.index.content_chunks))
        if start * BLOCK_BYTES > _YIELD_AFTER_BYTES or not all(map(blob.has, numbers)):
            on_part()
            fetcher.fetch(blob, numbers)
    with _new_file(saved_machine.pages_of(disk)) as file:
        os.ftruncate(file, machine.memory_bytes)
        part = machine.memory_offset, machine.state_offset
        _copy_out(blob, part, file, 0, partial(_yield, disk, on_part))


def _write_ticket(
    blob: Blob, machine: SavedMachine, disk: Path, on_part: Callable[[], None]
) -> None:
    with _new_file(saved_machine.ticket_of(disk)) as file:
        memory = _parts(blob, machine.memory_offset, machine.state_offset)
        saved_machine.write_ticket(file, machine, (at for at, *_ in memory))
        part = machine.state_offset, machine.end
        _copy_out(blob, part, file, machine.state_offset, partial(_yield, disk, on_part))


def _yield(disk: Path, on_part: Callable[[], None]) -> None:
    on_part()
    check_reserve(disk.parent)


def _copy_out(
    blob: Blob, part: tuple[int, int], file: int, offset: int, on_part: Callable[[], None]
) -> None:
    """Write a range of a blob to a file. `on_part` is called repeatedly if the range is large."""
    for done, (at, number, start, size) in enumerate(_parts(blob, *part)):
        if done * BLOCK_BYTES > _YIELD_AFTER_BYTES:
            on_part()
        data = memoryview(_chunk(blob, number))[start : start + size]
        if os.pwrite(file, data, offset + at) != size:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _read_header(blob: Blob) -> tuple[int, SavedMachine | None]:
    """Return the size of the disk in a blob, and its saved machine."""
    device_bytes = blob.index.device_bytes
    machine = saved_machine.decode_header(_first_block(blob)[: len(GUEST_HEADER)], device_bytes)
    if machine is None:
        return device_bytes, None
    return machine.disk_bytes, None if machine.is_used else machine


def _first_block(blob: Blob) -> bytes:
    for at, number, start, size in _parts(blob, 0, BLOCK_BYTES):
        if (at, start, size) == (0, 0, BLOCK_BYTES):
            return _chunk(blob, number)
    raise damaged()


def _parts(blob: Blob, start: int, end: int) -> Iterator[tuple[int, int, int, int]]:
    """Yield the parts from `Index.on_device`, with checks for an untrusted index."""
    try:
        for count, part in enumerate(blob.index.on_device(start, end - start)):
            if count >= blob.index.count:  # its extents repeat chunks
                raise damaged()
            yield part
    except IndexError:
        raise damaged() from None


def _chunk(blob: Blob, number: int) -> bytes:
    if (data := blob.read(number)) is None:
        raise damaged()
    return data


@contextlib.contextmanager
def _new_file(path: Path) -> Iterator[int]:
    path.unlink(missing_ok=True)
    with path.open("xb", buffering=0) as file:
        os.fchmod(file.fileno(), 0o600)
        yield file.fileno()


def _round_up_to_block(size_bytes: int) -> int:
    return -(-size_bytes // BLOCK_BYTES) * BLOCK_BYTES


def damaged() -> OSError:
    """Return the error for a blob that is no saved machine."""
    return OSError(errno.EIO, "the snapshot of the machine is damaged")

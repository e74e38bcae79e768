"""Converts a disk file to a blob, and a blob to a disk file.

A chunk is a part of the disk at a multiple of `CHUNK_BYTES`. Parts that are all zeros have no
chunk.

The chunks stay in the file, and do not enter the store: a node never has this data twice.
"""

import contextlib
import errno
import os
import threading
from array import array
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from prism_agent.data.chunks.blob import CHUNK_BYTES, Blob, Index, blake3_digest
from prism_agent.data.chunks.fetcher import Fetcher, Source

#: Concurrent requests for one disk.
LANES: Final = 4
#: All lanes together have 32 MiB in flight, which saturates a link of 2 Gbit/s between regions that
#: are 100 ms apart.
_CHUNKS_PER_REQUEST: Final = 32
#: Threads that compute an index. Each reads more than 1 GB a second.
_INDEX_THREADS: Final = 2
#: Data is searched for zeros in blocks of this size.
_BLOCK_BYTES: Final = 4096
#: Such a block is not written, so it stays a hole.
_ZERO_BLOCK: Final = bytes(_BLOCK_BYTES)
#: Finds a chunk without data in one comparison.
_ZERO_CHUNK: Final = bytes(CHUNK_BYTES)


class DiskBlob(Blob):
    """A blob whose chunks are in the file of a disk. Methods block, and can run in any thread.

    Args:
        disk: The file. It must not change while the blob is used.
        index: The `index.data` of a result of `index_disk` or `receive_disk`.

    Raises:
        ValueError: The index is not that of a disk.
    """

    def __init__(self, disk: Path, index: bytes) -> None:
        self.path = str(disk)
        self.id = blake3_digest(index)
        self.index = Index(index)
        self.index.check()
        #: The position of each chunk on the disk.
        self.offsets = array("Q")
        with contextlib.suppress(IndexError):
            for offset, number, start, size in self.index.on_device(0, self.index.device_bytes):
                is_next = number == len(self.offsets) and (not number or offset > self.offsets[-1])
                if not is_next or start or size != self.index.size(number) or offset % CHUNK_BYTES:
                    raise ValueError("the index is not that of a disk")
                self.offsets.append(offset)
        if len(self.offsets) != self.index.count:
            raise ValueError("the index is not that of a disk")

    def first_reads(self) -> list[int]:
        """Return an empty list: a disk is always fetched completely, so nothing is prefetched."""
        return []

    def read(self, number: int) -> bytes:
        """Return a chunk. Raises an OSError if the disk was removed."""
        with open(self.path, "rb", buffering=0) as file:
            return os.pread(file.fileno(), self.index.size(number), self.offsets[number])


def index_disk(disk: Path, stop: threading.Event) -> DiskBlob:
    """Read a disk that does not change, and return it as a blob. Blocking.

    Raises:
        OSError: It cannot be read. ECANCELED: `stop` was set.
    """
    ends = array("Q")
    digests = bytearray()
    extents = array("Q")
    with disk.open("rb", buffering=0) as file:
        size_bytes = os.fstat(file.fileno()).st_size
        offsets = array("Q", _parts_with_data(file.fileno()))
        names = bytearray(32 * len(offsets))

        def digest(numbers: range) -> None:
            for number in numbers:
                data = os.pread(file.fileno(), CHUNK_BYTES, offsets[number])
                if data != _ZERO_CHUNK[: len(data)]:
                    names[32 * number : 32 * (number + 1)] = bytes.fromhex(blake3_digest(data))

        in_steps(len(offsets), digest, _INDEX_THREADS, stop)
    end = 0
    for number, offset in enumerate(offsets):
        if any(name := names[32 * number : 32 * (number + 1)]):
            size = min(CHUNK_BYTES, size_bytes - offset)
            if extents and extents[-3] + extents[-1] == offset:
                extents[-1] += size
            else:
                extents.extend((offset, end, size))
            ends.append(end := end + size)
            digests += name
    return DiskBlob(disk, Index.encode(ends, bytes(digests), end, size_bytes, extents.tobytes()))


def receive_disk(
    fetcher: Fetcher,
    blob: DiskBlob,
    sources: Sequence[Source],
    stop: threading.Event,
    on_progress: Callable[[int], None] = lambda _: None,
) -> None:
    """Create the file of a blob. It is not synced, and after an error it is incomplete. Blocking.

    Args:
        fetcher: Reads the chunks, and checks them.
        blob: The new file, which must not exist, with an index from `Fetcher.read_index`.
        sources: Where the chunks are, the best first.
        stop: Ends the transfer when it is set.
        on_progress: Called in any thread with the size of the chunks that were written so far.
            If it raises, the transfer ends.

    Raises:
        DataUnavailableError: No source has one of the chunks.
        OSError: The file cannot be written. ECANCELED: `stop` was set.
    """
    lock = threading.Lock()
    done_bytes = 0
    with open(blob.path, "xb", buffering=0) as file:
        os.fchmod(file.fileno(), 0o600)
        os.ftruncate(file.fileno(), blob.index.device_bytes)

        def write(number: int, data: bytes) -> None:
            _write_sparse(file.fileno(), blob.offsets[number], data)

        def receive(numbers: range) -> None:
            nonlocal done_bytes
            fetcher.read_chunks(blob, numbers, sources, write)
            # Start the writeback now, so that the final sync is fast.
            start = blob.offsets[numbers[0]]
            size = blob.offsets[numbers[-1]] + CHUNK_BYTES - start
            os.posix_fadvise(file.fileno(), start, size, os.POSIX_FADV_DONTNEED)
            with lock:
                done_bytes += sum(map(blob.index.size, numbers))
                on_progress(done_bytes)

        in_steps(blob.index.count, receive, LANES, stop)


def in_steps(
    count: int, work: Callable[[range], None], threads: int, stop: threading.Event
) -> None:
    """Call `work` in several threads on batches of `range(count)`. Stop at the first error."""
    starts = iter(range(0, count, _CHUNKS_PER_REQUEST))
    failed = threading.Event()

    def run() -> None:
        try:
            while not failed.is_set() and (start := next(starts, None)) is not None:
                if stop.is_set():
                    raise OSError(errno.ECANCELED, "it was cancelled")
                work(range(start, min(start + _CHUNKS_PER_REQUEST, count)))
        except BaseException:
            failed.set()
            raise

    with ThreadPoolExecutor(threads, "disk-chunks") as pool:
        for each in [pool.submit(run) for _ in range(threads)]:
            each.result()


def _parts_with_data(file: int) -> Iterator[int]:
    """Yield the position of each part of a file that is not only a hole."""
    offset = 0
    while True:
        try:
            offset = os.lseek(file, offset, os.SEEK_DATA) // CHUNK_BYTES * CHUNK_BYTES
        except OSError as error:
            if error.errno == errno.ENXIO:  # only a hole follows
                return
            raise
        yield offset
        offset += CHUNK_BYTES


def _write_sparse(file: int, offset: int, data: bytes) -> None:
    """Write a chunk into a hole. Blocks that contain only zeros are skipped."""
    view = memoryview(data)
    start = 0
    blocks = range(0, len(data), _BLOCK_BYTES)
    for end in (*(each for each in blocks if data.startswith(_ZERO_BLOCK, each)), len(data)):
        while start < end:
            start += os.pwrite(file, view[start:end], offset + start)
        start = end + _BLOCK_BYTES

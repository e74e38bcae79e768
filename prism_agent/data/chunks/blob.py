"""A blob on this node: its index, and the chunks that are stored locally."""

import bisect
import contextlib
import errno
import mmap
import operator
import os
import struct
import time
from array import array
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from blake3 import blake3

from prism_agent.data.chunks.files import NOT_REGULAR, open_regular, read_regular, replace_anything
from prism_contract.numerals import parse_integer

#: Maximum size of a chunk. Smaller chunks need more files and requests, and larger chunks transfer
#: more data that nobody reads.
CHUNK_BYTES: Final = 256 * 1024
#: Maximum size of an index: enough for a layer with two million files and 250 GiB.
INDEX_BYTES_MAX: Final = 128 * 1024 * 1024
#: The file in a blob's directory that lists its chunks. All files not named here are chunks.
INDEX: Final = "index"
#: The file that lists the chunks to prefetch.
FIRST_READS: Final = "first-reads"
#: The file with the reason for the last failed read. Its mtime is the time of that read.
FAILURE: Final = "failure"
#: The suffix of a chunk's file that has failed verification. The file stays until the chunk is
#: repaired, because it may be the only copy, and the fault may be temporary.
DAMAGED: Final = ".damaged"
#: Maximum number of chunks listed in the file `FIRST_READS`.
FIRST_READS_MAX: Final = 1024

#: A larger index is copied to a mapped file, so that the kernel can reclaim its memory. A mapping
#: keeps the file open.
_MMAP_THRESHOLD_BYTES: Final = 256 * 1024
_MAGIC: Final = b"prism-b1"
#: The magic, `content_bytes`, `device_bytes`, and the numbers of chunks and of extents.
_HEADER: Final = struct.Struct("<8sQQII")
#: Size of the digest of each chunk in the index.
_DIGEST_BYTES: Final = 32
#: Maximum number of extents in a chunk-sized range of the device.
_EXTENTS_MAX: Final = 4096
#: The errors for a bad sector, and for wrong checksums of the file system.
_DISK_ERRORS: Final = (errno.EIO, errno.EBADMSG, errno.EUCLEAN)
#: A chunk that was written or verified since the last boot gets `VERIFIED_MTIME` as its mtime.
#: Other chunks may have lost data in a power failure. The value comes from the boot ID, because the
#: clock can be wrong after a power failure.
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
#: Derived from the boot ID: never 0, and at most 2^30.
VERIFIED_MTIME: Final = parse_integer(_BOOT_ID[:8], base=16) // 4 + 1


def blake3_digest(data: bytes | memoryview) -> str:
    """Return the BLAKE3 digest: the name of a chunk or, for an index, the id of its blob."""
    return blake3(data).hexdigest()


class Index:
    """The list of a blob's chunks.

    The chunks are one stream of bytes. It begins with the content, such as the archive of a layer.
    A blob can also be read as a device with a file system. *Extents* say which parts of the stream
    are where on the device; the rest of the device is zeros.

    Args:
        data: A result of `encode`.

    Raises:
        ValueError: The data is not a valid index.
    """

    def __init__(self, data: bytes | memoryview) -> None:
        view = memoryview(data)
        if len(view) < _HEADER.size:
            raise ValueError("the index is too short")
        magic, content_bytes, device_bytes, count, extents = _HEADER.unpack_from(view)
        digests_at = _HEADER.size + 8 * count
        extents_at = digests_at + _DIGEST_BYTES * count
        if magic != _MAGIC or len(view) != extents_at + 24 * extents:
            raise ValueError("the index has an unknown format")
        self.data = data
        self.count: int = count
        self.extents: int = extents
        self.content_bytes: int = content_bytes
        self.device_bytes: int = device_bytes
        self._ends = view[_HEADER.size : digests_at].cast("Q")
        self._digests = view[digests_at:extents_at]
        numbers = view[extents_at:].cast("Q")
        self._device_offsets = numbers[::3]
        self._stream_offsets = numbers[1::3]
        self._sizes = numbers[2::3]

    @staticmethod
    def encode(
        ends: "array[int]", digests: bytes, content_bytes: int, device_bytes: int, extents: bytes
    ) -> bytes:
        """Return an index.

        Args:
            ends: For each chunk, the position in the stream after it.
            digests: The digests of the chunks, one after the other.
            content_bytes: Size of the content. A chunk ends there.
            device_bytes: Size of the device.
            extents: Three 64-bit numbers for each extent: its position on the device, its position
                in the stream, and its size. They are sorted by device position.
        """
        header = _HEADER.pack(_MAGIC, content_bytes, device_bytes, len(ends), len(extents) // 24)
        return b"".join((header, ends.tobytes(), digests, extents))

    def check(self) -> None:
        """Raise a ValueError if a chunk has a wrong size, or the extents are not in order."""
        # A chunk listed with two sizes would count as damaged, and be fetched again forever.
        sizes: dict[str, int] = {}
        for number in range(self.count):
            size = self.size(number)
            if not 0 < size <= CHUNK_BYTES or sizes.setdefault(self.name(number), size) != size:
                raise ValueError("the index has chunks of a wrong size")
        if self.content_bytes > self.size_bytes:
            raise ValueError("the index has too few chunks")
        # Limit the extents per read, so that one read cannot delay all other reads.
        ends = [*map(operator.add, self._device_offsets, self._sizes)]
        if any(map(operator.gt, ends, self._device_offsets[1:])) or 0 in self._sizes:
            raise ValueError("the index has extents that overlap, or are empty")
        if max(Counter(end // CHUNK_BYTES for end in ends).values(), default=0) > _EXTENTS_MAX:
            raise ValueError("the index has too many extents")

    @property
    def size_bytes(self) -> int:
        """Size of all chunks."""
        return self._ends[-1] if self.count else 0

    @property
    def stored_bytes(self) -> int:
        """Size of all chunks and of the index."""
        return self.size_bytes + len(self.data)

    def disk_bytes(self) -> int:
        """Return `stored_bytes` with duplicate chunks counted once, as they are on the disk."""
        sizes = {(self.name(number), self.size(number)) for number in range(self.count)}
        return sum(size for _, size in sizes) + len(self.data)

    @property
    def content_chunks(self) -> int:
        """Number of chunks that hold content. The remaining chunks hold file system metadata."""
        return bisect.bisect_right(self._ends, self.content_bytes)

    def name(self, number: int) -> str:
        """Return the digest of a chunk in hexadecimal digits."""
        return self._digests[_DIGEST_BYTES * number : _DIGEST_BYTES * (number + 1)].hex()

    def size(self, number: int) -> int:
        """Return the size of a chunk in bytes."""
        return self._ends[number] - (self._ends[number - 1] if number else 0)

    def in_stream(self, start: int, size: int) -> Iterator[tuple[int, int, int]]:
        """Yield (chunk number, offset in chunk, size) for a byte range of the stream.

        Raises:
            IndexError: The range extends past the end of the stream.
        """
        number = bisect.bisect_right(self._ends, start)
        end = start + size
        while start < end:
            offset = start - (self._ends[number - 1] if number else 0)
            part_bytes = min(end, self._ends[number]) - start
            yield number, offset, part_bytes
            number += 1
            start += part_bytes

    def on_device(self, start: int, size: int) -> Iterator[tuple[int, int, int, int]]:
        """Yield (offset in range, chunk number, offset in chunk, size) for a device range."""
        end = start + size
        first = max(0, bisect.bisect_right(self._device_offsets, start) - 1)
        for extent in range(first, len(self._sizes)):
            begin = self._device_offsets[extent]
            if begin >= end:
                return
            position = max(begin, start)
            stop = min(begin + self._sizes[extent], end)
            in_stream = self._stream_offsets[extent] + position - begin
            for number, offset, part_bytes in self.in_stream(in_stream, stop - position):
                yield position - start, number, offset, part_bytes
                position += part_bytes


class Blob:
    """The directory of a blob. Methods block, and can run in any thread.

    Args:
        path: The directory. Its name is the id of the blob.

    Raises:
        ValueError: The index is damaged, or is on a bad sector.
        OSError: The index cannot be read for another reason.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self.id = os.path.basename(path)
        try:
            data = _copy_index(path)
        except OSError as error:
            if error.errno not in _DISK_ERRORS:
                raise
            raise ValueError("the index is damaged") from error
        if blake3_digest(data) != self.id:
            raise ValueError("the index is damaged")
        self.index = Index(data)

    def has(self, number: int) -> bool:
        """Return whether a chunk is stored locally."""
        return os.access(f"{self.path}/{self.index.name(number)}", os.F_OK)

    def missing(self) -> list[int]:
        """Return the numbers of the missing chunks. Duplicate chunks are listed once."""
        names = set(os.listdir(self.path))
        missing = []
        for number in range(self.index.count):
            if (name := self.index.name(number)) not in names:
                names.add(name)
                missing.append(number)
        return missing

    def remove_damaged(self) -> None:
        """Remove the chunks that a power failure has damaged, so that they count as missing."""
        for number in range(self.index.count):
            with contextlib.suppress(FileNotFoundError):
                path = f"{self.path}/{self.index.name(number)}"
                if os.stat(path).st_mtime != VERIFIED_MTIME and read_chunk(path):
                    mark_verified(path)

    def read(self, number: int) -> bytes | None:
        """Return a chunk; None if it is not here, or is damaged."""
        return read_chunk(f"{self.path}/{self.index.name(number)}")

    def first_reads(self) -> list[int]:
        """Return the chunks that the first users of the blob read, in order, for prefetching."""
        numbers = array("I")
        with contextlib.suppress(OSError):
            data = read_regular(f"{self.path}/{FIRST_READS}", numbers.itemsize * FIRST_READS_MAX)
            numbers.frombytes(data[: len(data) - len(data) % numbers.itemsize])
        return [number for number in numbers if number < self.index.count]


def _copy_index(directory: str) -> bytes | memoryview:
    """Return a private copy of a blob's index: a data worker can change each file of the store."""
    with open(f"{directory}/{INDEX}", "rb", opener=open_regular) as file:
        if (size := os.fstat(file.fileno()).st_size) > INDEX_BYTES_MAX:
            raise ValueError("the index is too large")
        if size > _MMAP_THRESHOLD_BYTES:
            with (
                contextlib.suppress(OSError),  # blobs must stay readable on a full disk
                open(os.open(directory, os.O_TMPFILE | os.O_RDWR, 0o600), "wb") as copy,
            ):
                for offset in range(0, size, CHUNK_BYTES):
                    copy.write(os.pread(file.fileno(), CHUNK_BYTES, offset))
                copy.flush()
                return memoryview(mmap.mmap(copy.fileno(), size)).toreadonly()
        return file.read(size)


def record_read_failure(directory: str, reason: str) -> None:
    """Record in a blob's directory why a read fails. Call this before failing the read."""
    with (
        contextlib.suppress(OSError),
        open(f"{directory}/{FAILURE}", "wb", buffering=0, opener=open_regular) as file,
    ):
        with contextlib.suppress(OSError):  # if the disk is full, updating the mtime is enough
            file.write(reason.encode())
        # Set the mtime explicitly: the kernel's file timestamps can lag by some milliseconds.
        os.utime(file.fileno(), ns=(time.time_ns(),) * 2)


def read_failure(directory: str) -> tuple[float, str]:
    """Return the wall clock time and the reason of the last failed read; time 0 if none failed."""
    try:
        with open(f"{directory}/{FAILURE}", "rb", buffering=0, opener=open_regular) as file:
            return os.fstat(file.fileno()).st_mtime, file.read(4096).decode(errors="replace")
    except OSError:
        return 0.0, ""


def mark_verified(path: str) -> None:
    """Let `Blob.remove_damaged` skip a chunk's file until the next boot."""
    os.utime(path, (VERIFIED_MTIME, VERIFIED_MTIME))


def read_chunk(path: str, *, from_disk: bool = False) -> bytes | None:
    """Return the verified data of a chunk's file; None if there is none, or it is damaged.

    A damaged file gets the suffix `DAMAGED`, so the chunk counts as missing. With `from_disk`, the
    data does not come from the page cache, and does not stay there.

    Raises:
        OSError: It cannot be read for another reason, such as too many open files.
    """
    try:
        with open(path, "rb", buffering=0, opener=open_regular) as file:
            if from_disk:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            data = file.read(CHUNK_BYTES + 1)
            if from_disk:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        if blake3_digest(data) == os.path.basename(path):
            return data
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        if error.errno not in (*_DISK_ERRORS, NOT_REGULAR):
            raise
    with contextlib.suppress(FileNotFoundError):
        try:
            replace_anything(path, path + DAMAGED)
        except PermissionError:  # the chunk server may not remove what is in the way
            os.rename(path, f"{os.path.dirname(path)}/{os.urandom(32).hex()}{DAMAGED}")
    return None

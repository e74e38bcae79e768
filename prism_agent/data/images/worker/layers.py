"""The tasks of the worker that read a layer, while it arrives. The layer can be compressed."""

import bz2
import io
import itertools
import lzma
import struct
from array import array
from collections import deque
from collections.abc import Iterator
from typing import IO, Any, Final

import msgspec
import zstandard
from isal import igzip, isal_zlib

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.images.worker import erofs
from prism_agent.data.images.worker.protocol import FRAME, ListedFile, UnreadableError
from prism_agent.data.images.worker.tree import HOLE_BYTES, LayerError, Node, Tree
from prism_contract.limits import OWN_CHUNKS_BYTES
from prism_formats.archive.compressed import XzFile
from prism_formats.archive.entry import BLOCK, Entry
from prism_formats.archive.reader import EXTENTS_MAX, ArchiveError, ArchiveReader

#: Small enough for the cache of a processor.
_PART_BYTES: Final = 256 * 1024
#: Smaller files are not searched for zeros: overlayfs copies this much at once, with its holes.
_SEARCHED_BYTES_MIN: Final = 1024 * 1024
_ZEROS: Final = bytes(HOLE_BYTES)
#: This much of a layer is read to recognize its compression.
_MAGIC_BYTES: Final = 6
#: The first bytes of a zstd frame with data.
_ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"
#: A skippable zstd frame has these bytes after its first one.
_ZSTD_SKIPPABLE_MAGIC: Final = b"\x2a\x4d\x18"
_DAMAGED: Final[Any] = (
    ArchiveError, LayerError, OSError, EOFError, ValueError, isal_zlib.error, lzma.LZMAError,
    zstandard.ZstdError,
)  # fmt: skip


class _PrefixedStream(io.RawIOBase):
    """A stream whose first bytes were read already."""

    def __init__(self, start: bytes, rest: Any) -> None:
        self._start = start
        self._rest = rest

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._start:
            return int(self._rest.readinto1(buffer))
        size = min(len(buffer), len(self._start))
        buffer[:size] = self._start[:size]
        self._start = self._start[size:]
        return size


class _WholeZstdFrames:
    """Passes on a zstd file (RFC 8878), and raises an EOFError if it ends inside of a frame.

    The reader of `zstandard` would treat that as the end of the content.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._parts = self._read_frames()

    def read(self, _size: int) -> bytes:
        return next(self._parts, b"")

    def _take(self, size: int) -> bytes:
        if len(data := self._file.read(size)) < size:
            raise EOFError("it ends too early")
        return data

    def _read_frames(self) -> Iterator[bytes]:
        while start := self._file.read(1):
            start += self._take(4)
            if start[1:4] == _ZSTD_SKIPPABLE_MAGIC:
                yield (header := start + self._take(3))
                for left in range(int.from_bytes(header[4:], "little"), 0, -_PART_BYTES):
                    yield self._take(min(left, _PART_BYTES))
                continue
            yield (header := start + self._take(zstandard.frame_header_size(start) - len(start)))
            is_last = False
            while not is_last:
                fields = int.from_bytes(block := self._take(3), "little")
                is_last = bool(fields & 1)
                is_repeated_byte = fields >> 1 & 3 == 1
                yield block + self._take(1 if is_repeated_byte else fields >> 3)
            if zstandard.get_frame_parameters(header).has_checksum:
                yield self._take(4)


def _open_zstd(file: IO[bytes]) -> Any:
    source: Any = _WholeZstdFrames(file)
    return zstandard.ZstdDecompressor().stream_reader(source, read_across_frames=True)


def _decompressor(start: bytes) -> Any:
    """Return the decompressor for a file that begins with `start`; None if not compressed."""
    if start.startswith(b"\x1f\x8b"):
        return igzip.open
    if start.startswith(_ZSTD_MAGIC) or start[1:4] == _ZSTD_SKIPPABLE_MAGIC:
        return _open_zstd
    if start.startswith(b"BZh") and start[4:] == b"1A":
        return bz2.BZ2File
    return XzFile if start == b"\xfd7zXZ\0" else None


def decompress(file: IO[bytes]) -> Iterator[bytes]:
    """Yield the content of a file, which can be compressed with gzip, zstd, bzip2 or xz.

    Raises:
        UnreadableError: It is damaged, or needs too much memory.
    """
    start = file.read(_MAGIC_BYTES)
    source: Any = io.BufferedReader(_PrefixedStream(start, file))
    if open_packed := _decompressor(start):
        source = open_packed(source)
    try:
        while data := source.read(_PART_BYTES):
            yield data
    except _DAMAGED as error:
        raise UnreadableError(str(error)) from None


class _HoleFinder:
    """Turns the long runs of zeros in a file into holes. Docker and commits store holes as zeros.

    The result does not depend on how the data is split into writes.
    """

    def __init__(self, file: Node) -> None:
        self._extents = file.extents = array("q")
        file.has_zeros = True
        self._size = file.size
        #: How much has arrived, and where the last extent ends.
        self._offset = self._end = 0

    def write(self, data: memoryview) -> None:
        while data:
            start = self._offset - self._offset % HOLE_BYTES
            end = min(start + HOLE_BYTES, self._size)
            part = data[: end - self._offset]
            data = data[end - self._offset :]
            self._offset += len(part)
            if _ZEROS.startswith(part):
                continue
            if not self._extents or (start > self._end and len(self._extents) < 2 * EXTENTS_MAX):
                self._extents.extend((start, 0))
            self._extents[-1] = end - self._extents[-2]
            self._end = end


class _Layer:
    """Reads the archive of a layer, and decides where its chunks end."""

    def __init__(self) -> None:
        self.tree = Tree()
        self.size_bytes = 0
        #: Positions at which a chunk must end, in order.
        self.cuts = deque[int]()
        self._reader = ArchiveReader(self)
        #: The end of the last entry's data.
        self._end = 0
        self._holes: _HoleFinder | None = None

    def read(self, file: IO[bytes]) -> Iterator[bytes]:
        """Yield the archive, each part after its entries were added to the tree."""
        start = b""
        try:
            for data in decompress(file):
                start += data[: _MAGIC_BYTES - len(start)]
                self.size_bytes += len(data)
                self._reader.feed(data)
                yield data
        except _DAMAGED as error:
            raise UnreadableError(str(error)) from None
        # Nodes read the stored archive again, to check or unpack it, and must get the same files.
        if _decompressor(start):
            raise UnreadableError("the name of its first file looks like compressed data")
        # Some programs leave out the blocks that end an archive, and even the last zeros.
        last_block = range(self._end, self._end + -self._end % BLOCK + 1)
        if not self._reader.is_complete and self.size_bytes not in last_block:
            raise UnreadableError("it ends too early")

    def begin(self, entry: Entry) -> None:
        position = self._reader.position
        size = entry.data_bytes
        file = self.tree.add(entry, position)
        if file and size >= _SEARCHED_BYTES_MIN and file.size == size:
            self._holes = _HoleFinder(file)
        self._end = position + size
        if size >= OWN_CHUNKS_BYTES:
            self.cuts += (position, self._end)

    def write(self, data: memoryview) -> None:
        if self._holes:
            self._holes.write(data)

    def end(self) -> None:
        self._holes = None


def index_layer(file: IO[bytes]) -> Iterator[bytes | memoryview]:
    """Yield three lists of frames, each with an empty frame at its end.

    They are the chunks of the archive; the chunks of the file system's metadata; and the size of
    the device (64 bits) with the extents.

    Raises:
        UnreadableError: It is not a valid layer.
    """
    layer = _Layer()
    start = 0
    pending_parts = list[memoryview]()
    for data in layer.read(file):
        rest = memoryview(data)
        while True:
            while layer.cuts and layer.cuts[0] <= start:
                layer.cuts.popleft()
            end = min(start + CHUNK_BYTES, layer.cuts[0]) if layer.cuts else start + CHUNK_BYTES
            if end > layer.size_bytes:
                break
            taken = len(rest) - (layer.size_bytes - end)
            yield FRAME.pack(end - start)
            yield from (*pending_parts, rest[:taken])
            start = end
            pending_parts = []
            rest = rest[taken:]
        pending_parts.append(rest)
    yield from _frames(b"".join(pending_parts))
    try:
        built = erofs.build(layer.tree, layer.size_bytes)
    except LayerError as error:
        raise UnreadableError(str(error)) from None
    yield from _frames(built.metadata)
    yield from _frames(struct.pack("<Q", built.device_bytes) + built.extents)


def list_layer(file: IO[bytes]) -> Iterator[bytes]:
    """Yield a frame with a `ListedFile` for the root and each name in a layer, then an empty one.

    Raises:
        UnreadableError: It is not a valid layer.
    """
    layer = _Layer()
    deque(layer.read(file), 0)
    numbers = {layer.tree.root: 0}
    names = itertools.chain([(layer.tree.root, b"", layer.tree.root)], layer.tree.walk())
    for number, (directory, name, node) in enumerate(names):
        listed = ListedFile(
            directory=numbers[directory],
            name=name,
            first=numbers.setdefault(node, number),
            mode=node.mode,
            uid=node.uid,
            gid=node.gid,
            modified_ns=node.modified_ns,
            size=node.size,
            target=node.target,
            device=node.device,
            attributes=node.attributes or {},
            data=list(node.data()),
        )
        data = msgspec.msgpack.encode(listed)
        yield FRAME.pack(len(data)) + data
    yield FRAME.pack(0)


def _frames(data: bytes | bytearray) -> Iterator[bytes | memoryview]:
    for start in range(0, len(data), CHUNK_BYTES):
        part = memoryview(data)[start : start + CHUNK_BYTES]
        yield from (FRAME.pack(len(part)), part)
    yield FRAME.pack(0)

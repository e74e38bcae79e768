"""The layout of one snapshot or image in the object store, and how a node reads it.

    FOLDER/0, FOLDER/1, …   packs: chunks as frames of zstd, one after the other
    FOLDER/BLOB             for each blob: its index, and the place of each chunk
    FOLDER/record.json      describes the snapshot or image; written last

A chunk can be in a pack of an earlier folder. No object is ever changed. The leader chooses the
names of the folders, and says when one is removed.

One shared object for each chunk would cost a request for each 256 KiB, and a late removal could hit
a chunk that a new copy needs. Agents call the store themselves, so that no data passes the leader.
"""

import re
import struct
import time
from collections.abc import Generator, Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from prism_agent.data.chunks.blob import CHUNK_BYTES, INDEX_BYTES_MAX, Blob
from prism_agent.data.chunks.fetcher import SourceError
from prism_agent.data.chunks.neighbours import decompress
from prism_agent.data.object_store.bucket import Bucket, ObjectStoreError
from prism_contract.data_format import DATA_FORMAT, format_problem
from prism_contract.limits import MIB

#: The name of a folder.
FOLDER: Final = re.compile("[a-z0-9-]{16,64}")
RECORD: Final = "record.json"
#: The number of its folder in `Table.folders`, and the other fields of a `Place`.
PLACE: Final = struct.Struct("<IIII")
#: Limit for the record of a folder, which is read into memory as a whole.
_RECORD_BYTES_MAX: Final = 16 * MIB
#: Limit for the table of a blob, compressed and decompressed. It has the index and the places.
_TABLE_BYTES_MAX: Final = 2 * INDEX_BYTES_MAX
#: zstd makes random data slightly larger.
_FRAME_BYTES_MAX: Final = CHUNK_BYTES + 4096
#: Maximum size of one request.
_READ_BYTES_MAX: Final = 8 * MIB
#: A store that has failed is tried last for this long.
_FAILURE_PENALTY_S: Final = 30.0


class _Versioned(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a record or a table that all formats have. It is read before the rest."""

    format: int = DATA_FORMAT

    def check(self) -> None:
        """Raise an ObjectStoreError if a newer release has written this."""
        if problem := format_problem(self.format):
            raise ObjectStoreError(f"it {problem}")


class Record(_Versioned, frozen=True, kw_only=True):
    """Describes a folder. The field names are part of the format.

    Attributes:
        reference: The reference of the object.
        snapshot: The record that nodes have of a snapshot.
        config: The configuration of the image; empty for a snapshot.
        layers: The blob id and the size of each layer of this image or snapshot.
    """

    reference: str
    snapshot: dict[str, object] = {}
    config: bytes = b""
    layers: list[tuple[str, int]] = []

    @property
    def blobs(self) -> list[str]:
        """The ids of all blobs, each once."""
        return [*dict(self.layers)]


class Place(NamedTuple):
    """Where a compressed chunk is."""

    folder: str
    pack: int
    offset: int
    size: int


class Table(_Versioned, frozen=True):
    """A blob in a folder. The field names are part of the format.

    Attributes:
        places: A `PLACE` for each chunk.
    """

    index: bytes
    first_reads: list[int]
    folders: list[str]
    places: bytes

    def place(self, number: int) -> Place:
        """Return the place of a chunk. Raises an ObjectStoreError if the table is damaged."""
        if PLACE.size * (number + 1) <= len(self.places):
            folder, pack, offset, size = PLACE.unpack_from(self.places, PLACE.size * number)
            if folder < len(self.folders) and 0 < size <= _FRAME_BYTES_MAX:
                return Place(self.folders[folder], pack, offset, size)
        raise ObjectStoreError("it sends wrong data")


def read_record(bucket: Bucket, folder: str) -> Record:
    """Return the record of a folder. Blocking. Raises an ObjectStoreError."""
    try:
        data = bucket.read(f"{folder}/{RECORD}", _RECORD_BYTES_MAX)
        msgspec.json.decode(data, type=_Versioned).check()
        return msgspec.json.decode(data, type=Record)
    except (msgspec.MsgspecError, RecursionError):
        raise ObjectStoreError("it sends wrong data") from None


def read_table(bucket: Bucket, folder: str, blob_id: str) -> Table:
    """Return the table of a blob. Blocking. Raises an ObjectStoreError."""
    try:
        data = decompress(bucket.read(f"{folder}/{blob_id}", _TABLE_BYTES_MAX), _TABLE_BYTES_MAX)
        msgspec.msgpack.decode(data, type=_Versioned).check()
        table = msgspec.msgpack.decode(data, type=Table)
        is_valid = all(0 <= each < 1 << 32 for each in table.first_reads)
        if is_valid and all(map(FOLDER.fullmatch, table.folders)):
            return table
    except (SourceError, msgspec.MsgspecError, RecursionError):
        pass
    raise ObjectStoreError("it sends wrong data")


class StoreSource:
    """A `Source` with the blobs of one folder."""

    name = "the object store"
    kind = "object_store"
    is_sequential = False

    def __init__(self, bucket: Bucket, folder: str) -> None:
        self._bucket = bucket
        self._folder = folder
        #: Cached tables by blob id. Their indexes are dropped to save memory.
        self._tables: dict[str, Table] = {}
        self._failed_s = float("-inf")

    @property
    def has_failed(self) -> bool:
        """Whether a call has failed recently."""
        return time.monotonic() - self._failed_s < _FAILURE_PENALTY_S

    def read_index(self, blob_id: str) -> tuple[bytes, Sequence[int]]:
        """Return the index of a blob, and the chunk numbers to prefetch."""
        try:
            table = read_table(self._bucket, self._folder, blob_id)
        except ObjectStoreError as error:
            raise self._fail(error) from None
        self._tables[blob_id] = msgspec.structs.replace(table, index=b"")
        return table.index, table.first_reads

    def read(
        self, blob: Blob, numbers: Sequence[int]
    ) -> Generator[tuple[int, bytes, int], None, None]:
        """Yield the given chunks."""
        for number, frame in self.read_frames(blob.id, numbers):
            yield number, decompress(frame, CHUNK_BYTES), len(frame)

    def read_frames(self, blob_id: str, numbers: Sequence[int]) -> Iterator[tuple[int, bytes]]:
        """Yield the number and the compressed data of the given chunks. Raises a SourceError."""
        if blob_id not in self._tables:
            self.read_index(blob_id)
        table = self._tables[blob_id]
        try:
            for run in _contiguous_runs(
                sorted((table.place(number), number) for number in numbers)
            ):
                first = run[0][0]
                last = run[-1][0]
                size = last.offset + last.size - first.offset
                data = self._bucket.read(f"{first.folder}/{first.pack}", size, first.offset)
                for place, number in run:
                    start = place.offset - first.offset
                    yield number, data[start : start + place.size]
        except ObjectStoreError as error:
            raise self._fail(error) from None

    def _fail(self, error: ObjectStoreError) -> SourceError:
        self._failed_s = time.monotonic()
        return SourceError(error.message)


def _contiguous_runs(places: list[tuple[Place, int]]) -> Iterator[list[tuple[Place, int]]]:
    """Yield the sorted chunks in groups that one request can read."""
    run: list[tuple[Place, int]] = []
    for place, number in places:
        if run and not (
            place[:2] == (last := run[-1][0])[:2]
            and place.offset <= last.offset + last.size
            and place.offset - run[0][0].offset < _READ_BYTES_MAX
        ):
            yield run
            run = []
        run.append((place, number))
    if run:
        yield run

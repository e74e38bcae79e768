"""Writes a folder to the object store, and removes one."""

import contextlib
import threading
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

import msgspec
import zstandard

from prism_agent.data.chunks.blob import Blob, Index, blake3_digest
from prism_agent.data.object_store.bucket import Bucket, ObjectStoreError
from prism_agent.data.object_store.folders import (
    PLACE,
    RECORD,
    Place,
    Record,
    Table,
    read_record,
    read_table,
)
from prism_contract.limits import MIB, STORED_NEEDS_MAX
from prism_contract.numerals import is_integer

#: Packs are large, because each request costs money and takes tens of milliseconds.
_PACK_BYTES: Final = 8 * MIB
#: Maximum number of concurrent requests.
_REQUESTS_MAX: Final = 4
#: The fastest of the regular levels of zstd. It is used for chunks and tables.
_ZSTD_LEVEL: Final = 1


def write_folder(
    bucket: Bucket,
    folder: str,
    record: Record,
    blobs: Sequence[Blob],
    bases: Iterable[str],
    stop: threading.Event,
) -> list[str]:
    """Store an image or a snapshot. Blocking.

    Args:
        bucket: The store.
        folder: A name that nobody has used before.
        record: Describes the image or snapshot.
        blobs: The blobs of the record, with all their chunks.
        bases: Folders whose chunks need not be sent again.
        stop: Ends the work when it is set.

    Returns:
        The other folders that have some of its chunks.

    Raises:
        ObjectStoreError: The store has failed, a chunk is damaged, or `stop` was set.
        OSError: A chunk cannot be read.
    """
    places = _find_stored(bucket, blobs, bases)
    needed_folders = sorted({place.folder for place in places.values()})
    with ThreadPoolExecutor(_REQUESTS_MAX, "object-store") as threads:
        packs = _Packs(bucket, folder, threads)
        for blob in blobs:
            for number in range(blob.index.count):
                if stop.is_set():
                    raise ObjectStoreError("the copy was cancelled")
                if (name := blob.index.name(number)) not in places:
                    # Otherwise the catalogue would count a replica that nobody can use.
                    if (data := blob.read(number)) is None or blake3_digest(data) != name:
                        raise ObjectStoreError("the data on the node is damaged")
                    places[name] = packs.add(data)
            packs.send(blob.id, _encode_table(blob, [folder, *needed_folders], places))
        packs.finish()
    bucket.write(f"{folder}/{RECORD}", msgspec.json.encode(record))
    return needed_folders


def remove_folder(bucket: Bucket, folder: str) -> None:
    """Remove all objects of a folder. Blocking. Raises an ObjectStoreError."""
    with ThreadPoolExecutor(_REQUESTS_MAX, "object-store") as threads:
        list(threads.map(bucket.remove, [f"{folder}/{name}" for name in bucket.sizes(folder)]))


def _find_stored(bucket: Bucket, blobs: Sequence[Blob], bases: Iterable[str]) -> dict[str, Place]:
    """Return the places of the chunks that are reused from earlier folders, by chunk name.

    A folder is only removed as a whole. So it is reused only if at least half of it is needed. Then
    a replica never keeps more than twice its own size in the store.
    """
    wanted = {blob.index.name(number) for blob in blobs for number in range(blob.index.count)}
    places: dict[str, Place] = {}
    for base in bases:
        # It may have been removed meanwhile. Then its chunks are sent again.
        with contextlib.suppress(ObjectStoreError, ValueError):
            for blob_id in read_record(bucket, base).blobs:
                table = read_table(bucket, base, blob_id)
                index = Index(table.index)
                for number in range(index.count if blake3_digest(table.index) == blob_id else 0):
                    if index.name(number) in wanted:
                        places.setdefault(index.name(number), table.place(number))
    needed_bytes = Counter[str]()
    for place in places.values():
        needed_bytes[place.folder] += place.size
    packs: dict[str, dict[str, int]] = {}
    for folder, size_bytes in needed_bytes.most_common(STORED_NEEDS_MAX):
        sizes = {name: size for name, size in bucket.sizes(folder).items() if is_integer(name)}
        if 2 * size_bytes >= sum(sizes.values()):
            packs[folder] = sizes
    return {
        name: place
        for name, place in places.items()
        if packs.get(place.folder, {}).get(str(place.pack), 0) >= place.offset + place.size
    }


def _encode_table(blob: Blob, folders: list[str], places: dict[str, Place]) -> bytes:
    chunk_places = (places[blob.index.name(number)] for number in range(blob.index.count))
    packed = b"".join(PLACE.pack(folders.index(each.folder), *each[1:]) for each in chunk_places)
    table = Table(bytes(blob.index.data), blob.first_reads(), folders, packed)
    return zstandard.ZstdCompressor(_ZSTD_LEVEL, write_checksum=True).compress(
        msgspec.msgpack.encode(table)
    )


class _Packs:
    """Collects chunks in packs, and uploads full packs while the next pack is filled."""

    def __init__(self, bucket: Bucket, folder: str, threads: ThreadPoolExecutor) -> None:
        self._bucket = bucket
        self._folder = folder
        self._threads = threads
        self._compressor = zstandard.ZstdCompressor(_ZSTD_LEVEL)
        self._number = 0
        self._data = bytearray()
        self._sending: deque[Future[None]] = deque()

    def add(self, chunk: bytes) -> Place:
        frame = self._compressor.compress(chunk)
        if len(self._data) + len(frame) > _PACK_BYTES:
            self._send_pack()
        self._data += frame
        return Place(self._folder, self._number, len(self._data) - len(frame), len(frame))

    def send(self, name: str, data: bytes) -> None:
        if len(self._sending) >= _REQUESTS_MAX:
            self._sending.popleft().result()
        key = f"{self._folder}/{name}"
        self._sending.append(self._threads.submit(self._bucket.write, key, data))

    def finish(self) -> None:
        """Upload the last pack, and wait for all uploads."""
        if self._data:
            self._send_pack()
        for each in self._sending:
            each.result()

    def _send_pack(self) -> None:
        self.send(str(self._number), bytes(self._data))
        self._number += 1
        self._data = bytearray()

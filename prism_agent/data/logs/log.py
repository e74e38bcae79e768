"""Reads a log, and appends to one. Methods block, and are thread-safe."""

import contextlib
import errno
import os
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from blake3 import blake3
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.logs import segment
from prism_agent.data.logs.replica import UNSYNCED, LocalReplica, Replica
from prism_agent.data.logs.segment import ENTRY, TEXT_BYTES_MAX, Entry, Footer, Place, damaged
from prism_agent.data.workers.allowance import need
from prism_agent.storage.directory import sync_path
from prism_contract.limits import KIB, MIB
from prism_daemon_base.files import sync_directory, write_all

#: Most footers are in this many bytes at the end of their segment.
_TAIL_BYTES: Final = 64 * KIB
#: Maximum entries in one footer, and maximum size of a log's index (3.6 million steps).
_FOOTER_ENTRIES_MAX, INDEX_BYTES_MAX = 4096, 256 * MIB
#: Number of chunks that a writer remembers, so that other sandboxes need not store them again.
_KNOWN_CHUNKS_MAX: Final = 50_000


class LogReader:
    """A replica of a log with its index. The replica and the log's writer may be hostile.

    Methods raise an OSError or an ObjectStoreError.
    """

    def __init__(self, log_id: str, key: bytes, replica: Replica) -> None:
        self.id, self.key, self.replica = log_id, key, replica
        #: The size of each durable segment.
        self.sizes: list[int] = []
        #: By the id of a stream: its entries, in order.
        self._index: dict[str, bytearray] = {}
        self._version = 0
        self._lock = threading.Lock()

    @property
    def size_bytes(self) -> int:
        """Size of the log."""
        return sum(self.sizes)

    def refresh(self, version: int = 0, size_bytes_min: int = 0) -> None:
        """Read the index of new segments. The arguments are as in prism.agent.v1.Log."""
        self._refresh_index(version)
        if self.size_bytes < size_bytes_min:
            self._version = 0
            raise damaged("a replica has lost segments")

    def _refresh_index(self, version: int) -> None:
        with self._lock:
            if not version or version != self._version:
                if len(sizes := self.replica.sizes()) != len(self.sizes):
                    self._load_index(sizes)
                self._version = version

    def _load_index(self, sizes: list[int]) -> list[Footer]:
        footers, number, index_bytes = list[Footer](), len(sizes) - 1, 0
        while number >= 0:
            tail = self._read_tail(number, sizes[number], _TAIL_BYTES)
            if segment.footer_bytes(tail) > len(tail):
                tail = self._read_tail(number, sizes[number], segment.footer_bytes(tail))
            footers.append(footer := segment.decode_footer(tail, self.id, number, self.key))
            index_bytes += sum(len(key) + len(it) + 200 for key, it in footer.index.items())
            if index_bytes > 8 * INDEX_BYTES_MAX:
                raise damaged("its index is too large")
            number = footer.first - 1
        footers.reverse()
        self._index, self.sizes = _join(it.index for it in footers), sizes
        return footers

    def _read_tail(self, number: int, segment_bytes: int, size: int) -> bytes:
        size = min(size, segment_bytes)
        return b"".join(self.replica.read([Place(number, segment_bytes - size, size)]))

    def streams(self) -> list[str]:
        """Return the ids of the streams that have steps. Does not block."""
        return [*self._index]

    def entries(self, stream: str) -> list[Entry]:
        """Return the steps of a stream. Does not block."""
        need(len(index := self.index_of(stream)))
        return [*map(Entry._make, ENTRY.iter_unpack(index))]

    def index_of(self, stream: str) -> bytes:
        """Return the steps of a stream, each as an `ENTRY`. Does not block."""
        return bytes(self._index.get(stream, b""))

    def records(self, entries: Sequence[Entry]) -> Iterator[bytes]:
        """Yield the records of some steps."""
        return self._read([(it.digest, it.place) for it in entries], TEXT_BYTES_MAX)

    def chunks(self, chunks: Sequence[tuple[bytes, Place]]) -> Iterator[bytes]:
        """Yield some chunks, given their digests and places."""
        return self._read(chunks, CHUNK_BYTES)

    def _read(self, items: Sequence[tuple[bytes, Place]], size_max: int) -> Iterator[bytes]:
        if not all(0 < place.size <= 2 * size_max for _, place in items):
            raise damaged("a frame has an invalid size")
        frames = self.replica.read([place for _, place in items])
        for (digest, _), frame in zip(items, frames, strict=True):
            need()
            data = segment.decompress(frame, size_max)
            if blake3(data).digest(len(digest)) != digest:
                raise damaged("a frame has another digest")
            yield data


class LogWriter(LogReader):
    """The log that this node writes. A step survives `prism-agent` as soon as it is appended.

    Only `commit` makes steps durable, and only durable segments may leave the node. So each other
    replica is a prefix of this one, also after a crash of the machine.

    Raises:
        OSError: The segments of an earlier agent process are damaged.
    """

    replica: LocalReplica

    def __init__(self, log_id: str, key: Ed25519PrivateKey, replica: LocalReplica) -> None:
        super().__init__(log_id, key.public_key().public_bytes_raw(), replica)
        self._private_key, self._commit_lock, self._is_removed = key, threading.Lock(), False
        #: By digest: chunks that the log has.
        self.known_chunks: dict[bytes, Place] = {}
        sizes = replica.sizes()
        while self._is_sealed(len(sizes)):
            sizes.append(self._make_durable(len(sizes)))
        #: The footers that cover all sealed segments, the oldest first.
        self._footers = self._load_index(sizes)
        self.index_bytes = sum(map(len, self._index.values()))
        #: The open segment: its number, size, entries and digest.
        self._number, self._open_bytes = len(sizes), 0
        self._open_entries, self._hash = list[dict[str, bytes]](), blake3()
        self._recover_open_segment()
        self._size_bytes = sum(sizes) + self._open_bytes

    def _path(self, number: int) -> Path:
        return self.replica.directory / f"{number}{UNSYNCED}"

    def _is_sealed(self, number: int) -> bool:
        with contextlib.suppress(OSError):
            segment.check_segment(self._path(number).read_bytes(), self.id, number, self.key)
            return True
        return False

    def _recover_open_segment(self) -> None:
        for path in self.replica.directory.glob(f"*{UNSYNCED}"):
            if path == self._path(self._number):
                data = path.read_bytes()
                for end, stream, entry in segment.scan_entries(data):
                    self._open_bytes = end
                    self._add_entry(stream, entry)
                self._hash.update(data[: self._open_bytes])
                os.truncate(path, self._open_bytes)
            else:  # it follows a torn write
                path.unlink()

    def _refresh_index(self, version: int) -> None:
        """Do nothing, because the writer's index is always up to date."""

    @property
    def size_bytes(self) -> int:
        """Size of the log, including what is not durable yet."""
        return self._size_bytes

    @property
    def is_committed(self) -> bool:
        """Whether all that was appended is in durable segments."""
        return not self._open_bytes and self._number == len(self.sizes)

    def last_entry(self, stream: str) -> Entry | None:
        """Return the last step of a stream. Does not block."""
        data = self._index.get(stream)
        return Entry._make(ENTRY.unpack(data[-ENTRY.size :])) if data else None

    def append_chunk(self, digest: bytes, compressed: bytes) -> Place:
        """Append a chunk, unless the log is known to have it. Raises an OSError."""
        with self._lock:
            if (place := self.known_chunks.get(digest)) is None:
                place = self._next_place(len(compressed))
                self._append(segment.frame(compressed))
                if len(self.known_chunks) >= _KNOWN_CHUNKS_MAX:
                    self.known_chunks.clear()
                self.known_chunks[digest] = place
        return place

    def append_step(self, stream: str, entry: Entry, record: bytes) -> None:
        """Append a step. Its `entry` lacks the place and the digest. Raises an OSError."""
        compressed, digest = segment.compress(record), blake3(record).digest(16)
        if self.index_bytes > INDEX_BYTES_MAX or len(record) > TEXT_BYTES_MAX:
            raise OSError(errno.EFBIG, "the history is too large")
        with self._lock:
            place = self._next_place(len(compressed))
            usage = entry.cpu_us, entry.peak_memory_bytes
            packed = ENTRY.pack(*entry[:4], entry.added_bytes + place.size, *place, digest, *usage)
            entry_frame = segment.frame(packed + stream.encode(), is_entry=True)
            self._append(segment.frame(compressed) + entry_frame)
            self._add_entry(stream, packed)

    def _add_entry(self, stream: str, entry: bytes) -> None:
        self._open_entries.append({stream: entry})
        self._index.setdefault(stream, bytearray()).extend(entry)
        self.index_bytes += len(entry)

    def _next_place(self, size: int) -> Place:
        is_full = len(self._open_entries) >= _FOOTER_ENTRIES_MAX
        if is_full or self._open_bytes >= segment.SEGMENT_BYTES:
            self._seal()
        return Place(self._number, self._open_bytes + segment.FRAME.size, size)

    def _append(self, data: bytes) -> None:
        """Add bytes to the open segment. After a failure, nothing has changed."""
        if self._is_removed:
            raise OSError(errno.ENOENT, "the history was removed")
        if not (self._number or self._open_bytes):
            self.replica.create()
        file = os.open(self._path(self._number), os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.lseek(file, self._open_bytes, os.SEEK_SET)
            write_all(file, data)
        except OSError:
            os.ftruncate(file, self._open_bytes)
            raise
        finally:
            os.close(file)
        self._hash.update(data)
        self._open_bytes += len(data)
        self._size_bytes += len(data)

    def _seal(self) -> None:
        """End the open segment. Footers are merged like the digits of a binary counter."""
        first, parts, earlier = self._number, [*self._open_entries], [*self._footers]
        count = len(parts)
        while earlier and earlier[-1].number - earlier[-1].first <= self._number - first:
            count += sum(map(len, earlier[-1].index.values())) // ENTRY.size
            if count > _FOOTER_ENTRIES_MAX:
                break
            first, parts = earlier[-1].first, [earlier.pop().index, *parts]
        index = {key: bytes(entries) for key, entries in _join(parts).items()}
        footer = Footer(self.id, self._number, first, index, self._hash.digest())
        self._append(segment.encode_footer(footer, self._private_key))
        self._footers, self._number = [*earlier, footer], self._number + 1
        self._open_bytes, self._open_entries, self._hash = 0, [], blake3()

    def commit(self) -> None:
        """Make all steps so far durable: the group commit. Raises an OSError."""
        with self._commit_lock:
            with self._lock:
                if self._open_bytes:
                    self._seal()
                end = self._number
            while len(self.sizes) < end:
                self.sizes.append(self._make_durable(len(self.sizes)))

    def _make_durable(self, number: int) -> int:
        final = self.replica.directory / str(number)
        if not final.exists():
            sync_path(self._path(number))
            self._path(number).rename(final)
        sync_directory(self.replica.directory)
        return final.stat().st_size

    def close(self) -> None:
        """Refuse all further appends, because the log is removed."""
        with self._commit_lock, self._lock:
            self._is_removed = True


def _join(parts: Iterable[Mapping[str, bytes]]) -> dict[str, bytearray]:
    index: dict[str, bytearray] = {}
    for part in parts:
        for stream, entries in part.items():
            index.setdefault(stream, bytearray()).extend(entries)
    return index

"""Reads a log, and appends to one. Methods block, and are thread-safe."""

import bisect
import contextlib
import errno
import os
import struct
import threading
from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, takewhile
from pathlib import Path
from typing import Final

from blake3 import blake3
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.logs import segment
from prism_agent.data.logs.packs import NEVER, PackTable
from prism_agent.data.logs.replica import DRAFT, UNSYNCED, LocalReplica, Replica, count_segments
from prism_agent.data.logs.segment import ENTRY, TEXT_BYTES_MAX, Entry, Footer, Loss, Place, damaged
from prism_agent.data.workers.allowance import check_allowance
from prism_agent.storage.directory import sync_path
from prism_contract.limits import KIB, MIB
from prism_contract.numerals import parse_integer
from prism_daemon_base.files import sync_directory, write_all

#: Most footers are in this many bytes at the end of their segment.
_TAIL_BYTES: Final = 64 * KIB
#: Bounds the size of a footer: a segment with this many steps is full.
_FOOTER_ENTRIES_MAX: Final = 4096
#: The index of a log is in memory. This is enough for 3.2 million steps.
INDEX_BYTES_MAX: Final = 256 * MIB
#: Number of chunks that a writer remembers, so that other sandboxes need not store them again.
_KNOWN_CHUNKS_MAX: Final = 50_000
#: The suffix of an empty file whose name is the writer's number of durable segments. Without it, a
#: writer whose disk has lost the last segments would sign others with the same numbers.
_END: Final = ".end"


class LogReader:
    """A replica of a log with its index. The replica and the log's writer may be hostile.

    Methods raise an OSError or an ObjectStoreError.
    """

    def __init__(self, log_id: str, key: bytes, replica: Replica) -> None:
        self.id = log_id
        self.key = key
        self.replica = replica
        #: The size of each durable segment.
        self.sizes: list[int] = []
        #: As in `Footer`.
        self.losses: tuple[Loss, ...] = ()
        self._packs: dict[int, int] = {}
        #: By the id of a stream: its entries, in order.
        self._index: dict[str, bytearray] = {}
        self._version = 0
        #: How many lists of the replica's files have begun, and the last one that has succeeded.
        self._lists_begun = 0
        self._last_list = 0
        self._lock = threading.Lock()

    @property
    def size_bytes(self) -> int:
        """Size of the log."""
        return sum(self.sizes) + sum(self._packs.values())

    @property
    def confirmed_packs(self) -> dict[int, int]:
        """The sizes of the packs that each replica with all segments must have, by number."""
        return self._packs

    def pack_sizes(self) -> dict[int, int]:
        """Return the sizes of all packs, by number. Does not block."""
        return self._packs

    def files(self) -> dict[int, int]:
        """Return the least size of each durable file, by number. Does not block."""
        return dict(enumerate(self.sizes)) | self.pack_sizes()

    def refresh(self, version: int = 0, size_bytes_min: int = 0) -> None:
        """Read the index of new segments. The arguments are as in prism.agent.v1.Log."""
        self._refresh_index(version)
        if self.size_bytes < size_bytes_min:
            self._version = 0
            raise damaged("a replica has lost segments")

    def _refresh_index(self, version: int) -> None:
        begun = self._lists_begun
        with self._lock:
            # All sandboxes of a lost node ask at once. A list that began after this call will do.
            if self._last_list <= begun and (not version or version != self._version):
                self._lists_begun += 1
                self._load(self.replica.sizes())
                self._last_list = self._lists_begun
                self._version = version

    def _load(self, found: dict[int, int]) -> None:
        count = max(count_segments(found), len(self.sizes))
        self._require(found, ((it, 1) for it in range(count)))
        if (sizes := [found[it] for it in range(count)]) == self.sizes:
            self._require(found, self._packs.items())
            return
        footers = self._read_footers(sizes)
        packs = PackTable(footers).confirmed
        self._require(found, packs.items())
        index = _join(it.index for it in footers)
        for stream, step in footers[-1].held.items():
            entries = index.get(stream, bytearray())
            while entries and ENTRY.unpack(entries[-ENTRY.size :])[0] >= step:
                del entries[-ENTRY.size :]
        self.losses = _losses_in(footers)
        self._index = index
        self._packs = packs
        self.sizes = sizes

    def _require(self, found: dict[int, int], sizes: Iterable[tuple[int, int]]) -> None:
        """Raise an OSError unless the replica has files with at least these sizes."""
        for number, size in sizes:
            if not found.get(number):  # a list can skip a file that arrives while it is made
                found.update(self.replica.sizes())
            if not 0 < size <= found.get(number, 0) <= segment.SEGMENT_BYTES_MAX:
                raise damaged(f"a replica has lost {segment.name_of(number)}")

    def _read_footers(self, sizes: list[int]) -> list[Footer]:
        footers = list[Footer]()
        number = len(sizes) - 1
        index_bytes = 0
        while number >= 0:
            footers.append(footer := self._read_footer(number, sizes[number]))
            index_bytes += sum(len(key) + len(it) + 200 for key, it in footer.index.items())
            index_bytes += 200 * (len(footer.packs) + len(footer.held))
            index_bytes += 200 * sum(1 + len(it.held) for it in footer.losses)
            if index_bytes > 8 * INDEX_BYTES_MAX:
                raise damaged("its index is too large")
            number = footer.first - 1
        footers.reverse()
        return footers

    def _read_footer(self, number: int, segment_bytes: int) -> Footer:
        tail = self._read_tail(number, segment_bytes, _TAIL_BYTES)
        if segment.footer_bytes(tail) > len(tail):
            tail = self._read_tail(number, segment_bytes, segment.footer_bytes(tail))
        return segment.decode_footer(tail, self.id, number, self.key)

    def _read_tail(self, number: int, segment_bytes: int, size: int) -> bytes:
        size = min(size, segment_bytes)
        return b"".join(self.replica.read([Place(number, segment_bytes - size, size)]))

    def streams(self) -> list[str]:
        """Return the ids of the streams that have steps. Does not block."""
        return [*self._index]

    def entries(self, stream: str) -> list[Entry]:
        """Return the steps of a stream. Does not block."""
        check_allowance(len(index := self.index_of(stream)))
        return [*map(Entry._make, ENTRY.iter_unpack(index))]

    def index_of(self, stream: str) -> bytes:
        """Return the steps of a stream, each as an `ENTRY`. Does not block."""
        return bytes(self._index.get(stream, b""))

    def entry_at(self, stream: str, position: int) -> Entry:
        """Return one item of `entries`. Does not block."""
        return _entry_at(self._index[stream], position)

    def column(self, stream: str, field: struct.Struct) -> Sequence[int]:
        """Return one field of all `entries`, in a fraction of their time. Does not block."""
        return array("Q", chain.from_iterable(field.iter_unpack(self.index_of(stream))))

    def _latest_first(self, stream: str, last_step: int | None = None) -> Iterator[Entry]:
        entry_at = partial(_entry_at, data := self._index.get(stream, bytearray()))
        count = len(data) // ENTRY.size
        if last_step is not None:
            count = bisect.bisect_right(range(count), last_step, key=lambda it: entry_at(it).number)
        return map(entry_at, reversed(range(count)))

    @property
    def lost_before(self) -> int:
        """Checkpoints in earlier segments may need data that no replica has any more."""
        return self.losses[-1].before if self.losses else 0

    def may_lack_data(self, stream: str, step: int) -> bool:
        """Return whether the files of a step may need data that was lost. Does not block."""
        entries = self._latest_first(stream, step) if self.losses else ()
        checkpoint = next((it for it in entries if it.flags & segment.CHECKPOINT), None)
        return checkpoint is not None and checkpoint.segment < self.lost_before

    def records(self, entries: Sequence[Entry]) -> Iterator[bytes]:
        """Yield the records of some steps."""
        return self.frames([(it.digest, it.place) for it in entries], TEXT_BYTES_MAX)

    def chunks(self, chunks: Sequence[tuple[bytes, Place]]) -> Iterator[bytes]:
        """Yield some chunks, given their digests and places."""
        return self.frames(chunks, CHUNK_BYTES)

    def frames(self, items: Sequence[tuple[bytes, Place]], size_max: int) -> Iterator[bytes]:
        """Yield some records or chunks, given their digests and places."""
        if not all(0 < place.size <= 2 * size_max for _, place in items):
            raise damaged("a frame has an invalid size")
        frames = self.replica.read([place for _, place in items])
        for (digest, _), frame in zip(items, frames, strict=True):
            check_allowance()
            yield segment.decode_frame(frame, digest, size_max)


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
        self._private_key = key
        self._commit_lock = threading.Lock()
        self._is_removed = False
        #: By digest: chunks that the log has.
        self.known_chunks: dict[bytes, Place] = {}
        #: Whether a step has not fitted on the disk since files were last freed.
        self.lacks_room = False
        found = replica.sizes()
        self._end = max(
            (parse_integer(it.stem) for it in replica.directory.glob(f"*{_END}")), default=0
        )
        count = max(count_segments(found), self._end)
        self._require(found, ((it, 1) for it in range(count)))
        sizes = self.sizes = [found[it] for it in range(count)]
        while self._is_sealed(len(sizes)):
            sizes.append(self._make_durable(len(sizes)))
        #: The footers that cover all sealed segments, the oldest first.
        self._footers = self._read_footers(sizes)
        self._index = _join(it.index for it in self._footers)
        self.losses = _losses_in(self._footers)
        #: The files from before the last loss. No later checkpoint needs them.
        self._distrusted: set[int] = set()
        #: No other replica has ever had more segments. An earlier process may have sent all.
        self._sent_segments_max = len(sizes)
        self.index_bytes = sum(map(len, self._index.values()))
        #: The number of the open segment.
        self._number = len(sizes)
        #: How much was written to that segment.
        self._open_bytes = 0
        #: The index entries of its steps, for its footer.
        self._open_entries = list[dict[str, bytes]]()
        #: The running digest of its bytes, for its footer.
        self._hash = blake3()
        self._recover_open_segment()
        self.packs = self._recover_packs(found)
        self._pack_lock = threading.Lock()
        self._next_pack = max((it + 1 for it in self.pack_sizes()), default=segment.FIRST_PACK)
        #: Any of this many segments may have confirmed the packs of an earlier process's step.
        self._earlier_segments = len(sizes) if self.packs.confirmed else 0
        #: The next commit makes the log this long, if necessary with an empty segment.
        self._segments_min = 0
        #: By stream: the files with chunks of its next step, and `lost_before` when the step began.
        self._needs: dict[str, set[int]] = {}
        self._began: dict[str, int] = {}
        self._size_bytes = sum(self.files().values()) + self._open_bytes

    def _recover_packs(self, found: dict[int, int]) -> PackTable:
        for path in self.replica.directory.glob(f"*{DRAFT}"):
            path.unlink()
        packs = PackTable(self._footers)
        listed = packs.confirmed | packs.unconfirmed
        packs.add({it: found[it] for it in found if segment.is_pack(it) and it not in listed})
        # Nothing says which packs these steps need, so they wait for all.
        held = dict(self._footers[-1].held) if self._footers else {}
        for stream, entries in _join(self._open_entries).items():
            held.setdefault(stream, ENTRY.unpack_from(entries)[0])
        for stream, step in held.items():
            packs.hold(stream, step, packs.unconfirmed)
        return packs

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
        return not self.must_seal() and self._number == len(self.sizes)

    def must_seal(self) -> bool:
        """Return whether a commit would make a new segment. Does not block."""
        return bool(self._open_bytes) or self.packs.has_events or self._number < self._segments_min

    @property
    def confirmed_packs(self) -> dict[int, int]:
        """The sizes of the packs that each replica with all segments must have, by number."""
        return self.packs.confirmed

    def pack_sizes(self) -> dict[int, int]:
        """Return the sizes of all packs, by number. Does not block."""
        return self.packs.unconfirmed | self.packs.confirmed

    def index_segments(self) -> set[int]:
        """Return the segments whose footers are needed to open the log, also after a crash."""
        with self._commit_lock:
            return {it.number for it in self._read_footers(self.sizes)}

    def segments_for(self, stream: str, step: int) -> int:
        """Return how many segments a replica needs to show a step, or `NEVER`. Does not block."""
        entry = next(self._latest_first(stream, step), None)
        if entry is None:
            return 0
        return max(entry.segment + 1, self.packs.segments_for(stream, step), self._earlier_segments)

    def first_unsent(self, streams: Iterable[str], segments: int) -> dict[str, int]:
        """Return the first step of each stream that a replica with so many segments lacks."""
        found = {}
        for stream in streams:
            later = takewhile(lambda it: it.segment >= segments, self._latest_first(stream))
            steps = [it.number for it in later]
            if (held := self.packs.first_held(stream, segments)) is not None:
                steps.append(held)
            if steps:
                found[stream] = min(steps)
        return found

    def extend_beyond(self, segments: int) -> None:
        """Let another segment follow these, so that the loss of their last one leaves a hole."""
        self._segments_min = max(self._segments_min, segments + 1)

    def begin_step(self, stream: str) -> None:
        """Let the next `append_step` of a stream fail if data is lost before it. Does not block."""
        self._began[stream] = self.lost_before

    def last_entry(self, stream: str) -> Entry | None:
        """Return the last step of a stream. Does not block."""
        return next(self._latest_first(stream), None)

    def find_chunks(self, stream: str, digests: Iterable[bytes]) -> list[tuple[bytes, Place]]:
        """Return those chunks that the log is known to have, for the next step of a stream."""
        found = [(it, place) for it in digests if (place := self.known_chunks.get(it))]
        self._needs.setdefault(stream, set()).update(place.segment for _, place in found)
        return found

    def known_place(self, digest: bytes) -> Place | None:
        """Return the place of a chunk that a step can use without being held."""
        place = self.known_chunks.get(digest)
        return None if place is None or place.segment in self.packs.unconfirmed else place

    def append_chunk(self, digest: bytes, compressed: bytes) -> Place:
        """Append a chunk, unless it has a `known_place`. Raises an OSError."""
        with self._lock:
            if (place := self.known_place(digest)) is None:
                place = self._next_place(len(compressed))
                self._append(segment.frame(compressed))
                self._remember({digest: place})
        return place

    def _remember(self, places: dict[bytes, Place]) -> None:
        if len(self.known_chunks) >= _KNOWN_CHUNKS_MAX:
            self.known_chunks.clear()
        self.known_chunks.update(places)

    def sign_pack(self, digest: bytes) -> tuple[int, bytes]:
        """Return the number and the footer for a draft with this digest. Raises an OSError."""
        with self._lock:
            if self._is_removed:
                raise OSError(errno.ENOENT, "the history was removed")
            if not self._number:
                self.replica.create()
            number = self._next_pack
            self._next_pack += 1
        footer = Footer(self.id, number, number, {}, digest)
        return number, segment.encode_footer(footer, self._private_key)

    def add_packs(self, stream: str, drafts: dict[int, dict[bytes, Place]]) -> list[int]:
        """Make packs of the drafts that have no known chunk, and return them. Raises an OSError.

        Args:
            stream: The stream whose next step needs them.
            drafts: By the number of a durable draft: the places of its chunks.
        """
        directory = self.replica.directory
        sizes = {}
        with self._pack_lock:
            for number, places in drafts.items():
                if not any(it in self.known_chunks for it in places):
                    sizes[number] = (path := directory / f"{number}{DRAFT}").stat().st_size
                    path.rename(directory / str(number))
            if sizes:
                sync_directory(directory)
            with self._lock:
                self.packs.add(sizes)
                self._needs.setdefault(stream, set()).update(sizes)
                self._size_bytes += sum(sizes.values())
                for number in sizes:
                    self._remember(drafts[number])
        return [*sizes]

    def append_step(self, stream: str, entry: Entry, record: bytes) -> None:
        """Append a step. Its `entry` lacks the place and the digest. Raises an OSError."""
        compressed = segment.compress(record)
        digest = blake3(record).digest(16)
        if self.index_bytes > INDEX_BYTES_MAX or len(record) > TEXT_BYTES_MAX:
            raise OSError(errno.EFBIG, "the history is too large")
        with self._lock:
            if self._began.pop(stream, self.lost_before) != self.lost_before:
                raise damaged("data was lost while the step was read")
            place = self._next_place(len(compressed))
            rest = entry.cpu_us, entry.peak_memory_bytes, entry.call
            packed = ENTRY.pack(*entry[:4], entry.added_bytes + place.size, *place, digest, *rest)
            entry_frame = segment.frame(packed + stream.encode(), is_entry=True)
            self._append(segment.frame(compressed) + entry_frame)
            self.packs.hold(stream, entry.number, self._needs.pop(stream, ()))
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
        first = self._number
        parts = [*self._open_entries]
        earlier = [*self._footers]
        events, confirmed = self.packs.events(self._number)
        count = len(parts) + len(events)
        while earlier and earlier[-1].number - earlier[-1].first <= self._number - first:
            count += sum(map(len, earlier[-1].index.values())) // ENTRY.size
            count += len(earlier[-1].packs)
            if count > _FOOTER_ENTRIES_MAX:
                break
            events[:0] = earlier[-1].packs
            first = earlier[-1].first
            parts = [earlier.pop().index, *parts]
        index = {key: bytes(entries) for key, entries in _join(parts).items()}
        footer = Footer(self.id, self._number, first, index, self._hash.digest(), tuple(events))
        footer.held = self.packs.held(confirmed)
        footer.losses = self.losses
        self._append(segment.encode_footer(footer, self._private_key))
        self._footers = [*earlier, footer]
        self._number += 1
        self.packs.sealed(footer.number, confirmed)
        self._open_bytes = 0
        self._open_entries = []
        self._hash = blake3()

    def commit(self) -> None:
        """Make all steps so far durable: the group commit. Raises an OSError."""
        with self._commit_lock:
            with self._lock:
                if self.must_seal():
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
        end = self.replica.directory / f"{number + 1}{_END}"
        if (before := end.with_name(f"{self._end}{_END}")).exists():
            before.rename(end)
        else:
            end.touch()
        self._end = number + 1
        return final.stat().st_size

    def begin_sending(self, number: int) -> None:
        """Record that another replica may have a file from now on. Does not block."""
        if not segment.is_pack(number):
            self._sent_segments_max = max(self._sent_segments_max, number + 1)

    def inherit_loss(self) -> None:
        """Record that the steps so far are copies of steps that may lack data."""
        with self._lock:
            self.losses = (*self.losses, Loss(self._number + 1, NEVER, {}))
            self.extend_beyond(self._number)

    def _record_loss(self) -> None:
        self.known_chunks.clear()
        self._distrusted = {*self.files()}
        earlier = self.losses
        # Senders do not take the lock. So the loss must show before we look how far they are.
        self.losses = (*earlier, Loss(self._number + 1, NEVER, {}))
        sent = self._sent_segments_max
        held = {}
        for stream, step in self.first_unsent(self._index, sent).items():
            if next(self._latest_first(stream, step)).segment < sent:
                held[stream] = step
        self.losses = (*earlier, Loss(self._number + 1, sent, held))

    def give_up(self, number: int) -> bytes:
        """Sign and return what is left of a file without a good copy. Raises an OSError.

        The log can then be sent again. Each record and chunk has its own digest, so reads of the
        damaged ones still fail. New steps use no earlier data (see `may_lack_data`).
        After a failure, the call can be repeated.
        """
        with self._lock:
            if number not in self._distrusted:
                self._record_loss()
            if self._number < self.lost_before:
                self._seal()
            held = self.packs.held()
        self.commit()
        size = self.files()[number]
        data = self.replica.read_file(number)[:size].ljust(size, b"\0")
        footer = Footer(self.id, number, number, {}, b"")
        if not segment.is_pack(number):
            covering = next(it for it in self._footers if it.number >= number)
            for stream, entries in covering.index.items():
                each = map(Entry._make, ENTRY.iter_unpack(entries))
                if own := b"".join(ENTRY.pack(*it) for it in each if it.segment == number):
                    footer.index[stream] = own
            footer.packs = tuple(it for it in covering.packs if it.segment == number)
            footer.held = held
            footer.losses = self.losses
            if number >= self._sent_segments_max:
                self._add_losses_after(number)
        return self._sign_again(data, footer)

    def _add_losses_after(self, lost: int) -> None:
        """Add the losses to the footers that a reader uses instead of that of an unsent segment.

        Otherwise a replica would not know of the loss until it has the latest segment.
        """
        for number in range(lost + 1, self.lost_before - 1):
            try:
                footer = self._read_footer(number, self.sizes[number])
            except OSError:
                continue  # it is given up before it is sent
            if footer.first <= lost and footer.losses != self.losses:
                data = self.replica.read_file(number)
                if segment.is_authentic(data, self.id, number, self.key):
                    footer.losses = self.losses
                    self._sign_again(data, footer)

    def _sign_again(self, data: bytes, footer: Footer) -> bytes:
        """Replace a file by some data with a new footer, and return the result."""
        number = footer.number
        footer.digest = blake3(data).digest()
        data += segment.encode_footer(footer, self._private_key)
        self.replica.write(number, data)
        if not segment.is_pack(number):
            with self._lock:
                self._size_bytes += len(data) - self.sizes[number]
                self.sizes[number] = len(data)
        return data

    def close(self) -> None:
        """Refuse all further appends, because the log is removed."""
        with self._commit_lock, self._lock:
            self._is_removed = True


def _entry_at(index: bytearray, position: int) -> Entry:
    return Entry._make(ENTRY.unpack(index[position * ENTRY.size : (position + 1) * ENTRY.size]))


def _losses_in(footers: Iterable[Footer]) -> tuple[Loss, ...]:
    """Return all losses. A segment that was signed again can know more than the later ones."""
    return max((it.losses for it in footers), key=len, default=())


def _join(parts: Iterable[Mapping[str, bytes]]) -> dict[str, bytearray]:
    index: dict[str, bytearray] = {}
    for part in parts:
        for stream, entries in part.items():
            index.setdefault(stream, bytearray()).extend(entries)
    return index

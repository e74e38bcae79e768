"""Writes the logs that the leader asks for: parts of the archive, and compacted copies of logs.

Functions block, and raise an OSError or an ObjectStoreError.
"""

import contextlib
import functools
import time
from collections.abc import Iterator, Sequence
from typing import Final, cast

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.disks.disk_copy import check_reserve
from prism_agent.data.logs import segment, steps
from prism_agent.data.logs.log import LogReader, LogWriter
from prism_agent.data.logs.replica import LocalReplica, StoredReplica
from prism_agent.data.logs.segment import TEXT_BYTES_MAX, Entry, Place, compress, damaged
from prism_agent.data.workers.allowance import check_allowance, require_worker
from prism_agent.data.workers.jobs import Grant, job, request
from prism_agent.data.workers.runner import JobRunner
from prism_daemon_base.bitmaps import has_bit
from prism_daemon_base.objects import stream_position

#: The only stream of a part's log.
_PART: Final = "part"
#: A part is split into records of `TEXT_BYTES_MAX`. No more than these are read.
_PART_RECORDS_MAX: Final = 3
#: Number of chunks that a copy remembers, so that it stores each of them once.
_COPIED_MAX: Final = 1_000_000
#: Stands in a copy for a record, a delta or a chunk that was given up. It is invalid MessagePack.
_LOST: Final = b"\xc1lost"


def write_part(log: LogWriter, part: bytes) -> None:
    """Store a part in an empty log. The node does not look into it."""
    check_reserve(log.replica.directory.parent)
    for number, start in enumerate(range(0, len(part), TEXT_BYTES_MAX)):
        entry = Entry(number, 0, 0, time.time_ns() // 1_000_000, 0)
        log.append_step(_PART, entry, part[start : start + TEXT_BYTES_MAX])


def read_part(log: LogReader) -> bytes:
    """Undo `write_part`."""
    return b"".join(log.records(log.entries(_PART)[:_PART_RECORDS_MAX]))


def compact(source: LogReader, target: LogWriter, removed: bytes, owner: str) -> None:
    """Copy a log into an empty one, without the streams whose positions are in a bitmap."""
    if JobRunner(owner).call(_compact, source, LogCopy(source, target), removed):
        target.inherit_loss()


def _read_signed(log: LogReader, number: int) -> bytes:
    data = cast("LocalReplica | StoredReplica", log.replica).read_file(number)
    segment.check_segment(data, log.id, number, log.key)
    return data


class LogCopy(Grant):
    """Lets a job fill a new log."""

    def __init__(self, source: LogReader, log: LogWriter) -> None:
        self._log = log
        self._read_signed = functools.lru_cache(1)(functools.partial(_read_signed, source))

    @request
    def read_signed(self, place: Place) -> bytes:
        """Return a frame of the source as its writer has signed it. No replica has a better one."""
        return self._read_signed(place.segment)[place.offset : place.offset + place.size]

    @request
    def append_step(self, stream: str, entry: Entry, record: bytes) -> None:
        """Call `LogWriter.append_step`, if the node has space."""
        check_reserve(self._log.replica.directory.parent)
        self._log.append_step(stream, entry, record)

    @request
    def append_chunk(self, digest: bytes, compressed: bytes) -> Place:
        """Call `LogWriter.append_chunk`, if the node has space."""
        check_reserve(self._log.replica.directory.parent)
        return self._log.append_chunk(digest, compressed)


@job()
def _compact(source: LogReader, target: LogCopy, removed: bytes) -> bool:
    """Return whether the copy lacks data that was given up."""
    require_worker()  # a small log can decompress to gigabytes
    copier = _Copier(source, target)
    try:
        kept = [it for it in source.streams() if not has_bit(removed, stream_position(it))]
    except ValueError:
        raise damaged("a stream has an invalid id") from None
    for stream in kept:
        entries = source.entries(stream)
        records = copier.read([(it.digest, it.place) for it in entries], TEXT_BYTES_MAX)
        for entry, data in zip(entries, records, strict=True):
            own = entry._replace(added_bytes=max(0, entry.added_bytes - entry.size))
            target.append_step(stream, own, _LOST if data is None else copier.record(data))
    return copier.lacks_data


class _Copier:
    """Copies the chunks that records name, also those that a removed stream has written."""

    def __init__(self, source: LogReader, target: LogCopy) -> None:
        self.source = source
        self.lacks_data = False
        self._target = target
        self._copied: dict[bytes, Place] = {}

    def read(self, items: Sequence[tuple[bytes, Place]], size_max: int) -> Iterator[bytes | None]:
        """Like `LogReader.frames`, but yield None for a frame that was given up."""
        done = 0
        while done < len(items):
            try:
                for data in self.source.frames(items[done:], size_max):
                    done += 1
                    yield data
            except OSError:
                if not self.source.losses:
                    raise
                file = items[done][1].segment
                while done < len(items) and items[done][1].segment == file:
                    yield self._salvage(*items[done], size_max)
                    done += 1

    def _salvage(self, digest: bytes, place: Place, size_max: int) -> bytes | None:
        check_allowance()  # the error may have been a cancellation
        frame = self._target.read_signed(place)
        with contextlib.suppress(OSError):
            return segment.decode_frame(frame, digest, size_max)
        self.lacks_data = True
        return None

    def record(self, data: bytes) -> bytes:
        if data == _LOST:
            self.lacks_data = True
            return data
        return msgspec.msgpack.encode(self._record(steps.decode_record(data)))

    def _has_lost_delta(self, record: steps.StepRecord) -> bool:
        parts = steps.decode_places(record.delta_chunks)
        return record.delta == _LOST or None in self.read(parts, CHUNK_BYTES)

    def _record(self, record: steps.StepRecord) -> steps.StepRecord:
        record = replace(record, path_chunks=self._chunks(record.path_chunks))
        if not (record.delta or record.delta_chunks):
            return record
        if self.source.losses and self._has_lost_delta(record):
            self.lacks_data = True
            return replace(record, delta=_LOST, delta_chunks=b"")
        delta = steps.read_delta(self.source, record)
        data = msgspec.msgpack.encode(replace(delta, chunks=self._chunks(delta.chunks)))
        if record.delta:
            return replace(record, delta=data)
        parts = (data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES))
        places = (self._append(blake3(it).digest(), it) for it in parts)
        return replace(record, delta_chunks=steps.encode_places(places))

    def _chunks(self, encoded: bytes) -> bytes:
        if len(self._copied) > _COPIED_MAX:
            self._copied.clear()
        places = steps.decode_places(encoded)
        new = {digest: place for digest, place in places if digest not in self._copied}
        # These are not remembered, because a later step may have stored the same chunk again.
        lost = {}
        for digest, data in zip(new, self.read([*new.items()], CHUNK_BYTES), strict=True):
            if data is None:
                _, lost[digest] = self._append(blake3(_LOST).digest(), _LOST)
            else:
                _, self._copied[digest] = self._append(digest, data)
        return steps.encode_places((it, lost.get(it) or self._copied[it]) for it, _ in places)

    def _append(self, digest: bytes, data: bytes) -> tuple[bytes, Place]:
        return digest, self._target.append_chunk(digest, compress(data))

"""Writes the logs that the leader asks for: parts of the archive, and compacted copies of logs.

Functions block, and raise an OSError or an ObjectStoreError.
"""

import time
from collections.abc import Callable
from typing import Final

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.disks.disk_copy import check_reserve
from prism_agent.data.logs import steps
from prism_agent.data.logs.log import LogReader, LogWriter
from prism_agent.data.logs.segment import TEXT_BYTES_MAX, Entry, Place, compress, damaged
from prism_agent.data.workers.allowance import stay
from prism_agent.data.workers.jobs import Grant, job, request
from prism_agent.data.workers.seat import Seat
from prism_daemon_base.bitmaps import has_bit
from prism_daemon_base.objects import stream_position

#: The only stream of a part's log, and its maximum number of records.
_PART, _PART_RECORDS_MAX = "part", 3
#: Number of chunks that a copy remembers, so that it stores each of them once.
_COPIED_MAX: Final = 1_000_000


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
    Seat(owner).call(_compact, source, LogCopy(target), removed)


class LogCopy(Grant):
    """Lets a job fill a new log."""

    def __init__(self, log: LogWriter) -> None:
        self._log = log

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
def _compact(source: LogReader, target: LogCopy, removed: bytes) -> None:
    stay(source.size_bytes)
    copier = _Copier(source, target.append_chunk)
    try:
        kept = [it for it in source.streams() if not has_bit(removed, stream_position(it))]
    except ValueError:
        raise damaged("a stream has an invalid id") from None
    for stream in kept:
        entries = source.entries(stream)
        for entry, record in zip(entries, steps.read_records(source, entries), strict=True):
            own = entry._replace(added_bytes=max(0, entry.added_bytes - entry.size))
            target.append_step(stream, own, msgspec.msgpack.encode(copier.record(record)))


class _Copier:
    """Copies the chunks that records name, also those that a removed stream has written."""

    def __init__(self, source: LogReader, store: Callable[[bytes, bytes], Place]) -> None:
        self.source, self._store, self._copied = source, store, dict[bytes, Place]()

    def record(self, record: steps.StepRecord) -> steps.StepRecord:
        record = replace(record, path_chunks=self._chunks(record.path_chunks))
        if not (record.delta or record.delta_chunks):
            return record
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
        if new := {digest: place for digest, place in places if digest not in self._copied}:
            self._copied.update(map(self._append, new, self.source.chunks([*new.items()])))
        return steps.encode_places((digest, self._copied[digest]) for digest, _ in places)

    def _append(self, digest: bytes, data: bytes) -> tuple[bytes, Place]:
        return digest, self._store(digest, compress(data))

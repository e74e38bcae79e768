"""Stores the records and the output of running execs in the file of a saved machine.

Each exec is stored as the supervisor's entry, two sizes, the record, and the data of the ring.
"""

import contextlib
import errno
import functools
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from prism_agent import limits
from prism_agent.data.disks.disk_copy import copy_range
from prism_agent.guest.supervisor import exec_records, protocol, wire
from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.protocol import RING_HEADER_BYTES, ProtocolError

#: `struct saved_exec` in guest/supervisor/src/vm/agent.h, up to the header of the ring.
_ENTRY: Final = struct.Struct("=Q13x?2x")
ENTRY_BYTES: Final = _ENTRY.size + wire.RING_HEADER.size
_SIZES: Final = struct.Struct("=II")
#: JSON needs up to six bytes for a character of a command.
_RECORD_BYTES_MAX: Final = 8 * limits.ARGV_KEPT_MAX


class HeldExec(NamedTuple):
    """An exec at the moment in which its sandbox is saved."""

    entry: bytes
    record: bytes


def _decode(entry: bytes) -> tuple[int, wire.RingHeaderFields]:
    header = wire.RingHeaderFields(*wire.RING_HEADER.unpack_from(entry, _ENTRY.size))
    return _ENTRY.unpack_from(entry)[0], header


def describe_entry(entry: bytes) -> tuple[int, bool]:
    """Return the number of an exec, and whether its stdin is open."""
    number, has_input = _ENTRY.unpack_from(entry)
    return number, has_input


def hold_execs(execs: Path, entries: bytes) -> list[HeldExec]:
    """Return the execs that the supervisor has listed, with their records from `execs`."""
    held = []
    read = functools.cache(_last_records)
    for offset in range(0, len(entries) - ENTRY_BYTES + 1, ENTRY_BYTES):
        entry = entries[offset : offset + ENTRY_BYTES]
        number = _decode(entry)[0]
        # An exec has no record any more if only its background processes still run.
        held.append(HeldExec(entry, read(exec_records.path_of(execs, number)).get(number, b"")))
    return held


def _last_records(path: str) -> dict[int, bytes]:
    found = exec_records.read(path).items()
    return {number: each for number, lines in found for each in lines if each.endswith(b"}")}


def write_execs(rings: Path, held: list[HeldExec], file: int, offset: int) -> int:
    """Append execs to a file, and return the written size. The execs may have continued since."""
    position = offset
    for entry, record in held:
        number, header = _decode(entry)
        start = position + ENTRY_BYTES + _SIZES.size + len(record)
        size = min(header.head, header.capacity, limits.RING_BYTES)
        tail = header.head
        with (
            contextlib.suppress(FileNotFoundError, ProtocolError),
            contextlib.closing(Ring.open(rings / f"{number}.ring")) as ring,
        ):
            copy_range(ring.fileno(), RING_HEADER_BYTES, file, start, size)
            # Advance the tail, because output that was overwritten meanwhile is not in the copy.
            tail = min(ring.header().tail, header.head)
        fields = wire.RING_HEADER.pack(*header._replace(tail=tail))
        prefix = entry[: _ENTRY.size] + fields + _SIZES.pack(len(record), size) + record
        if os.pwrite(file, prefix, position) != len(prefix):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        position = start + size
    os.ftruncate(file, position)
    return position - offset


def read_execs(
    execs: Path, file: int, offset: int, size_bytes: int, rings: Path | None = None
) -> Iterator[tuple[bytes, int]]:
    """Create the files of saved execs in a directory, or their rings in `rings`.

    The saved data is untrusted.

    Yields:
        Each exec's entry for the supervisor, and its ring, which is open until the next iteration.
    """
    execs.mkdir(mode=0o700, exist_ok=True)
    position = offset
    end = offset + size_bytes
    read = functools.cache(_last_records)
    for _ in range(protocol.EXECS_MAX):
        if position == end:
            return
        prefix = os.pread(file, ENTRY_BYTES + _SIZES.size, position)
        if len(prefix) != ENTRY_BYTES + _SIZES.size:
            break
        (number, header) = _decode(prefix)
        (record_bytes, size) = _SIZES.unpack_from(prefix, ENTRY_BYTES)
        data_offset = position + len(prefix) + record_bytes
        is_valid = size <= header.capacity <= limits.RING_BYTES and 0 < number < 2**62
        if not is_valid or record_bytes > _RECORD_BYTES_MAX or data_offset + size > end:
            break
        record = os.pread(file, record_bytes, position + len(prefix)).replace(b"\n", b"")
        last = read(exec_records.path_of(execs, number)).get(number)
        if record.endswith(b"}") and record != last:  # or the file would grow with each resume
            exec_records.append(execs, number, record)
        # After a failed start, the output of an earlier run must still be there.
        temporary = (rings or execs) / "resumed"
        temporary.unlink(missing_ok=True)
        with contextlib.closing(Ring.create(temporary, header.capacity)) as ring:
            copy_range(file, data_offset, ring.fileno(), RING_HEADER_BYTES, size)
            yield prefix[:ENTRY_BYTES], ring.fileno()
        temporary.rename(temporary.with_name(f"{number}.ring"))
        if rings:  # the agent prefers a ring that was moved to the disk
            (execs / f"{number}.ring").unlink(missing_ok=True)
        position = data_offset + size
    if position != end:
        raise OSError(errno.EBADMSG, "its saved execs are damaged")

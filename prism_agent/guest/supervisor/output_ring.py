"""Ring files: the supervisor writes the output and the exit status of each exec into one."""

import fcntl
import os
from pathlib import Path
from typing import Final

from prism_agent import limits
from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.protocol import Output, ProtocolError, RingHeader

#: A read is repeated if the supervisor has written over it. After this many attempts, it raises a
#: `ProtocolError`.
_READ_ATTEMPTS_MAX: Final = 1000
#: A header with a larger capacity is invalid. Code that has taken over a sandbox's own kernel
#: (gVisor) can write anything to the file.
_CAPACITY_MAX: Final = 1 << 32
#: A header with a larger head or tail is invalid. An offset plus the capacity must still fit into a
#: message.
_OFFSET_MAX: Final = 1 << 62


def _is_plausible(header: RingHeader) -> bool:
    return header.capacity <= _CAPACITY_MAX and max(header.tail, header.head) <= _OFFSET_MAX


class Ring:
    """The ring file of one exec."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        #: The last header, as bytes and decoded. It is read more often than it changes.
        self._last: tuple[bytes, RingHeader] | None = None

    @classmethod
    def create(
        cls, path: Path | str, capacity: int = limits.RING_BYTES, prepared: Path | None = None
    ) -> "Ring":
        """Create a ring as an empty sparse file.

        Args:
            path: The new file.
            capacity: Bytes of output that the ring can hold.
            prepared: An unused ring to rename. On some file systems this saves a millisecond.
        """
        if prepared is not None:
            os.rename(prepared, path)
        flags = os.O_NOFOLLOW if prepared is not None else os.O_CREAT | os.O_EXCL
        descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC | flags, 0o600)
        try:
            os.ftruncate(descriptor, protocol.RING_HEADER_BYTES + capacity)
        except OSError:
            os.close(descriptor)
            raise
        return cls(descriptor)

    @classmethod
    def open(cls, path: Path | str) -> "Ring":
        """Open a ring for reading."""
        return cls(os.open(path, os.O_RDONLY | os.O_CLOEXEC))

    @classmethod
    def withdraw(cls, path: Path | str) -> bool:
        """Make a ring unusable, unless a supervisor has begun to start its exec.

        A supervisor locks the ring before it checks its size, and keeps the lock.
        """
        try:
            ring = cls(os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC))
        except OSError:
            return False
        try:
            fcntl.flock(ring.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
            if ring.header().state is not protocol.State.NEW:
                return False
            os.ftruncate(ring.fileno(), 0)
        except (OSError, ProtocolError):
            return False
        finally:
            ring.close()
        return True

    def fileno(self) -> int:
        """Return the file descriptor."""
        return self._descriptor

    def close(self) -> None:
        """Close the file."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def header(self) -> RingHeader:
        """Read the current header.

        Raises:
            ProtocolError: The file is not a valid ring, or its header stays half written.
        """
        for _ in range(_READ_ATTEMPTS_MAX):
            content = os.pread(self._descriptor, protocol.HEADER_BYTES, 0)
            if self._last is not None and self._last[0] == content:
                return self._last[1]
            if len(content) != protocol.HEADER_BYTES:
                raise ProtocolError("the ring file has no header")
            header = protocol.decode_header(content)
            if header is not None and _is_plausible(header):
                self._last = content, header
                return header
        raise ProtocolError("the ring's header is not valid, or was never completely written")

    def read(self, offset: int) -> tuple[list[Output], int]:
        """Return complete records from `offset` on, and the offset after the last one.

        If the output at `offset` was overwritten, the oldest available record comes first.

        The supervisor advances the tail before it overwrites records. So if the tail is still at or
        before `offset` after the read, the data that was read is intact.

        Raises:
            ProtocolError: The ring is not valid, or is overwritten faster than it can be read.
        """
        header = self.header()
        offset = max(offset, header.tail)
        for _ in range(_READ_ATTEMPTS_MAX):
            if offset >= header.head:
                return [], offset
            content = self._read_bytes(offset, min(header.head - offset, limits.READ_BYTES), header)
            tail = self.header().tail
            if tail > offset:
                offset = tail
                header = self.header()
                continue
            outputs = protocol.decode_records(content, offset)
            if not outputs:
                raise ProtocolError(f"the ring has no complete record at offset {offset}")
            return outputs, outputs[-1].offset
        raise ProtocolError("the ring is overwritten faster than it can be read")

    def find_record(self, offset: int) -> int:
        """Return the offset of the first record that begins at `offset` or soon after it.

        This is the ring's tail if the output at `offset` was overwritten, or if no record is found.

        Raises:
            ProtocolError: The ring is not valid.
        """
        header = self.header()
        if not header.tail < offset < header.head:
            return header.tail
        length = min(header.head - offset, 2 * (protocol.RECORD_BYTES + protocol.RECORD_DATA_MAX))
        content = self._read_bytes(offset, length, header)
        is_end = offset + length == header.head
        position = protocol.find_record(content, header.sequence if is_end else None)
        tail = self.header().tail
        return tail if position is None or tail > offset else offset + position

    def _read_bytes(self, offset: int, length: int, header: RingHeader) -> bytes:
        if header.capacity == 0:
            raise ProtocolError("the ring has a capacity of 0, but contains output")

        position = offset % header.capacity
        first_length = min(length, header.capacity - position)
        content = os.pread(self._descriptor, first_length, protocol.RING_HEADER_BYTES + position)
        if first_length < length:
            content += os.pread(self._descriptor, length - first_length, protocol.RING_HEADER_BYTES)
        return content

"""The output of a container: its log, and the clients that are attached to it."""

import asyncio
import io
import time
from collections import deque
from collections.abc import AsyncIterator, Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from prism_contract.limits import MIB

#: The first byte of a frame with standard output in Docker's multiplexed stream.
STDOUT: Final = 1
#: The first byte of a frame with standard error.
STDERR: Final = 2
#: Maximum size of a container's log. A node keeps the same amount of output for an exec.
_LOG_BYTES_MAX: Final = 16 * MIB
#: The memory overhead of a piece, in addition to its data.
_PIECE_BYTES: Final = 150
#: Maximum number of pieces queued for an attached client. Then the container blocks, as in Docker.
_QUEUED_MAX: Final = 8


class Piece(NamedTuple):
    """A part of the output, and when it has arrived."""

    stream: int
    data: bytes
    time_ns: int

    @property
    def memory_bytes(self) -> int:
        """The memory that the piece needs."""
        return len(self.data) + _PIECE_BYTES


def frame(stream: int, data: bytes, *, has_terminal: bool) -> bytes:
    """Return output as Docker sends it: raw with a terminal, and otherwise after a header."""
    return data if has_terminal else bytes((stream, 0, 0, 0)) + len(data).to_bytes(4) + data


def content_type(*, has_terminal: bool) -> str:
    """Return the content type of a stream of `frame`s."""
    return f"application/vnd.docker.{'raw' if has_terminal else 'multiplexed'}-stream"


def to_lines(pieces: Iterable[Piece]) -> Iterator[Piece]:
    """Yield pieces that are whole lines, except the last one of each stream."""
    unfinished: dict[int, list[Piece]] = {}
    for stream, data, time_ns in pieces:
        for part in io.BytesIO(data):
            piece = Piece(stream, part, time_ns)
            if not part.endswith(b"\n"):
                unfinished.setdefault(stream, []).append(piece)
            elif stream in unfinished:
                yield _join([*unfinished.pop(stream), piece])
            else:
                yield piece
    yield from map(_join, unfinished.values())


def _join(parts: list[Piece]) -> Piece:
    return parts[0]._replace(data=b"".join(each.data for each in parts))


def last_lines(pieces: list[Piece], count: int) -> list[Piece]:
    """Return the last `count` lines of the output."""
    if not count or not pieces:
        return []
    # Search backwards for the newline that precedes the first of these lines.
    newlines_left = count + 1 if pieces[-1].data.endswith(b"\n") else count
    for index in reversed(range(len(pieces))):
        data = pieces[index].data
        if data.count(b"\n") >= newlines_left:
            first = pieces[index]._replace(
                data=data[len(data.rsplit(b"\n", newlines_left)[0]) + 1 :]
            )
            return [first, *pieces[index + 1 :]]
        newlines_left -= data.count(b"\n")
    return pieces


class Reader:
    """The queue of output for one client.

    Args:
        backlog_bytes: The queue can always hold this much output without blocking the container.
    """

    def __init__(self, backlog_bytes: int) -> None:
        self._queue: deque[Piece] = deque()
        self._free_bytes = backlog_bytes
        self._has_ended = False
        self._has_back_pressure = True
        self._not_empty = asyncio.Event()
        self._not_full = asyncio.Event()

    async def put(self, piece: Piece) -> None:
        """Add a piece, and wait while the client is too far behind."""
        if self._has_ended:
            return
        self._queue.append(piece)
        self._free_bytes -= piece.memory_bytes
        self._not_empty.set()
        while len(self._queue) > _QUEUED_MAX and self._free_bytes < 0 and self._has_back_pressure:
            self._not_full.clear()
            await self._not_full.wait()

    def disable_back_pressure(self) -> None:
        """Turn off back-pressure: `put` never waits again."""
        self._has_back_pressure = False
        self._not_full.set()

    def end(self) -> None:
        """Mark the end of the output."""
        self._has_ended = True
        self._not_empty.set()
        self.disable_back_pressure()

    async def __aiter__(self) -> AsyncIterator[Piece]:
        while self._queue or not self._has_ended:
            if self._queue:
                self._not_full.set()
                piece = self._queue.popleft()
                self._free_bytes += piece.memory_bytes
                yield piece
            else:
                self._not_empty.clear()
                await self._not_empty.wait()


class Output:
    """The output of all runs of a container.

    Attributes:
        log: The latest pieces.
    """

    def __init__(self) -> None:
        self.log: deque[Piece] = deque()
        self._log_bytes = 0
        #: The size of the output that has left the log, and the time of its last piece.
        self._dropped_bytes = 0
        self._dropped_ns = 0
        self._readers: set[Reader] = set()

    @property
    def has_readers(self) -> bool:
        """Whether a client is attached."""
        return bool(self._readers)

    async def add(self, stream: int, data: bytes) -> None:
        """Keep a piece, and give it to all readers."""
        piece = Piece(stream, data, time.time_ns())
        self.log.append(piece)
        self._log_bytes += piece.memory_bytes
        while self._log_bytes > _LOG_BYTES_MAX:
            oldest = self.log.popleft()
            self._log_bytes -= oldest.memory_bytes
            self._dropped_bytes += len(oldest.data)
            self._dropped_ns = oldest.time_ns
        for reader in list(self._readers):
            await reader.put(piece)

    def stored(self, streams: Collection[int], until_ns: int = 0) -> list[Piece]:
        """Return the log, after a line that says so if its beginning was dropped.

        Args:
            streams: The streams that the reader wants. The line is in one of them.
            until_ns: The time of the last output that the reader wants; 0 means no limit.
        """
        if not self._dropped_bytes:
            return list(self.log)
        line = f"[Prism: {self._dropped_bytes} bytes of older output are no longer stored]\n"
        stream = STDERR if STDERR in streams else STDOUT
        time_ns = min(self._dropped_ns, until_ns or self._dropped_ns)
        return [Piece(stream, line.encode(), time_ns), *self.log]

    def disable_back_pressure(self) -> None:
        """Turn off back-pressure for all readers, because the command is being killed."""
        for reader in self._readers:
            reader.disable_back_pressure()

    def end(self) -> None:
        """Tell all readers that the run has ended."""
        readers = self._readers
        self._readers = set()
        for reader in readers:
            reader.end()

    @contextmanager
    def reading(self, *, is_log: bool = False) -> Iterator[Reader]:
        """Yield a reader for the output from now until the end of this or the next run.

        In Docker, a client that follows the log does not block the container, so programs often
        stop reading without closing the connection. Such a reader can be a whole log behind.
        """
        reader = Reader(_LOG_BYTES_MAX if is_log else 0)
        self._readers.add(reader)
        try:
            yield reader
        finally:
            self._readers.discard(reader)
            reader.end()

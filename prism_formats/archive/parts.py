"""The parts in which an archive is sent."""

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from prism_contract.errors import PrismError, SandboxGoneError
from prism_contract.limits import CHUNK_BYTES_MAX, KIB
from prism_formats.archive.entry import BLOCK, Entry, encode
from prism_formats.archive.problems import Problem, reason

#: A part is sent after this time even if it is small, so that the receiver sees progress.
_FLUSH_INTERVAL_S: Final = 0.5
#: A part is sent at this size. The last small file still fits, and needs no part of its own.
_FLUSH_BYTES: Final = CHUNK_BYTES_MAX - 64 * KIB


@dataclass(slots=True)
class Part:
    """The next part of an archive.

    Attributes:
        data: The next bytes of the archive, up to 1 MiB.
        problems: The files that were left out since the last part.
        is_damaged: The rest of the current file cannot be read, and zeros follow instead. The
            receiver must discard the file.
    """

    data: bytes = b""
    problems: list[Problem] = field(default_factory=list)
    is_damaged: bool = False


class PartBuilder:
    """Collects headers, data and problems into parts. Base class of all packers."""

    def __init__(self) -> None:
        self.data_bytes = 0
        self._pieces: list[bytes | Entry] = []
        self._size = 0
        self._problems: list[Problem] = []
        self._sent_s = time.monotonic()

    def _add(self, data: bytes) -> None:
        self._pieces.append(data)
        self._size += len(data)

    def _add_header(self, entry: Entry) -> None:
        """Add the headers of an entry, which must not change afterwards."""
        if entry.attributes or entry.extents is not None:  # their size is hard to estimate
            self._add(encode(entry))
            return
        # Packing small files takes 15 % less time if no system calls run between the encodings.
        self._pieces.append(entry)
        self._size += 3 * BLOCK + len(entry.path) + len(entry.target)

    def _is_due(self) -> bool:
        return self._size >= _FLUSH_BYTES or time.monotonic() - self._sent_s > _FLUSH_INTERVAL_S

    def _flush(self, *, is_damaged: bool = False) -> Iterator[Part]:
        """Yield all buffered data and problems as parts."""
        data = b"".join([encode(it) if isinstance(it, Entry) else it for it in self._pieces])
        problems = self._problems
        self._problems = []
        self._pieces = []
        self._size = 0
        while len(data) > CHUNK_BYTES_MAX:
            yield Part(data[:CHUNK_BYTES_MAX])
            data = data[CHUNK_BYTES_MAX:]
        yield Part(data, problems)
        if is_damaged:
            yield Part(is_damaged=True)
        self._sent_s = time.monotonic()

    def _pack_extents(
        self, path: bytes, extents: Sequence[int], read: Callable[[int, int], bytes]
    ) -> Iterator[Part]:
        """Add a file's data extents (see `Entry.extents`). `read` takes a size and an offset."""
        is_damaged = False
        for index in range(0, len(extents), 2):
            at = extents[index]
            end = extents[index] + extents[index + 1]
            while at < end:
                size = min(end - at, CHUNK_BYTES_MAX)
                data = b""
                message = "it became shorter during the copy"
                if not is_damaged:
                    try:
                        data = read(size, at)
                    except OSError as error:
                        message = reason(error)
                    if not data:
                        is_damaged = True
                        self._add_problem(Problem(path, message))
                        yield from self._flush(is_damaged=True)
                data = data or bytes(size)
                at += len(data)
                self.data_bytes += len(data)
                self._add(data)
                if self._is_due():
                    yield from self._flush()

    def _fail(self, path: bytes, error: OSError | PrismError) -> None:
        if isinstance(error, SandboxGoneError):  # no other file can be read either
            raise error
        message = error.message if isinstance(error, PrismError) else reason(error)
        self._add_problem(Problem(path, message, isinstance(error, PrismError)))

    def _add_problem(self, problem: Problem) -> None:
        self._problems.append(problem)
        self._size += len(problem.path) + len(problem.message)

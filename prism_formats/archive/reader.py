"""Splits a tar archive, which arrives in pieces from an untrusted sender, into its entries.

Reads the pax and GNU formats, with the sparse files of both. No size is negative, so each step
consumes input, and the time is linear in the size of the archive.
"""

import functools
import re
from array import array
from collections.abc import Generator, Iterator
from typing import Final, Protocol, TypeAlias

from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import KIB, MIB
from prism_contract.numerals import parse_integer
from prism_formats.archive.attributes import is_copied
from prism_formats.archive.entry import (
    ATTRIBUTE,
    BLOCK,
    EMPTY_CHECKSUM,
    HEADER,
    Entry,
    Kind,
    byte_sum,
    pax_header,
)
from prism_formats.checkpoints import checkpoint

#: Maximum size of all extended headers of an entry, which hold its long names. They are kept in
#: memory.
HEADER_BYTES_MAX: Final = 1 * MIB
#: Maximum number of global pax records. They apply to each later entry, and cost time for each.
GLOBAL_RECORDS_MAX: Final = 32
#: Maximum size of their keys and values together, for the same reason.
GLOBAL_BYTES_MAX: Final = 4 * KIB
#: Maximum length of a path. It is limited because each parent directory of a file takes memory.
PATH_BYTES_MAX: Final = 256 * KIB
#: Maximum number of data extents of a sparse file. Each takes 16 bytes of memory.
EXTENTS_MAX: Final = 65_536
#: The largest file size in the kernel.
_FILE_SIZE_MAX: Final = 2**63 - 1
#: Times are clamped to this distance from 1970, so that they fit into a signed 64-bit number.
_TIME_MAX_NS: Final = 2**63 - 1
#: Each decimal number with so many digits is below `_FILE_SIZE_MAX`.
_SAFE_DIGITS_MAX: Final = 18
#: So many entries are parsed before the handler gets them. If the parser and the handler's system
#: calls take turns for each file, they displace each other in the CPU's caches, and small files
#: take 15 % longer.
_BATCH_ENTRIES: Final = 256

_MAGIC: Final = b"ustar\0"
_ZEROS: Final = bytes(BLOCK)
_KINDS: Final = {
    b"0": Kind.FILE,
    b"\0": Kind.FILE,
    b"7": Kind.FILE,  # contiguous file
    b"S": Kind.FILE,  # GNU: file with holes
    b"1": Kind.HARD_LINK,
    b"2": Kind.SYMLINK,
    b"5": Kind.DIRECTORY,
}
#: The pax records that are used, in addition to the records for extended attributes and sparse
#: files.
_RECORDS: Final = frozenset({b"path", b"linkpath", b"size", b"uid", b"gid", b"mtime"})
_SPARSE: Final = b"GNU.sparse."
_TIME: Final = re.compile(rb"(-?)([0-9]{1,18})(?:\.([0-9]*))?")
#: The headers of a regular file with a short path and plain numbers, and perhaps an exact time.
_USUAL_FILE: Final = re.compile(
    rb"(?:%s30 mtime=([1-8][0-9]{9})\.([0-9]{9})\n.{482})?"
    rb"((.{100})([0-7]{7})\0([0-7]{7})\0([0-7]{7})\0([0-7]{11})\0([0-7]{11})\0)"
    rb"([0-7]{6})\0 (0\0{100}.{88}\0{167})" % re.escape(pax_header(30)),
    re.DOTALL,
)
#: The base of each of its six numbers.
_OCTAL: Final = (8,) * 6

_Steps: TypeAlias = Generator[None, None, None]


class ArchiveError(InvalidArgumentError):
    """The data is not a valid tar archive."""

    reason = "INVALID_ARCHIVE"

    def __init__(self, message: str) -> None:
        super().__init__(message, field="data")


class EntryHandler(Protocol):
    """Receives the entries of an archive, and their data."""

    def begin(self, entry: Entry) -> None:
        """Start an entry. For a file, `write` follows, and then `end`."""

    def write(self, data: memoryview) -> None:
        """Receive the next bytes of the file's data extents."""

    def end(self) -> None:
        """End the file."""


class ArchiveReader:
    """Parses an archive and calls a handler for each entry.

    Args:
        handler: Receives the entries in the order of the archive, during calls of `feed`.

    Attributes:
        is_complete: Whether the end of the archive was read.
    """

    def __init__(self, handler: EntryHandler) -> None:
        self.is_complete = False
        self._handler = handler
        self._data = memoryview(b"")
        self._fed_bytes = 0
        #: Remaining budget for the additional headers of the next entry, in bytes.
        self._header_bytes = HEADER_BYTES_MAX
        #: Parsed entries whose data has arrived, each with the input from its data on.
        self._batch: list[tuple[Entry, memoryview]] = []
        self._steps = self._read_archive()
        next(self._steps)

    @property
    def position(self) -> int:
        """Number of bytes parsed. During `EntryHandler.begin`, the offset of the file's data."""
        return self._fed_bytes - len(self._data)

    def feed(self, data: bytes | memoryview) -> None:
        """Parse the next piece of the archive. Data after its end is ignored.

        Raises:
            ArchiveError: The archive is invalid.
            Exception: Any error of the handler. After that, `feed` must not be called again.
        """
        if self.is_complete or not data:
            return
        self._fed_bytes += len(data)
        self._data = memoryview(data)
        try:
            next(self._steps, None)
        except ArchiveError:
            self._hand_over()  # the entries before the error are valid
            raise
        self._hand_over()

    def close(self) -> None:
        """Free all buffered data. Otherwise it stays until the next garbage collection."""
        self._steps.close()
        self._batch = []
        self._data = memoryview(b"")

    def _hand_over(self) -> None:
        """Call the handler for each entry of the batch."""
        batch = self._batch
        self._batch = []
        unparsed = self._data
        handler = self._handler
        for entry, data in batch:
            checkpoint()
            self._data = data  # for `position`
            handler.begin(entry)
            if entry.kind is Kind.FILE:
                if size := entry.data_bytes:
                    handler.write(data[:size])
                handler.end()
        self._data = unparsed

    def _take_at_hand(self, size: int) -> bytes:
        """Return the next bytes if they have all arrived, and otherwise none. `_take` is slower."""
        checkpoint()
        data = self._data
        if len(data) < size:
            return b""
        self._data = data[size:]
        return data[:size].tobytes()

    # Each method below is a generator that yields when it has consumed all data, and needs more.

    def _take(self, size: int) -> Generator[None, None, bytes]:
        checkpoint()
        taken = bytearray()
        while len(self._data) < size:
            taken += self._data
            size -= len(self._data)
            self._data = memoryview(b"")
            yield
        last = self._data[:size]
        self._data = self._data[size:]
        return bytes(taken + last if taken else last)

    def _take_header(self, size: int) -> Generator[None, None, bytes]:
        """Return the content of an additional header."""
        self._header_bytes -= size
        if self._header_bytes < 0:
            raise ArchiveError(f"an entry has more than {HEADER_BYTES_MAX} bytes of headers")
        padded = size + -size % BLOCK
        return (self._take_at_hand(padded) or (yield from self._take(padded)))[:size]

    def _skip(self, size: int) -> _Steps:
        while size:
            while not self._data:
                yield
            step = min(size, len(self._data))
            self._data = self._data[step:]
            size -= step

    def _read_archive(self) -> _Steps:
        defaults: dict[bytes, bytes] = {}
        records: dict[bytes, bytes] = {}
        #: The last extended header. Most are equal, because their records only have a time.
        extended: _Header | None = None
        while True:
            block = self._take_at_hand(BLOCK) or (yield from self._take(BLOCK))
            if block == _ZEROS:
                self._hand_over()
                self.is_complete = True
                return
            header = extended if extended and block == extended.block else _Header(block)
            if header.kind == b"x":
                extended = header
                records |= _parse_records((yield from self._take_header(header.size)))
            elif header.kind == b"g":
                defaults |= _parse_records((yield from self._take_header(header.size)))
                size = sum(len(key) + len(value) for key, value in defaults.items())
                if len(defaults) > GLOBAL_RECORDS_MAX or size > GLOBAL_BYTES_MAX:
                    raise ArchiveError("its global headers are too large")
            elif header.kind in (b"L", b"K"):  # GNU: long name, long link name
                text = (yield from self._take_header(header.size)).partition(b"\0")[0]
                records[b"path" if header.kind == b"L" else b"linkpath"] = text
            else:
                yield from self._read_entry(header, defaults | records)
                records = {}
                self._header_bytes = HEADER_BYTES_MAX
                if not defaults:
                    self._read_usual_files()

    def _read_usual_files(self) -> None:
        """Read files that match `_USUAL_FILE` and have arrived whole. Stop at anything else.

        The result is that of `_read_entry`, in less than half of the time.
        """
        while found := _USUAL_FILE.match(self._data):
            seconds, fraction, before, path, *numbers, after = found.groups()
            # The pattern allows only digits, and this is a hot path.
            mode, uid, gid, size, time_s, checksum = map(int, numbers, _OCTAL)  # type: ignore[misc]
            path = path.rstrip(b"\0")
            data = self._data[found.end() :]
            # The pattern leaves fewer than 256 bytes that are not zero.
            is_intact = byte_sum(before + after) + EMPTY_CHECKSUM == checksum
            padded = size + -size % BLOCK
            if not is_intact or padded > len(data) or b"\0" in path or path.endswith(b"/"):
                return
            time_ns = int(seconds + fraction) if seconds else time_s * 10**9  # type: ignore[misc]
            self._data = data
            self._add(Entry(path, Kind.FILE, mode & 0o7777, uid, gid, time_ns, size), padded)

    def _add(self, entry: Entry, padded: int) -> None:
        """Add an entry to the batch. The next `padded` bytes are its data, and have arrived."""
        self._batch.append((entry, self._data))
        self._data = self._data[padded:]
        if len(self._batch) == _BATCH_ENTRIES:
            self._hand_over()

    def _read_entry(self, header: "_Header", records: dict[bytes, bytes]) -> _Steps:
        entry = header.entry(records)
        # As in GNU tar, no data follows a hard link or a directory, whatever its size field says.
        stored = _pax_number(records, b"size", 0 if header.kind == b"1" else header.size)
        if header.kind == b"5":
            stored = 0
        padding = -stored % BLOCK
        if entry.kind is Kind.FILE:
            if header.kind == b"S":
                yield from self._read_gnu_extents(header, entry)
            elif b"GNU.sparse.major" in records:
                stored -= yield from self._read_extents(records, entry)
            elif not records.keys() <= _RECORDS and any(it.startswith(_SPARSE) for it in records):
                raise ArchiveError("it has sparse files in an old format; use tar --format=gnu")
            else:
                entry.size = stored
            if entry.data_bytes != stored:
                raise ArchiveError("the size of a sparse file is wrong")
        if stored + padding <= len(self._data):
            self._add(entry, stored + padding)
            return
        self._hand_over()
        self._handler.begin(entry)
        if entry.kind is not Kind.FILE:
            yield from self._skip(stored + padding)
            return
        while stored:
            while not self._data:
                yield
            piece = self._data[:stored]
            self._data = self._data[len(piece) :]
            stored -= len(piece)
            self._handler.write(piece)
        self._handler.end()
        yield from self._skip(padding)

    def _read_gnu_extents(self, header: "_Header", entry: Entry) -> _Steps:
        """Read the extents of a sparse file in the GNU format: in the header and further blocks."""
        entry.size = _parse_number(header.block[483:495])
        numbers = list(_gnu_numbers(header.block[386:482]))
        has_more = header.block[482] != 0
        while has_more:
            block = yield from self._take(BLOCK)
            numbers += _gnu_numbers(block[:504])
            has_more = block[504] != 0
            if len(numbers) > 2 * EXTENTS_MAX:
                raise ArchiveError(f"a sparse file has more than {EXTENTS_MAX} extents")
        entry.extents = _check_extents(numbers, entry.size)

    def _read_extents(
        self, records: dict[bytes, bytes], entry: Entry
    ) -> Generator[None, None, int]:
        """Read the sparse map of a file in the pax format. Return the map's size in bytes."""
        if (records[b"GNU.sparse.major"], records.get(b"GNU.sparse.minor")) != (b"1", b"0"):
            raise ArchiveError("it has sparse files in an unknown format")
        entry.size = _pax_number(records, b"GNU.sparse.realsize", 0)
        blocks = 1
        *lines, rest = (yield from self._take(BLOCK)).split(b"\n")
        count = _to_number(lines[0] if lines else b"")
        if count > EXTENTS_MAX:
            raise ArchiveError(f"a sparse file has more than {EXTENTS_MAX} extents")
        numbers = [*map(_to_number, lines[1 : 2 * count + 1])]
        while len(numbers) < 2 * count:
            block = yield from self._take(BLOCK)
            *lines, rest = (rest + block).split(b"\n")
            if not lines:
                raise ArchiveError("the list of extents of a sparse file is damaged")
            numbers += map(_to_number, lines[: 2 * count - len(numbers)])
            blocks += 1
        entry.extents = _check_extents(numbers, entry.size)
        return blocks * BLOCK


class _Header:
    """A header block."""

    def __init__(self, block: bytes) -> None:
        self.block = block
        fields = HEADER.unpack(block)
        (self._path, self._mode, self._uid, self._gid, size, self._time, stored) = fields[:7]
        self.kind: bytes = fields[7]
        self._target: bytes = fields[8]
        self._magic: bytes = fields[9]
        self._prefix: bytes = fields[13]
        checksum = byte_sum(block[:256]) + byte_sum(block[256:]) - byte_sum(stored) + EMPTY_CHECKSUM
        if stored != b"%06o\0 " % checksum and _octal(stored) != checksum:
            raise ArchiveError(
                "this is not a tar archive, or it is damaged; a compressed archive must be "
                "unpacked first, for example with zcat"
            )
        self.size = _parse_number(size)

    def entry(self, records: dict[bytes, bytes]) -> Entry:
        """Return the entry, with the pax records applied. The size of a file is not set yet."""
        path = self._path.rstrip(b"\0")
        if self._magic.startswith(_MAGIC) and (prefix := self._prefix.rstrip(b"\0")):
            path = prefix + b"/" + path
        path = records.get(b"GNU.sparse.name", records.get(b"path", path))
        kind = _KINDS.get(self.kind, Kind.OTHER)
        if kind is Kind.FILE and path.endswith(b"/") and b"GNU.sparse.major" not in records:
            kind = Kind.DIRECTORY  # as in archives from before 1988
        target = records.get(b"linkpath", self._target.rstrip(b"\0"))
        if b"\0" in path or b"\0" in target:
            raise ArchiveError("a name has a NUL character")
        if max(len(path), len(target)) > PATH_BYTES_MAX:
            raise ArchiveError(f"a path has more than {PATH_BYTES_MAX} bytes")
        mode = _parse_repeated(self._mode) & 0o7777
        uid = _pax_number(records, b"uid", _parse_repeated(self._uid))
        gid = _pax_number(records, b"gid", _parse_repeated(self._gid))
        modified_ns = _time_ns(records, _parse_number(self._time, can_be_negative=True))
        attributes = {} if records.keys() <= _RECORDS else dict(_attributes(records))
        entry = Entry(path, kind, mode, uid, gid, modified_ns, 0, target, attributes)
        if kind is Kind.OTHER:
            entry.type_flag = self.kind
            entry.device = (_parse_number(self.block[329:337]), _parse_number(self.block[337:345]))
        return entry


def _attributes(records: dict[bytes, bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Yield name and value of each extended attribute that is copied."""
    for key, value in records.items():
        if key.startswith(ATTRIBUTE):
            checkpoint()
            name = key.removeprefix(ATTRIBUTE).replace(b"%3D", b"=").replace(b"%25", b"%")
            if is_copied(name):
                yield name, value


def _parse_number(text: bytes, *, can_be_negative: bool = False) -> int:
    """Return a number of a header: octal digits, or base 256 after the byte 0x80 or 0xFF."""
    if text[:-1].isdigit() and text[-1] == 0:  # as nearly all programs write it
        try:
            return int(text[:-1], 8)  # type: ignore[misc]  # only digits, and in a hot path
        except ValueError:
            raise ArchiveError("a header has an invalid number") from None
    if text[0] in (0x80, 0xFF):
        value = int.from_bytes(text, "big", signed=True)
        if text[0] == 0x80:
            value += 1 << (8 * len(text) - 1)
        if not (-_FILE_SIZE_MAX if can_be_negative else 0) <= value <= _FILE_SIZE_MAX:
            raise ArchiveError("a number is out of range")
        return value
    number = _octal(text)
    if number is None:
        raise ArchiveError("a header has an invalid number")
    return number


#: For modes and owners, of which an archive has few.
_parse_repeated: Final = functools.lru_cache(maxsize=64)(_parse_number)


def _octal(text: bytes) -> int | None:
    """Return an octal number; None if it is invalid. An empty field is 0."""
    try:
        return parse_integer(text.partition(b"\0")[0].strip(b" "), base=8)
    except ValueError:
        # Other programs read digits after a leading NUL, so such a field is not empty.
        return None if text.strip(b" \0") else 0


def _to_number(text: bytes) -> int:
    if len(text) <= _SAFE_DIGITS_MAX and text.isdigit():
        return int(text)  # type: ignore[misc]  # only digits, and in a hot path
    try:
        number = parse_integer(text)
    except ValueError:
        raise ArchiveError("a header has an invalid number") from None
    if number > _FILE_SIZE_MAX:
        raise ArchiveError("a number is out of range")
    return number


def _pax_number(records: dict[bytes, bytes], key: bytes, default: int) -> int:
    return _to_number(records[key]) if key in records else default


def _time_ns(records: dict[bytes, bytes], default_s: int) -> int:
    """Return the modification time; the nearest possible one if it is out of range."""
    text = records.get(b"mtime")
    if text is None:
        return max(min(default_s * 10**9, _TIME_MAX_NS), -_TIME_MAX_NS)
    match = _TIME.fullmatch(text)
    if match is None:
        raise ArchiveError("a header has an invalid time")
    sign, seconds, fraction = match.groups(b"")
    digits = seconds + fraction[:9].ljust(9, b"0")
    time_ns = min(int(digits), _TIME_MAX_NS)  # type: ignore[misc]  # only digits, in a hot path
    return -time_ns if sign else time_ns


def _parse_records(data: bytes) -> dict[bytes, bytes]:
    """Return the records of a pax header that are used: lines with `LENGTH KEY=VALUE`."""
    records: dict[bytes, bytes] = {}
    at = 0
    while at < len(data):
        checkpoint()
        space = data.find(b" ", at, at + 10)
        length = _to_number(data[at:space]) if space > 0 else 0
        key, equals, value = data[space + 1 : at + length - 1].partition(b"=")
        end = at + length
        if not length or not equals or end > len(data) or data[end - 1] != ord("\n"):
            raise ArchiveError("a pax header is invalid")
        if key in _RECORDS or key.startswith((ATTRIBUTE, _SPARSE)):
            records[key] = value
        at = end
    return records


def _gnu_numbers(data: bytes) -> Iterator[int]:
    """Yield the numbers in a list of extents, which ends with an empty field."""
    for at in range(0, len(data), 12):
        if not data[at]:
            return
        yield _parse_number(data[at : at + 12])


def _check_extents(numbers: list[int], size: int) -> "array[int]":
    """Check that the extents are sorted and within the file, and return them as an array."""
    end = 0
    if len(numbers) % 2:
        raise ArchiveError("the list of extents of a sparse file is damaged")
    for at in range(0, len(numbers), 2):
        checkpoint()
        if numbers[at] < end or numbers[at] + numbers[at + 1] > size:
            raise ArchiveError("the extents of a sparse file overlap or are outside of the file")
        end = numbers[at] + numbers[at + 1]
    return array("q", numbers)

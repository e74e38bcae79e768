"""Parses the bodies of uploads: multipart forms and gzip."""

import asyncio
import itertools
import zlib
from collections.abc import AsyncIterator
from typing import Any, Final

from python_multipart.exceptions import MultipartParseError
from python_multipart.multipart import MultipartParser, parse_options_header

from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import CHUNK_BYTES_MAX, KIB, MIB
from prism_daemon_base import loop_turns

#: Maximum size of the headers of one file in a multipart body.
_PART_HEADERS_BYTES_MAX: Final = 16 * KIB
#: Maximum number of parts that are not files. They are ignored, but still read.
_FIELDS_MAX: Final = 1000
#: Total size of these parts. Beyond it, the upload fails.
_FIELDS_BYTES_MAX: Final = 1 * MIB
#: The parser reads some input byte by byte. It gets this much between two checkpoints.
_PIECE_BYTES: Final = 64 * KIB


async def read_files(
    boundary: bytes, chunks: AsyncIterator[bytes], path: str = ""
) -> AsyncIterator[tuple[str, AsyncIterator[bytes]]]:
    """Yield the name and the content of each file in a multipart body, as it arrives.

    The caller must read the whole content of a file before it asks for the next file. A `path`
    replaces the names in the body.

    Raises:
        InvalidArgumentError: The body is malformed or incomplete, or has too many other parts.
    """
    events = _read_events(boundary, chunks)

    async def content() -> AsyncIterator[bytes]:
        async for kind, data in events:
            if kind == "end":
                return
            yield data

    async for _, name in events:
        yield path or _decode(name), content()


async def _read_events(
    boundary: bytes, chunks: AsyncIterator[bytes]
) -> AsyncIterator[tuple[str, bytes]]:
    if not boundary or len(boundary) > 70:
        raise InvalidArgumentError("Content-Type: the boundary is missing or too long")
    events = _PartEvents()
    parser = MultipartParser(boundary, events.callbacks())  # type: ignore[arg-type]
    async for chunk in chunks:
        try:
            for begin in range(0, len(chunk), _PIECE_BYTES):
                await loop_turns.checkpoint()
                parser.write(chunk[begin : begin + _PIECE_BYTES])
        except MultipartParseError:
            raise InvalidArgumentError("the multipart body is malformed") from None
        # Join the data of a file, because each part of it becomes a message to the node.
        for kind, group in itertools.groupby(events.take(), key=lambda event: event[0]):
            yield kind, b"".join(data for _, data in group)
    if events.is_open:
        raise InvalidArgumentError("the multipart body is incomplete")


def _decode(name: bytes) -> str:
    try:
        return name.decode()
    except UnicodeDecodeError:
        raise InvalidArgumentError("the name of a file is not UTF-8") from None


class _PartEvents:
    """Collects the parser's events in a chunk.

    Attributes:
        is_open: Whether the body has not ended yet.
    """

    def __init__(self) -> None:
        self.is_open = True
        self._events: list[tuple[str, bytes]] = []
        self._name = b""
        self._value = b""
        self._disposition = b""
        self._is_file = False
        self._field_count = self._ignored_bytes = 0

    def take(self) -> list[tuple[str, bytes]]:
        """Return the events since the last call: "begin" with the file's name, "data", "end"."""
        events = self._events
        self._events = []
        return events

    def callbacks(self) -> dict[str, Any]:
        """Return the callbacks for the parser."""
        return {
            "on_part_begin": self._begin,
            "on_header_field": self._add_name,
            "on_header_value": self._add_value,
            "on_header_end": self._end_header,
            "on_headers_finished": self._end_headers,
            "on_part_data": self._add_data,
            "on_part_end": self._end,
            "on_end": self._end_body,
        }

    def _begin(self) -> None:
        self._name = self._value = self._disposition = b""

    def _add_name(self, data: bytes, start: int, end: int) -> None:
        self._name += data[start:end]
        self._check_size()

    def _add_value(self, data: bytes, start: int, end: int) -> None:
        self._value += data[start:end]
        self._check_size()

    def _check_size(self) -> None:
        if len(self._name) + len(self._value) > _PART_HEADERS_BYTES_MAX:
            raise InvalidArgumentError("the headers of a file are too large")

    def _end_header(self) -> None:
        if self._name.lower() == b"content-disposition":
            self._disposition = self._value
        self._name = self._value = b""

    def _end_headers(self) -> None:
        _, options = parse_options_header(self._disposition)
        # A client that names the file in the URL can send it as a field without a name of its own.
        self._is_file = b"filename" in options or options.get(b"name") == b"file"
        if self._is_file:
            self._events.append(("begin", options.get(b"filename", b"")))
            return
        self._field_count += 1
        if self._field_count > _FIELDS_MAX:
            raise InvalidArgumentError("the multipart body has too many parts that are not files")

    def _add_data(self, data: bytes, start: int, end: int) -> None:
        if self._is_file:
            self._events.append(("data", data[start:end]))
            return
        self._ignored_bytes += end - start
        if self._ignored_bytes > _FIELDS_BYTES_MAX:
            raise InvalidArgumentError("the multipart body has large fields that are not files")

    def _end(self) -> None:
        if self._is_file:
            self._events.append(("end", b""))

    def _end_body(self) -> None:
        self.is_open = False


async def unpack_gzip(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Unpack gzip, in parts of limited size."""
    unpacker = zlib.decompressobj(zlib.MAX_WBITS | 16)
    try:
        async for chunk in chunks:
            data = chunk
            while data:
                if unpacker.eof:  # RFC 1952, 2.2: only another member can follow
                    if not (data := data.lstrip(b"\0")):  # padding, which gzip accepts too
                        break
                    unpacker = zlib.decompressobj(zlib.MAX_WBITS | 16)
                yield unpacker.decompress(data, CHUNK_BYTES_MAX)
                data = unpacker.unused_data if unpacker.eof else unpacker.unconsumed_tail
                # A small body can have a thousand times as much content.
                await asyncio.sleep(0)
        while rest := unpacker.decompress(unpacker.unconsumed_tail, CHUNK_BYTES_MAX):
            yield rest
    except zlib.error:
        raise InvalidArgumentError("the body is not valid gzip") from None
    if not unpacker.eof:
        raise InvalidArgumentError("the gzip data are incomplete")

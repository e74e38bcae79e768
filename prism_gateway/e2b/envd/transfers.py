"""Reads and writes the contents of files over HTTP."""

import asyncio
import json
import posixpath
import zlib
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb
from python_multipart.exceptions import MultipartParseError
from python_multipart.multipart import MultipartParser, parse_options_header

from prism_client.aio.models import CommandTimeoutError
from prism_client.aio.sandbox import AsyncSandbox
from prism_common.errors import InvalidArgumentError, WrongStateError
from prism_common.limits import CHUNK_BYTES_MAX, KIB, MIB
from prism_common.names import shorten
from prism_gateway.answers import Receive, RefusedError, Send, read_chunks, send_answer
from prism_gateway.e2b.envd.call import SandboxCall
from prism_gateway.e2b.envd.filesystem import METADATA
from prism_gateway.e2b.envd.owners import give_to_user, make_directories, may_write
from prism_gateway.e2b.file_streams import FileWriter, send_file
from prism_gateway.hosts import Headers

#: Size of the headers of one file in a multipart body.
_PART_HEADERS_BYTES_MAX: Final = 16 * KIB
_FILES_MAX: Final = 1000
#: Parts of a multipart body that are no files, and their size. They are ignored, but still read.
_FIELDS_MAX: Final = 1000
_FIELDS_BYTES_MAX: Final = 1 * MIB
#: Files of the kernel must be smaller.
_KERNEL_FILE_BYTES_MAX: Final = 512 * KIB
_KERNEL_FILE_TIMEOUT_S: Final = 10.0
_METADATA_HEADER: Final = "x-metadata-"


async def download(call: SandboxCall, path: str, receive: Receive, send: Send) -> None:
    """Answer with the contents of a file."""
    request = pb.ReadFileRequest(sandbox=call.sandbox, path=await call.resolve(path))
    try:
        await send_file(call.connection, request, receive, send)
    except WrongStateError as error:
        if error.reason != "FILE_OF_THE_KERNEL":
            raise
        content = await _read_file_of_kernel(call, request.path)
        await send_answer(send, 200, content, b"application/octet-stream")


async def _read_file_of_kernel(call: SandboxCall, path: str) -> bytes:
    """Return the contents of a file such as /proc/uptime, which only programs inside can read."""
    sandbox = AsyncSandbox(call.connection, pb.Sandbox(id=call.sandbox))
    # Some of these files have no end, or wait for an event.
    command = ["head", "-c", str(_KERNEL_FILE_BYTES_MAX), "--", path]
    try:
        found = await sandbox.run(command, user=call.user, timeout=_KERNEL_FILE_TIMEOUT_S)
    except CommandTimeoutError:
        raise RefusedError(504, f"{path} has no contents yet; read it with a command") from None
    if found.exit_code:
        raise InvalidArgumentError(found.stderr.strip())
    if len(found.stdout_bytes) == _KERNEL_FILE_BYTES_MAX:
        raise RefusedError(413, f"{path} is too large; read it with a command")
    return found.stdout_bytes


async def upload(call: SandboxCall, path: str, headers: Headers, receive: Receive) -> bytes:
    """Write the files in the body of a request, and return their description as JSON.

    Args:
        call: The call.
        path: Path of the file; empty: the names in a multipart body are the paths.
        headers: The headers of the request.
        receive: Returns the body of the request.

    Raises:
        InvalidArgumentError: The body is malformed.
    """
    content_type, options = parse_options_header(headers.get("content-type"))
    chunks = read_chunks(receive)
    encoding = headers.get("content-encoding") or "identity"
    if encoding == "gzip":
        chunks = _unpack(chunks)
    elif encoding != "identity":
        raise InvalidArgumentError(f"Content-Encoding: {encoding} is not supported; use gzip")
    writer = _Writer(call, parse_metadata(headers))
    try:
        if content_type == b"multipart/form-data":
            await _write_parts(writer, path, options.get(b"boundary", b""), chunks)
        else:
            await writer.begin(path)
            async for chunk in chunks:
                await writer.write(chunk)
            await writer.finish()
    finally:
        writer.cancel()
    return json.dumps(writer.written).encode()


class _Writer:
    """Writes one file after the other. All get the same metadata."""

    def __init__(self, call: SandboxCall, metadata: Mapping[str, str]) -> None:
        self.written: list[dict[str, Any]] = []
        self._metadata = metadata
        self._call = call
        self._writer: FileWriter | None = None
        #: Whether only root may write there, so that the file must get its owner afterwards.
        self._is_foreign = False

    async def begin(self, path: str) -> None:
        """Begin to write a file. Missing parent directories are created."""
        if not path:
            raise InvalidArgumentError("path: missing", field="path")
        if len(self.written) >= _FILES_MAX:
            raise InvalidArgumentError(f"more than {_FILES_MAX} files; use several requests")
        path = await self._call.resolve(path)
        directory = await make_directories(self._call, posixpath.dirname(path))
        self._is_foreign = not await may_write(self._call, path, directory)
        first = pb.WriteFileRequest(
            sandbox=self._call.sandbox,
            path=path,
            user="" if self._is_foreign else self._call.user,
            attributes={METADATA + key: value for key, value in self._metadata.items()},
        )
        self._writer = await FileWriter.open(self._call.connection, first)

    async def write(self, data: bytes) -> None:
        """Append data to the file."""
        assert self._writer is not None  # noqa: S101 - `begin` comes first
        await self._writer.write(data)

    async def finish(self) -> None:
        """Complete the file. Only now does it appear."""
        if self._writer is not None:
            info = await self._writer.finish()
            self._writer = None
            if self._is_foreign:
                await give_to_user(self._call, info.path)
            name = posixpath.basename(info.path)
            written: dict[str, Any] = {"path": info.path, "name": name, "type": "file"}
            if self._metadata:
                written["metadata"] = self._metadata
            self.written.append(written)

    def cancel(self) -> None:
        """Drop an incomplete file."""
        if self._writer is not None:
            self._writer.cancel()


async def _write_parts(
    writer: _Writer, path: str, boundary: bytes, chunks: AsyncIterator[bytes]
) -> None:
    """Write each file of a multipart body as it arrives."""
    if not boundary or len(boundary) > 70:
        raise InvalidArgumentError("Content-Type: the boundary is missing")
    events = _PartEvents()
    parser = MultipartParser(boundary, events.callbacks())  # type: ignore[arg-type]
    async for chunk in chunks:
        try:
            parser.write(chunk)
        except MultipartParseError:
            raise InvalidArgumentError("the multipart body is malformed") from None
        for kind, data in events.take():
            if kind == "begin":
                await writer.begin(path or _decode(data))
            elif kind == "data":
                await writer.write(data)
            else:
                await writer.finish()
    if events.is_open:
        raise InvalidArgumentError("the multipart body is incomplete")


def _decode(name: bytes) -> str:
    try:
        return name.decode()
    except UnicodeDecodeError:
        raise InvalidArgumentError("the name of a file is not UTF-8") from None


class _PartEvents:
    """Collects what the parser has found in a chunk.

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
        self._part_count = self._ignored_bytes = 0

    def take(self) -> list[tuple[str, bytes]]:
        """Return the events since the last call: "begin" with the file's name, "data", "end"."""
        events, self._events = self._events, []
        return events

    def callbacks(self) -> dict[str, Any]:
        """Return what the parser calls."""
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
        self._part_count += 1
        if self._part_count > _FILES_MAX + _FIELDS_MAX:
            raise InvalidArgumentError("the multipart body has too many parts")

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

    def _add_data(self, data: bytes, start: int, end: int) -> None:
        if self._is_file:
            self._events.append(("data", data[start:end]))
            return
        self._ignored_bytes += end - start
        if self._ignored_bytes > _FIELDS_BYTES_MAX:
            raise InvalidArgumentError("the multipart body has large fields that are no files")

    def _end(self) -> None:
        if self._is_file:
            self._events.append(("end", b""))

    def _end_body(self) -> None:
        self.is_open = False


async def _unpack(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Unpack gzip, in parts of limited size."""
    unpacker = zlib.decompressobj(zlib.MAX_WBITS | 16)
    try:
        async for chunk in chunks:
            data = chunk
            while data:
                yield unpacker.decompress(data, CHUNK_BYTES_MAX)
                data = unpacker.unconsumed_tail
                # A small body can have a thousand times as much content.
                await asyncio.sleep(0)
        while rest := unpacker.decompress(unpacker.unconsumed_tail, CHUNK_BYTES_MAX):
            yield rest
    except zlib.error:
        raise InvalidArgumentError("the body is not valid gzip") from None
    if not unpacker.eof:
        raise InvalidArgumentError("the gzip data are incomplete")


def parse_metadata(headers: Headers) -> dict[str, str]:
    """Return the metadata that the headers of an upload contain.

    Raises:
        InvalidArgumentError: A key or a value is not valid.
    """
    names = [name for name in headers.names() if name.startswith(_METADATA_HEADER)]
    metadata = {name.removeprefix(_METADATA_HEADER): headers.get(name) for name in names}
    for key, value in metadata.items():
        text = key + value
        if not key or not text.isascii() or not text.isprintable():
            raise InvalidArgumentError(
                f"{_METADATA_HEADER}{shorten(key)}: the key and the value must be printable ASCII"
            )
    return metadata

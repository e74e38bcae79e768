"""Reads and writes the contents of files over HTTP."""

import json
import posixpath
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb
from python_multipart.multipart import parse_options_header

from prism_client.aio.operations import commands, files
from prism_client.aio.results import ExecTimeoutError
from prism_contract.errors import InvalidArgumentError, PrismError, WrongStateError
from prism_contract.limits import BATCH_ITEMS_MAX, KIB, MIB
from prism_contract.names import shorten
from prism_daemon_base import loop_turns
from prism_gateway.e2b.envd import bodies
from prism_gateway.e2b.envd.call import SandboxCall
from prism_gateway.e2b.envd.filesystem import METADATA
from prism_gateway.e2b.envd.owners import chown_to_user, prepare_write
from prism_gateway.e2b.file_streams import send_file
from prism_gateway.hosts import Headers
from prism_gateway.responses import (
    BodyMemory,
    Receive,
    RefusedError,
    Send,
    read_upload,
    send_response,
)

#: Size limit for files of the kernel, such as those in /proc.
_KERNEL_FILE_BYTES_MAX: Final = 512 * KIB
#: Time limit of the command that reads such a file.
_KERNEL_FILE_TIMEOUT_S: Final = 10.0
_METADATA_HEADER: Final = "x-metadata-"
#: Limit for the descriptions of an upload's files. About 100,000 usual ones fit.
_RESPONSE_BYTES_MAX: Final = 16 * MIB
#: Size of a description without its path, its name and its metadata.
_DESCRIPTION_BYTES: Final = 50
#: A larger file is not buffered, and gets a call of its own.
_SMALL_BYTES_MAX: Final = 256 * KIB
#: A batch is written when it has this size. With its last file, it fits into a request of 1 MiB.
_BATCH_BYTES: Final = 512 * KIB


async def download(call: SandboxCall, path: str, receive: Receive, send: Send) -> None:
    """Respond with the contents of a file."""
    path = await call.resolve(path)
    try:
        await send_file(call.sandbox, path, receive, send)
    except WrongStateError as error:
        if error.reason != "FILE_OF_THE_KERNEL":
            raise
        content = await _read_file_of_kernel(call, path)
        await send_response(send, 200, content, b"application/octet-stream")


async def _read_file_of_kernel(call: SandboxCall, path: str) -> bytes:
    """Return the contents of a file such as /proc/uptime, which only programs inside can read."""
    # Some of these files have no end, or wait for an event.
    command = ["head", "-c", str(_KERNEL_FILE_BYTES_MAX), "--", path]
    try:
        result = await commands.run(
            call.sandbox, command, user=call.user, timeout=_KERNEL_FILE_TIMEOUT_S, helper=True
        )
    except ExecTimeoutError as error:
        if error.origin == "cluster":
            raise
        raise RefusedError(504, f"{path} has no contents yet; read it with a command") from None
    if result.exit_code:
        raise InvalidArgumentError(result.stderr.strip())
    if len(result.stdout_bytes) == _KERNEL_FILE_BYTES_MAX:
        raise RefusedError(413, f"{path} is too large; read it with a command")
    return result.stdout_bytes


async def upload(
    call: SandboxCall, path: str, headers: Headers, receive: Receive
) -> list[dict[str, Any]]:
    """Write the files in the body of a request, and describe them.

    Args:
        call: The call.
        path: Path of the file; empty means that the names in a multipart body are the paths.
        headers: The headers of the request.
        receive: Returns the body of the request.

    Raises:
        InvalidArgumentError: The body is malformed.
    """
    content_type, options = parse_options_header(headers.get("content-type"))
    chunks = read_upload(receive)
    encoding = headers.get("content-encoding") or "identity"
    if encoding == "gzip":
        chunks = bodies.unpack_gzip(chunks)
    elif encoding != "identity":
        raise InvalidArgumentError(f"Content-Encoding: {encoding} is not supported; use gzip")
    metadata = parse_metadata(headers)
    if content_type != b"multipart/form-data":
        path = await _resolve(call, path)
        await _write(call, path, metadata, chunks)
        return [_describe(path, metadata)]
    parts = bodies.read_files(options.get(b"boundary", b""), chunks, path)
    with BodyMemory() as memory:
        paths = await _write_all(call, metadata, parts, memory)
    return await loop_turns.collect(_describe(each, metadata) for each in paths)


async def _write_all(
    call: SandboxCall,
    metadata: Mapping[str, str],
    parts: AsyncIterator[tuple[str, AsyncIterator[bytes]]],
    memory: BodyMemory,
) -> list[str]:
    """Write files, and return their paths. Small files are collected in batches."""
    written: list[str] = []
    batch: list[tuple[str, bytes]] = []
    batch_bytes = 0
    response_bytes = 0
    metadata_bytes = len(json.dumps(metadata))
    home = ""
    async for name, content in parts:
        await loop_turns.checkpoint()
        if name and not name.startswith("/"):
            home = home or await call.home()
        path = await _resolve(call, name, home)
        response_bytes += 2 * len(json.dumps(path)) + metadata_bytes + _DESCRIPTION_BYTES
        if response_bytes > _RESPONSE_BYTES_MAX:
            raise InvalidArgumentError(
                f"too many files: their descriptions have more than {_RESPONSE_BYTES_MAX} "
                "bytes; use several requests"
            )
        memory.resize(response_bytes)
        # Most requests have only one file. Its write also checks the user and the metadata.
        head, is_whole = await _read_small(content) if written else (b"", False)
        written.append(path)
        if is_whole:
            batch.append((path, head))
            batch_bytes += len(head) + len(path.encode())
        if batch_bytes >= _BATCH_BYTES or len(batch) == BATCH_ITEMS_MAX or not is_whole:
            await _write_batch(call, metadata, batch)
            batch = []
            batch_bytes = 0
        if not is_whole:
            await _write(call, path, metadata, _chain(head, content))
    await _write_batch(call, metadata, batch)
    return written


async def _read_small(chunks: AsyncIterator[bytes]) -> tuple[bytes, bool]:
    """Return the beginning of a file, and whether that is all of it."""
    head = bytearray()
    async for chunk in chunks:
        head += chunk
        if len(head) > _SMALL_BYTES_MAX:
            return bytes(head), False
    return bytes(head), True


async def _chain(head: bytes, rest: AsyncIterator[bytes] | None = None) -> AsyncIterator[bytes]:
    yield head
    if rest is not None:
        async for chunk in rest:
            yield chunk


async def _write_batch(
    call: SandboxCall, metadata: Mapping[str, str], batch: Sequence[tuple[str, bytes]]
) -> None:
    """Write small files with the result of `_write` for each, but in an eighth of the time."""
    if not batch:
        return
    top = posixpath.commonpath({posixpath.dirname(path) for path, _ in batch})
    left = [pb.SmallFile(name=path[len(top) :].lstrip("/"), data=data) for path, data in batch]
    for_root = 0
    while left:
        request = pb.WriteFilesRequest(
            path=top,
            files=left[:for_root] or left,
            user=call.user,
            as_root=for_root > 0,
            attributes=_attributes(metadata),
        )
        try:
            response = await files.write_some(call.sandbox, request)
        except PrismError as error:
            if error.reason != "UNIMPLEMENTED":
                raise
            # During an upgrade, a gateway can be newer than the node.
            for path, data in batch[-len(left) :]:
                await _write(call, path, metadata, _chain(data))
            return
        del left[: response.written]
        for_root = max(for_root - response.written, 0) if for_root else response.left_to_root


async def _resolve(call: SandboxCall, path: str, home: str = "") -> str:
    if not path:
        raise InvalidArgumentError("path: missing", field="path")
    return "/" + (await call.resolve(path, home)).lstrip("/")  # POSIX keeps two slashes


async def _write(
    call: SandboxCall, path: str, metadata: Mapping[str, str], chunks: AsyncIterator[bytes]
) -> None:
    """Write a file with its missing parent directories."""
    as_root = not await prepare_write(call, path)
    first = pb.WriteFileRequest(
        path=path, user="" if as_root else call.user, attributes=_attributes(metadata)
    )
    info = await files.write_stream(call.sandbox, first, chunks)
    if as_root and info.owner != (call.user or "root"):
        await chown_to_user(call, info.path)


def _attributes(metadata: Mapping[str, str]) -> dict[str, str]:
    return {METADATA + key: value for key, value in metadata.items()}


def _describe(path: str, metadata: Mapping[str, str]) -> dict[str, Any]:
    written = {"path": path, "name": posixpath.basename(path), "type": "file"}
    return {**written, "metadata": metadata} if metadata else written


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

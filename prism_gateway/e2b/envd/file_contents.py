"""Reads and writes the contents of files over HTTP."""

import posixpath
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb
from python_multipart.multipart import parse_options_header

from prism_client.aio.operations import commands, files
from prism_client.aio.results import ExecTimeoutError
from prism_contract.errors import InvalidArgumentError, WrongStateError
from prism_contract.limits import KIB
from prism_contract.names import shorten
from prism_gateway.e2b.envd import bodies
from prism_gateway.e2b.envd.call import SandboxCall
from prism_gateway.e2b.envd.filesystem import METADATA
from prism_gateway.e2b.envd.owners import chown_to_user, prepare_write
from prism_gateway.e2b.file_streams import send_file
from prism_gateway.hosts import Headers
from prism_gateway.responses import Receive, RefusedError, Send, read_chunks, send_response

#: Size limit for files of the kernel, such as those in /proc.
_KERNEL_FILE_BYTES_MAX: Final = 512 * KIB
#: Time limit of the command that reads such a file.
_KERNEL_FILE_TIMEOUT_S: Final = 10.0
_METADATA_HEADER: Final = "x-metadata-"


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
    chunks = read_chunks(receive)
    encoding = headers.get("content-encoding") or "identity"
    if encoding == "gzip":
        chunks = bodies.unpack_gzip(chunks)
    elif encoding != "identity":
        raise InvalidArgumentError(f"Content-Encoding: {encoding} is not supported; use gzip")
    metadata = parse_metadata(headers)
    if content_type != b"multipart/form-data":
        return [await _write(call, path, metadata, chunks)]
    return [
        await _write(call, name, metadata, content)
        async for name, content in bodies.read_files(options.get(b"boundary", b""), chunks, path)
    ]


async def _write(
    call: SandboxCall, path: str, metadata: Mapping[str, str], chunks: AsyncIterator[bytes]
) -> dict[str, Any]:
    """Write a file with its missing parent directories, and describe it."""
    if not path:
        raise InvalidArgumentError("path: missing", field="path")
    path = await call.resolve(path)
    # Where only root may write, the file gets its owner afterwards.
    needs_root = not await prepare_write(call, path)
    first = pb.WriteFileRequest(
        path=path,
        user="" if needs_root else call.user,
        attributes={METADATA + key: value for key, value in metadata.items()},
    )
    info = await files.write_stream(call.sandbox, first, chunks)
    if needs_root:
        await chown_to_user(call, info.path)
    written = {"path": info.path, "name": posixpath.basename(info.path), "type": "file"}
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

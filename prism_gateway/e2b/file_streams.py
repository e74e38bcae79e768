"""Streams the contents of files to and from sandboxes."""

from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.streams.downloads import download
from prism_client.aio.streams.requests import RequestStream
from prism_contract.errors import NotFoundError
from prism_contract.limits import CHUNK_BYTES_MAX
from prism_gateway.responses import Receive, Send, send_stream


@contextmanager
def ignore_missing_file() -> Iterator[None]:
    """Suppress the error for a missing file, but not the error for a missing sandbox."""
    try:
        yield
    except NotFoundError as error:
        if error.reason != "FILE_NOT_FOUND":
            raise


async def write_file(
    connection: Connection, first: pb.WriteFileRequest, chunks: AsyncIterator[bytes]
) -> pb.FileInfo:
    """Write a file from a stream, and return its description. It appears when it is complete.

    Args:
        connection: The connection to the cluster. There is no retry.
        first: The request without data.
        chunks: The content.
    """
    stream = await RequestStream.open(connection, lambda stubs: stubs.sandboxes.WriteFile, first)
    try:
        async for chunk in chunks:
            for begin in range(0, len(chunk), CHUNK_BYTES_MAX):
                await stream.write(pb.WriteFileRequest(data=chunk[begin : begin + CHUNK_BYTES_MAX]))
        info: pb.FileInfo = await stream.finish()
    finally:
        stream.cancel()
    return info


async def read_file(connection: Connection, request: pb.ReadFileRequest) -> AsyncIterator[bytes]:
    """Yield the contents of a file."""
    async for part in download(
        connection, lambda stubs: stubs.sandboxes.ReadFile, request, connection.sandbox_timeout_s
    ):
        yield part.data


async def send_file(
    connection: Connection, request: pb.ReadFileRequest, receive: Receive, send: Send
) -> None:
    """Serve a request with the contents of a file."""
    parts = read_file(connection, request)
    # Read the first part before the response begins, so that an error gets its own HTTP status.
    first = await anext(parts, b"")

    async def contents() -> AsyncIterator[bytes]:
        if first:
            yield first
        async for part in parts:
            yield part

    headers = [
        (b"content-type", b"application/octet-stream"),
        (b"x-content-type-options", b"nosniff"),  # a page must not use it as a script
    ]
    await send_stream(receive, send, contents(), headers)

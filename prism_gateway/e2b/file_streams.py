"""What the file handlers of sandboxes and volumes share: downloads, and missing files."""

from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager

from prism_client.aio.operations import files
from prism_client.aio.operations.reference import SandboxRef
from prism_contract.errors import NotFoundError
from prism_gateway.responses import Receive, Send, send_stream


@contextmanager
def ignore_missing_file() -> Iterator[None]:
    """Suppress the error for a missing file, but not the error for a missing sandbox."""
    try:
        yield
    except NotFoundError as error:
        if error.reason != "FILE_NOT_FOUND":
            raise


async def send_file(sandbox: SandboxRef, path: str, receive: Receive, send: Send) -> None:
    """Serve a request with the contents of a file."""
    parts = files.read_stream(sandbox, path)
    # Read the first part before the response begins, so that an error gets its own HTTP status.
    first = await anext(parts, None)

    async def contents() -> AsyncIterator[bytes]:
        if first is not None and first.data:
            yield first.data
        async for part in parts:
            yield part.data

    headers = [
        (b"content-type", b"application/octet-stream"),
        (b"x-content-type-options", b"nosniff"),  # a page must not use it as a script
    ]
    await send_stream(receive, send, contents(), headers)

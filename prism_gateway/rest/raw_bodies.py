"""Uploads and downloads: the body is the plain content of one field of many messages."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Final

from prism_contract.errors import PrismError
from prism_contract.limits import CHUNK_BYTES_MAX
from prism_contract.rpc.chunks import Chunk
from prism_gateway.responses import (
    Message,
    Receive,
    RefusedError,
    Send,
    read_upload,
    send_response,
    send_stream,
)
from prism_gateway.rest.calls import Call
from prism_gateway.rest.messages import to_json

#: Timeout for the next part of a body. Clients that send nothing must not use up the connections.
_PART_TIMEOUT_S: Final = 60.0
#: The content comes from a sandbox. Without these headers, a browser could show it as a page of the
#: gateway, whose scripts could then use the session.
_DOWNLOAD_HEADERS: Final = [
    (b"content-type", b"application/octet-stream"),
    (b"content-disposition", b"attachment"),
    (b"content-security-policy", b"sandbox; default-src 'none'"),
    (b"x-content-type-options", b"nosniff"),
]


async def download(call: Call, receive: Receive, send: Send) -> None:
    """Respond with the bytes of all responses.

    If something is missing at the end, the connection breaks, so that the client notices it.

    Raises:
        PrismError: The call has failed.
    """
    field = call.route.response_body
    responses = call.responses()
    # Read the first part before the response begins, so that an error gets its own HTTP status.
    first = await anext(responses, None)
    _check_problems(first)

    async def contents() -> AsyncIterator[bytes]:
        if first is not None:
            yield getattr(first, field)
        async for response in responses:
            _check_problems(response)
            yield getattr(response, field)

    await send_stream(receive, send, contents(), _DOWNLOAD_HEADERS)


def _check_problems(response: Any) -> None:
    """Check that a part of an archive has no files that are missing or damaged."""
    for problem in getattr(response, "problems", ()):
        if not problem.is_warning:
            path = problem.path.decode(errors="replace")
            raise PrismError(f"{path} is missing in the archive: {problem.message}")


async def upload(call: Call, receive: Receive, send: Send) -> None:
    """Send the body of the request in parts, and respond with the JSON of the response.

    Raises:
        PrismError: The call has failed.
        RefusedError: The client has stopped sending.
        DisconnectedError: The body is incomplete. The cluster discards it.
    """

    async def receive_in_time() -> Message:
        try:
            async with asyncio.timeout(_PART_TIMEOUT_S):
                return await receive()
        except TimeoutError:
            raise RefusedError(408, "the body did not arrive in time") from None

    field = call.route.body
    first = call.requests[0]
    stream = await call.open(first)
    try:
        async for chunk in read_upload(receive_in_time):
            for begin in range(0, len(chunk), CHUNK_BYTES_MAX):
                data = memoryview(chunk)[begin : begin + CHUNK_BYTES_MAX]
                await stream.write(Chunk(call.route.new_request(), field, data))
        response = await stream.finish()
    finally:
        stream.cancel()
    await send_response(send, 200, to_json(response))

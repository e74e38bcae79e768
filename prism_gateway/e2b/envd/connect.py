"""The Connect protocol with JSON, as E2B's SDKs speak it.

A unary call has a JSON object as request and as response. In a stream, each message has a prefix of
five bytes: flags and length. The last message of a response has the flag END, and the error, if
any.
"""

import asyncio
import base64
import binascii
import struct
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any, Final, TypeVar

import grpc
import msgspec

from prism_contract.errors import InvalidArgumentError, PrismError
from prism_contract.limits import MIB
from prism_contract.rpc.status import code_of
from prism_daemon_base import loop_turns
from prism_gateway.e2b.fields import parse_object
from prism_gateway.responses import STATUS_OF_CODE, BodyMemory, RefusedError, is_sandbox_full

#: Input for a command comes in base64, which is a third larger.
MESSAGE_BYTES_MAX: Final = 16 * MIB
STREAM_TYPE: Final = "application/connect+json"
#: The flag with which the Connect protocol marks the last message of a stream.
_END: Final = 0b10
_PREFIX: Final = struct.Struct(">BI")
_CODES_OF_HTTP: Final = {
    400: "invalid_argument",
    401: "unauthenticated",
    403: "permission_denied",
    408: "deadline_exceeded",
    413: "invalid_argument",
    429: "resource_exhausted",
    500: "internal",
    502: "unavailable",
    503: "unavailable",
}
Item = TypeVar("Item")
#: E2B's SDKs ask for a message every 50 seconds.
INTERVAL_S: Final = 50.0


def error_code(error: PrismError) -> str:
    """Return the name of an error's code."""
    if isinstance(error, RefusedError):
        return _CODES_OF_HTTP.get(error.status, "unimplemented")
    if is_sandbox_full(error):
        return "failed_precondition"
    code = code_of(error)
    return "canceled" if code is grpc.StatusCode.CANCELLED else code.name.lower()


def describe_error(error: PrismError) -> tuple[int, dict[str, str]]:
    """Return the HTTP status and the body for a unary call that failed."""
    code = error_code(error)
    status = STATUS_OF_CODE.get("CANCELLED" if code == "canceled" else code.upper(), 500)
    return status, {"code": code, "message": error.message}


async def read_messages(chunks: AsyncIterator[bytes]) -> AsyncIterator[dict[str, Any]]:
    """Yield the messages of a stream.

    Raises:
        InvalidArgumentError: The stream is malformed.
        RefusedError: There is no memory for a message.
    """
    buffer = bytearray()
    with BodyMemory() as memory:
        async for chunk in chunks:
            buffer += chunk
            while len(buffer) >= _PREFIX.size:
                flags, size = _PREFIX.unpack_from(buffer)
                if flags or size > MESSAGE_BYTES_MAX:
                    raise InvalidArgumentError(
                        "a message of the stream is compressed, or has more than "
                        f"{MESSAGE_BYTES_MAX} bytes"
                    )
                end = _PREFIX.size + size
                if len(buffer) < end:
                    break
                await loop_turns.checkpoint()
                message = parse_object(bytes(buffer[_PREFIX.size : end]))
                del buffer[:end]
                # Update the size before the yield, because the caller may never read on.
                memory.resize(len(buffer))
                yield message
            memory.resize(len(buffer))
    if buffer:
        raise InvalidArgumentError("the stream ends within a message")


def frame(message: Mapping[str, Any], flags: int = 0) -> bytes:
    """Return a message with its prefix. Its bytes are encoded in base64."""
    data = msgspec.json.encode(message)
    return _PREFIX.pack(flags, len(data)) + data


async def frame_all(messages: AsyncIterator[Mapping[str, Any]]) -> AsyncIterator[bytes]:
    """Yield the messages of a response with their prefixes, and then the end-of-stream message."""
    try:
        async for message in messages:
            yield frame(message)
    except PrismError as error:
        yield frame_error(error)
    else:
        yield frame({}, _END)


def frame_error(error: PrismError) -> bytes:
    """Return the last message of a stream that has failed."""
    return frame({"error": {"code": error_code(error), "message": error.message}}, _END)


# ── Fields of messages ───────────────────────────────────────────────────────────────────────────


def get_bytes(message: Mapping[str, Any], name: str) -> bytes:
    """Return a field with binary data.

    Raises:
        InvalidArgumentError: It is not base64.
    """
    text = message.get(name) or ""
    try:
        if not isinstance(text, str) or not text.isascii():
            raise ValueError
        # Both alphabets are allowed, with and without padding.
        text = text.translate(_TO_STANDARD).rstrip("=")
        return base64.b64decode(text + "=" * (-len(text) % 4), validate=True)
    except (binascii.Error, ValueError):
        raise InvalidArgumentError(f"{name}: not base64", field=name) from None


_TO_STANDARD: Final = str.maketrans("-_", "+/")


async def with_keepalive(
    receive: Callable[[], Awaitable[Item]],
) -> AsyncIterator[tuple[Item] | None]:
    """Yield each result of `receive` in a tuple; None when it takes longer than the interval.

    The wait continues meanwhile, so nothing is lost.
    """
    receiving: asyncio.Future[tuple[Item]] | None = None
    try:
        while True:
            receiving = receiving or asyncio.gather(receive())
            done, _ = await asyncio.wait((receiving,), timeout=INTERVAL_S)
            if not done:
                yield None
                continue
            received = receiving.result()
            receiving = None
            yield received
    finally:
        if receiving is not None:
            receiving.cancel()
            await asyncio.gather(receiving, return_exceptions=True)

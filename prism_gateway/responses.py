"""HTTP responses, and the HTTP status of each error."""

import asyncio
import html
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, MutableMapping
from typing import Any, Final

from prism_contract.errors import DiskFullError, PrismError
from prism_contract.limits import CHUNK_BYTES_MAX, KIB, MIB
from prism_contract.rpc.status import code_of
from prism_daemon_base import loop_turns
from prism_gateway.request_buffers import RequestBufferCounter, awaited_bodies

#: Timeout for a request body of up to a few megabytes. Slow clients must not use up the
#: connections.
_BODY_TIMEOUT_S: Final = 30.0
#: Limit for the total size of all incomplete request bodies. Small bodies do not count, so they
#: always pass.
_BODIES_BYTES_MAX: Final = 128 * MIB
#: A body up to this size counts as small. Parsing a larger one can take many milliseconds.
LARGE_BYTES: Final = 16 * KIB
#: A chunk of this size shows that the client sends faster than the gateway reads.
_FAST_BYTES: Final = 64 * KIB

#: The header of responses that must not be cached.
NO_STORE: Final = (b"cache-control", b"no-store")

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

#: HTTP status of each code, as google/rpc/code.proto documents it. Connect uses the same.
STATUS_OF_CODE: Final = {
    "CANCELLED": 499,
    "INVALID_ARGUMENT": 400,
    "DEADLINE_EXCEEDED": 504,
    "NOT_FOUND": 404,
    "ALREADY_EXISTS": 409,
    "PERMISSION_DENIED": 403,
    "UNAUTHENTICATED": 401,
    "RESOURCE_EXHAUSTED": 429,
    "FAILED_PRECONDITION": 400,
    "ABORTED": 409,
    "OUT_OF_RANGE": 400,
    "UNIMPLEMENTED": 501,
    "UNAVAILABLE": 503,
}
#: The HTTP statuses for E2B's REST API, whose clients expect a conflict if the state is wrong.
_STATUS: Final = {**STATUS_OF_CODE, "FAILED_PRECONDITION": 409, "CANCELLED": 500}


class RefusedError(PrismError):
    """The gateway itself refuses a request, or cannot serve it.

    Args:
        status: HTTP status of the response.
        message: What is wrong, and what to do next.
    """

    reason = "REFUSED"

    def __init__(self, status: int, message: str) -> None:
        # 501 refuses a request that no gateway supports.
        has_failed = status >= 500 and status != 501
        super().__init__(message, reason="GATEWAY_FAILED" if has_failed else "")
        self.status = status


class DisconnectedError(Exception):
    """The client has disconnected, or the program has closed the connection. Send no more."""


def check_method(scope: Scope, *allowed: str) -> None:
    """Raise a RefusedError unless a request has one of these methods."""
    if (method := scope["method"]) not in allowed:
        raise RefusedError(405, f"{method} is not possible here; use {' or '.join(allowed)}")


def is_sandbox_full(error: PrismError) -> bool:
    """Return whether a sandbox has no space. With its gRPC status, E2B would say "rate limit"."""
    return error.reason == DiskFullError.reason and error.origin == "sandbox"


def http_status(error: PrismError) -> int:
    """Return the HTTP status for an error."""
    if isinstance(error, RefusedError):
        return error.status
    return 507 if is_sandbox_full(error) else _STATUS.get(code_of(error).name, 500)


def describe(error: PrismError, status: int) -> dict[str, object]:
    """Return the JSON of an error as E2B has it; if a sandbox does not run, with the cause."""
    details = {key: value for key, value in error.metadata.items() if key in ("cause", "retry")}
    if details:
        details["origin"] = error.origin
    return {"code": status, "message": error.message, **details}


class BodyMemory:
    """Accounts for the memory of one request body while the gateway buffers it.

    Clients can send many large bodies at the same time, and never end them.
    """

    #: The total for all requests.
    _used_bytes = 0

    def __init__(self) -> None:
        self._bytes = 0

    def __enter__(self) -> "BodyMemory":
        """Return this object. The memory is free after the block."""
        return self

    def __exit__(self, *error: object) -> None:
        """Release the memory."""
        BodyMemory._used_bytes -= self._bytes

    def resize(self, size: int) -> None:
        """Record how many bytes of the body are buffered.

        Raises:
            RefusedError: The bodies of all requests together need too much memory.
        """
        size = size if size > LARGE_BYTES else 0
        BodyMemory._used_bytes += size - self._bytes
        self._bytes = size
        if size and BodyMemory._used_bytes > _BODIES_BYTES_MAX:
            raise RefusedError(503, "the gateway has too many large requests; try again")


async def read_chunks(receive: Receive) -> AsyncIterator[bytes]:
    """Yield the body of a request as it arrives.

    Raises:
        DisconnectedError: The client has disconnected, so the rest is missing.
    """
    while True:
        message = await receive()
        if message["type"] == "http.disconnect":
            raise DisconnectedError
        if body := message.get("body", b""):
            await loop_turns.checkpoint()
            yield body
        if not message.get("more_body", False):
            return


async def read_upload(receive: Receive) -> AsyncIterator[bytes]:
    """Like `read_chunks`, but join the chunks of a fast client, because each becomes a message."""
    held: list[bytes] = []
    size = 0
    async for chunk in read_chunks(receive):
        if held and size + len(chunk) > CHUNK_BYTES_MAX:
            yield b"".join(held)
            held.clear()
            size = 0
        held.append(chunk)
        size += len(chunk)
        if len(chunk) < _FAST_BYTES:
            yield b"".join(held)
            held.clear()
            size = 0
    if held:
        yield b"".join(held)


async def read_body(receive: Receive, limit: int, *, is_authenticated: bool = False) -> bytes:
    """Return the body of a request.

    Args:
        receive: Returns the next event of the request.
        limit: The largest size to accept, in bytes.
        is_authenticated: Whether the client is already authenticated.

    Raises:
        RefusedError: The body is larger, does not arrive in time, or there is no memory for it.
    """
    body = bytearray()
    timeout = asyncio.timeout(_BODY_TIMEOUT_S)
    stored = RequestBufferCounter(lambda: None if timeout.expired() else timeout.reschedule(0))
    if not is_authenticated:
        awaited_bodies.add(receive)
    try:
        with BodyMemory() as memory:
            async with timeout:
                async for chunk in read_chunks(receive):
                    body += chunk
                    if len(body) > limit:
                        raise RefusedError(413, f"the request has more than {limit} bytes")
                    if not is_authenticated and stored.set(len(body)):
                        raise TimeoutError
                    memory.resize(len(body))
    except TimeoutError:
        if stored.is_evicted:
            raise RefusedError(
                503, "too many requests arrive at the same time; retry later"
            ) from None
        raise RefusedError(408, "the request did not arrive in time") from None
    finally:
        stored.set(0)
        awaited_bodies.discard(receive)
    return bytes(body)


async def send_response(
    send: Send,
    status: int,
    body: bytes = b"",
    content_type: bytes = b"application/json",
    headers: Iterable[tuple[bytes, bytes]] = (),
) -> None:
    """Send a response. `headers` are added to the length and the content type."""
    fields = [(b"content-length", str(len(body)).encode())] if status != 204 else []
    if body:
        fields.append((b"content-type", content_type))
    await send({"type": "http.response.start", "status": status, "headers": [*fields, *headers]})
    await send({"type": "http.response.body", "body": body})


async def send_json(
    send: Send, status: int, value: object, headers: Iterable[tuple[bytes, bytes]] = ()
) -> None:
    """Send a JSON response."""
    await send_response(send, status, json.dumps(value).encode(), headers=headers)


async def send_error(send: Send, error: PrismError) -> None:
    """Respond with an error, as E2B's API describes it."""
    status = http_status(error)
    await send_json(send, status, describe(error, status))


async def send_stream(
    receive: Receive,
    send: Send,
    chunks: AsyncIterator[bytes],
    headers: list[tuple[bytes, bytes]],
) -> None:
    """Respond with a stream. If the client disconnects, `chunks` is cancelled at once.

    If `chunks` fails, the connection is closed, so that the client sees that data is missing.
    """

    async def send_all() -> None:
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        async for chunk in chunks:
            await send({"type": "http.response.body", "body": chunk, "more_body": True})
        await send({"type": "http.response.body", "body": b""})

    await run_until_first_ends(send_all(), wait_for_disconnect(receive))


async def wait_for_disconnect(receive: Receive) -> None:
    """Wait until the client of a request or a WebSocket has gone. What it sends is dropped."""
    while not (await receive())["type"].endswith(".disconnect"):
        pass


async def run_until_first_ends(*work: Coroutine[Any, Any, None]) -> None:
    """Run coroutines at the same time. When the first one ends, cancel the others.

    If several end at the same moment, the first in the list counts.

    Raises:
        BaseException: The exception of the first coroutine that ended.
    """
    first: BaseException | None = None
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(_collect_error(each)) for each in work]
        done, others = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in others:
            task.cancel()
        first = next(task for task in tasks if task in done).result()
    if first is not None:
        raise first


async def _collect_error(work: Coroutine[Any, Any, None]) -> Exception | None:
    """Return the error of a coroutine. A task group would wrap it, and cancel its own task."""
    try:
        await loop_turns.metered(work)
    except Exception as error:  # noqa: BLE001 - it is raised again
        return error
    return None


async def send_problem_page(send: Send, error: PrismError, page: str, policy: bytes) -> None:
    """Send an error page to a browser.

    Args:
        send: Sends the parts of the response.
        error: The error.
        page: HTML with the placeholder {message}.
        policy: The content security policy of the page.
    """
    body = page.format(message=html.escape(error.message)).encode()
    headers = [(b"content-security-policy", policy), NO_STORE]
    await send_response(send, http_status(error), body, b"text/html; charset=utf-8", headers)

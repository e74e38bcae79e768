"""Docker's use of HTTP: JSON, streaming responses, and connections hijacked as raw streams."""

import asyncio
import fcntl
import json
import logging
import re
import sys
import termios
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Final, TypeVar
from urllib.parse import parse_qs, unquote

import h11

from prism_contract import errors
from prism_contract.limits import CHUNK_BYTES_MAX, MIB
from prism_contract.numerals import parse_integer

logger = logging.getLogger(__name__)
_Result = TypeVar("_Result")

API_VERSION: Final = "1.44"
API_VERSION_MIN: Final = "1.24"
_VERSION: Final = re.compile(r"/v([0-9]{1,9})\.([0-9]{1,9})(?=/)")
_HEADERS: Final = (
    ("Api-Version", API_VERSION),
    ("Builder-Version", "1"),
    ("Docker-Experimental", "false"),
    ("Ostype", "linux"),
    ("Server", "Prism"),
)
#: Maximum size of a JSON body, and of the head of a request, which can contain build arguments.
_JSON_BYTES_MAX: Final = 4 * MIB
#: Docker's requests have fewer than ten levels. Deeper JSON could exhaust the stack.
_JSON_DEPTH_MAX: Final = 32
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")
#: How long a raw stream waits for the client to read the response headers.
_HEAD_READ_S: Final = 0.1
#: How often the stream checks whether the client has read them.
_HEAD_POLL_S: Final = 0.001
_STATUS_OF: Final = (
    (errors.InvalidArgumentError, 400),
    (errors.NotFoundError, 404),
    ((errors.UnauthenticatedError, errors.PermissionDeniedError, errors.QuotaExceededError), 403),
    ((errors.AlreadyExistsError, errors.WrongStateError, errors.SandboxGoneError), 409),
)


class DockerError(errors.PrismError):
    """An error response with Docker's status code. Clients also match parts of its message."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def refuse(what: str, why: str) -> DockerError:
    """Return the error for something that Docker can do, and a sandbox cannot."""
    return DockerError(400, f"Prism does not support {what}: {why}")


def status_of(error: errors.PrismError) -> int:
    """Return the HTTP status of an error."""
    if isinstance(error, DockerError):
        return error.status
    return next((status for kind, status in _STATUS_OF if isinstance(error, kind)), 500)


class Call:
    """One request, and its response.

    A handler returns the JSON of a response with status 200, or None for 204. For anything else it
    calls `respond`, `begin` or `hijack`.

    Attributes:
        path: The path without the version of the API.
        version: The version that the client asks for.
        headers: The headers, with names in lower case.
    """

    def __init__(
        self,
        parser: h11.Connection,
        head: h11.Request,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self._parser = parser
        self._reader = reader
        self._writer = writer
        path, _, query = head.target.decode().partition("?")
        version_match = _VERSION.match(path)
        self.version = tuple(
            map(parse_integer, version_match.groups() if version_match else API_VERSION.split("."))
        )
        self.method = head.method.decode()
        self.path = unquote(path[version_match.end() :] if version_match else path)
        self.headers = {name.decode(): value.decode("latin-1") for name, value in head.headers}
        self._query = parse_qs(query)
        self.has_begun = self.is_hijacked = False

    # ── The request ──────────────────────────────────────────────────────────────────────────────

    def text(self, name: str) -> str:
        """Return a parameter of the query; empty if it is missing."""
        return self._query.get(name, [""])[0]

    def texts(self, name: str) -> list[str]:
        """Return all values of a parameter of the query."""
        return self._query.get(name, [])

    def flag(self, name: str, *, default: bool = False) -> bool:
        """Return a query parameter as a boolean, by Docker's rules."""
        text = self.text(name).lower()
        return text not in ("0", "no", "false", "none") if text else default

    def number(self, name: str, default: int) -> int:
        """Return a parameter of the query that is a whole number. Go allows a plus sign."""
        try:
            return parse_integer((self.text(name) or str(default)).removeprefix("+"), signed=True)
        except ValueError:
            raise DockerError(400, f"{name}: {self.text(name)!r} is not a number") from None

    def mapping(self, name: str) -> dict[str, Any]:
        """Return a parameter of the query that is a JSON object."""
        return _parse_object(self.text(name), name)

    async def body(self) -> AsyncIterator[bytes]:
        """Yield the rest of the body."""
        if self._parser.they_are_waiting_for_100_continue:
            self._send(h11.InformationalResponse(status_code=100, headers=[]))
        while self._parser.their_state is h11.SEND_BODY:
            event = await _next_event(self._parser, self._reader)
            if isinstance(event, h11.Data):
                yield bytes(event.data)

    async def json(self) -> dict[str, Any]:
        """Return the body, which is a JSON object or empty."""
        data = bytearray()
        async for part in self.body():
            data += part
            if len(data) > _JSON_BYTES_MAX:
                raise DockerError(413, f"the body has more than {_JSON_BYTES_MAX} bytes")
        return _parse_object(bytes(data), "the body")

    async def skip_body(self) -> None:
        """Drain the request body. Many clients read no response before they have sent it."""
        async for _ in self.body():
            pass

    # ── The response ─────────────────────────────────────────────────────────────────────────────

    def respond(
        self, status: int, value: Any = None, headers: Mapping[str, str] | None = None
    ) -> None:
        """Send a whole response: JSON, plain text if it is bytes, or no body if it is None."""
        is_json = value is not None and not isinstance(value, bytes)
        data = json.dumps(value).encode() + b"\n" if is_json else value or b""
        has_body = status not in (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED)
        length = {"Content-Length": str(len(data))} if has_body else {}
        kind = "application/json" if is_json else "text/plain"
        self.begin(kind, {**length, **(headers or {})}, status)
        if data and has_body and self.method != "HEAD":
            self._send(h11.Data(data=data))

    def begin(
        self,
        kind: str = "application/json",
        headers: Mapping[str, str] | None = None,
        status: int = 200,
    ) -> None:
        """Send the head of a response with this content type. `write` sends the body."""
        self.has_begun = True
        fields = [*_HEADERS, ("Content-Type", kind), *(headers or {}).items()]
        reason = HTTPStatus(status).phrase
        self._send(h11.Response(status_code=status, headers=fields, reason=reason))

    async def hijack(self, kind: str) -> None:
        """Upgrade the connection to a raw stream, for `read` and `write`."""
        await self.skip_body()
        self.has_begun = self.is_hijacked = True
        upgrade = "101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp"
        status = upgrade if "upgrade" in self.headers else "200 OK"
        self._writer.write(f"HTTP/1.1 {status}\r\nContent-Type: {kind}\r\n\r\n".encode())
        # docker-py reads the headers through a buffer and then reads the socket directly. It would
        # lose any data that arrives together with the headers.
        for _ in range(round(_HEAD_READ_S / _HEAD_POLL_S)):
            if not self._has_unread():
                break
            await asyncio.sleep(_HEAD_POLL_S)

    def _has_unread(self) -> bool:
        try:
            descriptor = self._writer.get_extra_info("socket").fileno()
            count = fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4))
        except (OSError, ValueError):
            return False
        return int.from_bytes(count, sys.byteorder) > 0

    async def read(self) -> AsyncIterator[bytes]:
        """Yield the client's data on a raw stream, until the client half-closes the connection."""
        if early := self._parser.trailing_data[0]:
            yield early
        while data := await self._reader.read(CHUNK_BYTES_MAX):
            yield data

    def write_now(self, data: bytes) -> None:
        """Send a part of the body or of the raw stream, without waiting for a slow client."""
        if self._writer.is_closing() or not data:
            return
        if self.is_hijacked:
            self._writer.write(data)
        else:
            self._send(h11.Data(data=data))

    async def write(self, data: bytes) -> None:
        """Send a part of the body or of the raw stream.

        Raises:
            ConnectionError: The client has disconnected.
        """
        self.write_now(data)
        await self._writer.drain()

    def close(self) -> None:
        """Close the connection. Later writes fail."""
        self._writer.close()

    async def write_json(self, value: Any) -> None:
        """Send one object of a stream of JSON."""
        await self.write(json.dumps(value).encode() + b"\r\n")

    async def cancel_on_disconnect(self, work: Coroutine[Any, Any, _Result]) -> _Result:
        """Return the result of work that may never end. Cancel it if the client disconnects.

        Raises:
            ConnectionError: The client has disconnected.
        """
        await self.skip_body()
        loop = asyncio.get_running_loop()
        work_task = loop.create_task(work)
        read_task = loop.create_task(self._reader.read(1))
        try:
            await asyncio.wait((work_task, read_task), return_when=asyncio.FIRST_COMPLETED)
            if read_task.done() and not read_task.exception() and read_task.result():
                self._parser.receive_data(read_task.result())  # the next request
            elif not work_task.done():
                raise ConnectionResetError
            return await work_task
        finally:
            work_task.cancel()
            read_task.cancel()
            await asyncio.gather(work_task, read_task, return_exceptions=True)

    def _send(self, event: h11.Event) -> None:
        self._writer.write(self._parser.send(event) or b"")

    async def answer(self, handler: Callable[["Call"], Awaitable[Any]]) -> bool:
        """Run a handler. Return whether the connection can serve another request."""
        try:
            value = await handler(self)
            status = 200
        except errors.PrismError as error:
            if self.has_begun:
                # Closing the connection tells the client that the response is incomplete.
                return False
            value = {"message": error.message}
            status = status_of(error)
        except (ConnectionError, h11.RemoteProtocolError):
            raise
        except Exception as error:
            logger.exception("%s %s failed", self.method, self.path)
            if self.has_begun:
                return False
            value = {"message": f"prismctl has a bug: {error!r}"}
            if isinstance(error, OSError) and error.errno:  # such as a full temporary directory
                value = {"message": f"on the machine of prismctl: {error}"}
            status = 500
        if self.is_hijacked:
            return False
        await self.skip_body()
        if not self.has_begun:
            self.respond(204 if value is None else status, value)
        self._send(h11.EndOfMessage())
        await self._writer.drain()
        return self._parser.our_state is self._parser.their_state is h11.DONE


async def serve_connection(
    handler: Callable[[Call], Awaitable[Any]],
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
) -> None:
    """Serve the requests of one connection, until the client or a response ends it."""
    parser = h11.Connection(h11.SERVER, max_incomplete_event_size=_JSON_BYTES_MAX)
    try:
        with suppress(ConnectionError, h11.RemoteProtocolError, UnicodeError):
            while isinstance(head := await _next_event(parser, reader), h11.Request):
                if not await Call(parser, head, reader, writer).answer(handler):
                    break
                parser.start_next_cycle()
    finally:
        writer.close()


async def _next_event(parser: h11.Connection, reader: asyncio.StreamReader) -> object:
    while (event := parser.next_event()) is h11.NEED_DATA:
        parser.receive_data(await reader.read(CHUNK_BYTES_MAX))
    return event


def _parse_object(text: str | bytes, what: str) -> dict[str, Any]:
    try:
        value = json.loads(text or "null")
    except (ValueError, RecursionError) as error:
        raise DockerError(400, f"invalid JSON in {what}: {error}") from None
    if not isinstance(value, dict | None):
        raise DockerError(400, f"{what} must be a JSON object")
    _check_value(value, what, 0)
    return value or {}


def _check_value(value: Any, what: str, depth: int) -> None:
    """Refuse what Python's parser accepts, but a message for the cluster cannot hold."""
    if depth > _JSON_DEPTH_MAX:
        raise DockerError(400, f"invalid JSON in {what}: it is nested too deeply")
    if isinstance(value, str) and _SURROGATE.search(value):
        raise DockerError(400, f"invalid JSON in {what}: a string is not valid Unicode")
    if isinstance(value, int | float) and not -(2**63) <= value < 2**63:
        raise DockerError(400, f"invalid JSON in {what}: a number is out of range")
    if isinstance(value, dict | list):
        for each in (*value, *value.values()) if isinstance(value, dict) else value:
            _check_value(each, what, depth + 1)

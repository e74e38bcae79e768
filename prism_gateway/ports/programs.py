"""Keep-alive HTTP connections to programs in sandboxes, and their pool."""

import asyncio
import time
from collections.abc import Hashable
from typing import Final

import httptools

from prism_contract.limits import KIB
from prism_gateway.ports.headers import Pairs
from prism_gateway.ports.tunnel import Tunnel
from prism_gateway.responses import RefusedError

#: A connection without requests is closed after this time. Some web servers close them after 2 s.
_IDLE_TIMEOUT_S: Final = 1.5
#: How often the pool looks for such connections.
_CHECK_INTERVAL_S: Final = 0.5
#: Maximum number of idle connections for one port and one client.
_IDLE_MAX: Final = 64
#: Maximum size of the headers of a response, and of its trailers.
_HEAD_BYTES_MAX: Final = 64 * KIB
#: These say where the body of a response ends. Without them, it ends with the connection.
_LENGTH_HEADERS: Final = frozenset({b"content-length", b"transfer-encoding"})
#: Informational responses (1xx) are followed by the final response.
_INFORMATIONAL: Final = range(100, 200)
_FINAL: Final = range(200, 600)


class ProgramConnection:
    """An HTTP connection to a program.

    Args:
        tunnel: An open connection to its port.
    """

    def __init__(self, tunnel: Tunnel) -> None:
        self.tunnel = tunnel
        #: Whether a part of the response to the current request has arrived.
        self.has_answered = False
        #: Whether the connection can serve another request.
        self.can_repeat = False

    async def send_head(self, method: str, target: bytes, fields: Pairs) -> None:
        """Begin a request.

        Raises:
            RefusedError: A header contains the end of a line.
        """
        self._parser = httptools.HttpResponseParser(self)
        self._is_for_head = method == "HEAD"
        self._status = 0
        self._fields: Pairs = []
        self._head_bytes = 0
        self._body = bytearray()
        self._has_head = self.is_complete = self.has_answered = self.can_repeat = False
        lines = b"".join([b"%b: %b\r\n" % pair for pair in fields])
        if not lines.count(b"\r") == lines.count(b"\n") == len(fields):
            raise RefusedError(400, "a header of the request has several lines")
        await self.tunnel.write(b"%b %b HTTP/1.1\r\n%b\r\n" % (method.encode(), target, lines))

    async def read_head(self) -> tuple[int, Pairs]:
        """Return the status and the headers of the response.

        Raises:
            RefusedError: The response is not valid HTTP, or ends too early.
            RemoteError: The connection broke.
        """
        while not self._has_head:
            await self._receive()
        return self._status, self._fields

    async def read_body(self) -> bytes:
        """Return the next part of the body; empty after the last.

        Raises:
            RefusedError: The response is not valid HTTP, or ends too early.
            RemoteError: The connection broke.
        """
        while not self._body and not self.is_complete:
            await self._receive()
        data = bytes(self._body)
        self._body.clear()
        return data

    async def _receive(self) -> None:
        data = await self.tunnel.read()
        if not data:
            has_length = any(name in _LENGTH_HEADERS for name, _ in self._fields)
            if not self._has_head or has_length:
                raise RefusedError(502, "the program in the sandbox has closed the connection")
            self.is_complete = True
            return
        self.has_answered = True
        had_head = self._has_head
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self.can_repeat = False
            # Invalid data after a complete response are ignored.
            if not self.is_complete:
                text = f"the program in the sandbox has not answered: {error}"
                raise RefusedError(502, text) from None
        if self._body or self.is_complete or self._has_head != had_head:
            self._head_bytes = 0
            return
        # The parser keeps an incomplete header or trailer in memory, and has no limit of its own.
        self._head_bytes += len(data)
        if self._head_bytes > _HEAD_BYTES_MAX:
            raise RefusedError(502, "the program in the sandbox sends too large headers")

    # ── What the parser calls ────────────────────────────────────────────────────────────────

    def on_message_begin(self) -> None:
        """Begin a response. A second response to the same request is not expected."""
        if self.is_complete:
            raise ValueError("there is more than one response")

    def on_header(self, name: bytes, value: bytes) -> None:
        """Store a header. Trailers are not forwarded."""
        if not self._has_head:
            self._fields.append((name.lower(), value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        """Find out whether a body follows."""
        if sum(len(name) + len(value) for name, value in self._fields) > _HEAD_BYTES_MAX:
            raise ValueError("the headers are too large")
        self._status = self._parser.get_status_code()
        if self._status in _INFORMATIONAL:
            self._fields = []
            return
        if self._status not in _FINAL:
            raise ValueError(f"{self._status} is not an HTTP status")
        self._has_head = True
        # The parser does not know that the response to a HEAD request has no body.
        self.is_complete = self._is_for_head

    def on_body(self, data: bytes) -> None:
        """Keep a part of the body."""
        if not self._is_for_head:
            self._body += data

    def on_message_complete(self) -> None:
        """Note the end of the response."""
        if self._has_head:
            self.is_complete = True
            self.can_repeat = self._parser.should_keep_alive()


class Pool:
    """A connection pool. Opening a connection takes longer than a request.

    Connections with the same `Tunnel.key` lead to the same port, and were opened with the same
    token or ticket. The control plane ends them when it becomes invalid.
    """

    def __init__(self) -> None:
        #: Idle connections by key, with the time at which they became idle; the most recently used
        #: one is last.
        self._idle: dict[Hashable, list[tuple[ProgramConnection, float]]] = {}

    def take(self, key: Hashable) -> ProgramConnection | None:
        """Return an idle connection that is still open; None if there is none."""
        idle = self._idle.get(key)
        while idle:
            program, _ = idle.pop()
            if not program.tunnel.is_readable:
                return program
            program.tunnel.close()
        return None

    def release(self, program: ProgramConnection) -> None:
        """Keep a connection if it can serve another request; otherwise close it."""
        idle = self._idle.setdefault(program.tunnel.key, [])
        if not program.can_repeat or len(idle) >= _IDLE_MAX:
            program.tunnel.close()
            return
        program.tunnel.read_ahead()
        idle.append((program, time.monotonic()))

    async def run(self) -> None:
        """Close idle connections until cancelled."""
        while True:
            await asyncio.sleep(_CHECK_INTERVAL_S)
            for key, idle in list(self._idle.items()):
                while idle and time.monotonic() - idle[0][1] >= _IDLE_TIMEOUT_S:
                    idle.pop(0)[0].tunnel.close()
                if not idle:
                    del self._idle[key]

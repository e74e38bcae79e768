"""The HTTP protocol of the server. It limits the memory and connections that clients can hold."""

import asyncio
import resource
from typing import Any, Final

import httptools
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle
from uvicorn.protocols.websockets.wsproto_impl import WSProtocol
from wsproto import WSConnection
from wsproto.events import BytesMessage, CloseConnection, Ping, TextMessage

from prism_contract.limits import KIB
from prism_gateway.request_buffers import RequestBufferCounter, awaited_bodies
from prism_gateway.websocket_turns import PAUSE_S, TurnSocket

#: Maximum size of the request line and the headers.
HEAD_BYTES_MAX: Final = 64 * KIB
#: Short headers take thirty times as much memory as their text. Browsers send about 20.
HEADERS_MAX: Final = 200
#: Timeout for the request headers, so that silent or very slow clients cannot take all connections.
HEAD_TIMEOUT_S: Final = 30.0
#: A client that reads no data for this long loses its connection. Programs may pause a download.
BLOCKED_TIMEOUT_S: Final = 3600.0
#: A client that reads no data for this long can be evicted, if others need its connection.
STALLED_S: Final = 30.0
#: Limit for pipelined requests: those that a client sends before it has received the earlier
#: responses.
_WAITING_MAX: Final = 16
#: The fraction of the connections that are evicted at once, because finding them takes time.
_EVICTED_FRACTION: Final = 1 / 32
#: The fraction of the descriptors for the newest idle connections, whose requests may yet arrive.
_SPARED_FRACTION: Final = 1 / 8
#: Limit for the data that arrives before a WebSocket is accepted: its handshake, and some more.
_HANDSHAKE_BYTES_MAX: Final = 2 * HEAD_BYTES_MAX
#: The WebSocket close code for a server that is overloaded.
_TRY_AGAIN_LATER: Final = 1013
#: After a WebSocket is lost, the application has this time to forward the client's last messages.
#: While it waits for a program that does not read, it does not see the loss itself.
_LOST_SOCKET_TIMEOUT_S: Final = 60.0


class _BlockedProtocol(asyncio.Protocol):
    """Closes a connection whose client reads no data for too long."""

    loop: asyncio.AbstractEventLoop
    transport: asyncio.Transport
    _blocked_timer: asyncio.TimerHandle | None = None

    def pause_writing(self) -> None:
        """Make the sender wait, and start the timeout."""
        super().pause_writing()
        self._blocked_timer = self.loop.call_later(BLOCKED_TIMEOUT_S, self.transport.abort)

    def resume_writing(self) -> None:
        """Let the sender continue, and cancel the timeout."""
        super().resume_writing()
        self._stop_blocked_timer()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the timeout."""
        self._stop_blocked_timer()
        super().connection_lost(exc)

    def _stop_blocked_timer(self) -> None:
        if self._blocked_timer is not None:
            self._blocked_timer.cancel()
            self._blocked_timer = None


class LimitedProtocol(_BlockedProtocol, HttpToolsProtocol):
    """The protocol of a connection.

    A client that does not complete the headers of a request in time loses its connection.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._head_timer: asyncio.TimerHandle | None = None
        #: Size of the headers that have arrived, while some are missing.
        self._head_bytes = 0
        #: Bytes received after the headers or the last part of a body. The parser buffers trailers.
        self._bytes_since_content = 0
        #: Whether a request has begun whose headers are not complete.
        self._is_in_head = False
        #: Time of the loop at which the last response has ended, or writing was last paused.
        self._used_s = self.loop.time()
        #: The request that is being served. With pipelining, `cycle` is a later one.
        self._served: RequestResponseCycle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Expect the first request."""
        super().connection_made(transport)
        self._stored = RequestBufferCounter(transport.abort)
        self._start_timer()
        # Idle connections must leave descriptors for new clients, and for calls to the cluster.
        files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if self.limit_concurrency and len(self.connections) >= self.limit_concurrency:
            self._evict_idle(self.limit_concurrency, spared=0)  # or all requests would get 503
        elif len(self.connections) >= files_max // 2:
            self._evict_idle(files_max // 2, spared=int(files_max * _SPARED_FRACTION))

    def _evict_idle(self, limit: int, spared: int) -> None:
        """Evict the connections that have been idle for longest, but not the `spared` newest.

        Otherwise one client could keep all others out with connections that it does not use.
        """
        idle = [
            each
            for each in self.connections
            if isinstance(each, LimitedProtocol) and each is not self and each.is_evictable
        ]
        idle.sort(key=lambda each: each._used_s)
        del idle[max(0, len(idle) - spared) :]
        for each in idle[: len(self.connections) - limit + 1 + int(limit * _EVICTED_FRACTION)]:
            if each.is_stalled:
                each.transport.abort()  # `close` would wait until the client has read the rest
            else:
                each.transport.close()

    def pause_writing(self) -> None:
        """Note since when the client does not keep up."""
        self._used_s = self.loop.time()
        super().pause_writing()

    @property
    def is_stalled(self) -> bool:
        """Whether the response, or the close after it, has long waited for the client to read."""
        is_waiting = self.flow.write_paused or self.transport.is_closing()
        return is_waiting and self.loop.time() - self._used_s >= STALLED_S

    @property
    def is_evictable(self) -> bool:
        """Whether the client is idle, is stalled, or is not authenticated and owes its body."""
        cycle = self.cycle
        owes_body = cycle is not None and cycle.more_body and cycle.receive in awaited_bodies
        return self.is_idle or self.is_stalled or (owes_body and not self.transport.is_closing())

    @property
    def is_idle(self) -> bool:
        """Whether the client has not sent a complete request since the last response."""
        is_answered = self.cycle is None or self.cycle.response_complete
        return is_answered and not self.transport.is_closing()

    def data_received(self, data: bytes) -> None:
        """Read requests. Expect the rest of the headers, if only a part has arrived."""
        self._bytes_since_content += len(data)
        while data:
            data = self._parse(data)

    def _parse(self, data: bytes) -> bytes:
        """Parse requests. Return the data that must be parsed next."""
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserError:
            self.send_400_response("Invalid HTTP request received.")
        except httptools.HttpParserUpgrade as upgrade:
            if self._should_upgrade():
                self.handle_websocket_upgrade()
                return b""
            return self._without_upgrade() + data[upgrade.args[0] :]
        else:
            if self._is_in_head:
                self._keep_head(len(data))
            elif self._bytes_since_content > HEAD_BYTES_MAX:
                self.send_400_response("Invalid HTTP request received.")
        return b""

    def _should_upgrade(self) -> bool:
        """Return whether the connection becomes a WebSocket. If not, it is a plain request.

        An earlier response must be complete and not blocked. Otherwise either that response or the
        WebSocket would write without flow control.
        """
        is_full = self.limit_concurrency and len(self.connections) >= self.limit_concurrency
        is_free = self.is_idle and not self.flow.write_paused
        return super()._should_upgrade() and is_free and not is_full

    def _start_asgi_task(self, cycle: RequestResponseCycle, app: Any) -> None:
        self._served = cycle
        super()._start_asgi_task(cycle, app)

    def _keep_head(self, size: int) -> None:
        """Wait for the rest of the headers."""
        self._start_timer()
        is_large = self._head_bytes > HEAD_BYTES_MAX
        self._head_bytes += size
        if is_large or self._stored.set(self._head_bytes):
            self.send_400_response("Invalid HTTP request received.")

    def _without_upgrade(self) -> bytes:
        """Return the headers of a request without the offer to use another protocol, such as h2c.

        The parser would mistake the request body for data of the other protocol.
        """
        fields = [pair for pair in self.headers if pair[0] != b"upgrade"]
        if len(fields) == len(self.headers):  # the method is CONNECT
            self.send_400_response("Invalid HTTP request received.")
            return b""
        method = self.parser.get_method()
        version = self.parser.get_http_version()
        self.parser = httptools.HttpRequestParser(self)
        line = b"%b %b HTTP/%b\r\n" % (method, self.url, version.encode())
        return line + b"".join([b"%b: %b\r\n" % pair for pair in fields]) + b"\r\n"

    def send_400_response(self, msg: str) -> None:
        """Refuse a request, and close the connection."""
        cycle = self.cycle
        if self.pipeline or (cycle and cycle.response_started and not cycle.response_complete):
            self.transport.close()  # an answer is in progress
        else:
            super().send_400_response(msg)

    # ── What the parser calls ────────────────────────────────────────────────────────────────

    def on_message_begin(self) -> None:
        """Expect headers."""
        self._unset_keepalive_if_required()
        super().on_message_begin()
        if len(self.pipeline) >= _WAITING_MAX:
            raise ValueError("too many requests wait for an answer")
        self._is_in_head = True
        self._head_bytes = 0

    def on_header(self, name: bytes, value: bytes) -> None:
        """Store a header. Trailers are ignored."""
        if self._is_in_head:
            if len(self.headers) >= HEADERS_MAX:
                raise ValueError("there are too many headers")
            super().on_header(name, value)

    def on_headers_complete(self) -> None:
        """Pass the request to the application."""
        self._is_in_head = False
        self._bytes_since_content = 0
        self._stop_timer()
        # The previous response may have ended after this request began.
        self._unset_keepalive_if_required()
        self._stored.set(0)
        size = len(self.url) + sum(len(name) + len(value) for name, value in self.headers)
        if size > HEAD_BYTES_MAX:
            raise ValueError("the headers are too large")
        if not self.parser.should_upgrade() or self._should_upgrade():
            super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        """Pass a part of the body to the application."""
        self._bytes_since_content = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        """Tell the application that the body is complete."""
        if not self.parser.should_upgrade():
            super().on_message_complete()

    # ─────────────────────────────────────────────────────────────────────────────────────────

    def on_response_complete(self) -> None:
        """Expect the next request."""
        self._used_s = self.loop.time()
        super().on_response_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the timeouts, and tell the request that is being served."""
        if self._served is not None and not self._served.response_complete:
            self._served.disconnected = True
            self._served.message_event.set()
        self._stop_timer()
        # After a reset, Uvicorn's timer would keep the last request in memory for minutes.
        self._unset_keepalive_if_required()
        self._stored.set(0)
        super().connection_lost(exc)

    def _start_timer(self) -> None:
        if self._head_timer is None:
            self._head_timer = self.loop.call_later(HEAD_TIMEOUT_S, self._end_if_late)

    def _end_if_late(self) -> None:
        self._head_timer = None
        if self.is_idle:
            self.transport.close()
        else:  # the client may wait for an answer before it completes its next request
            self._start_timer()

    def _stop_timer(self) -> None:
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None


class SmallSocketProtocol(_BlockedProtocol, WSProtocol):
    """The protocol of WebSockets. An open one keeps nothing of its handshake, to save memory."""

    #: Set while the rest of the data waits for its turn.
    _next_turn: asyncio.TimerHandle | None = None
    #: The task of the application.
    _task: asyncio.Task[Any] | None = None

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._stored = RequestBufferCounter(self._refuse)
        #: Whether the application has sent a message. Until then, the token may be wrong.
        self._is_answered = False
        self._handshake_bytes = 0

    def data_received(self, data: bytes) -> None:
        """Read messages. Until the WebSocket is accepted, wsproto only buffers the data."""
        if isinstance(self.conn, WSConnection) and self.conn.connection is None:
            self._handshake_bytes += len(data)
            if self._handshake_bytes > _HANDSHAKE_BYTES_MAX:
                self.transport.abort()
                return
        super().data_received(data)

    def handle_message(self, event: TextMessage | BytesMessage) -> None:
        """Buffer a part of a message, unless clients already use too much memory."""
        super().handle_message(event)
        if not self._is_answered and self._stored.set(self.buffer.length):
            self._refuse()

    def _refuse(self) -> None:
        """Close the connection, because clients use too much memory."""
        # Free the buffer now, because the connection can take a long time to close.
        self.buffer.clear()
        if not (self.close_sent or self.transport.is_closing()):
            self.close_sent = True
            self.queue.put_nowait({"type": "websocket.disconnect", "code": _TRY_AGAIN_LATER})
            self.transport.write(self.conn.send(CloseConnection(code=_TRY_AGAIN_LATER)))
            self.transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """Stop counting the buffered message, and limit the time that the application has left."""
        self._stored.set(0)
        super().connection_lost(exc)
        if self._task is not None:
            timer = self.loop.call_later(_LOST_SOCKET_TIMEOUT_S, self._task.cancel)
            self._task.add_done_callback(lambda _: timer.cancel())

    async def run_asgi(self) -> None:
        """Run the application."""
        self._task = asyncio.current_task()
        await super().run_asgi()

    def handle_events(self) -> None:
        """Handle received messages. If there are very many, handle the rest after a pause."""
        if self._next_turn is not None:
            return
        super().handle_events()
        is_interrupted = isinstance(self.conn, TurnSocket) and self.conn.is_interrupted
        if is_interrupted and not self.transport.is_closing():
            self.transport.pause_reading()
            # With this flag off, the application does not resume reading.
            self.read_paused = False
            self._next_turn = self.loop.call_later(PAUSE_S, self._continue)

    def _continue(self) -> None:
        self._next_turn = None
        if self.transport.is_closing():
            return
        self.handle_events()
        if self._next_turn is not None:
            return
        if not self.queue.empty():
            self.read_paused = True  # the application resumes when it has read them
        else:
            self.transport.resume_reading()

    async def send(self, message: Any) -> None:
        """Send a message of the application."""
        if message["type"] == "websocket.send" and not self._is_answered:
            self._is_answered = True
            self._stored.set(0)
        await super().send(message)
        if isinstance(self.conn, WSConnection) and self.conn.connection is not None:
            self.conn = TurnSocket.of(self.conn.connection)  # type: ignore[assignment]  # it has the same methods

    def handle_ping(self, event: Ping) -> None:
        """Answer a ping. A client that reads nothing must not fill the memory with pongs."""
        if self.writable.is_set():
            super().handle_ping(event)

"""The connections of a server's clients: they pass data between HTTP/2 and the calls."""

import asyncio
import logging
import random
import socket
import ssl
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

import grpc

from prism_contract import limits
from prism_contract.errors import PrismError
from prism_contract.rpc import tls
from prism_contract.rpc.trust import AUTHORITY_REQUEST
from prism_daemon_base.grpc_server import first_call, headers
from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.grpc_server.call_starter import CallStarter
from prism_daemon_base.grpc_server.deadlines import Deadlines
from prism_daemon_base.grpc_server.http2.connection import (
    STORED_BYTES_MAX,
    EventType,
    Http2Connection,
    ProtocolError,
    StoredBytes,
)
from prism_daemon_base.grpc_server.large_messages import LargeMessages
from prism_daemon_base.grpc_server.pre_auth_protocol import PreAuthProtocol
from prism_daemon_base.notifier import wake

logger = logging.getLogger(__name__)

#: HTTP/2's limit of concurrent streams for one client. A client that reaches this limit would wait
#: silently. So the limit of `CallLimiter` is lower, and gives the client an error, unless its calls
#: arrive faster than `CallStarter` starts them.
_CALLS_MAX: Final = 2 * limits.CALLS_PER_CLIENT_MAX
#: Calls of all clients, including calls that will be refused. The closer the total is to this
#: limit, the fewer calls one connection may have. Authorized clients reach the limits of
#: `CallLimiter` first, unless their calls wait for `CallStarter`.
ALL_CALLS_MAX: Final = limits.CALLS_MAX + limits.CALLS_PER_CLIENT_MAX
#: Maximum number of anonymous (not yet authenticated) clients, including clients in their TLS
#: handshake. At the limit, a new client evicts the oldest. With TLS, each needs 60 KiB of memory.
ANONYMOUS_CLIENTS_MAX: Final = 2048
#: When an anonymous client has this many calls in progress, the server reads no more calls from it.
_ANONYMOUS_CALLS_MAX: Final = 100
#: Memory that all anonymous clients may use together.
_ANONYMOUS_BYTES_MAX: Final = 64 * limits.MIB
#: Anonymous clients are evicted when they use more memory than this together. So a new client can
#: always connect, even during an attack.
_ANONYMOUS_BYTES_HIGH: Final = 48 * limits.MIB
#: An eviction goes on down to this size, so that the next client does not cause another one.
_ANONYMOUS_BYTES_LOW: Final = 32 * limits.MIB
TOO_MANY_CALLS: Final = headers.status(
    grpc.StatusCode.RESOURCE_EXHAUSTED, "too many calls are in progress: retry later"
)
_STOPPED: Final = headers.status(
    grpc.StatusCode.UNAVAILABLE, "the connection accepts no more calls: retry"
)
#: Response body for clients that do not speak gRPC, such as browsers and curl.
_NO_GRPC: Final = b"This port serves gRPC. For the REST API, use the address of prism-gateway.\n"
#: The HTTP status that the gRPC protocol requires here. With 200, a non-gRPC client would assume
#: success.
_UNSUPPORTED_MEDIA_TYPE: Final = b":status\x00415\0content-type\0text/plain\0"
#: The response to an HTTP/1 request.
_UNSUPPORTED_VERSION: Final = (
    b"HTTP/1.1 505 HTTP Version Not Supported\r\nContent-Type: text/plain\r\n"
    b"Content-Length: %d\r\nConnection: close\r\n\r\n%b"
) % (len(_NO_GRPC), _NO_GRPC)
#: The response to `AUTHORITY_REQUEST`.
_AUTHORITY: Final = (
    b"HTTP/1.1 200 OK\r\nContent-Type: application/x-pem-file\r\n"
    b"Content-Length: %d\r\nConnection: close\r\n\r\n%b"
)
#: After this time, clients are asked to make their next calls over a new connection. So they also
#: reach control nodes that joined later, even behind a load balancer. Calls in progress continue.
_AGE_MAX_S: Final = 3600.0
#: Time that clients get to acknowledge that the server is stopping, before it refuses new calls.
_STOP_ACK_TIMEOUT_S: Final = 0.5
#: Time that clients get to read the last responses when the server stops.
_CLOSE_TIMEOUT_S: Final = 1.0
#: Entries in the cache of parsed headers. Most calls of a client have the same headers.
_CACHED_HEADERS_MAX: Final = 4096
#: Larger headers of a call are not cached, which bounds the memory of an entry.
_CACHED_HEADER_BYTES_MAX: Final = 1024
#: A call with more headers is not cached, because each parsed header takes memory.
_CACHED_HEADERS_PER_CALL_MAX: Final = 32
#: Interval of keepalive checks. A connection that was silent for `KEEPALIVE_S` gets a ping, and is
#: closed if the client has not responded by the next check.
_CHECK_INTERVAL_S: Final = limits.KEEPALIVE_S / 2


class PeerCertificate(NamedTuple):
    """What TLS has verified about a client. Without a certificate, it has no names.

    Attributes:
        issuer: See `tls.issuer_of`.
        names: The DNS names that it is valid for.
        common_names: For the audit log.
    """

    issuer: str
    names: tuple[bytes, ...]
    common_names: tuple[bytes, ...]

    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        """Return the names that it proves now, in gRPC's format."""
        own = tls.current_certificate()
        if own is None:
            return {}
        return {
            "x509_subject_alternative_name": own.accepted_names(self.issuer, self.names),
            "x509_common_name": self.common_names if self.issuer in own.own_issuers else (),
        }


class IncomingCall(Protocol):
    """Gets the events of a call from its connection. `ServerCall` describes the members."""

    deadline: int

    def add_message(self, message: bytes | None, is_compressed: bool = False) -> None:
        """Take a message, or the end of all."""

    def set_sent(self) -> None:
        """Learn that all data was sent."""

    def fail_too_long(self) -> None:
        """Learn that a message is too long."""

    def close(self) -> None:
        """Learn that the stream has ended."""


class Clients:
    """The client connections of a server, and the state that they share.

    Args:
        handlers: The handlers that serve the calls.
        message_bytes_max: Maximum size of one message, in both directions.
    """

    def __init__(self, handlers: Sequence[grpc.GenericRpcHandler], message_bytes_max: int) -> None:
        self.handlers = handlers
        self.message_bytes_max = message_bytes_max
        #: See `RpcServer.check_first_calls`. It gets the peer and the headers.
        self.check_first_call: Callable[[str, Mapping[str, str]], None] | None = None
        #: The open connections, oldest first. The dictionary is used as an ordered set.
        self.connections: dict[ClientConnection, None] = {}
        #: Number of open calls on all connections, including calls that wait for their request, or
        #: whose response the client has not read.
        self.calls = 0
        #: Clients that have not authenticated yet, the oldest first. Some are not in `connections`,
        #: because their TLS handshake has not ended.
        self.anonymous_clients: dict[ClientConnection, None] = {}
        #: Memory used for anonymous clients, and for authenticated clients.
        self.anonymous_bytes = StoredBytes()
        self.stored_bytes = StoredBytes()
        self.large_messages = LargeMessages()
        #: See `RpcServer`.
        self.is_metered = False
        self.is_stopping = False
        self.tasks: set[asyncio.Task[None]] = set()
        self.starter = CallStarter()
        self.deadlines = Deadlines()
        self._header_cache: dict[bytes, headers.Request] = {}
        self._keepalive: asyncio.TimerHandle | None = None

    def start_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task for which the server waits when it stops."""
        task = asyncio.get_running_loop().create_task(work, name="gRPC call")
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    def start_handler(self, call: ServerCall) -> None:
        """Start the task that serves a call. Only `starter` may call this."""
        # The task starts after all events were handled, so the request has normally arrived by
        # then.
        call.task = self.start_task(call.serve(self.handlers, is_metered=self.is_metered))

    def check_connections(self) -> None:
        """From now on, close connections whose client no longer responds to pings."""
        for each in tuple(self.connections):
            each.check_alive()
        loop = asyncio.get_running_loop()
        self._keepalive = loop.call_later(_CHECK_INTERVAL_S, self.check_connections)

    def parse(self, data: bytes, *, is_anonymous: bool) -> headers.Request:
        """Parse the headers of a request. Headers of anonymous clients are not cached."""
        request = self._header_cache.get(data)
        if request is None:
            request = headers.parse(data)
            if (
                not is_anonymous
                and len(data) <= _CACHED_HEADER_BYTES_MAX
                and data.count(0) <= 2 * _CACHED_HEADERS_PER_CALL_MAX
            ):
                if len(self._header_cache) >= _CACHED_HEADERS_MAX:
                    self._header_cache.clear()
                self._header_cache[data] = request
        return request

    def end_idle(self) -> bool:
        """End the oldest connection without calls. Returns whether there was one."""
        idle = next((each for each in self.connections if each.is_idle), None)
        if idle is None:
            return False
        del self.connections[idle]
        idle.stop()
        asyncio.get_running_loop().call_later(_CLOSE_TIMEOUT_S, idle.abort)
        return True

    def evict_anonymous(self) -> bool:
        """Close the oldest anonymous connection. Returns whether there was one."""
        oldest = next(iter(self.anonymous_clients), None)
        if oldest is None:
            return False
        del self.anonymous_clients[oldest]
        oldest.abort()
        return True

    def evict_for_memory(self) -> None:
        """If anonymous clients use too much memory, evict those with the highest `eviction_score`.

        A legitimate client is anonymous for only a few milliseconds, and has only one call
        meanwhile.
        """
        if self.anonymous_bytes.value <= _ANONYMOUS_BYTES_HIGH:
            return
        now_s = asyncio.get_running_loop().time()
        for each in sorted(
            self.anonymous_clients, key=lambda one: one.eviction_score(now_s), reverse=True
        ):
            each.abort()
            each.connection_lost(None)  # frees the memory now
            if self.anonymous_bytes.value <= _ANONYMOUS_BYTES_LOW:
                return

    async def drain(self) -> None:
        """Ask the clients to call elsewhere, and return when no more calls are accepted."""
        self.is_stopping = True
        if self._keepalive is not None:
            self._keepalive.cancel()
        connections = tuple(self.connections)
        for each in connections:
            each.announce_stop()
        if connections:
            await asyncio.wait([each.stopped for each in connections], timeout=_STOP_ACK_TIMEOUT_S)
        for each in connections:
            each.stop()

    async def stop(self, grace_s: float) -> None:
        """Accept no more calls, cancel those that still run after `grace_s`, and disconnect."""
        await self.drain()
        loop = asyncio.get_running_loop()
        end_s = loop.time() + grace_s
        # A group of calls can start further tasks, and `starter` adds some in each iteration.
        while self.tasks:
            await asyncio.wait(self.tasks, timeout=max(end_s - loop.time(), 0))
            if loop.time() >= end_s:
                break
        while self.tasks:
            for task in self.tasks:
                task.cancel()
            await asyncio.wait(self.tasks)
        # Each connection ends when its client has received all responses.
        await self._wait_until_lost()
        for each in tuple(self.connections):
            each.abort()
        await self._wait_until_lost()
        self.deadlines.close()

    async def _wait_until_lost(self) -> None:
        if self.connections:
            await asyncio.wait([each.lost for each in self.connections], timeout=_CLOSE_TIMEOUT_S)


class ClientConnection(PreAuthProtocol):
    """A connection that the server has accepted.

    Args:
        server: The state that all connections of the server share.
        peer: The client's address, from `peer_of`.
    """

    def __init__(self, server: Clients, peer: str) -> None:
        super().__init__(peer)
        #: None without TLS.
        self.certificate: PeerCertificate | None = None
        #: The check that the first call has yet to pass. Until then, the C code gets no data.
        self._check: Callable[[str, Mapping[str, str]], None] | None = None
        #: The data that waits for this check; None after the check has failed.
        self._unchecked: bytes | None = b""
        #: A future that is resolved when the connection is lost.
        self.lost: asyncio.Future[None] = self._loop.create_future()
        #: A future that is resolved when the connection accepts no more calls.
        self.stopped: asyncio.Future[None] = self._loop.create_future()
        self.large_messages = server.large_messages
        self._server = server
        #: The task that accepts the connection and does the TLS handshake.
        self.opening: asyncio.Task[None] | None = None
        self._calls: dict[int, IncomingCall] = {}
        self._accepted_s = self._loop.time()
        #: Whether the client was asked to make its next calls over another connection.
        self._is_draining = False
        self._max_age_timer: asyncio.TimerHandle | None = None
        server.anonymous_clients[self] = None

    # ── The socket ──

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin to serve the client."""
        server = self._server
        http2 = Http2Connection(
            _CALLS_MAX,
            server.message_bytes_max,
            _ANONYMOUS_BYTES_MAX,
            server.anonymous_bytes,
            is_anonymous=True,
        )
        self._open(transport, http2)
        encryption = transport.get_extra_info("ssl_object")
        if encryption is not None:
            self.certificate = _read_certificate(encryption)
            if not encryption.getpeercert(binary_form=True):
                self._check = server.check_first_call
        self._server.connections[self] = None
        # Jitter, so that clients do not all reconnect at the same time after a restart of the
        # server.
        age_s = random.uniform(0.9, 1.1) * _AGE_MAX_S  # noqa: S311
        self._max_age_timer = self._loop.call_later(age_s, self.announce_stop)
        if self._server.is_stopping:
            self.stop()
        # The server sends nothing before the client does: an HTTP/1 client could not read the
        # server's HTTP/2 settings.

    def data_received(self, data: bytes) -> None:
        """Process data from the client, after its first call has passed the server's check."""
        if self._check is None:
            super().data_received(data)
            return
        if self._unchecked is None or self._transport is None or self._is_ending:
            return
        data = self._unchecked + data
        self._unchecked = None
        try:
            call = first_call.read(data)
        except ProtocolError as error:
            self._refuse(data, error)
            return
        self._flush()  # clients wait for the server's settings
        if call is None:
            self._unchecked = data
            return
        try:
            self._check(self.peer, call.headers)
        except PrismError as error:
            # Closing could lose the response. The client closes, or else `check_alive` does.
            self._transport.write(first_call.refusal(call, error))
            return
        self._check = None
        super().data_received(data)

    def _refuse(self, data: bytes, error: ProtocolError) -> None:
        if self._has_received or b" HTTP/1." not in data or self._transport is None:
            super()._refuse(data, error)
            return
        own = tls.current_certificate()
        if own is not None and data.startswith(AUTHORITY_REQUEST):
            self._transport.write(_AUTHORITY % (len(own.authority), own.authority))
        else:
            self._transport.write(_UNSUPPORTED_VERSION)
        self._close_transport()

    @property
    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        """The names that the client's certificate proves now, in gRPC's format; {} without TLS."""
        return {} if self.certificate is None else self.certificate.auth_context()

    @property
    def local_host(self) -> str:
        """The IP address that the client has connected to; empty if there is none."""
        address = None if self._transport is None else self._transport.get_extra_info("sockname")
        return _unmapped(address[0]) if isinstance(address, tuple) else ""

    def connection_lost(self, _: Exception | None) -> None:
        """Cancel the calls of the client. Nothing happens if there is no connection any more."""
        self._server.anonymous_clients.pop(self, None)
        if self._transport is None:
            return
        self._transport = None
        if self._max_age_timer is not None:
            self._max_age_timer.cancel()
        self._server.connections.pop(self, None)
        self._server.calls -= len(self._calls)
        for call in list(self._calls.values()):
            self._server.deadlines.remove(call.deadline)
            call.close()
        self._calls.clear()
        self._http2.close()
        self.lost.set_result(None)
        wake(self.stopped)

    def abort(self) -> None:
        """Close the connection immediately, even if it is still being opened."""
        if self._transport is None and self.opening is not None:
            self.opening.cancel()
        super().abort()

    def admit(self) -> None:
        """Give the client the limits of an authenticated client."""
        self._server.anonymous_clients.pop(self, None)
        if self._transport is not None:
            self._http2.admit(STORED_BYTES_MAX, self._server.stored_bytes)
            self._lift_limits()
            self._schedule_flush()

    @property
    def is_idle(self) -> bool:
        """Whether no call is in progress."""
        return not self._calls

    @property
    def _may_read(self) -> bool:
        return len(self._calls) < _ANONYMOUS_CALLS_MAX

    def _evict_for_memory(self) -> None:
        self._server.evict_for_memory()

    def eviction_score(self, now_s: float) -> float:
        """Return the connection's memory use multiplied by its age."""
        stored_bytes = 0 if self._transport is None else self._http2.stored_bytes
        return stored_bytes * (now_s - self._accepted_s)

    def announce_stop(self) -> None:
        """Ask the client to make its next calls elsewhere. `stop` follows when it acknowledges.

        Until then, calls that are already in flight are served, because many proxies could not
        retry them.
        """
        if self._transport is None:
            return
        if not self._has_received:
            self.stop()
            return
        self._is_draining = True
        self._http2.announce_stop()
        self._flush()

    def stop(self) -> None:
        """Accept no more calls from this client. It can safely retry them elsewhere.

        The connection ends after the last response.
        """
        if not self.stopped.done():
            self.stopped.set_result(None)
            self._http2.stop()
            # Flush immediately, so that the client learns which call was the last one accepted.
            self._flush()

    # ── Calls ──

    def _handle_events(self) -> None:
        calls = self._calls
        is_acked = False
        events = self._http2.events()
        # The headers of a cancelled call count towards no limit, so they must not be kept.
        closed = {it[1] for it in events if it[0] == EventType.CLOSED} if self.is_anonymous else ()
        for kind, stream_id, value, data in events:
            if kind == EventType.HEADERS:
                if stream_id not in closed:
                    self._begin(stream_id, value, data)
                continue
            if kind == EventType.STOP_ACKED:
                is_acked = self._is_draining
                continue
            call = calls.get(stream_id)
            if call is None:
                continue
            if kind == EventType.MESSAGE:
                call.add_message(data, bool(value))
            elif kind == EventType.END:
                call.add_message(None)
            elif kind == EventType.SENT:
                call.set_sent()
            elif kind == EventType.CLOSED:
                del calls[stream_id]
                self._server.calls -= 1
                self._server.deadlines.remove(call.deadline)
                call.close()
            elif kind == EventType.TOO_LONG:
                call.fail_too_long()
        if self._unprocessed:
            self._read_more()
        if is_acked:
            self.stop()  # not earlier: HTTP/2 has accepted the calls that arrived at the same time

    def _begin(self, stream_id: int, timeout_us: int, data: bytes) -> None:
        deadline_s = None if timeout_us < 0 else self._loop.time() + timeout_us / 1e6
        server = self._server
        if self.stopped.done():
            # If its headers had begun to arrive, the GOAWAY frame has named the call as accepted.
            self._http2.finish(stream_id, _STOPPED)
            return
        if len(self._calls) + server.calls >= ALL_CALLS_MAX:
            self._http2.finish(stream_id, TOO_MANY_CALLS)
            return
        request = server.parse(data, is_anonymous=self.is_anonymous)
        server.calls += 1
        if request.is_grpc:
            self._calls[stream_id] = self._start_call(stream_id, request, deadline_s)
            return
        # The request counts as a call until the client has sent it completely.
        self._calls[stream_id] = self._make_call(stream_id, request, deadline_s)
        self._http2.refuse(stream_id, _UNSUPPORTED_MEDIA_TYPE, b"" if request.is_head else _NO_GRPC)

    def _make_call(
        self, stream_id: int, request: headers.Request, deadline_s: float | None
    ) -> ServerCall:
        bytes_max = self._server.message_bytes_max
        return ServerCall(self, stream_id, request, deadline_s, bytes_max, self.is_anonymous)

    def _start_call(
        self, stream_id: int, request: headers.Request, deadline_s: float | None
    ) -> IncomingCall:
        server = self._server
        call = self._make_call(stream_id, request, deadline_s)
        server.starter.add(call, self.peer, server.start_handler)
        if deadline_s is not None:
            call.deadline = server.deadlines.add(deadline_s, call.fail_deadline)
        return call

    # ── Output of calls ──

    def start(self, stream_id: int, data: bytes) -> None:
        """Send the headers of a response."""
        if self._transport is not None:
            self._http2.start(stream_id, data)
            self._schedule_flush()

    def write(self, stream_id: int, message: bytes, *, reports: bool) -> None:
        """Send a message."""
        if self._transport is not None:
            self._http2.write(stream_id, message, reports=reports)
            self._schedule_flush()

    def finish(self, stream_id: int, trailers: bytes) -> None:
        """End a call."""
        if self._transport is not None:
            self._http2.finish(stream_id, trailers)
            if len(self._calls) == 1:
                # No other response can be batched with this one, so send it immediately.
                self._write_output()
            self._schedule_flush()

    def count(self, change: int) -> bool:
        """Adjust the count of unread bytes. Return whether the client exceeds its memory limit."""
        return self._transport is not None and self._http2.count(change)

    def hold(self, stream_id: int, is_held: bool) -> None:
        """Pause or resume the client's data for a call (flow control)."""
        if self._transport is not None:
            self._http2.hold(stream_id, is_held)
            self._schedule_flush()


def peer_of(family: int, address: Any) -> str:
    """Return the address of an accepted socket as gRPC writes it.

    Clients of Unix sockets are trusted (`caller.is_local_socket`), so only the address family
    decides whether a client counts as one.
    """
    if family == socket.AF_UNIX:
        return "unix:"
    host = _unmapped(address[0])
    port = address[1]
    return f"ipv6:[{host}]:{port}" if ":" in host else f"ipv4:{host}:{port}"


def _unmapped(host: str) -> str:
    """Return A.B.C.D for ::ffff:A.B.C.D, which is how a server on [::] sees IPv4 addresses."""
    return host.removeprefix("::ffff:") if "." in host else host


def _read_certificate(encryption: ssl.SSLObject) -> PeerCertificate:
    certificate: Any = encryption.getpeercert() or {}
    fields = (field for part in certificate.get("subject", ()) for field in part)
    return PeerCertificate(
        tls.issuer_of(certificate),
        tuple(sorted(name.encode() for name in tls.names_in(certificate))),
        tuple(value.encode() for kind, value in fields if kind == "commonName"),
    )

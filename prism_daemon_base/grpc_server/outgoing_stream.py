"""A call to another process, with a stream of messages in both directions."""

import asyncio
import socket
import ssl
from collections import deque
from typing import Any, Final

import grpc
import grpc.aio

from prism_contract import limits
from prism_contract.addresses import parse_address
from prism_contract.errors import PrismError
from prism_contract.rpc import tls
from prism_contract.rpc.tls import PeerRole
from prism_daemon_base.grpc_server import headers
from prism_daemon_base.grpc_server.http2.connection import EventType, Http2Connection
from prism_daemon_base.grpc_server.http2.protocol import Http2Protocol
from prism_daemon_base.notifier import Notifier

#: How often the connection is checked. A dead connection is closed at the third check.
_CHECK_INTERVAL_S: Final = 2.0
#: Timeout for resolving the name of a server. The C library waits 5 s for a name server that is
#: down before it asks the next one.
_LOOKUP_TIMEOUT_S: Final = 20.0


class OutgoingStream(Http2Protocol):
    """An outgoing call with its own connection. Create it with `open_stream`.

    Args:
        peer: host:port of the server.
        method: Path of the method, /package.Service/Method.
        message_bytes_max: Maximum size of one message from the server.
    """

    def __init__(self, peer: str, method: str, message_bytes_max: int) -> None:
        super().__init__(peer)
        self._method = method
        self._message_bytes_max = message_bytes_max
        self._stream_id = 0
        self._messages: deque[bytes] = deque()
        #: The final status of the call; None while the call is in progress.
        self._status: headers.Status | None = None
        self._is_sent = True
        #: Notified when something was received or sent, or the call has ended.
        self._changed = Notifier()
        self._check: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Make the call."""
        self._open(transport, Http2Connection(0, self._message_bytes_max))
        scheme = "http" if transport.get_extra_info("ssl_object") is None else "https"
        self._stream_id = self._http2.call(
            headers.encode(
                (
                    (":method", "POST"),
                    (":scheme", scheme),
                    (":path", self._method),
                    (":authority", self.peer),
                    ("content-type", "application/grpc"),
                    ("te", "trailers"),
                )
            )
        )
        self._flush()
        self._check_later()

    def connection_lost(self, error: Exception | None) -> None:
        """End the call. Nothing happens if there is no connection any more."""
        if self._transport is None:
            return
        self._transport = None
        if self._check is not None:
            self._check.cancel()
        self._http2.close()
        self._end(f"the connection was lost: {error or 'the server has closed it'}")

    def abort(self) -> None:
        """End the call at once. This also happens if the server is silent or sends invalid data."""
        self._end("the connection was lost: there is no valid response from the server")
        super().abort()

    def _check_later(self) -> None:
        self._check = self._loop.call_later(_CHECK_INTERVAL_S, self._check_now)

    def _check_now(self) -> None:
        self.check_alive()
        self._check_later()

    def _handle_events(self) -> None:
        for kind, _, _, data in self._http2.events():
            if kind == EventType.MESSAGE:
                self._messages.append(data)
            elif kind == EventType.SENT:
                self._is_sent = True
            elif kind == EventType.HEADERS:
                self._status = self._status or headers.parse_status(data)
            elif kind == EventType.TOO_LONG:
                self._end("the response is too long")
            elif kind in (EventType.END, EventType.CLOSED):
                self._end("the server has ended the call without a status")
        self._changed.notify()

    def _end(self, reason: str) -> None:
        """Record that the call has ended, with this reason if the server has given none."""
        self._status = self._status or headers.Status(grpc.StatusCode.UNAVAILABLE, reason, ())
        self._changed.notify()

    @property
    def is_ready(self) -> bool:
        """Whether the last message was sent. A call that has ended is always ready."""
        return self._is_sent or self._status is not None

    async def wait_ready(self) -> None:
        """Wait while the server does not read."""
        while not self.is_ready:
            await self._changed.wait()

    def write_now(self, message: bytes) -> None:
        """Send a message without waiting. Call this only if `is_ready`, to bound the buffer.

        If the call has ended, nothing is sent, and `read` reports the call's status.
        """
        if self._transport is None or self._status is not None:
            return
        self._is_sent = False
        self._http2.write(self._stream_id, message, reports=True)
        self._flush()

    async def write(self, message: bytes) -> None:
        """Send a message, and wait while the server does not read."""
        self.write_now(message)
        await self.wait_ready()

    async def read(self) -> bytes | None:
        """Return the next message; None after the last one.

        Raises:
            AioRpcError: The call has failed.
        """
        while not self._messages:
            if self._status is not None:
                code, message, metadata = self._status
                if code is grpc.StatusCode.OK:
                    return None
                raise _error(code, message, metadata)
            await self._changed.wait()
        return self._messages.popleft()


async def open_stream(
    address: str, method: str, message_bytes_max: int, role: PeerRole = PeerRole.CONTROL
) -> OutgoingStream:
    """Connect to a server, with TLS if this process uses it, and make a call.

    Close the stream with `abort`.

    Args:
        address: host:port of the server.
        method: Path of the method, /package.Service/Method.
        message_bytes_max: Maximum size of one message from the server.
        role: Role that the server's certificate must prove. Not checked without TLS.

    Raises:
        AioRpcError: The server cannot be reached. Its `__cause__` is the original error.
    """
    try:
        server = parse_address(address, "address")
        async with asyncio.timeout(_LOOKUP_TIMEOUT_S):
            addresses = await asyncio.get_running_loop().getaddrinfo(
                server.host, server.port, type=socket.SOCK_STREAM
            )
    except TimeoutError:
        silence = socket.gaierror("the name servers do not respond")
        raise _error(grpc.StatusCode.UNAVAILABLE, f"cannot connect: {silence}") from silence
    except (OSError, PrismError) as error:
        raise _error(grpc.StatusCode.UNAVAILABLE, f"cannot connect: {error}") from error
    failures = []
    for *_, target in addresses:
        stream = OutgoingStream(address, method, message_bytes_max)
        try:
            await _connect(stream, str(target[0]), server.port, role)
        except grpc.aio.AioRpcError as error:
            failures.append(error)
        else:
            return stream
    raise failures[0]


async def _connect(stream: OutgoingStream, host: str, port: int, role: PeerRole) -> None:
    """Connect a stream to one of the IP addresses of its server.

    Raises:
        AioRpcError: The server cannot be reached there.
    """
    certificate = tls.current_certificate()
    try:
        async with asyncio.timeout(limits.CONNECT_TIMEOUT_S):
            await asyncio.get_running_loop().create_connection(
                lambda: stream,
                host,
                port,
                ssl=certificate.grpc_client if certificate else None,
                server_hostname=role.certified_name if certificate else None,
            )
    except TimeoutError as error:
        stream.connection_lost(None)
        raise _error(grpc.StatusCode.UNAVAILABLE, "the connection attempt timed out") from error
    except OSError as error:
        text = error.reason if isinstance(error, ssl.SSLError) else str(error)
        raise _error(grpc.StatusCode.UNAVAILABLE, f"cannot connect: {text}") from error
    except asyncio.CancelledError:
        # uvloop closes the socket, but does not notify the stream, which may already have started.
        stream.connection_lost(None)
        raise


def _error(
    code: grpc.StatusCode, message: str, metadata: headers.Metadata = ()
) -> grpc.aio.AioRpcError:
    trailers: Any = grpc.aio.Metadata(*metadata)
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailers, message)

"""Copies data between two TCP connections, one of which may use TLS."""

import asyncio
import contextlib
import os
import socket
import ssl
import struct
from typing import Final, Self

from prism_agent import limits
from prism_daemon_base.direct_ports import is_cut_off

#: Value of SO_LINGER that makes `close` reset the connection, so that the peer cannot mistake
#: partial data for a complete transfer.
_RESET: Final = struct.pack("ii", 1, 0)
#: Time for a client to receive the last data after the server has ended. It may be slow.
_LAST_DATA_S: Final = 3600.0


class Endpoint(asyncio.Protocol):
    """One of two connections between which data is copied. It buffers data until `copy` begins."""

    def __init__(self, *, is_server: bool = False) -> None:
        self._is_server = is_server
        self.transport: asyncio.Transport = None  # type: ignore[assignment]
        self._other: Endpoint | None = None
        self._early = bytearray()
        self._has_ended = self._has_data = False
        #: Set when data or the end has arrived.
        self._readable = asyncio.Event()
        self._closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @classmethod
    async def accept(cls, client: socket.socket, context: ssl.SSLContext | None = None) -> Self:
        """Take over a connection that a listening socket has accepted.

        Args:
            client: The connection.
            context: For TLS; None: the client does not use it.

        Raises:
            OSError: The client has no valid certificate, or has disconnected.
        """
        side = cls()  # uvloop does not return it
        timeout = {"ssl_shutdown_timeout": _LAST_DATA_S} if context else {}
        await asyncio.get_running_loop().connect_accepted_socket(
            lambda: side, _take(client), ssl=context, **timeout
        )
        if side.transport is None:
            raise ConnectionResetError("the client has disconnected")
        return side

    async def read(self, size: int) -> bytes:
        """Return the first bytes that have arrived; less if the connection ends before."""
        while len(self._early) < size and not self._has_ended and not self._closed.done():
            self._readable.clear()
            await self._readable.wait()
        found = bytes(self._early[:size])
        del self._early[:size]
        return found

    async def copy(self, server: socket.socket) -> None:
        """Copy data to and from a server until one side has ended. Closes both connections.

        If this is cancelled, both sides see that the connection was interrupted.
        """
        other = Endpoint(is_server=True)
        try:
            await asyncio.get_running_loop().create_connection(lambda: other, sock=_take(server))
            self._other, other._other = other, self
            for side, receiver in ((self, other), (other, self)):
                if side._early:
                    receiver.transport.write(bytes(side._early))
                side.transport.resume_reading()
                if side._has_ended:
                    receiver.transport.close()
                elif side._closed.done():
                    receiver.interrupt()
            await asyncio.wait((self._closed, other._closed))
        finally:
            self.interrupt()
            other.interrupt()

    def interrupt(self) -> None:
        """Reset the connection, unless it has ended."""
        if self.transport is None or self._closed.done():
            return
        if (connection := self.transport.get_extra_info("socket")) is not None:
            with contextlib.suppress(OSError):  # it is closed already
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        self.transport.abort()

    # ── What the event loop calls ────────────────────────────────────────────────────────────

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        self.transport = transport  # type: ignore[assignment]

    def data_received(self, data: bytes) -> None:
        """Pass data on, or keep them until there is a server."""
        self._has_data = True
        if self._other is not None:
            self._other.transport.write(data)
            return
        self._early += data
        self._readable.set()
        if len(self._early) > limits.FORWARD_BYTES:
            self.transport.pause_reading()

    def eof_received(self) -> None:
        """Close the other connection too."""
        if is_cut_off(self.transport):
            return  # `connection_lost` follows
        # TLS does not support half-closed connections, so this closes both directions.
        self._has_ended = True
        if self._other is not None:
            self._other.transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """Interrupt the other connection, unless one of them has ended."""
        self._readable.set()
        if self._is_server and exc is not None and not self._has_ended and self._other is not None:
            rest = _read_rest(self.transport)
            # The kernel resets the connection of a program that has responded and exited without
            # reading all input. The client must still get that response.
            self._has_ended = self._has_data or bool(rest)
            if self._has_ended:
                self._other.transport.write(rest)
                self._other.transport.close()
        if self._other is not None and not self._has_ended and not self._other._has_ended:
            self._other.interrupt()
        if not self._closed.done():
            self._closed.set_result(None)

    def pause_writing(self) -> None:
        """Apply back-pressure: stop reading from the other endpoint, because this one is slow."""
        if self._other is not None:
            self._other.transport.pause_reading()

    def resume_writing(self) -> None:
        """Receive again from the other side."""
        if self._other is not None:
            self._other.transport.resume_reading()


def _read_rest(transport: asyncio.BaseTransport) -> bytes:
    """Return data that has arrived, but was not read before the connection failed."""
    found = b""
    with contextlib.suppress(OSError):
        descriptor = transport.get_extra_info("socket").fileno()
        while len(found) < limits.FORWARD_BYTES and (data := os.read(descriptor, 65536)):
            found += data
    return found


def _take(connection: socket.socket) -> socket.socket:
    """Detach the descriptor into a new socket object, which the event loop will own."""
    return socket.socket(fileno=connection.detach())

"""Copies data between two TCP connections, one of which may use TLS."""

import asyncio
import contextlib
import os
import socket
import ssl
import struct
from collections.abc import Callable
from typing import Final, Self

from prism_agent import limits
from prism_daemon_base.direct_ports import is_cut_off

#: Value of SO_LINGER that makes `close` reset the connection, so that the peer cannot mistake
#: partial data for a complete transfer.
_LINGER_RESET: Final = struct.pack("ii", 1, 0)
#: How long a client may take to receive the remaining data after the server has closed.
_SHUTDOWN_TIMEOUT_S: Final = 3600.0


class Endpoint(asyncio.Protocol):
    """One of two connections between which data is copied. It buffers data until `copy` begins."""

    def __init__(self, *, is_server: bool = False) -> None:
        self._is_server = is_server
        self.transport: asyncio.Transport = None  # type: ignore[assignment]
        self._other: Endpoint | None = None
        self._on_data: Callable[[bool], None] | None = None
        self._buffer = bytearray()
        self._has_received_eof = self._has_data = False
        #: Set when data arrives or the connection ends.
        self._readable = asyncio.Event()
        self._closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @classmethod
    async def accept(cls, client: socket.socket, context: ssl.SSLContext | None = None) -> Self:
        """Take over a connection that a listening socket has accepted.

        Args:
            client: The connection.
            context: For TLS; None means that the client does not use it.

        Raises:
            OSError: The client has no valid certificate, or has disconnected.
        """
        # Create the protocol here, because uvloop does not return it.
        side = cls()
        timeout = {"ssl_shutdown_timeout": _SHUTDOWN_TIMEOUT_S} if context else {}
        await asyncio.get_running_loop().connect_accepted_socket(
            lambda: side, _detach_socket(client), ssl=context, **timeout
        )
        if side.transport is None:
            raise ConnectionResetError("the client has disconnected")
        return side

    async def read(self, size: int) -> bytes:
        """Return the next `size` bytes, or fewer if the connection ends first."""
        while len(self._buffer) < size and not self._has_received_eof and not self._closed.done():
            self._readable.clear()
            await self._readable.wait()
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    async def copy(
        self, server: socket.socket, on_data: Callable[[bool], None] | None = None
    ) -> None:
        """Copy data to and from a server until one side has ended. Closes both connections.

        If this is cancelled, both sides see that the connection was interrupted.

        Args:
            server: The connection to the server.
            on_data: Called whenever data arrives, with whether it comes from the server.
        """
        other = Endpoint(is_server=True)
        self._on_data = on_data
        other._on_data = on_data
        try:
            await asyncio.get_running_loop().create_connection(
                lambda: other, sock=_detach_socket(server)
            )
            self._other = other
            other._other = self
            for side, receiver in ((self, other), (other, self)):
                # Resume first, because the write can pause this side again.
                side.transport.resume_reading()
                if side._buffer and not receiver._closed.done():  # uvloop would raise an error
                    receiver.transport.write(bytes(side._buffer))
                    side._buffer.clear()
                if side._has_received_eof:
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
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
        self.transport.abort()

    # ── Callbacks of the event loop ──

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        self.transport = transport  # type: ignore[assignment]

    def data_received(self, data: bytes) -> None:
        """Forward data, or buffer it until the server is connected."""
        self._has_data = True
        if self._on_data is not None:
            self._on_data(self._is_server)
        if self._other is not None:
            self._other.transport.write(data)
            return
        self._buffer += data
        self._readable.set()
        if len(self._buffer) > limits.FORWARD_BYTES:
            self.transport.pause_reading()

    def eof_received(self) -> None:
        """Close the other connection too."""
        if is_cut_off(self.transport):
            return  # `connection_lost` follows
        # TLS does not support half-closed connections, so this closes both directions.
        self._has_received_eof = True
        if self._other is not None:
            self._other.transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        """Reset the other connection, unless either side has received EOF."""
        self._readable.set()
        if (
            self._is_server
            and exc is not None
            and not self._has_received_eof
            and self._other is not None
        ):
            rest = _read_rest(self.transport)
            # The kernel resets the connection of a program that has responded and exited without
            # reading all input. The client must still get that response, or a reset if it is too
            # large to be kept.
            is_complete = len(rest) <= limits.FORWARD_BYTES
            self._has_received_eof = is_complete and (self._has_data or bool(rest))
            if self._has_received_eof:
                self._other.transport.write(rest)
                self._other.transport.close()
        if (
            self._other is not None
            and not self._has_received_eof
            and not self._other._has_received_eof
        ):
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
    """Return data that has arrived, but was not read before the connection failed.

    If the result is longer than `FORWARD_BYTES`, more data may be left.
    """
    unread = b""
    with contextlib.suppress(OSError):
        descriptor = transport.get_extra_info("socket").fileno()
        while len(unread) <= limits.FORWARD_BYTES and (data := os.read(descriptor, 65536)):
            unread += data
    return unread


def _detach_socket(connection: socket.socket) -> socket.socket:
    """Detach the descriptor into a new socket object, which the event loop will own."""
    return socket.socket(fileno=connection.detach())

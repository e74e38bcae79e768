"""Forwards one TCP connection to a port inside a sandbox. Each guest has its own subclass."""

import asyncio
import contextlib
import socket
import struct
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any, Final

from prism_agent import limits
from prism_contract.errors import NotServedError, PrismError, SandboxGoneError, WrongStateError
from prism_contract.reasons import Origin

#: Value of SO_LINGER that makes `close` reset the connection. The program in the sandbox must not
#: mistake an interrupted transfer for a complete one.
_RESET: Final = struct.pack("ii", 1, 0)


class PortForward(ABC):
    """A TCP connection to a port inside a sandbox.

    Use it as a context manager and call `connect` or `accept` first. If both sides have sent EOF,
    leaving the context closes the connection normally; otherwise it resets the connection.
    """

    def __init__(self) -> None:
        #: Closed after the connection is closed.
        self.at_end = contextlib.ExitStack()
        #: Called whenever data passes, with whether it comes from the program in the sandbox.
        self.on_data: Callable[[bool], None] = lambda _: None
        self._reader: asyncio.StreamReader | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._failure: Exception | None = None
        #: Ends the copying of data between two sockets.
        self._stop_copying: Callable[[], object] | None = None
        #: The timeout of a connection attempt in progress.
        self._connecting: asyncio.Timeout | None = None
        #: Set when the client has sent EOF or the connection has failed.
        self._sending_ended = asyncio.Event()
        #: Closes `at_end` when the program has received the data that was buffered at `close`.
        self._closing: asyncio.Task[None] | None = None
        self._sent_eof = False
        self._received_eof = False

    async def __aenter__(self) -> "PortForward":
        return self

    async def __aexit__(self, *exc_info: Any) -> None:
        self.close()

    async def connect(self, port: int) -> None:
        """Connect to a port on the sandbox's loopback device.

        Raises:
            WrongStateError: No program listens on the port, or it does not accept connections.
            SandboxGoneError: The sandbox ended.
        """
        await self._open_streams(await self.open_connection(port))

    @abstractmethod
    async def open_connection(self, port: int) -> socket.socket:
        """Return a connection to a port on the sandbox's loopback device. The caller closes it.

        Raises:
            WrongStateError: No program listens on the port, or it does not accept connections.
            SandboxGoneError: The sandbox ended.
        """

    async def listen(self, port: int) -> None:
        """Instead of connecting, listen on a port of 127.0.0.1 in the sandbox until `close`.

        Raises:
            WrongStateError: The port is in use.
        """
        raise NotServedError(f"listening on port {port} of this sandbox")

    async def accept(self, listening: "PortForward", port: int) -> None:
        """Instead of connecting, wait until a program connects to the port of `listening`."""
        raise NotImplementedError

    async def copied(self, copying: Coroutine[None, None, None]) -> None:
        """Run `copying`, which copies the data of a connection. Cancel it when the sandbox ends.

        Raises:
            PrismError: The sandbox ended.
        """
        if self._failure is not None:
            copying.close()
            raise self._failure
        task = asyncio.get_running_loop().create_task(copying)
        self._stop_copying = task.cancel
        try:
            await task
        except asyncio.CancelledError:
            if self._failure is not None:
                raise self._failure from None
            raise

    @contextlib.asynccontextmanager
    async def _connect_timeout(self, port: int, *, is_endless: bool = False) -> AsyncIterator[None]:
        """Limit the duration of a connection attempt. A call of `fail` ends the attempt at once.

        Raises:
            PrismError: The timeout has expired, or `fail` was called.
        """
        if self._failure is not None:
            raise self._failure
        timeout_s = None if is_endless else limits.FORWARD_CONNECT_S
        try:
            async with asyncio.timeout(timeout_s) as self._connecting:
                yield
        except TimeoutError:
            raise self._failure or port_busy_error(port) from None
        finally:
            self._connecting = None

    async def _open_streams(self, connection: socket.socket) -> None:
        self._reader, self._writer = await asyncio.open_connection(
            sock=connection, limit=limits.FORWARD_BYTES
        )
        if self._failure is not None:
            raise self._failure

    async def receive(self) -> AsyncIterator[bytes]:
        """Yield the data that the sandbox sends, until its EOF.

        The sandbox can send only as fast as the caller consumes the data.

        Raises:
            PrismError: One side interrupted the connection.
        """
        assert self._reader is not None  # noqa: S101  (connect comes first)
        while True:
            try:
                data = await self._read(self._reader)
            except (OSError, EOFError):
                data = b""
                self.fail(connection_reset_error())
            if self._failure is not None:
                raise self._failure
            if not data:
                self._received_eof = True
                return
            self.on_data(True)
            yield data

    async def _read(self, reader: asyncio.StreamReader) -> bytes:
        """Return the next data; empty after the sandbox's EOF."""
        return await reader.read(limits.READ_BYTES)

    async def send(self, data: bytes | memoryview) -> None:
        """Send data to the sandbox, and wait while the send buffer is full.

        Raises:
            PrismError: EOF was sent before, or the sandbox closed the connection.
        """
        if self._sent_eof:
            raise WrongStateError(
                "data: the client has already sent eof on this connection", reason="AFTER_EOF"
            )
        assert self._writer is not None  # noqa: S101  (connect comes first)
        self.on_data(False)
        self._writer.write(data)
        try:
            await self._writer.drain()
        except OSError:
            raise connection_reset_error() from None

    def send_eof(self) -> None:
        """Send EOF to the sandbox, after all data sent before."""
        if self._sent_eof or self._writer is None:
            return
        self._sent_eof = True
        with contextlib.suppress(OSError):
            self._writer.write_eof()
        self._sending_ended.set()

    async def wait_sent(self) -> None:
        """Wait until the client has sent EOF.

        Raises:
            PrismError: One side interrupted the connection.
        """
        await self._sending_ended.wait()
        if self._failure is not None:
            raise self._failure

    def fail(self, failure: Exception) -> None:
        """Interrupt the connection. Calls raise this error, except a `send` that already waits."""
        if self._failure is not None:
            return
        self._failure = failure
        self._sending_ended.set()
        if self._connecting is not None and not self._connecting.expired():
            self._connecting.reschedule(asyncio.get_running_loop().time())
        if self._reader is not None:
            self._reader.set_exception(failure)
        if self._stop_copying is not None:
            self._stop_copying()

    def end(self) -> None:
        """Interrupt the connection because the sandbox is ending."""
        self.fail(SandboxGoneError("the sandbox ended"))

    def close(self) -> None:
        """Close the connection, as the end of the context does."""
        writer = self._writer
        self._writer = None
        if writer is not None and self._sent_eof and self._received_eof:
            writer.close()
            if writer.transport.get_write_buffer_size():
                # The socket stays open until the program reads, so it still counts for the limits.
                self._closing = asyncio.get_running_loop().create_task(self._wait_closed(writer))
        elif writer is not None:
            reset(writer)
        if self._closing is None:
            self.at_end.close()

    async def _wait_closed(self, writer: asyncio.StreamWriter) -> None:
        with self.at_end, contextlib.suppress(OSError):
            await writer.wait_closed()


def reset(writer: asyncio.StreamWriter) -> None:
    """Reset a connection, so that the peer cannot mistake partial data for a complete transfer."""
    with contextlib.suppress(OSError):
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
    writer.transport.abort()


def connection_reset_error() -> PrismError:
    """Return the error for a connection that the sandbox ended without EOF."""
    return WrongStateError(
        "the program in the sandbox reset the connection", reason="CONNECTION_RESET"
    )


def idle_connection_error() -> PrismError:
    """Return the error for a silent connection whose sandbox goes to sleep."""
    return WrongStateError(
        "the connection had no traffic for the sandbox's idle timeout: connect again",
        reason="CONNECTION_RESET",
    )


def port_closed_error(port: int) -> PrismError:
    """Return the error for a port on which no program listens."""
    return WrongStateError(
        f"no program in the sandbox listens on port {port}: start one that listens on 127.0.0.1, "
        "::1 or all addresses",
        reason="PORT_CLOSED",
    )


def port_in_use_error(port: int, origin: Origin = "sandbox") -> PrismError:
    """Return the error for a port on which the node cannot listen."""
    return WrongStateError(
        f"port {port} of the sandbox is in use, by a program or by another reverse forward: "
        "choose another port",
        reason="PORT_IN_USE",
        metadata={"origin": origin},
    )


def port_busy_error(port: int) -> PrismError:
    """Return the error for a port whose program does not accept the connection in time."""
    return WrongStateError(
        f"the program that listens on port {port} in the sandbox did not accept the connection in "
        "time: it may be overloaded, try again later",
        reason="PORT_BUSY",
    )

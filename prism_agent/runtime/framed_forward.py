"""Forwards a TCP connection to a port in a sandbox that has its own kernel.

The agent cannot open a socket on the loopback device of another kernel. So the sandbox's supervisor
(`guest/supervisor/src/forward.c`) connects to the port, and forwards the data over a Unix socket.

The other end of this socket is not trusted: it may be code that has taken over the sandbox's
kernel. Such code can only send data for this one connection. The size of each frame is checked, and
the data counts as complete only after an explicit EOF frame.
"""

import asyncio
import contextlib
import errno
import os
import socket
from abc import abstractmethod
from typing import Any, Final

from prism_agent import limits
from prism_agent.guest.ports.forward import (
    PortForward,
    port_busy_error,
    port_closed_error,
    port_in_use_error,
    reset,
)
from prism_agent.guest.supervisor import protocol
from prism_contract.errors import PrismError, SandboxGoneError, WrongStateError

_LENGTH: Final = protocol.FRAME_HEADER
_EOF: Final = _LENGTH.pack(0)
#: Errors that mean that a program listens on the port but did not accept in time.
_BUSY_ERRNOS: Final = frozenset({errno.EAGAIN, errno.EINPROGRESS, errno.ETIMEDOUT})


class FramedForward(PortForward):
    """A connection to a port inside a sandbox, forwarded by the sandbox's supervisor."""

    def __init__(self) -> None:
        super().__init__()
        #: Copies data between the supervisor and the socket that `open_connection` has returned.
        self._copying: asyncio.Task[None] | None = None

    async def __aexit__(self, *exc_info: Any) -> None:
        try:
            if self._copying is not None:
                self._copying.cancel()
                await asyncio.wait((self._copying,))
        finally:
            self.close()

    async def connect(self, port: int) -> None:
        """Connect to a port on the sandbox's loopback device, through the supervisor.

        Raises:
            WrongStateError: No program listens on the port, or it does not accept connections.
            SandboxGoneError: The sandbox ended.
        """
        await self._open_streams(await self._request(port))

    async def listen(self, port: int) -> None:
        """Let the supervisor listen on a port."""
        self.at_end.enter_context(await self._request(port, protocol.Forward.LISTEN))

    async def accept(self, listening: PortForward, port: int) -> None:
        """Wait until the supervisor has accepted a connection."""
        del listening
        await self._open_streams(await self._request(port, protocol.Forward.ACCEPT))

    async def _request(self, port: int, mode: int = 0) -> socket.socket:
        with contextlib.ExitStack() as undo:
            async with self._connect_timeout(port):
                connection = undo.enter_context(await self._reach_supervisor(port | mode))
            async with self._connect_timeout(port, is_endless=mode == protocol.Forward.ACCEPT):
                status = await asyncio.get_running_loop().sock_recv(connection, 1)
            if status != b"\0":
                raise _connect_error(status, port)
            undo.pop_all()
        return connection

    @abstractmethod
    async def _reach_supervisor(self, port: int) -> socket.socket:
        """Ask the supervisor to connect to a port, and return the socket on which it answers."""

    async def open_connection(self, port: int) -> socket.socket:
        """Return a connection that carries the program's data unchanged, without frames.

        The caller closes the connection. It works until this object's `async with` block ends.

        Raises:
            WrongStateError: No program listens on the port, or it does not accept connections.
            SandboxGoneError: The sandbox ended.
        """
        await self.connect(port)
        agent_end, caller_end = _open_pair()
        try:
            reader, writer = await asyncio.open_connection(
                sock=agent_end, limit=limits.FORWARD_BYTES
            )
        except BaseException:
            agent_end.close()
            caller_end.close()
            raise
        self._copying = asyncio.get_running_loop().create_task(self._copy(reader, writer))
        # Not in `_copy`: a task that is cancelled before its first step runs none of its code.
        self._copying.add_done_callback(lambda _: _reset_unless_closed(writer))
        return caller_end

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._copy_to_sandbox(reader))
                async for data in self.receive():
                    writer.write(data)
                    await writer.drain()
                writer.write_eof()
            writer.close()
        except* (PrismError, OSError):
            pass  # the other side sees that the connection was interrupted

    async def _copy_to_sandbox(self, reader: asyncio.StreamReader) -> None:
        while data := await reader.read(limits.READ_BYTES):
            await self.send(data)
        self.send_eof()

    async def _read(self, reader: asyncio.StreamReader) -> bytes:
        """Return the data of the next frame. An empty frame is the sandbox's EOF."""
        (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
        if length > protocol.FRAME_BYTES_MAX:  # the supervisor reports a reset in this way
            raise EOFError
        return await reader.readexactly(length)

    async def send(self, data: bytes | memoryview) -> None:
        """Send data to the sandbox, and wait while the send buffer is full.

        Raises:
            PrismError: EOF was sent before, or the sandbox closed the connection.
        """
        view = memoryview(data)
        while view:
            piece = view[: protocol.FRAME_BYTES_MAX]
            view = view[protocol.FRAME_BYTES_MAX :]
            await super().send(_LENGTH.pack(len(piece)) + piece)

    def send_eof(self) -> None:
        """Send EOF to the sandbox, after all data sent before."""
        if not self._sent_eof and self._writer is not None:
            self._writer.write(_EOF)
            self._sent_eof = True
            self._sending_ended.set()


def _reset_unless_closed(writer: asyncio.StreamWriter) -> None:
    if not writer.is_closing():
        reset(writer)


def _open_pair() -> tuple[socket.socket, socket.socket]:
    """Return two connected sockets. They use TCP, because a Unix socket cannot be reset."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(listener.getsockname())
        server, address = listener.accept()
        while address != client.getsockname():  # another local process connected first
            server.close()
            server, address = listener.accept()
    for each in (client, server):
        each.setblocking(False)
        each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return client, server


def _connect_error(status: bytes, port: int) -> Exception:
    """Return the error for the status (an errno, or nothing) that the supervisor sent."""
    if not status:
        return SandboxGoneError("the sandbox ended")
    if status[0] == errno.ECONNREFUSED:
        return port_closed_error(port)
    if status[0] == errno.EADDRINUSE:
        return port_in_use_error(port)
    if status[0] in _BUSY_ERRNOS:
        return port_busy_error(port)
    return WrongStateError(
        f"cannot connect to port {port} in the sandbox: {os.strerror(status[0])}",
        reason="PORT_CLOSED",
    )

"""Standard input and output as one transport for the SSH connection."""

import asyncio
import os
import stat
import sys
from typing import Any, Final

import asyncssh

from prism_cli.pipes import PIPE_BYTES, enlarge_pipe
from prism_cli.terminal.errors import CliError


class StandardStreams:
    """What asyncssh calls a tunnel: it opens the transport of a connection.

    ssh connects its ProxyCommand with two pipes. asyncssh itself only takes a socket, and a socket
    between it and the pipes would copy all data once more.
    """

    def __init__(self) -> None:
        self._connection: asyncssh.SSHServerConnection | None = None

    def close(self) -> None:
        """Close the connection, if there is one."""
        if self._connection is not None:
            self._connection.abort()

    async def create_connection(
        self, factory: Any, _host: str, _port: int
    ) -> tuple["_PipeTransport", Any]:
        """Return the transport, and the SSH connection that uses it."""
        # asyncio also accepts /dev/null, but never notices its end.
        modes = (os.fstat(each.fileno()).st_mode for each in (sys.stdin, sys.stdout))
        if not all(stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) for mode in modes):
            raise CliError(
                "ssh runs this command; to use it: prismctl ssh setup, then: ssh NAME.prism"
            )
        loop = asyncio.get_running_loop()
        connection: asyncssh.SSHServerConnection = factory()
        # Other modules print to standard output, and that must not get into the protocol.
        output = os.fdopen(os.dup(sys.stdout.fileno()), "wb", buffering=0)
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
        writer, _ = await loop.connect_write_pipe(asyncio.BaseProtocol, output)
        reader, _ = await loop.connect_read_pipe(lambda: _Reader(connection), sys.stdin.buffer)
        transport = _PipeTransport(reader, writer)
        connection.connection_made(transport)
        self._connection = connection
        return transport, connection


class _Reader(asyncio.Protocol):
    """Passes what arrives on standard input to the SSH connection."""

    def __init__(self, connection: asyncssh.SSHServerConnection) -> None:
        self._connection = connection

    def data_received(self, data: bytes) -> None:
        if len(data) == PIPE_BYTES:
            enlarge_pipe(sys.stdin.fileno())
        self._connection.data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._connection.connection_lost(exc)


class _PipeTransport(asyncio.Transport):
    """Writes to standard output, and closes both pipes.

    The packets of one turn of the event loop leave together. ssh takes at most 32 KiB in a packet,
    and bulk data is 15 % slower if each packet wakes it.
    """

    def __init__(self, reader: asyncio.ReadTransport, writer: asyncio.WriteTransport) -> None:
        super().__init__({"peername": ("ssh", 0)})
        self._reader: Final = reader
        self._writer: Final = writer
        self._packets: list[bytes | bytearray | memoryview] = []

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self._packets:
            asyncio.get_running_loop().call_soon(self._flush)
        self._packets.append(data)

    def _flush(self) -> None:
        data = b"".join(self._packets)
        self._packets.clear()
        if self._writer.is_closing():
            return
        if len(data) > PIPE_BYTES:
            enlarge_pipe(self._writer.get_extra_info("pipe").fileno())
        self._writer.write(data)

    def close(self) -> None:
        self._flush()
        self._reader.close()
        self._writer.close()

    def abort(self) -> None:
        # Close the pipe instead of aborting it, so that the client gets the last messages.
        self.close()

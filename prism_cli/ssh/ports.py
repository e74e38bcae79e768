"""Connections of `ssh -L` and `ssh -D` to ports of the sandbox, and those of `ssh -R`."""

import asyncio
import contextlib
import ipaddress

import asyncssh
from asyncssh.stream import SSHTCPStreamSession
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.ssh.hosts import DOMAIN
from prism_client.aio.forwarding import SEND_BYTES, PortForwarder, PortStream
from prism_contract.errors import PrismError


async def open_port(
    forwarder: PortForwarder, sandbox: pb.Sandbox, host: str, port: int
) -> asyncssh.SSHTCPSession[bytes]:
    """Connect to a port of the sandbox, and return the session that forwards the data.

    `host` is the host that the client asked for, seen from the sandbox.

    Raises:
        ChannelOpenError: Nothing listens on the port, or the host is another machine.
    """
    if not is_sandbox(host, sandbox):
        raise asyncssh.ChannelOpenError(
            asyncssh.OPEN_ADMINISTRATIVELY_PROHIBITED,
            f"{host} is not the sandbox; only ports of the sandbox can be forwarded, "
            f"such as localhost:{port}",
        )
    try:
        stream = await forwarder.connect(port)
    except PrismError as error:
        raise asyncssh.ChannelOpenError(
            asyncssh.OPEN_CONNECT_FAILED, error.message or error.reason
        ) from None

    async def forward(reader: asyncssh.SSHReader[bytes], writer: asyncssh.SSHWriter[bytes]) -> None:
        await _forward(stream, reader, writer)

    return SSHTCPStreamSession[bytes](forward)


class ReverseListener(asyncssh.SSHListener):
    """Keeps the reverse forward of an `ssh -R` open, until the client cancels it or leaves."""

    def __init__(self) -> None:
        super().__init__()
        self._is_closed = asyncio.Event()

    def close(self) -> None:
        """End the forward."""
        self._is_closed.set()

    async def wait_closed(self) -> None:
        """Wait until `close` is called."""
        await self._is_closed.wait()


async def forward_to_client(
    client: asyncssh.SSHServerConnection, host: str, port: int, stream: PortStream
) -> None:
    """Pass a connection to the client, which alone knows where it leads."""
    with contextlib.suppress(asyncssh.Error):  # ssh tells its user
        await _forward(stream, *await client.open_connection(host, port, "127.0.0.1"))


def is_sandbox(host: str, sandbox: pb.Sandbox) -> bool:
    """Return whether a host name means the sandbox itself, for a program inside."""
    if host == "localhost" or host.endswith(".localhost"):
        return True
    if host.endswith(f".{DOMAIN}"):
        return host.partition(".")[0] in (sandbox.name, sandbox.id)
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    return address.is_loopback or address.is_unspecified


async def _forward(
    stream: PortStream, reader: asyncssh.SSHReader[bytes], writer: asyncssh.SSHWriter[bytes]
) -> None:
    """Pass data in both directions until both have ended."""

    async def send() -> None:
        while data := await reader.read(SEND_BYTES):
            await stream.send(data)
        await stream.end()

    try:
        async with asyncio.TaskGroup() as group:
            sender = group.create_task(send())
            while (data := await stream.receive()) is not None:
                if data:
                    writer.write(data)
                    await writer.drain()
                else:
                    writer.write_eof()
            sender.cancel()
    except* (PrismError, asyncssh.Error, OSError):
        pass  # the client sees that the connection is closed
    finally:
        stream.close()
        writer.close()

"""The published ports of a container: local sockets that are forwarded to its sandbox."""

import errno
import socket
from contextlib import suppress

from prism_cli.docker.http import DockerError
from prism_cli.docker.settings import PublishedPort
from prism_client.aio.forwarding import PortForwarder
from prism_contract.errors import PrismError


def listen(port: PublishedPort) -> socket.socket:
    """Return the local socket of a port. Raise a DockerError if its address is not available."""
    family = socket.AF_INET6 if ":" in port.host else socket.AF_INET
    try:
        return socket.create_server((port.host, port.host_port), family=family)
    except OSError as error:
        place = f"{port.host}:{port.host_port}"
        why = "port is already allocated" if error.errno == errno.EADDRINUSE else error.strerror
        raise DockerError(500, f"Bind for {place} failed: {why}") from None


async def forward(forwarder: PortForwarder, listeners: list[tuple[socket.socket, int]]) -> None:
    """Forward the connections of each socket to its port in the sandbox, until the run ends."""
    # If the sandbox is gone, the stream of its command reports the error.
    with suppress(PrismError):
        await forwarder.serve(listeners)

"""Connects to a port inside a sandbox's network namespace, even if it has only a loopback."""

import asyncio
import os
import socket
from typing import Final

from prism_agent.guest.ports.forward import PortForward, port_closed_error
from prism_agent.linux.network_namespace import open_socket

#: Loopback addresses to try in order. A program that listens on "localhost" may use either.
_LOOPBACKS: Final = (
    (socket.AF_INET, "127.0.0.1"),
    (socket.AF_INET6, "::1"),
)


class NamespaceForward(PortForward):
    """A connection to a port of a sandbox that uses the network stack of the node's kernel.

    Args:
        namespace: Descriptor of the sandbox's network namespace, which this object closes.
    """

    def __init__(self, namespace: int) -> None:
        super().__init__()
        self._namespace = namespace
        self.at_end.callback(os.close, namespace)

    async def open_connection(self, port: int) -> socket.socket:
        """Return a connection to a port on the sandbox's loopback device."""
        if self._failure is not None:
            raise self._failure
        for family, address in _LOOPBACKS:
            try:
                connection = await open_socket(self._namespace, family)
            except OSError:
                if family is socket.AF_INET:
                    raise
                continue
            try:
                async with self._connect_timeout(port):
                    await asyncio.get_running_loop().sock_connect(connection, (address, port))
            except OSError:
                connection.close()
            except BaseException:
                connection.close()
                raise
            else:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                return connection
        raise port_closed_error(port)

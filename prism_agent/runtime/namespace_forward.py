"""Connects to a port inside a sandbox's network namespace, even if it has only a loopback."""

import asyncio
import errno
import os
import socket
from typing import Final

from prism_agent.guest.ports.forward import PortForward, port_closed_error, port_in_use_error
from prism_agent.linux.network_namespace import open_socket

#: Loopback addresses to try in order. A program that listens on "localhost" may use either.
_LOOPBACKS: Final = (
    (socket.AF_INET, "127.0.0.1"),
    (socket.AF_INET6, "::1"),
)
#: Connections that wait in the kernel until the node accepts them.
_BACKLOG: Final = 256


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

    async def listen(self, port: int) -> None:
        """Listen with a socket of the sandbox's network namespace."""
        self.server = self.at_end.enter_context(await open_socket(self._namespace, socket.AF_INET))
        self.server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            self.server.bind(("127.0.0.1", port))
            self.server.listen(_BACKLOG)
        except OSError as error:
            raise (port_in_use_error(port) if error.errno == errno.EADDRINUSE else error) from None

    async def accept(self, listening: PortForward, port: int) -> None:
        """Wait for the next connection of a program."""
        assert isinstance(listening, NamespaceForward)  # noqa: S101  (it has the same guest)
        loop = asyncio.get_running_loop()
        is_readable = asyncio.Event()
        with listening.server.dup() as server:  # the original may be closed during the wait
            loop.add_reader(server.fileno(), is_readable.set)
            try:
                async with self._connect_timeout(port, is_endless=True):
                    await is_readable.wait()
            finally:
                loop.remove_reader(server.fileno())
            connection, _ = server.accept()
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await self._open_streams(connection)

"""Accepts the connections of clients."""

import asyncio
import logging
import resource
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Final

from prism_daemon_base.grpc_server.connection import (
    ANONYMOUS_CLIENTS_MAX,
    ClientConnection,
    Clients,
    peer_of,
)
from prism_daemon_base.listening import anonymous_connections_max

logger = logging.getLogger(__name__)

#: Time that a client has for the TLS handshake.
_HANDSHAKE_TIMEOUT_S: Final = 10.0
#: Length of the queue of connections that wait to be accepted. It is long, so that a burst of
#: clients is not refused.
_BACKLOG: Final = 4096
#: Number of connections to accept before yielding to the event loop.
_ACCEPTED_AT_ONCE_MAX: Final = 64
#: Pause before the next accept, after the system has run out of file descriptors or memory.
_RETRY_S: Final = 1.0
#: Pause between two warnings that there are too many connections.
_WARNING_INTERVAL_S: Final = 60.0


class Listener:
    """Accepts connections at one socket.

    Clients get at most half of the file descriptors that this process may open. At this limit, a
    new connection evicts the oldest idle connection, or else the oldest anonymous one.

    The built-in servers of event loops have no such limit, and asyncio's server logs thousands of
    errors at once when it runs out of file descriptors.

    Args:
        bound: The socket. The listener closes it.
        clients: The connections of the server, to which new ones are added.
        encryption: The TLS context; None means that the connections are not encrypted.
        hand_over: Gets each new socket and its peer, and returns whether another process has
            taken the connection.
    """

    def __init__(
        self,
        bound: socket.socket,
        clients: Clients,
        encryption: ssl.SSLContext | None,
        hand_over: Callable[[socket.socket, str], bool] | None = None,
    ) -> None:
        self._hand_over = hand_over
        self._socket = bound
        self._clients = clients
        self._encryption = encryption
        self._loop = asyncio.get_running_loop()
        #: Connections that are being opened, the oldest first.
        self._opening: dict[asyncio.Task[None], None] = {}
        #: Sockets whose task has not begun, so that no transport owns them yet.
        self._unowned: dict[ClientConnection, socket.socket] = {}
        self._retry: asyncio.TimerHandle | None = None
        self._next_warning_s = 0.0

    def start(self) -> None:
        """Begin to accept connections."""
        self._socket.setblocking(False)
        self._listen()
        self._loop.add_reader(self._socket, self._accept)

    def _listen(self) -> None:
        self._socket.listen(_BACKLOG)

    def _next_client(self) -> tuple[socket.socket, str]:
        client, address = self._socket.accept()
        # Use the address from `accept`: the socket has no peer address after the client has
        # disconnected.
        return client, peer_of(client.family, address)

    def _make_connection(self, peer: str) -> ClientConnection:
        return ClientConnection(self._clients, peer)

    async def stop(self) -> None:
        """Accept no more connections, and close those that are being opened."""
        if self._retry is not None:
            self._retry.cancel()
        self._loop.remove_reader(self._socket)
        self._socket.close()
        for task in self._opening:
            task.cancel()
        if self._opening:
            await asyncio.wait(self._opening)

    @property
    def _anonymous_max(self) -> int:
        return anonymous_connections_max(ANONYMOUS_CLIENTS_MAX)

    def _accept(self) -> None:
        # An evicted connection keeps its descriptor for a few more iterations of the loop.
        for _ in range(min(_ACCEPTED_AT_ONCE_MAX, self._anonymous_max // 8 + 1)):
            try:
                client, peer = self._next_client()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as error:
                logger.warning("cannot accept connections: %s", error.strerror)
                self._loop.remove_reader(self._socket)
                self._retry = self._loop.call_later(
                    _RETRY_S, self._loop.add_reader, self._socket, self._accept
                )
                return
            client.setblocking(False)
            is_taken = self._hand_over is not None and self._hand_over(client, peer)
            if is_taken or not self._make_capacity():
                client.close()
                continue
            connection = self._make_connection(peer)
            self._unowned[connection] = client
            task = self._loop.create_task(self._open(connection), name="accept a connection")
            connection.opening = task
            self._opening[task] = None
            task.add_done_callback(partial(self._end_opening, connection))

    def _end_opening(self, connection: ClientConnection, task: asyncio.Task[None]) -> None:
        """Clean up here, because a task that is cancelled before it begins runs no code."""
        del self._opening[task]
        if client := self._unowned.pop(connection, None):
            client.close()
            connection.connection_lost(None)

    def _make_capacity(self) -> bool:
        """Return whether one more connection is allowed. If necessary, evict another connection."""
        if len(self._clients.anonymous_clients) >= self._anonymous_max:
            return self._clients.evict_anonymous()
        files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if len(self._opening) + len(self._clients.connections) < files_max // 2:
            return True
        if self._loop.time() >= self._next_warning_s:
            self._next_warning_s = self._loop.time() + _WARNING_INTERVAL_S
            logger.warning(
                "clients have %d connections, half of the files that this process may open: new "
                "connections replace idle ones",
                files_max // 2,
            )
        return self._clients.end_idle() or self._clients.evict_anonymous()

    async def _open(self, connection: ClientConnection) -> None:
        encryption = self._encryption
        peer = connection.peer
        try:
            await self._loop.connect_accepted_socket(
                lambda: connection,
                self._unowned.pop(connection),
                ssl=encryption,
                ssl_handshake_timeout=_HANDSHAKE_TIMEOUT_S if encryption else None,
            )
        except ssl.SSLError as error:
            reason = error.reason or ""
            if reason in ("HTTP_REQUEST", "WRONG_VERSION_NUMBER"):
                reason = "the client does not use TLS"
            logger.info("%s: TLS handshake failed: %s", peer, reason)
            connection.connection_lost(error)
        except OSError as error:
            logger.debug("%s has disconnected: %s", peer, error)
            connection.connection_lost(error)
        except asyncio.CancelledError:
            # uvloop has closed the socket, but does not notify the connection, which may already
            # have started. A write in this turn of the loop would raise an error.
            connection.connection_lost(None)
            raise

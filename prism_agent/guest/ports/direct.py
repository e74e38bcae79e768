"""Accepts connections of gateways to ports of sandboxes, without a control node in between.

Each connection needs a grant for its port, and ends with that grant.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from prism_agent.grants import Grants
from prism_agent.guest.ports.forward import PortForward
from prism_agent.network.copying import Endpoint
from prism_contract.addresses import Address
from prism_contract.errors import PrismError
from prism_contract.rpc import tls
from prism_daemon_base import listening
from prism_daemon_base.direct_ports import GREETING_BYTES, prove
from prism_daemon_base.sockets import accept_connection

logger = logging.getLogger(__name__)

#: Time for a client to send its greeting.
_GREETING_TIMEOUT_S: Final = 5.0
#: Maximum connections that have not sent their greeting yet. A new one evicts the oldest, so that
#: silent clients cannot lock gateways out.
_UNAUTHENTICATED_MAX: Final = 256
#: Connections that can wait in the kernel until the agent accepts them.
_BACKLOG: Final = 256
#: Idle time after which the kernel checks that the gateway still exists.
_KEEPALIVE_S: Final = 300
#: Delay after a failed `accept`, for example when the process has no free file descriptors.
_RETRY_S: Final = 0.1


class DirectPorts:
    """Listens for gateways.

    Args:
        listen: Address to listen on; with port 0 the system chooses the port.
        grants: The grants of this node.
        open_forward: Returns a new forward to a port of a sandbox, given by its id.

    Raises:
        StartupError: The address cannot be used.
    """

    def __init__(
        self,
        listen: Address,
        grants: Grants,
        open_forward: Callable[[str, int], Awaitable[PortForward]],
    ) -> None:
        self._grants = grants
        self._open_forward = open_forward
        #: The timeouts of clients that have not sent their greeting yet, oldest first.
        self._unauthenticated: dict[asyncio.Timeout, None] = {}
        bound = listening.listen(listen, "--direct-port")
        # If the host is a name with several addresses, use one of them, and prefer IPv4.
        self._listener, *others = sorted(bound, key=lambda each: each.family)
        for each in others:
            each.close()
        self._listener.listen(_BACKLOG)
        self._listener.setblocking(False)
        #: The port to which gateways connect.
        self.port: int = self._listener.getsockname()[1]

    async def run(self) -> None:
        """Serve connections until cancelled."""
        with self._listener:
            async with asyncio.TaskGroup() as tasks:
                while True:
                    tasks.create_task(self._serve(await _accept(self._listener)))
                    await asyncio.sleep(0)  # `_accept` does not wait while there are connections

    @contextlib.asynccontextmanager
    async def _greeting_timeout(self) -> AsyncIterator[None]:
        """Limit the time for a greeting, and the number of clients that have not sent theirs.

        Raises:
            TimeoutError: The timeout has expired, or newer clients have evicted this one.
        """
        if len(self._unauthenticated) >= listening.anonymous_connections_max(_UNAUTHENTICATED_MAX):
            oldest = next(iter(self._unauthenticated))
            del self._unauthenticated[oldest]
            if not oldest.expired():
                oldest.reschedule(asyncio.get_running_loop().time())
        async with asyncio.timeout(_GREETING_TIMEOUT_S) as timeout:
            self._unauthenticated[timeout] = None
            try:
                yield
            finally:
                self._unauthenticated.pop(timeout, None)

    async def _serve(self, connection: socket.socket) -> None:
        with contextlib.ExitStack() as stack:
            stack.enter_context(connection)
            try:
                async with self._greeting_timeout():
                    client = await _accept_gateway(connection)
                    stack.callback(client.interrupt)
                    greeting = await client.read(GREETING_BYTES)
            except OSError:  # includes TimeoutError
                return
            grant = self._grants.find(greeting)
            task = asyncio.current_task()
            if grant is None or grant.caller.only_port is None or task is None:
                return
            grant.uses[task] = task.cancel
            stack.callback(grant.uses.pop, task)
            # Errors are not sent here: the gateway gets the reason through the control plane.
            with contextlib.suppress(PrismError, OSError):
                await self._connect(client, grant.secret, *grant.caller.only_port)

    async def _connect(self, client: Endpoint, secret: bytes, sandbox_id: str, port: int) -> None:
        async with await self._open_forward(sandbox_id, port) as forward:
            with await forward.open_connection(port) as program:
                client.transport.write(prove(secret))
                await forward.copied(client.copy(program, forward.on_data))


async def _accept_gateway(connection: socket.socket) -> Endpoint:
    """Take over the connection of a gateway.

    Raises:
        OSError: The TLS handshake has failed, or the gateway has disconnected.
    """
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)
    certificate = tls.current_certificate()
    return await Endpoint.accept(connection, certificate.server if certificate else None)


async def _accept(listener: socket.socket) -> socket.socket:
    while True:
        try:
            client, _ = await accept_connection(listener)
        except OSError as error:
            logger.warning("cannot accept a connection to a port: %s", error.strerror)
            await asyncio.sleep(_RETRY_S)
        else:
            return client

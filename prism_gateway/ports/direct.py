"""Direct connections from the gateway to a sandbox's node, without a control node in between.

A grant allows them (docs/adr/0079). The node ends them when the client's token is revoked.

The agent proves that it knows the grant's secret before the gateway sends a request. So an agent
that names the address of another service cannot choose what the gateway sends there.
"""

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from cachetools import TTLCache
from prism.direct.v1.direct_pb2 import Grant
from prometheus_client import Counter

from prism_contract.addresses import parse_address
from prism_contract.limits import KIB
from prism_daemon_base.direct_ports import PROOF_BYTES, greet, is_cut_off, prove
from prism_gateway.responses import RefusedError

logger = logging.getLogger(__name__)

#: Time to connect to an agent. A firewall that drops packets causes this delay once.
_CONNECT_TIMEOUT_S: Final = 2.0
#: Time for all attempts of one request to connect to the program directly.
_OPEN_TIMEOUT_S: Final = 10.0
#: How long the gateway does not try again to reach an agent that it could not reach.
_UNREACHABLE_S: Final = 60.0
#: Maximum number of agents and sandboxes that are marked as unreachable.
_UNREACHABLE_MAX: Final = 10_000
#: How long a grant is kept after the last connection, for the next one.
_IDLE_TIMEOUT_S: Final = 1.0
#: How often the control plane must confirm a grant in use. A node that has died or is hostile does
#: not end its connections itself.
_CONFIRM_S: Final = 30.0
#: Data that the gateway buffers before the reader takes it.
_BUFFER_BYTES: Final = 512 * KIB


class DirectStream(asyncio.Protocol):
    """A connection to a program in a sandbox.

    Args:
        secret: The secret that the gateway shares with the agent.
        on_close: Called once, at the end.
    """

    def __init__(self, secret: bytes, on_close: Callable[["DirectStream"], None]) -> None:
        self._secret = secret
        self._on_close = on_close
        #: Whether the agent has proven that it knows the secret.
        self.has_proof = False
        self.transport: asyncio.Transport = None  # type: ignore[assignment]
        self._buffer = bytearray()
        self._opened: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._has_ended = self._is_broken = False
        #: Set when there is something to read.
        self._readable = asyncio.Event()
        #: Set when more data can be written to the program.
        self._writable = asyncio.Event()
        self._writable.set()

    async def wait_open(self) -> bool:
        """Return whether the agent has connected to the program."""
        return await self._opened

    @property
    def is_readable(self) -> bool:
        """Whether unread data, end of file or an error has arrived."""
        return self._readable.is_set()

    async def read(self) -> bytes:
        """Return the next data; empty after the last.

        Raises:
            RefusedError: The connection was interrupted.
        """
        await self._readable.wait()
        if self._buffer:
            data = bytes(self._buffer)
            self._buffer.clear()
            if not self._has_ended:
                self._readable.clear()
                self.transport.resume_reading()
            return data
        if self._is_broken:
            raise RefusedError(502, "the connection to the sandbox was closed")
        return b""

    async def write(self, data: bytes) -> None:
        """Send data, and wait while the program does not read (back-pressure)."""
        if not self.transport.is_closing():
            self.transport.write(data)
        await self._writable.wait()

    def close(self) -> None:
        """Interrupt the connection."""
        if self.transport is not None:
            self.transport.abort()

    # ── Callbacks of the event loop ──────────────────────────────────────────────────────────

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the handshake to the agent."""
        self.transport = transport  # type: ignore[assignment]
        self.transport.write(greet(self._secret))

    def data_received(self, data: bytes) -> None:
        """Keep data for `read`."""
        self._buffer += data
        if not self.has_proof:
            self._check_proof()
            if not self.has_proof or not self._buffer:
                return
        self._readable.set()
        if len(self._buffer) > _BUFFER_BYTES:
            self.transport.pause_reading()

    def _check_proof(self) -> None:
        if self._opened.done() or len(self._buffer) < PROOF_BYTES:
            return
        self.has_proof = self._buffer[:PROOF_BYTES] == prove(self._secret)
        del self._buffer[:PROOF_BYTES]
        self._opened.set_result(self.has_proof)
        if not self.has_proof:
            self.transport.abort()

    def eof_received(self) -> None:
        """Note that the program has ended the connection."""
        # If the connection was cut off, `connection_lost` follows, and reports the error.
        if not is_cut_off(self.transport):
            self._finish()

    def connection_lost(self, exc: Exception | None) -> None:
        """Record that the connection has ended, and wake readers and writers."""
        if not self._has_ended:
            self._is_broken = True
            self._finish()
        self._writable.set()
        self._on_close(self)

    def pause_writing(self) -> None:
        """Make `write` wait (back-pressure)."""
        self._writable.clear()

    def resume_writing(self) -> None:
        """Let `write` continue."""
        self._writable.set()

    def _finish(self) -> None:
        self._has_ended = True
        if not self._opened.done():
            self._opened.set_result(False)
        self._readable.set()


@dataclass(eq=False, slots=True)
class Permission:
    """A grant for one port, with its connections.

    Attributes:
        port: Where to connect, and the secret.
        context: The TLS context; None if the gateway does not use TLS.
        on_unused: Called when there has been no connection for a while.
    """

    port: Grant
    context: ssl.SSLContext | None
    on_unused: Callable[[], object] = lambda: None
    streams: set[DirectStream] = field(default_factory=set)
    has_ended: bool = False
    #: Ends the grant. It runs only while there is no connection.
    _idle_timer: asyncio.TimerHandle | None = None

    async def watch(self, is_withdrawn: Callable[[Grant], Awaitable[bool]]) -> None:
        """Wait until the control plane withdraws the grant, and close all connections then."""
        while not self.has_ended:
            await asyncio.sleep(_CONFIRM_S)
            self.has_ended = await is_withdrawn(self.port)
        for stream in tuple(self.streams):
            stream.close()

    async def connect(self) -> DirectStream | None:
        """Return a new connection; None if the agent refuses it.

        Raises:
            OSError: The agent cannot be reached.
        """
        stream = DirectStream(self.port.secret, self._remove)
        self.streams.add(stream)
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        try:
            await self._connect_to_agent(stream)
            if await stream.wait_open() and not self.has_ended:
                return stream
        except BaseException:
            stream.close()
            self._remove(stream)
            raise
        stream.close()
        self._remove(stream)
        return None

    async def _connect_to_agent(self, stream: DirectStream) -> None:
        address = parse_address(self.port.address, "address")
        name = self.port.certified_name
        if (self.context is None) != (not name):
            raise ConnectionError("either the gateway or the node does not use TLS")
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                await asyncio.get_running_loop().create_connection(
                    lambda: stream,
                    address.host,
                    address.port,
                    ssl=self.context,
                    server_hostname=name or None,
                )
        except TimeoutError:
            raise ConnectionError("no answer") from None

    def _remove(self, stream: DirectStream) -> None:
        if self.streams == {stream}:
            self._idle_timer = asyncio.get_running_loop().call_later(_IDLE_TIMEOUT_S, self._end)
        self.streams.discard(stream)

    def _end(self) -> None:
        self.has_ended = True
        self.on_unused()


@asynccontextmanager
async def direct_attempts() -> AsyncIterator[None]:
    """Leave the block without an error if the program does not accept a connection in time."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_OPEN_TIMEOUT_S):
            yield


class Permissions:
    """Caches the permissions for direct connections, by port and client.

    Args:
        ways: Counts the new connections by route: "direct" or "control".
    """

    def __init__(self, ways: Counter) -> None:
        self.ways = ways
        self._cache: dict[Hashable, Permission] = {}
        #: Clients and ports for which a first call is in progress.
        self._asking: dict[Hashable, asyncio.Event] = {}
        #: Agents that cannot be reached, and their sandboxes.
        self._unreachable: TTLCache[str, None] = TTLCache(_UNREACHABLE_MAX, _UNREACHABLE_S)

    def can_reach(self, name: str) -> bool:
        """Return whether a direct connection to an agent or a sandbox is worth a try."""
        return name not in self._unreachable

    async def connect(self, key: Hashable) -> DirectStream | None:
        """Return a new connection if an earlier grant allows it; otherwise None."""
        permission = self._cache.get(key)
        if permission is None or not self.can_reach(permission.port.address):
            return None
        return await self._connect(permission)

    async def connect_first(
        self,
        key: Hashable,
        sandbox_id: str,
        permission: Permission,
        is_withdrawn: Callable[[Grant], Awaitable[bool]],
    ) -> DirectStream | None:
        """Return a new connection that a new grant allows; None if that is not possible."""
        port = permission.port
        if not port.secret or not self.can_reach(port.address):
            self._mark_unreachable(sandbox_id)
            return None
        self._cache[key] = permission

        def forget(_: object) -> None:
            if self._cache.get(key) is permission:
                del self._cache[key]

        watch = asyncio.get_running_loop().create_task(permission.watch(is_withdrawn))
        watch.add_done_callback(forget)
        permission.on_unused = watch.cancel
        stream = await self._connect(permission)
        if not self.can_reach(port.address):
            self._mark_unreachable(sandbox_id)
        return stream

    async def _connect(self, permission: Permission) -> DirectStream | None:
        try:
            return await permission.connect()
        except OSError as error:
            address = permission.port.address
            logger.warning("the node at %s cannot be reached directly: %s", address, error)
            self._mark_unreachable(address)
            return None

    def _mark_unreachable(self, name: str) -> None:
        self._unreachable[name] = None

    @asynccontextmanager
    async def asking(self, key: Hashable) -> AsyncIterator[None]:
        """Let the first of several requests ask the control plane, and the others wait for it."""
        if (first := self._asking.get(key)) is not None:
            await first.wait()
            yield
            return
        done = self._asking[key] = asyncio.Event()
        try:
            yield
        finally:
            del self._asking[key]
            done.set()

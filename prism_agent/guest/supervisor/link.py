"""The connection to a sandbox's supervisor. It can break and be restored while the sandbox runs."""

import asyncio
import contextlib
import socket
from collections.abc import Callable

from prism_agent import limits
from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.client import SupervisorClient
from prism_agent.guest.supervisor.protocol import Message, Request
from prism_contract.errors import SandboxGoneError


class SupervisorLink:
    """Holds the current client of a supervisor, and sends requests that concern the whole sandbox.

    `ExecManager` sends the requests that concern a single exec.
    """

    def __init__(self) -> None:
        #: Set once the supervisor has reported its execs and the manager has processed them.
        self.client: SupervisorClient | None = None
        #: Whether a supervisor of this sandbox has ever answered this agent process.
        self.has_connected = False
        #: The new client while it connects. It can send requests, but must not start execs.
        self._pending: SupervisorClient | None = None
        #: Set when the connection breaks, or when the supervisor may not answer any more. The
        #: sandbox may have ended too; check its process.
        self.disconnected = asyncio.Event()
        #: Number of forwards started so far.
        self._forwards = 0
        #: Called with the connection each time that the supervisor gets a lease.
        self.on_lease: Callable[[socket.socket], None] = lambda _: None

    @property
    def connected(self) -> bool:
        """Whether execs can be started."""
        return self.client is not None

    @property
    def can_send(self) -> bool:
        """Whether `send` reaches the supervisor, which may not have answered yet."""
        client = self.client or self._pending
        return client is not None and client.connected

    def begin_connect(self, client: SupervisorClient) -> None:
        """Use this client from now on, but not yet to start execs."""
        self._pending = client

    def complete_connect(self, client: SupervisorClient) -> None:
        """Allow this client to start execs."""
        self.client = client
        self._pending = None
        self.has_connected = True
        self.disconnected.clear()

    def mark_disconnected(self) -> None:
        """Record that the supervisor closed the connection."""
        self.client = self._pending = None
        self.disconnected.set()

    def close(self) -> None:
        """Close the connection. The supervisor and its execs continue."""
        client = self.client or self._pending
        self.client = self._pending = None
        if client is not None:
            client.close()

    def send(self, message: Message) -> None:
        """Send a request, or drop it if there is no connection.

        Use this for requests that do not matter once the sandbox has ended.
        """
        client = self.client or self._pending
        if client is not None and client.connected:
            try:
                client.send(message)
            except SandboxGoneError:
                return

    def terminate(self) -> bool:
        """Send SIGTERM to every process of the sandbox. Return False if there is no connection."""
        if self.client is None:
            return False
        try:
            self.client.send(Message(Request.TERMINATE))
        except SandboxGoneError:
            return False
        return True

    def add_pause(self, paused_s: float) -> None:
        """Extend the time limits of execs by the time for which the sandbox was paused."""
        self.send(Message(Request.PAUSED, 0, int(paused_s * 1e9)))

    def set_lease(self, left_s: float) -> None:
        """Tell the supervisor to kill the sandbox after this time, unless the lease is renewed.

        A sandbox with a lease is started on another node when its node is lost. The lease ensures
        that it ends before that, even if this agent is killed and not restarted.

        Args:
            left_s: Seconds from now; 0 means no lease.
        """
        self.send(protocol.lease_request(left_s))
        client = self.client or self._pending
        if left_s and client is not None and client.connection is not None:
            self.on_lease(client.connection)

    async def find_ports(self) -> list[int]:
        """Return the ports on which programs of the sandbox listen; empty without a connection."""
        try:
            return await self.client.find_ports() if self.client is not None else []
        except SandboxGoneError:
            return []

    async def answers(self) -> bool:
        """Return whether the supervisor answers soon; True if the connection breaks."""
        try:
            return self.client is None or await self.client.answers(limits.SUPERVISOR_TIMEOUT_S)
        except SandboxGoneError:
            return True

    async def wait_for_reconnect(self) -> None:
        """Wait a bounded time if the connection has broken."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limits.SUPERVISOR_TIMEOUT_S):
                while self.client is None and self.disconnected.is_set():  # noqa: ASYNC110
                    await asyncio.sleep(limits.RECONNECT_S)

    def next_forward_number(self) -> int:
        """Return a number for `start_forward`. Each number is returned once."""
        self._forwards += 1
        return self._forwards

    def start_forward(self, number: int, port: int) -> None:
        """Tell the supervisor to connect the agent's socket in the shared directory to a port.

        Raises:
            SandboxGoneError: The sandbox has ended.
        """
        if self.client is None:
            raise SandboxGoneError("the sandbox ended")
        self.client.send(Message(Request.FORWARD, number, port))

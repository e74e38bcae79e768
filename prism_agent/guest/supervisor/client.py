"""The agent's connection to one supervisor."""

import asyncio
import contextlib
import errno
import logging
import os
import socket
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from prism_agent import limits
from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.protocol import Event, Message, ProtocolError, Request
from prism_contract.errors import SandboxGoneError, WrongStateError
from prism_daemon_base.token_bucket import TokenBucket

logger = logging.getLogger(__name__)

#: The errors of an agent that lacks descriptors or memory. They say nothing about a sandbox.
_SHORTAGES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)
#: The versions of the protocol that this agent speaks, for messages.
_SUPPORTED: Final = " or ".join(map(str, range(protocol.VERSION_MIN, protocol.VERSION + 1)))


class UnsupportedSupervisorError(SandboxGoneError):
    """The supervisor shares no version of the protocol with this agent. Its sandbox must stop."""


async def _connect(connection: socket.socket, address: str) -> None:
    """Connect, and retry while the listener's backlog is full."""
    async with asyncio.timeout(limits.SUPERVISOR_TIMEOUT_S):
        while True:
            try:
                connection.connect(address)
            except BlockingIOError:
                await asyncio.sleep(limits.RECONNECT_S)
            else:
                return


class SupervisorClient:
    """Sends requests to a supervisor, and receives its events.

    Code that has taken over a sandbox's own kernel (gVisor) can impersonate its supervisor. So the
    client rate-limits received messages, and bounds its queue of unsent requests.

    Args:
        on_event: Called with each UPDATE, REMOVED and ERROR.
        on_lost: Called once if an established connection breaks, but not after `close`.
    """

    def __init__(self, on_event: Callable[[Message], None], on_lost: Callable[[], None]) -> None:
        self._on_event = on_event
        self._on_lost = on_lost
        self._socket: socket.socket | None = None
        #: The protocol version that both sides use. It is known after `connect`.
        self.version = protocol.VERSION_MIN
        self._hello: asyncio.Future[Message] | None = None
        self._stdin: dict[int, asyncio.Future[int]] = {}
        #: Ports on which programs listen, as the supervisor has last reported them.
        self._ports: list[int] = []
        #: Set when the supervisor answers a PORTS request; None means that no such request is
        #: pending.
        self._ports_answered: asyncio.Event | None = None
        #: Packets that did not fit into the socket, oldest first, with their descriptors. At most
        #: SUPERVISOR_UNSENT_MAX.
        self._unsent: deque[tuple[bytes, list[int]]] = deque()
        #: Limits the received messages.
        self._bucket = TokenBucket(
            limits.SUPERVISOR_MESSAGES_PER_S, limits.SUPERVISOR_MESSAGES_BURST
        )
        self._pause: asyncio.TimerHandle | None = None
        #: An invalid message is logged only once per connection, since there may be many.
        self._invalid_logged = False

    def follow(self, earlier: "SupervisorClient") -> None:
        """Inherit the rate limit of the previous connection, so a reconnect does not reset it."""
        self._bucket = earlier._bucket
        if earlier._hello is not None:  # the earlier client had connected
            now_s = asyncio.get_running_loop().time()
            debt = max(0.0, -self._bucket.tokens(now_s))  # debts do not add up
            self._bucket.charge(now_s, limits.SUPERVISOR_MESSAGES_PER_RECONNECT - debt)

    async def connect(self, path: Path, on_open: Callable[[], None] = lambda: None) -> Message:
        """Connect, and return the supervisor's HELLO.

        Args:
            path: The supervisor's socket.
            on_open: Called before the HELLO arrives. It can send requests that do not depend on the
                HELLO.

        Raises:
            SandboxGoneError: The supervisor does not answer.
            UnsupportedSupervisorError: It shares no version with this agent.
            OSError: This agent lacks descriptors or memory.
        """
        loop = asyncio.get_running_loop()
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        connection.setblocking(False)
        try:
            # Connect through a descriptor, since the path may be too long for a socket address. Use
            # O_NOFOLLOW, since a sandbox may have put a link to another sandbox's socket there.
            descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
            try:
                await _connect(connection, f"/proc/self/fd/{descriptor}")
            finally:
                os.close(descriptor)
        except OSError as error:
            connection.close()
            if error.errno in _SHORTAGES:
                raise
            why = str(error) or "it accepts no connection"  # a TimeoutError has no text
            raise SandboxGoneError(f"the sandbox does not answer: {why}") from None
        self._socket = connection
        loop.add_reader(connection.fileno(), self._receive)
        self._hello = loop.create_future()
        self.send(Message(Request.HELLO, 0, protocol.VERSION))
        on_open()
        try:
            async with asyncio.timeout(limits.START_TIMEOUT_S):
                hello = await self._hello
        except TimeoutError:
            self.close()
            raise SandboxGoneError("the sandbox's supervisor does not answer") from None
        except asyncio.CancelledError:
            # Otherwise `on_lost` could be called later, when the owner already has another client.
            self.close()
            raise
        if not protocol.VERSION_MIN <= hello.a <= protocol.VERSION:
            self.close()
            text = (
                "the sandbox was started by a release of Prism that this node does not support "
                f"(protocol version {hello.a}, not {_SUPPORTED}); "
                "its files are kept"
            )
            logger.warning("cannot talk to a supervisor", extra={"path": str(path), "error": text})
            raise UnsupportedSupervisorError(text)
        self.version = hello.a
        return hello

    @property
    def connected(self) -> bool:
        """Whether requests can be sent."""
        return self._socket is not None

    @property
    def connection(self) -> socket.socket | None:
        """The socket, on which the lease keeper sends too; None if there is no connection."""
        return self._socket

    def close(self) -> None:
        """Close the connection. The supervisor and its execs continue."""
        connection = self._socket
        self._socket = None
        if connection is None:
            return
        if self._pause is not None:
            self._pause.cancel()
            self._pause = None
        loop = asyncio.get_running_loop()
        # Pass descriptor numbers: for a socket object that it does not watch, asyncio builds a
        # costly error message.
        loop.remove_reader(connection.fileno())
        loop.remove_writer(connection.fileno())
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)  # also for the lease keeper's copy
        connection.close()
        self._finish_ports_request()
        gone = SandboxGoneError("the sandbox ended")
        for waiter in (self._hello, *self._stdin.values()):
            if waiter is not None and not waiter.done():
                waiter.set_exception(gone)
                waiter.exception()
        self._stdin.clear()
        for _, descriptors in self._unsent:
            for descriptor in descriptors:
                os.close(descriptor)
        self._unsent.clear()

    def _handle_connection_lost(self) -> None:
        if self._socket is not None:
            self.close()
            self._on_lost()

    def send(self, message: Message, descriptors: Sequence[int] = ()) -> None:
        """Send a request now, or as soon as the socket has space.

        Raises:
            SandboxGoneError: There is no connection, or the supervisor does not read its requests.
                In that case the connection is closed, and the unsent requests are dropped.
            WrongStateError: The supervisor is too old for this request. Nothing was sent.
        """
        if self._socket is None:
            raise SandboxGoneError("the sandbox ended")
        if self.version < protocol.VERSION and self.version < message.version:
            raise WrongStateError(
                "the sandbox was started by an older release of Prism, which cannot do this: "
                "stop it and start it again",
                reason="SANDBOX_TOO_OLD",
            )
        packet = message.encode()
        if message.kind == Request.EXEC:
            # Only an EXEC adds tokens. Other requests are often replies to events, so a supervisor
            # could use them to raise its own limit.
            now_s = asyncio.get_running_loop().time()
            self._bucket.charge(now_s, -limits.SUPERVISOR_MESSAGES_PER_EXEC)
        if not self._unsent and self._try_send(packet, descriptors):
            return
        if self._socket is not None and len(self._unsent) >= limits.SUPERVISOR_UNSENT_MAX:
            self._handle_connection_lost()
        if self._socket is None:
            raise SandboxGoneError("the sandbox ended")
        self._unsent.append((packet, [os.dup(each) for each in descriptors]))
        asyncio.get_running_loop().add_writer(self._socket, self._flush)

    def _try_send(self, packet: bytes, descriptors: Sequence[int]) -> bool:
        if self._socket is None:
            return False
        try:
            if descriptors:
                socket.send_fds(self._socket, [packet], list(descriptors))
            else:
                self._socket.send(packet)
        except BlockingIOError:
            return False
        except OSError:
            self._handle_connection_lost()
            return False
        return True

    def _flush(self) -> None:
        while self._unsent:
            packet, descriptors = self._unsent[0]
            if not self._try_send(packet, descriptors):
                return
            self._unsent.popleft()
            for descriptor in descriptors:
                os.close(descriptor)
        if self._socket is not None:
            asyncio.get_running_loop().remove_writer(self._socket)

    def _take_token(self, connection: socket.socket) -> bool:
        """Take the token for one message. Without a token, pause reading and return False.

        Messages then wait in the socket. No state is lost, even if a supervisor cannot send: each
        UPDATE contains the current state of an exec.
        """
        loop = asyncio.get_running_loop()
        if self._bucket.take(loop.time()):
            return True
        loop.remove_reader(connection)
        self._pause = loop.call_later(limits.SUPERVISOR_PAUSE_S, self._resume, connection)
        return False

    def _resume(self, connection: socket.socket) -> None:
        self._pause = None
        asyncio.get_running_loop().add_reader(connection, self._receive)

    def _receive(self) -> None:
        for _ in range(64):
            if self._socket is None or not self._take_token(self._socket):
                return
            descriptors: list[int] = []
            try:
                if self._stdin:
                    packet, descriptors, _, _ = socket.recv_fds(
                        self._socket, protocol.MESSAGE_BYTES + 1, 1
                    )
                else:  # this is faster, and the kernel closes descriptors that nobody expects
                    packet = self._socket.recv(protocol.MESSAGE_BYTES + 1)
            except BlockingIOError:
                return
            except OSError:
                self._handle_connection_lost()
                return
            if not packet:
                self._handle_connection_lost()
                return
            try:
                self._dispatch(protocol.decode_message(packet), descriptors)
            except ProtocolError as error:
                if not self._invalid_logged:
                    self._invalid_logged = True
                    logger.warning(
                        "a supervisor sent an invalid message", extra={"error": str(error)}
                    )
            finally:
                # `_dispatch` has taken the descriptor that a caller waits for. Close all others.
                for descriptor in descriptors:
                    os.close(descriptor)

    def _dispatch(self, message: Message, descriptors: list[int]) -> None:
        if message.kind in (Event.REMOVED, Event.UPDATE, Event.ERROR):
            self._on_event(message)
        elif message.kind == Event.STDIN:
            waiter = self._stdin.pop(message.exec_number, None)
            if waiter is not None and not waiter.done() and descriptors:
                os.set_inheritable(descriptors[-1], False)  # `recv_fds` ignores MSG_CMSG_CLOEXEC
                waiter.set_result(descriptors.pop())
            elif waiter is not None and not waiter.done():
                waiter.set_result(-1)
        elif message.kind == Event.HELLO and self._hello is not None and not self._hello.done():
            self._hello.set_result(message)
        elif message.kind == Event.PORTS:
            self._ports = protocol.decode_ports(message)
            self._finish_ports_request()

    def _finish_ports_request(self) -> None:
        if self._ports_answered is not None:
            self._ports_answered.set()
            self._ports_answered = None

    async def find_ports(self) -> list[int]:
        """Return the ports on which programs of the sandbox listen, lowest first.

        If the supervisor does not answer soon, for example because the sandbox is paused, this
        returns its last answer.
        """
        await self.answers(limits.FIND_PORTS_S)
        return self._ports

    async def answers(self, timeout_s: float) -> bool:
        """Return whether the supervisor responds to a request within this time.

        The result is also True if the connection is closed, or closes during the wait.

        Raises:
            SandboxGoneError: The connection breaks when the request is sent.
        """
        if self._socket is None:
            return True
        if self._ports_answered is None:
            self._ports_answered = asyncio.Event()
            self.send(Message(Request.PORTS))
        answered = self._ports_answered
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await answered.wait()
        return answered.is_set()

    async def open_stdin(self, exec_number: int) -> int:
        """Return a descriptor that writes to an exec's stdin, or -1 if its stdin is closed.

        Raises:
            SandboxGoneError: The connection is closed.
            TimeoutError: The supervisor does not answer.
        """
        waiter = self._stdin.get(exec_number)
        # The future is done without a result if an earlier caller was cancelled. Then ask again.
        if waiter is None or waiter.done():
            waiter = self._stdin[exec_number] = asyncio.get_running_loop().create_future()
            self.send(Message(Request.STDIN, exec_number))
        async with asyncio.timeout(limits.SUPERVISOR_TIMEOUT_S):
            return await waiter

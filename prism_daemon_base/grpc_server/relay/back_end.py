"""Serves the calls of one front end, as if their clients had connected to this process."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import grpc

from prism_contract.errors import StoppingError
from prism_contract.limits import KIB, MIB
from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.grpc_server.call_guard import end_call
from prism_daemon_base.grpc_server.connection import (
    ALL_CALLS_MAX,
    TOO_MANY_CALLS,
    Clients,
    PeerCertificate,
)
from prism_daemon_base.grpc_server.headers import Request
from prism_daemon_base.grpc_server.http2.connection import STORED_BYTES_MAX
from prism_daemon_base.grpc_server.relay import frames
from prism_daemon_base.grpc_server.relay.groups import CallGroups, GroupedCall

#: Retry hint for a call that arrives while the server stops.
_RETRY_AFTER_S: Final = 0.5
#: While more data waits for the front end, a response fails unless it is small. The limits of the
#: front end cannot count this data yet.
_UNSENT_BYTES_MAX: Final = 256 * MIB
#: The same for the responses to anonymous clients.
_ANONYMOUS_UNSENT_BYTES_MAX: Final = 16 * MIB
#: Health checks and the answers to most writes are smaller.
_SMALL_BYTES_MAX: Final = 2 * KIB


class BackEnd:
    """The connections and calls of one front end.

    Args:
        clients: The handlers and the limits of the server.
        groups: Starts the calls.
        send: Sends a frame to the front end.
        unsent_bytes: Returns the size of the frames that wait for the front end.
    """

    def __init__(
        self,
        clients: Clients,
        groups: CallGroups,
        send: Callable[[frames.ToFrontEnd], None],
        unsent_bytes: Callable[[], int],
    ) -> None:
        self.clients = clients
        self.send = send
        self.unsent_bytes = unsent_bytes
        self._groups = groups
        self._loop = asyncio.get_running_loop()
        self._connections: dict[int, _Connection] = {}
        self._calls: dict[int, tuple[ServerCall, _Connection]] = {}

    def open_for_peer(self, peer: str, auth_context: Mapping[str, Sequence[bytes]]) -> None:
        """Add connection 0, for an authenticated daemon that makes the calls of many clients."""
        self._connections[0] = _PeerConnection(self, peer, auth_context)

    def receive(self, frame: frames.ToBackEnd) -> None:
        """Handle a frame of the front end."""
        if type(frame) is frames.Begin:
            self._begin(frame)
        elif isinstance(frame, frames.Open):
            self._connections[frame.connection] = _Connection(
                self, frame.connection, frame.peer, frame.local_host, frame.certificate
            )
        elif isinstance(frame, frames.Close):
            del self._connections[frame.connection]
        elif (found := self._calls.get(frame.call)) is None:
            return  # it has ended here
        elif isinstance(frame, frames.Received):
            found[0].add_message(frame.message, frame.is_compressed)
        elif isinstance(frame, frames.Sent):
            found[0].set_sent()
        elif isinstance(frame, frames.TooLong):
            found[0].fail_too_long()
        else:
            self.forget(frame.call)
            found[0].close()

    def close(self) -> None:
        """Cancel all calls, because the front end is gone."""
        for number in tuple(self._calls):
            self.receive(frames.Cancel(number))

    def _begin(self, frame: frames.Begin) -> None:
        clients = self.clients
        connection = self._connections[frame.connection]
        if connection.calls + clients.calls >= ALL_CALLS_MAX:
            self.send(frames.Finish(frame.call, TOO_MANY_CALLS))
            return
        request = Request(frame.method, frame.metadata, frame.encoding, is_grpc=True)
        deadline_s = None if frame.timeout_s is None else self._loop.time() + frame.timeout_s
        # The memory of anonymous clients is counted byte by byte, which groups do not do.
        may_group = frame.is_complete and not connection.is_anonymous
        is_grouped = may_group and self._groups.accepts(frame.method, frame.message)
        call = (GroupedCall if is_grouped else ServerCall)(
            connection, frame.call, request, deadline_s, clients.message_bytes_max, frame.is_held
        )
        self._calls[frame.call] = call, connection
        connection.add_calls(1)
        if clients.is_stopping:
            text = "this control node is stopping; nothing was done"
            end_call(call, StoppingError(text, retry_after_s=_RETRY_AFTER_S))
            return
        if deadline_s is not None:
            call.deadline = clients.deadlines.add(deadline_s, call.fail_deadline)
        if isinstance(call, GroupedCall):
            call.data = frame.message or b""
        else:
            if frame.message is not None:
                call.add_message(frame.message)
            if frame.is_complete:
                call.add_message(None)
        self._groups.add(call)

    def shed(self, number: int) -> None:
        """End a call, because there is no memory for its response."""
        if found := self._calls.get(number):
            text = "the server has too many unsent responses: retry later"
            found[0].fail(grpc.StatusCode.RESOURCE_EXHAUSTED, text)

    def forget(self, number: int) -> bool:
        """Stop tracking a call. Return whether the front end still waits for it."""
        found = self._calls.pop(number, None)
        if found is None:
            return False
        self.clients.deadlines.remove(found[0].deadline)
        found[1].add_calls(-1)
        return True


class _Connection:
    """A client's connection to the front end, with the interface `call.Connection`."""

    def __init__(
        self,
        back_end: BackEnd,
        number: int,
        peer: str,
        local_host: str,
        certificate: PeerCertificate | None,
    ) -> None:
        self.peer = peer
        self.local_host = local_host
        self.is_anonymous = True
        self.large_messages = back_end.clients.large_messages
        #: The closer the server is to its limit of calls, the fewer one client may have.
        self.calls = 0
        self._back_end = back_end
        self._clients = back_end.clients
        self._send = back_end.send
        self._number = number
        self._certificate = certificate
        self._unread_bytes = 0

    @property
    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        return {} if self._certificate is None else self._certificate.auth_context()

    def add_calls(self, change: int) -> None:
        self.calls += change
        self._clients.calls += change

    def admit(self) -> None:
        self.is_anonymous = False
        self._clients.stored_bytes.value += self._unread_bytes
        self._send(frames.Count(self._number, -self._unread_bytes))
        self._send(frames.Admit(self._number))

    def start(self, stream_id: int, data: bytes) -> None:
        self._send(frames.Start(stream_id, data))

    def write(self, stream_id: int, message: bytes, *, reports: bool) -> None:
        bytes_max = _ANONYMOUS_UNSENT_BYTES_MAX if self.is_anonymous else _UNSENT_BYTES_MAX
        if len(message) > _SMALL_BYTES_MAX and self._back_end.unsent_bytes() > bytes_max:
            self._back_end.shed(stream_id)
        else:
            self._send(frames.Write(stream_id, message, reports))

    def finish(self, stream_id: int, trailers: bytes) -> None:
        if self._back_end.forget(stream_id):
            self._send(frames.Finish(stream_id, trailers))

    def count(self, change: int) -> bool:
        self._unread_bytes += change
        if self.is_anonymous:
            self._send(frames.Count(self._number, change))
            return False
        stored = self._clients.stored_bytes
        stored.value += change
        return self._unread_bytes > STORED_BYTES_MAX - stored.value

    def hold(self, stream_id: int, is_held: bool) -> None:
        self._send(frames.Hold(stream_id, is_held))


class _PeerConnection(_Connection):
    def __init__(
        self, back_end: BackEnd, peer: str, auth_context: Mapping[str, Sequence[bytes]]
    ) -> None:
        super().__init__(back_end, 0, peer, "", None)
        self.is_anonymous = False
        self._auth_context = auth_context

    @property
    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        return self._auth_context

    def add_calls(self, change: int) -> None:
        # It stands for many clients, and `CallLimiter` has a limit for each of them.
        self._clients.calls += change

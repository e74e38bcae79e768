"""The stream on which a follower passes the writes of all its clients to the leader.

A message has the calls, or the responses, of one iteration of the event loop. So a single call
never waits for others, and the messages grow with the load.
"""

import asyncio
import contextlib
import itertools
import math
import time
from collections import deque
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Final

import grpc
import grpc.aio
from prism.raft.v1 import forward_pb2, forward_pb2_grpc

from prism_contract.errors import NoLeaderError, OutcomeUnknownError, PrismError, TooManyCallsError
from prism_contract.limits import MESSAGE_BYTES_MAX, MIB
from prism_contract.rpc.status import from_rpc_error
from prism_contract.rpc.tls import PeerRole
from prism_daemon_base.grpc_server import headers
from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.grpc_server.connection import TOO_MANY_CALLS
from prism_daemon_base.grpc_server.outgoing_stream import OutgoingStream, open_stream
from prism_daemon_base.grpc_server.relay import frames
from prism_daemon_base.grpc_server.server import RpcServer

_METHOD: Final = "/prism.raft.v1.ForwardService/Forward"
#: A message is full at this size, unless its only frame is larger.
_MESSAGE_BYTES: Final = 1 * MIB
#: The last frame of a full message can have the largest response.
_RESPONSE_BYTES_MAX: Final = 2 * (_MESSAGE_BYTES + MESSAGE_BYTES_MAX)
#: What a frame needs besides its request, its response, its metadata or its trailers.
_FRAME_BYTES: Final = 128
#: Retry hint for clients.
_RETRY_AFTER_S: Final = 1.0
#: Codes of errors without ErrorInfo: the leader's server has ended the call.
_ENDED_BY_SERVER: Final = frozenset({"UNAVAILABLE", "CANCELLED"})


class ForwardServicer(forward_pb2_grpc.ForwardServiceServicer):
    """The leader's end. It belongs on the Raft port, which only control nodes can call.

    Args:
        api: The server whose handlers serve the calls.
    """

    def __init__(self, api: RpcServer) -> None:
        self._api = api

    async def Forward(  # type: ignore[override]  # noqa: N802 - it writes the responses itself
        self, requests: AsyncIterator[forward_pb2.ForwardRequest], context: ServerCall
    ) -> None:
        """Serve the calls of a follower, and cancel those that are left when the stream ends."""
        responses = _Responses()
        back_end = self._api.open_back_end(responses.add, lambda: responses.size_bytes)
        # The Raft port has checked that the peer is a control node, also if there is no TLS.
        role = {"x509_subject_alternative_name": (PeerRole.CONTROL.certified_name.encode(),)}
        proved: Any = {**context.auth_context(), **role}
        back_end.open_for_peer(context.peer(), proved)
        try:
            async with asyncio.TaskGroup() as tasks:
                writing = tasks.create_task(responses.write_to(context))
                async for request in requests:
                    for frame in frames.decode_for_back_end(request.frames):
                        back_end.receive(frame)
                writing.cancel()
        finally:
            back_end.close()


class _Responses:
    """The frames that wait for a follower."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._frames = deque[tuple[frames.ToFrontEnd, int]]()
        self._has_frames = asyncio.Event()

    def add(self, frame: frames.ToFrontEnd) -> None:
        size = _FRAME_BYTES
        if type(frame) is frames.Write:
            size += len(frame.message)
        elif type(frame) is frames.Finish:
            size += len(frame.trailers)
        self._frames.append((frame, size))
        self.size_bytes += size
        self._has_frames.set()

    async def write_to(self, context: ServerCall) -> None:
        while await self._has_frames.wait():
            self._has_frames.clear()
            while self._frames:
                await context.write(forward_pb2.ForwardResponse(frames=self._take_message()))

    def _take_message(self) -> bytes:
        taken = []
        end_bytes = self.size_bytes - _MESSAGE_BYTES
        while self._frames and self.size_bytes > end_bytes:
            frame, size = self._frames.popleft()
            self.size_bytes -= size
            taken.append(frame)
        return frames.encode(taken)


@dataclass(slots=True)
class _Call:
    begin: frames.Begin
    size: int
    deadline_s: float
    outcome: asyncio.Future[bytes]
    response: bytes = b""


class LeaderStream:
    """The follower's end, for one leader. Once it has ended, it cannot be used again.

    Its memory is bounded by the calls in progress, which the follower's own server limits.

    Args:
        address: The leader's Raft address.

    Attributes:
        refused_s: The monotonic time from which it takes no calls; infinite while it does.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self.refused_s = math.inf
        self._numbers = itertools.count()
        self._unsent: dict[int, _Call] = {}
        self._sent: dict[int, _Call] = {}
        self._cancelled: list[frames.Cancel] = []
        self._has_unsent = asyncio.Event()

    async def call(
        self, method: str, request: bytes, metadata: headers.Metadata, timeout_s: float
    ) -> bytes:
        """Make a unary call on the leader. Only the leader enforces the timeout.

        Raises:
            NoLeaderError: The call was not sent.
            OutcomeUnknownError: The stream has ended before the response.
            RemoteError: The leader's answer.
        """
        if self.refused_s < math.inf:
            raise _not_sent()
        number = next(self._numbers)
        begin = frames.Begin(number, 0, method, metadata, None, request, is_complete=True)
        outcome: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        # Clients choose the metadata, and a message that is too long would end the calls of all.
        size = _FRAME_BYTES + len(request) + len(frames.encode(metadata))
        self._unsent[number] = _Call(begin, size, time.monotonic() + timeout_s, outcome)
        self._has_unsent.set()
        try:
            return await outcome
        except asyncio.CancelledError:
            self._unsent.pop(number, None)
            if self._sent.pop(number, None):
                self._cancelled.append(frames.Cancel(number))
                self._has_unsent.set()
            raise

    def refuse_calls(self) -> None:
        """Send no further calls. Those that were sent can still get their responses."""
        self.refused_s = min(self.refused_s, time.monotonic())
        _fail_all(self._unsent, _not_sent())

    async def run(self) -> None:
        """Connect and pass calls, until cancelled or the connection is lost. Then fail the rest."""
        why = "the leader has changed, and the former leader did not answer"
        try:
            stream = await open_stream(self.address, _METHOD, _RESPONSE_BYTES_MAX)
            try:
                async with asyncio.TaskGroup() as tasks:
                    writing = tasks.create_task(self._write(stream))
                    await self._read(stream)
                    writing.cancel()
            finally:
                stream.abort()
            why = "the connection to the leader was lost"
        except grpc.aio.AioRpcError:
            return  # nothing was sent, and Raft's own connection reports the cause
        finally:
            self.refuse_calls()
            _fail_all(self._sent, _unknown(why))

    async def _read(self, stream: OutgoingStream) -> None:
        with contextlib.suppress(grpc.aio.AioRpcError):
            while (data := await stream.read()) is not None:
                self._receive(forward_pb2.ForwardResponse.FromString(data).frames)
        self.refuse_calls()

    async def _write(self, stream: OutgoingStream) -> None:
        while await self._has_unsent.wait():
            self._has_unsent.clear()
            while taken := self._take_frames():
                request = forward_pb2.ForwardRequest(frames=frames.encode(taken))
                await stream.write(request.SerializeToString())

    def _take_frames(self) -> list[frames.ToBackEnd]:
        """Return the next message. Small calls overtake large ones, which may be another's."""
        taken: list[frames.ToBackEnd] = [*self._cancelled]
        self._cancelled.clear()
        now_s = time.monotonic()
        left = _MESSAGE_BYTES
        for position, (number, call) in enumerate(tuple(self._unsent.items())):
            if position and call.size > left:
                continue
            # The oldest call always goes, and leaves room for small ones.
            left -= min(call.size, _MESSAGE_BYTES // 2)
            call.begin.timeout_s = max(call.deadline_s - now_s, 0.0)
            taken.append(call.begin)
            self._sent[number] = self._unsent.pop(number)
        return taken

    def _receive(self, data: bytes) -> None:
        for frame in frames.decode_for_front_end(data):
            if type(frame) is frames.Write and (call := self._sent.get(frame.call)):
                call.response = frame.message
            elif type(frame) is frames.Finish and (call := self._sent.pop(frame.call, None)):
                if call.outcome.done():
                    continue  # its task was cancelled, and has not run since
                if frame.trailers == headers.OK or (error := _error_in(frame.trailers)) is None:
                    call.outcome.set_result(call.response)
                else:
                    call.outcome.set_exception(error)


def _error_in(trailers: bytes) -> PrismError | None:
    if trailers == TOO_MANY_CALLS:
        # These trailers have no reason. The forwarder needs one to know that nothing was proposed.
        text = "too many calls are in progress on the leader: retry later"
        return TooManyCallsError(text, retry_after_s=_RETRY_AFTER_S)
    status = headers.parse_status(trailers)
    if status is None or status.code is grpc.StatusCode.OK:
        return None
    details = grpc.aio.Metadata(*status.metadata)
    error = from_rpc_error(
        grpc.aio.AioRpcError(status.code, grpc.aio.Metadata(), details, status.message)
    )
    return _unknown("the leader has ended the call") if error.reason in _ENDED_BY_SERVER else error


def _fail_all(calls: dict[int, _Call], error: PrismError) -> None:
    for call in calls.values():
        if not call.outcome.done():
            call.outcome.set_exception(error)
    calls.clear()


def _not_sent() -> NoLeaderError:
    return NoLeaderError("the leader cannot be reached", retry_after_s=_RETRY_AFTER_S)


def _unknown(why: str) -> OutcomeUnknownError:
    return OutcomeUnknownError(f"{why}: resend the same request_id", retry_after_s=_RETRY_AFTER_S)

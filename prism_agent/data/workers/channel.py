"""The messages between the agent and a worker, on a stream socket that serves one job.

    agent                       worker
    Start              →
                       ←        Request, EndBlock or Part      any number of times
    Result or Failure  →
                       ←        Result or Failure

A message is its size, and then MessagePack. `jobs.py` has the types of arguments and results.
"""

import os
import socket
import time
from collections.abc import Sequence
from typing import Final, TypeAlias

import msgspec

from prism_agent.data.workers.allowance import WORKER_CPU_S
from prism_agent.data.workers.failures import Failure
from prism_contract.limits import MIB

#: Maximum size of a worker's message. The changed paths of a step can take half of it.
MESSAGE_BYTES_MAX: Final = 32 * MIB
#: The size in front of each message.
_HEADER_BYTES: Final = 4
#: A message takes memory only as it arrives, in pieces of this size.
_PIECE_BYTES: Final = MIB // 4
#: The agent receives this much at once, so that a request and its size need only one wait.
_AHEAD_BYTES: Final = 4096
#: A worker has encoded a message before it sends the first byte. The rest may take this long.
MESSAGE_TIMEOUT_S: Final = 120.0
#: All waits for the messages of one job together: four times its CPU time.
JOB_TIMEOUT_S: Final = 4.0 * WORKER_CPU_S


class Start(msgspec.Struct, array_like=True, tag=True):
    """Starts a job, which may use `cpu_s` of CPU time."""

    job: str
    arguments: msgspec.Raw
    cpu_s: float
    #: Whether the job must ask `Caller.check` from time to time.
    is_stoppable: bool = False


class Request(msgspec.Struct, array_like=True, tag=True):
    """Asks the agent for something. `subject` is that of a `Grant`."""

    name: str
    subject: str
    arguments: msgspec.Raw


class EndBlock(msgspec.Struct, array_like=True, tag=True):
    """Ends the `with` block that a `block_request` has begun."""

    name: str
    subject: str


class Part(msgspec.Struct, array_like=True, tag=True):
    """A value that a job has yielded."""

    value: msgspec.Raw


class Result(msgspec.Struct, array_like=True, tag=True):
    """The result of a job or of a request; by default None."""

    value: msgspec.Raw = msgspec.Raw(msgspec.msgpack.encode(None))


FromAgent: TypeAlias = Start | Result | Failure
FromWorker: TypeAlias = Request | EndBlock | Part | Result | Failure


class ClosedError(Exception):
    """The other process has ended, has given up the job, or does not answer."""


class ProtocolError(Exception):
    """A message is too large or too slow, has another type than declared, or was not granted."""


class _Channel:
    """One end of the socket. Methods block, and raise a ClosedError."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        #: How much of the current message has arrived.
        self.buffered_bytes = 0

    def send(self, message: FromAgent | FromWorker, descriptors: Sequence[int] = ()) -> None:
        """Send a message. The descriptors move to the other process, and are closed here."""
        try:
            data = msgspec.msgpack.encode(message)
            parts = [len(data).to_bytes(_HEADER_BYTES), data]
            sent = socket.send_fds(self.socket, parts, descriptors) - _HEADER_BYTES
            if sent < len(data):
                self.socket.sendall(memoryview(data)[sent:])
        except OSError:
            raise ClosedError from None
        finally:
            for each in descriptors:
                os.close(each)

    def _read(self, size_bytes: int) -> bytearray:
        data = bytearray()
        try:
            while len(data) < size_bytes:
                piece = self._read_piece(min(size_bytes - len(data), _PIECE_BYTES))
                if not piece:
                    raise ClosedError
                data += piece
                self.buffered_bytes = len(data)
        except OSError:
            raise ClosedError from None
        return data

    def _read_piece(self, size_bytes: int) -> bytes:
        return self.socket.recv(size_bytes)


class ToWorker(_Channel):
    """The agent's end. It accepts no descriptors: the kernel closes those that a worker sends."""

    _decoder: "msgspec.msgpack.Decoder[FromWorker]" = msgspec.msgpack.Decoder(FromWorker)

    def __init__(self, connection: socket.socket) -> None:
        super().__init__(connection)
        #: How long all further calls of `receive` may take together.
        self.left_s = JOB_TIMEOUT_S
        #: The monotonic time at which the current call fails.
        self._deadline_s = 0.0
        #: What was received beyond the last piece.
        self._ahead = b""

    def receive(self, size_bytes_max: int) -> FromWorker:
        """Return the next message. Raises a ProtocolError too."""
        began_s = time.monotonic()
        self._deadline_s = began_s + self.left_s
        size_bytes = int.from_bytes(self._read(_HEADER_BYTES))
        if size_bytes > size_bytes_max:
            raise ProtocolError(f"a message has {size_bytes} bytes")
        self._deadline_s = min(self._deadline_s, time.monotonic() + MESSAGE_TIMEOUT_S)
        try:
            return self._decoder.decode(self._read(size_bytes))
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise ProtocolError(str(error)) from None
        finally:
            self.left_s -= time.monotonic() - began_s

    def _read_piece(self, size_bytes: int) -> bytes:
        # The socket's own timeout ends a silence, but each byte restarts it.
        if time.monotonic() > self._deadline_s:
            raise ProtocolError("its messages take too long")
        data = self._ahead or super()._read_piece(max(size_bytes, _AHEAD_BYTES))
        self._ahead = data[size_bytes:]
        return data[:size_bytes]


class ToAgent(_Channel):
    """The worker's end."""

    _decoder: "msgspec.msgpack.Decoder[FromAgent]" = msgspec.msgpack.Decoder(FromAgent)

    def receive(self) -> tuple[FromAgent, list[int]]:
        """Return the next message, and the descriptors that came with it."""
        try:
            header, descriptors, _, _ = socket.recv_fds(self.socket, _HEADER_BYTES, 1)
        except OSError:
            raise ClosedError from None
        if not header:
            raise ClosedError
        for each in descriptors:
            os.set_inheritable(each, False)
        return self._decoder.decode(self._read(int.from_bytes(header))), descriptors

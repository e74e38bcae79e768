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
from collections.abc import Sequence
from typing import Final, TypeAlias

import msgspec

from prism_agent.data.workers.failures import Failure
from prism_contract.limits import MIB

#: Maximum size of a worker's message. The changed paths of a step can take half of it.
MESSAGE_BYTES_MAX: Final = 32 * MIB
#: The size in front of each message.
_HEADER_BYTES: Final = 4


class Start(msgspec.Struct, array_like=True, tag=True):
    """Starts a job, which may use `cpu_s` of CPU time."""

    job: str
    arguments: msgspec.Raw
    cpu_s: float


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
    """A message is too large, has another type than the declared one, or was not granted."""


class _Channel:
    """One end of the socket. Methods block, and raise a ClosedError."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection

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
        data = bytearray(size_bytes)
        rest = memoryview(data)
        try:
            while rest and (size := self.socket.recv_into(rest)):
                rest = rest[size:]
        except OSError:
            raise ClosedError from None
        if rest:
            raise ClosedError
        return data


class ToWorker(_Channel):
    """The agent's end. It accepts no descriptors: the kernel closes those that a worker sends."""

    _decoder: "msgspec.msgpack.Decoder[FromWorker]" = msgspec.msgpack.Decoder(FromWorker)

    def receive(self, size_bytes_max: int) -> FromWorker:
        """Return the next message. Raises a ProtocolError too."""
        size_bytes = int.from_bytes(self._read(_HEADER_BYTES))
        if size_bytes > size_bytes_max:
            raise ProtocolError(f"a message has {size_bytes} bytes")
        try:
            return self._decoder.decode(self._read(size_bytes))
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise ProtocolError(str(error)) from None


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

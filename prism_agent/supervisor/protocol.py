"""Encodes and decodes the supervisor's messages and files. Pure.

`src/protocol.h` defines them, and describes each message.
"""

import re
import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

MAGIC: Final = 0x314D5350
#: An agent adopts sandboxes whose supervisor has this version. Raise it for a change that makes the
#: supervisor and the agent misunderstand each other.
VERSION: Final = 1
LEASE_S_MAX: Final = 86_400.0
EXECS_MAX: Final = 640
#: Largest frame of a forwarded connection.
FRAME_BYTES_MAX: Final = 64 * 1024
#: Most records decoded in one call. A program that writes single bytes creates a record for each,
#: and must not block the event loop for long.
RECORDS_MAX: Final = 4096
#: Most output in one record.
RECORD_DATA_MAX: Final = 64 * 1024
RING_HEADER_BYTES: Final = 4096
RING_BYTES_MIN: Final = 128 * 1024

_MESSAGE: Final = struct.Struct("=IIQqq")
_PORTS: Final = struct.Struct("=12H")
_SPEC: Final = struct.Struct("=IIII")
#: The length and the stream of a record. A lookahead, because false ones can overlap true ones.
_RECORD_BEGIN: Final = re.compile(rb"(?=..[\x00\x01]\x00[\x01\x02]\x00\x00\x00)", re.DOTALL)
_RING: Final = struct.Struct("=QIIQQQQQQQiiiihhiQ")
_RECORD: Final = struct.Struct("=IIQQ")
#: stdout and stderr.
_STREAMS: Final = (1, 2)
MESSAGE_BYTES: Final = _MESSAGE.size
RECORD_BYTES: Final = _RECORD.size
HEADER_BYTES: Final = _RING.size


class Request(IntEnum):
    """Kinds of messages that the agent sends."""

    HELLO = 1
    EXEC = 2
    SIGNAL = 3
    CLOSE_STDIN = 4
    STDIN = 5
    WINDOW = 6
    WAIT = 7
    FORGET = 8
    TERMINATE = 9
    RESIZE = 10
    LIMITS = 11
    LEASE = 12
    FORWARD = 13
    PORTS = 14
    PAUSED = 15


class Event(IntEnum):
    """Kinds of messages that the supervisor sends."""

    HELLO = 1
    UPDATE = 2
    STDIN = 3
    ERROR = 4
    PORTS = 5


class State(IntEnum):
    """State of an exec.

    EXITED: the process has ended. DRAINED: all output from before its end is in the ring too.
    """

    NEW = 0
    RUNNING = 1
    EXITED = 2
    DRAINED = 3


class Reason(IntEnum):
    """Why an exec failed, if the supervisor knows."""

    NONE = 0
    NOT_FOUND = 1
    NOT_EXECUTABLE = 2
    TIMEOUT = 3


EXEC_STDIN: Final = 1
EXEC_OVERWRITE: Final = 2
#: The spec names the user, as `src/protocol.h` describes.
EXEC_USER: Final = 8
#: The exec starts only when its program was executed, or the header says why it could not be.
EXEC_CONFIRM: Final = 16
#: Begin in / if the working directory is missing: the client did not ask for it.
EXEC_ANY_DIRECTORY: Final = 32
_EXEC_TERMINAL: Final = 4
#: Window of an exec without readers: it never waits, and new output overwrites the oldest.
OVERWRITE: Final = -1


def exec_terminal(rows: int, columns: int) -> int:
    """Return the flags of `Request.EXEC` for a terminal of this size."""
    return _EXEC_TERMINAL | rows << 16 | columns << 32


class ProtocolError(Exception):
    """A message or a file of the supervisor is not valid."""


@dataclass(frozen=True, slots=True)
class Message:
    """One message in either direction. The meaning of `a` and `b` depends on the kind."""

    kind: int
    exec_number: int = 0
    a: int = 0
    b: int = 0

    def encode(self) -> bytes:
        """Return the packet."""
        return _MESSAGE.pack(MAGIC, self.kind, self.exec_number, self.a, self.b)


def decode_ports(message: Message) -> list[int]:
    """Return the ports in an `Event.PORTS`."""
    return [port for port in _PORTS.unpack(message.encode()[-_PORTS.size :]) if port]


def decode_message(packet: bytes) -> Message:
    """Decode a packet.

    Raises:
        ProtocolError: The packet is not a valid message.
    """
    if len(packet) != MESSAGE_BYTES:
        raise ProtocolError(f"packet has {len(packet)} bytes instead of {MESSAGE_BYTES}")
    magic, kind, exec_number, a, b = _MESSAGE.unpack(packet)
    if magic != MAGIC:
        raise ProtocolError(f"packet begins with {magic:#x} instead of {MAGIC:#x}")
    return Message(kind, exec_number, a, b)


def decode_state(number: int) -> State:
    """Decode the state of an exec from field `b` of an UPDATE.

    Raises:
        ProtocolError: The state is unknown.
    """
    try:
        return State(number & 0xFF)
    except ValueError as problem:
        raise ProtocolError(str(problem)) from None


def encode_spec(directory: str, argv: list[str], env: dict[str, str], user: str = "") -> bytes:
    """Return the content of a spec, the file that tells the supervisor what to run.

    Args:
        directory: The working directory.
        argv: The command.
        env: The environment.
        user: The user, for an exec with the flag `EXEC_USER`.
    """
    strings = [directory, *argv, *(f"{key}={value}" for key, value in env.items())]
    if user:
        strings.insert(0, user)
    body = b"".join(text.encode("utf-8", "surrogateescape") + b"\0" for text in strings)
    return _SPEC.pack(MAGIC, len(argv), len(env), len(body)) + body


@dataclass(frozen=True, slots=True)
class RingHeader:
    """Header of a ring file: the state of an exec, and which output the ring holds.

    `head`, `tail` and `drained_head` are logical offsets, as in `src/protocol.h`.
    """

    state: State
    capacity: int
    head: int
    tail: int
    sequence: int
    drained_head: int
    start_s: float
    exit_s: float
    exit_code: int
    signal: int
    reason: Reason
    error: int
    killed: bool
    waits_for_space: bool = False


def decode_header(content: bytes) -> RingHeader | None:
    """Decode a ring header. Return None if it was being written; then read it again.

    Raises:
        ProtocolError: The content is not a valid header.
    """
    (begin, magic, state, capacity, head, tail, sequence, drained_head, start_ns, exit_ns,
     exit_code, signal, reason, error, killed, waits, _, end) = _RING.unpack(content)  # fmt: skip
    if begin != end:
        return None
    if magic == 0:
        return RingHeader(State.NEW, 0, 0, 0, 0, 0, 0, 0, 0, 0, Reason.NONE, 0, False)
    try:
        return RingHeader(
            State(state), capacity, head, tail, sequence, drained_head, start_ns / 1e9,
            exit_ns / 1e9, exit_code, signal, Reason(reason), error, bool(killed), bool(waits),
        )  # fmt: skip
    except ValueError as problem:
        raise ProtocolError(str(problem)) from None


@dataclass(frozen=True, slots=True)
class Output:
    """One record of output.

    Attributes:
        stream: 1 for stdout, 2 for stderr.
        sequence: Bytes of output up to the end of this record.
        data: A view of the buffer that was read. This saves a copy, which matters at 200 MB/s.
        offset: Logical offset of the next record.
    """

    stream: int
    sequence: int
    time_s: float
    data: memoryview
    offset: int


def decode_records(content: bytes, offset: int) -> list[Output]:
    """Decode the complete records at the beginning of `content`.

    Returns at most `RECORDS_MAX` records. To get more, call again from the last record's `offset`.

    Args:
        content: Bytes from the ring.
        offset: Logical offset of `content` in the ring. A record must begin there.

    Raises:
        ProtocolError: A record is not valid.
    """
    outputs: list[Output] = []
    view = memoryview(content)
    at = 0
    while len(outputs) < RECORDS_MAX and at + RECORD_BYTES <= len(content):
        length, stream, sequence, time_ns = _RECORD.unpack_from(content, at)
        end = at + RECORD_BYTES + length
        if end > len(content):
            break
        if stream not in _STREAMS:
            raise ProtocolError(f"a record belongs to the unknown stream {stream}")
        data = view[at + RECORD_BYTES : end]
        outputs.append(Output(stream, sequence, time_ns / 1e9, data, offset + end))
        at = end
    return outputs


def find_record(content: bytes, sequence: int | None) -> int | None:
    """Return where the first record begins in bytes from the middle of a ring; None if none does.

    The bytes of a program's output can look like a record. So another record must follow, with the
    sequence number that fits.

    Args:
        content: Bytes from the ring. They should have space for two records.
        sequence: The sequence number of the last record, if `content` reaches to the ring's end.
    """
    for found in _RECORD_BEGIN.finditer(content):
        at = found.start()
        if at + RECORD_BYTES > len(content):
            return None
        length, _, own_sequence, _ = _RECORD.unpack_from(content, at)
        end = at + RECORD_BYTES + length
        if not 0 < length <= RECORD_DATA_MAX or end > len(content):
            continue
        if end == len(content):
            if own_sequence == sequence:
                return at
        elif end + RECORD_BYTES <= len(content):
            next_length, next_stream, next_sequence, _ = _RECORD.unpack_from(content, end)
            if next_stream in (1, 2) and next_sequence == own_sequence + next_length:
                return at
    return None

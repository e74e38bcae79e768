"""Encodes and decodes the supervisor's messages and files. This module does no I/O.

`src/protocol.h` defines the formats, and describes each message. This module also exports all names
of `wire`, which is generated from that file.
"""

import re
import struct
from typing import Final

import msgspec

from prism_agent.guest.supervisor import wire
from prism_agent.guest.supervisor.wire import *  # noqa: F403
from prism_agent.guest.supervisor.wire import MAGIC, Reason, Request, State

#: The longest lease of the protocol. The agent shortens a longer one to this time.
LEASE_S_MAX: Final = wire.LEASE_NS_MAX / 1e9
#: Maximum records decoded in one call. A program that writes single bytes creates a record for each
#: byte, and must not block the event loop for long.
RECORDS_MAX: Final = 4096
#: Maximum bytes of output in one record.
RECORD_DATA_MAX: Final = wire.READ_BYTES
#: Window of an exec without readers: it never waits, and new output overwrites the oldest.
OVERWRITE: Final = wire.WINDOW_OVERWRITE
MESSAGE_BYTES: Final = wire.MESSAGE.size
RECORD_BYTES: Final = wire.RECORD_HEADER.size
HEADER_BYTES: Final = wire.RING_HEADER.size

_PORTS: Final = struct.Struct(f"={wire.PORTS_MAX}H")
#: Matches the length and stream fields of a record. It is a lookahead, because false matches can
#: overlap true ones.
_RECORD_BEGIN: Final = re.compile(rb"(?=..[\x00\x01]\x00[\x01\x02]\x00\x00\x00)", re.DOTALL)
_STREAMS: Final = frozenset(map(int, wire.Stream))
_STATES: Final = {int(each): each for each in State}
_REASONS: Final = {int(each): each for each in Reason}


def exec_terminal(rows: int, columns: int) -> int:
    """Return the flags of `Request.EXEC` for a terminal of this size."""
    return wire.EXEC_TERMINAL | rows << wire.EXEC_ROWS_SHIFT | columns << wire.EXEC_COLUMNS_SHIFT


class ProtocolError(Exception):
    """A message or a file of the supervisor is not valid."""


class Message(msgspec.Struct, frozen=True, gc=False):
    """One message in either direction. The meaning of `a` and `b` depends on the kind."""

    kind: int
    exec_number: int = 0
    a: int = 0
    b: int = 0

    def encode(self) -> bytes:
        """Return the packet."""
        return wire.MESSAGE.pack(MAGIC, self.kind, self.exec_number, self.a, self.b)

    @property
    def version(self) -> int:
        """The oldest supported version that has this request, with all its flags."""
        versions = [wire.REQUEST_SINCE.get(self.kind, wire.VERSION_MIN)]
        if self.kind == Request.EXEC:
            versions += (since for flag, since in wire.EXEC_FLAG_SINCE.items() if self.b & flag)
        return max(versions)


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
    magic, kind, exec_number, a, b = wire.MESSAGE.unpack(packet)
    if magic != MAGIC:
        raise ProtocolError(f"packet begins with {magic:#x} instead of {MAGIC:#x}")
    return Message(kind, exec_number, a, b)


def decode_update(number: int) -> tuple[State, int]:
    """Decode field `b` of an UPDATE: the state of an exec, and its number of open output pipes.

    Raises:
        ProtocolError: The state is unknown.
    """
    open_pipes, state = divmod(number, 1 << wire.UPDATE_PIPES_SHIFT)
    if state not in _STATES:
        raise ProtocolError(f"{state} is not a valid state")
    return _STATES[state], open_pipes


def encode_spec(directory: str, argv: list[str], env: dict[str, str], user: str = "") -> bytes:
    """Return the content of a spec, the file that tells the supervisor what to run.

    Args:
        directory: The working directory.
        argv: The command.
        env: The environment.
        user: The user, for an exec with the flag `EXEC_USER`.
    """
    strings = [directory, *argv, *map("=".join, env.items()), ""]
    if user:
        strings.insert(0, user)
    body = "\0".join(strings).encode("utf-8", "surrogateescape")
    return wire.SPEC_HEADER.pack(MAGIC, len(argv), len(env), len(body)) + body


class RingHeader(msgspec.Struct, frozen=True, gc=False):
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
    pid: int = 0
    has_orphans: bool = False


def decode_header(content: bytes) -> RingHeader | None:
    """Decode a ring header. Return None if it was being written; then read it again.

    Raises:
        ProtocolError: The content is not a valid header.
    """
    fields = wire.RingHeaderFields(*wire.RING_HEADER.unpack(content))
    if fields.begin != fields.end:
        return None
    if fields.magic == 0:
        return RingHeader(
            state=State.NEW,
            capacity=0,
            head=0,
            tail=0,
            sequence=0,
            drained_head=0,
            start_s=0,
            exit_s=0,
            exit_code=0,
            signal=0,
            reason=Reason.NONE,
            error=0,
            killed=False,
        )
    # A newer supervisor may know more reasons. The exit status is valid anyway.
    reason = _REASONS.get(fields.reason, Reason.NONE)
    try:
        return RingHeader(
            state=_STATES[fields.state],
            capacity=fields.capacity,
            head=fields.head,
            tail=fields.tail,
            sequence=fields.sequence,
            drained_head=fields.drained_head,
            start_s=fields.start_ns / 1e9,
            exit_s=fields.exit_ns / 1e9,
            exit_code=fields.exit_code,
            signal=fields.signal,
            reason=reason,
            error=fields.error,
            killed=bool(fields.killed),
            waits_for_space=bool(fields.waits_for_space),
            pid=fields.pid,
            has_orphans=bool(fields.has_orphans),
        )
    except KeyError:
        raise ProtocolError(f"{fields.state} is not a valid state") from None


class Output(msgspec.Struct, frozen=True, gc=False):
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
    position = 0
    while len(outputs) < RECORDS_MAX and position + RECORD_BYTES <= len(content):
        length, stream, sequence, time_ns = wire.RECORD_HEADER.unpack_from(content, position)
        end = position + RECORD_BYTES + length
        if end > len(content):
            break
        if stream not in _STREAMS:
            raise ProtocolError(f"a record belongs to the unknown stream {stream}")
        data = view[position + RECORD_BYTES : end]
        outputs.append(Output(stream, sequence, time_ns / 1e9, data, offset + end))
        position = end
    return outputs


def find_record(content: bytes, sequence: int | None) -> int | None:
    """Return the position of the first record in bytes from the middle of a ring, or None.

    The output of a program can look like a record. So a match counts only if a record with the
    expected sequence number follows it.

    Args:
        content: Bytes from the ring. They should have space for two records.
        sequence: The sequence number of the last record, if `content` includes the ring's end.
    """
    for match in _RECORD_BEGIN.finditer(content):
        position = match.start()
        if position + RECORD_BYTES > len(content):
            return None
        length, _, own_sequence, _ = wire.RECORD_HEADER.unpack_from(content, position)
        end = position + RECORD_BYTES + length
        if not 0 < length <= RECORD_DATA_MAX or end > len(content):
            continue
        if end == len(content):
            if own_sequence == sequence:
                return position
        elif end + RECORD_BYTES <= len(content):
            next_length, next_stream, next_sequence, _ = wire.RECORD_HEADER.unpack_from(
                content, end
            )
            if next_stream in _STREAMS and next_sequence == own_sequence + next_length:
                return position
    return None


def lease_request(left_s: float) -> Message:
    """Return the request that lets a sandbox run for this time; 0 means without a limit."""
    return Message(Request.LEASE, 0, int(min(left_s, LEASE_S_MAX) * 1e9))

"""Numbers and layouts of the supervisor's protocol. `src/protocol.h` describes them.

Generated from that file by `make proto`. Do not edit.
"""

from enum import IntEnum
from struct import Struct
from typing import Final, NamedTuple

MAGIC: Final = 827151184
VERSION: Final = 7
VERSION_MIN: Final = 5
EXECS_MAX: Final = 640
SPEC_BYTES_MAX: Final = 4194304
SPEC_STRINGS_MAX: Final = 262144
RING_HEADER_BYTES: Final = 4096
RING_BYTES_MIN: Final = 131072
RING_BYTES_MAX: Final = 1073741824
READ_BYTES: Final = 65536
OUTPUT_BYTES_PER_S_MAX: Final = 17179869184
LEASE_NS_MAX: Final = 86400000000000
FRAME_BYTES_MAX: Final = 65536
PORTS_MAX: Final = 12
LIST_ARGV_BYTES: Final = 256
WINDOW_OVERWRITE: Final = -1
SHARED_CONTROL: Final = "control"
SHARED_SPEC: Final = ".spec"
SHARED_RING: Final = ".ring"
SHARED_STDIN: Final = ".in"
SHARED_PORT: Final = ".port"
EXEC_ROWS_SHIFT: Final = 16
EXEC_COLUMNS_SHIFT: Final = 32
UPDATE_PIPES_SHIFT: Final = 8
EXEC_STDIN: Final = 1
EXEC_OVERWRITE: Final = 2
EXEC_TERMINAL: Final = 4
EXEC_USER: Final = 8
EXEC_CONFIRM: Final = 16
EXEC_ANY_DIRECTORY: Final = 32
EXEC_QUIET: Final = 64
EXEC_LIST: Final = 4096
EXEC_KEEP_WINDOW: Final = 8192
EXEC_TRY_BASH: Final = 16384


class Request(IntEnum):
    """`enum request_kind`."""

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


class Forward(IntEnum):
    """`enum forward_mode`."""

    LISTEN = 131072
    ACCEPT = 262144


class Event(IntEnum):
    """`enum event_kind`."""

    HELLO = 1
    UPDATE = 2
    STDIN = 3
    ERROR = 4
    PORTS = 5
    REMOVED = 6


class State(IntEnum):
    """`enum exec_state`."""

    NEW = 0
    RUNNING = 1
    EXITED = 2
    DRAINED = 3


class Reason(IntEnum):
    """`enum exec_reason`."""

    NONE = 0
    NOT_FOUND = 1
    NOT_EXECUTABLE = 2
    TIMEOUT = 3


class Stream(IntEnum):
    """`enum output_stream`."""

    STDOUT = 1
    STDERR = 2


class MessageFields(NamedTuple):
    """`struct message`."""

    magic: int
    kind: int
    exec: int
    a: int
    b: int


class SpecHeaderFields(NamedTuple):
    """`struct spec_header`."""

    magic: int
    argc: int
    envc: int
    bytes: int


class RingHeaderFields(NamedTuple):
    """`struct ring_header`."""

    begin: int
    magic: int
    state: int
    capacity: int
    head: int
    tail: int
    sequence: int
    drained_head: int
    start_ns: int
    exit_ns: int
    exit_code: int
    signal: int
    reason: int
    error: int
    killed: int
    waits_for_space: int
    pid: int
    end: int
    has_orphans: int


class RecordHeaderFields(NamedTuple):
    """`struct record_header`."""

    bytes: int
    stream: int
    sequence: int
    time_ns: int


class FrameHeaderFields(NamedTuple):
    """`struct frame_header`."""

    bytes: int


MESSAGE: Final = Struct("=IIQqq")
SPEC_HEADER: Final = Struct("=IIII")
RING_HEADER: Final = Struct("=QIIQQQQQQQiiiihhiQQ")
RECORD_HEADER: Final = Struct("=IIQQ")
FRAME_HEADER: Final = Struct("=I")
#: The version that added a request or a flag, if that is not the first one.
REQUEST_SINCE: Final[dict[int, int]] = {}
EXEC_FLAG_SINCE: Final[dict[int, int]] = {8192: 6, 16384: 7}

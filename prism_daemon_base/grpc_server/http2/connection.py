"""One side of an HTTP/2 connection for gRPC calls. It converts bytes to events, and does no I/O."""

import ctypes
import enum
import functools
import struct
from pathlib import Path
from typing import Any, Final

from prism_contract.errors import PrismError, StartupError
from prism_contract.limits import GIB

_LIBRARY: Final = Path(__file__).with_name("libprism-http2.so")
#: Type, call, value and size of the data that follows; `struct event` in connection.c.
_EVENT: Final = struct.Struct("=IiqQ")
#: Memory limit for all connections of a server. It is enough for 400 clients that download files
#: and read slowly.
STORED_BYTES_MAX: Final = 1 * GIB


class EventType(enum.IntEnum):
    """What happened to a call; `enum event_type` in connection.c."""

    #: The headers of a new call, with its timeout in microseconds or -1; or the headers of a
    #: response.
    HEADERS = 0
    #: A message. The value is 1 if it is compressed.
    MESSAGE = 1
    #: A message is longer than allowed. No further messages of the call are delivered.
    TOO_LONG = 2
    #: The other side has sent all messages.
    END = 3
    #: All data has been sent, after a write with `reports`.
    SENT = 4
    #: The call has ended. The value is an HTTP/2 error code. This is the last event of the call.
    CLOSED = 5
    #: The client has acknowledged that the server is stopping. The stream id of this event is 0.
    STOP_ACKED = 6


#: EVENT_JOINED_MESSAGE of connection.c, which `events` turns into a MESSAGE.
_JOINED_MESSAGE: Final = 7
#: What precedes a message: its flags, and its size.
_PREFIX: Final = struct.Struct(">BI")
#: An event of a call: an `EventType`, the call's stream id, a value and data.
Event = tuple[int, int, int, bytes]


class ProtocolError(PrismError):
    """The peer has violated the protocol, or memory is exhausted. The connection must end."""


@functools.cache
def load_library() -> Any:
    """Return the functions of connection.c. Servers call this when they start.

    Raises:
        StartupError: The library, or libnghttp2 on which it depends, is missing.
    """
    try:
        # The functions return quickly, so they are called without releasing the GIL.
        library = ctypes.PyDLL(str(_LIBRARY))
    except OSError as error:
        raise StartupError(
            f"the HTTP/2 library cannot be loaded: {error}; on Debian and Ubuntu: "
            "apt install libnghttp2-14"
        ) from None
    pointer = ctypes.c_void_p
    size = ctypes.c_size_t
    data = ctypes.c_char_p
    call = ctypes.c_int32
    number = ctypes.c_int
    into = ctypes.POINTER(ctypes.c_void_p)
    for name, result, arguments in (
        ("open", pointer, (ctypes.c_uint32, size, size, ctypes.POINTER(size), number)),
        ("admit", number, (pointer, size, ctypes.POINTER(size))),
        ("count", number, (pointer, ctypes.c_ssize_t)),
        ("stored", size, (pointer,)),
        ("close", None, (pointer,)),
        ("receive", number, (pointer, data, size)),
        ("events", size, (pointer, into)),
        ("output", ctypes.c_ssize_t, (pointer, into, size)),
        ("is_over", number, (pointer,)),
        ("is_waiting", number, (pointer,)),
        ("call", call, (pointer, data, size)),
        ("start", number, (pointer, call, data, size)),
        ("write", number, (pointer, call, data, size, number)),
        ("finish", number, (pointer, call, data, size)),
        ("refuse", number, (pointer, call, data, size, data, size)),
        ("hold", number, (pointer, call, number)),
        ("ping", number, (pointer,)),
        ("announce_stop", number, (pointer,)),
        ("stop", number, (pointer,)),
    ):
        function = getattr(library, f"prism_http2_{name}")
        function.restype = result
        function.argtypes = arguments
    return library


#: Returns memory as a memoryview, without a copy.
_view: Final = ctypes.pythonapi.PyMemoryView_FromMemory
_view.restype = ctypes.py_object
_view.argtypes = (ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int)
#: PyBUF_READ of Python's C API.
_READ_ONLY: Final = 0x100


class StoredBytes(ctypes.c_size_t):
    """Counts the bytes that the connections of one server keep in memory."""


class Http2Connection:
    """The server's or the client's side of a connection. It must be closed.

    Methods that take a `call` (a stream id) do nothing if that call has ended.

    Args:
        calls_max: Maximum number of calls that the client may have in progress. Pass 0 to create
            the client's side.
        message_bytes_max: Maximum size of one message from the peer.
        stored_bytes_max: Memory limit for all connections together: headers of open calls, messages
            that are incomplete or unread, and responses that are not completely sent. One
            connection may use at most half of it, and less if little is free, so that memory always
            remains for other connections. A call that exceeds the limit is refused or reset.
        stored: The counter that all connections with this limit share. If None, this connection has
            its own counter.
        is_anonymous: Whether the client has yet to authenticate. Until `admit` is called, each of
            its calls counts more towards the limit, and it can send only the beginning of long
            messages.
    """

    def __init__(
        self,
        calls_max: int,
        message_bytes_max: int,
        stored_bytes_max: int = STORED_BYTES_MAX,
        stored: StoredBytes | None = None,
        *,
        is_anonymous: bool = False,
    ) -> None:
        self._library = load_library()
        self._stored = StoredBytes() if stored is None else stored
        self._connection = self._library.prism_http2_open(
            calls_max, message_bytes_max, stored_bytes_max, self._stored, is_anonymous
        )
        if not self._connection:
            raise ProtocolError("there is no memory for another connection")
        self._data = ctypes.c_void_p()
        self._into = ctypes.byref(self._data)

    def close(self) -> None:
        """Free the memory. No other method may be called afterwards."""
        self._library.prism_http2_close(self._connection)
        self._connection = None

    def admit(self, stored_bytes_max: int, stored: StoredBytes) -> None:
        """Give a client these limits, because it has authenticated."""
        self._library.prism_http2_admit(self._connection, stored_bytes_max, stored)
        self._stored = stored  # it must exist as long as the connection

    def count(self, change: int) -> bool:
        """Count bytes that are stored in Python. Returns whether the connection stores too much."""
        return bool(self._library.prism_http2_count(self._connection, change))

    @property
    def stored_bytes(self) -> int:
        """The number of bytes that this connection keeps in memory."""
        return int(self._library.prism_http2_stored(self._connection))

    def receive(self, data: bytes) -> None:
        """Process data from the peer.

        Raises:
            ProtocolError: The connection must end.
        """
        if self._library.prism_http2_receive(self._connection, data, len(data)) < 0:
            raise ProtocolError("the other side does not follow the protocol")

    def events(self) -> list[Event]:
        """Return the events since the last call of this method."""
        size = self._library.prism_http2_events(self._connection, self._into)
        events: list[Event] = []
        if not size:
            return events
        text = _view(self._data, size, _READ_ONLY)
        position = 0
        while position < size:
            kind, call, value, length = _EVENT.unpack_from(text, position)
            position += _EVENT.size
            if length:
                events.append((kind, call, value, bytes(text[position : position + length])))
                position += length
            elif kind == _JOINED_MESSAGE:
                flags, length = _PREFIX.unpack(_view(value, _PREFIX.size, _READ_ONLY))
                message = bytes(_view(value + _PREFIX.size, length, _READ_ONLY))
                events.append((EventType.MESSAGE, call, flags & 1, message))
            else:
                events.append((kind, call, value, b""))
        return events

    def output(self, wanted: int) -> bytes:
        """Return the data to send now: at least `wanted` bytes, if that many are pending.

        Raises:
            ProtocolError: The connection must end.
        """
        size = self._library.prism_http2_output(self._connection, self._into, wanted)
        if size < 0:
            raise ProtocolError("there is no memory for more output")
        return ctypes.string_at(self._data.value or 0, size) if size else b""

    @property
    def is_over(self) -> bool:
        """Whether no more data can arrive, and all output has been sent."""
        return bool(self._library.prism_http2_is_over(self._connection))

    @property
    def is_waiting(self) -> bool:
        """Whether more data can arrive, and there is nothing to send."""
        return bool(self._library.prism_http2_is_waiting(self._connection))

    def call(self, headers: bytes) -> int:
        """Start a call, and return its stream id. Call `output` before you use the id.

        Raises:
            ProtocolError: The server accepts no more calls.
        """
        number = int(self._library.prism_http2_call(self._connection, headers, len(headers)))
        if number < 0:
            raise ProtocolError("the server accepts no more calls")
        return number

    def start(self, call: int, headers: bytes) -> None:
        """Send the headers of the response, in addition to the standard headers."""
        self._library.prism_http2_start(self._connection, call, headers, len(headers))

    def write(self, call: int, message: bytes, *, reports: bool = False) -> None:
        """Send a message. With `reports`, a SENT event follows when all data has been sent."""
        self._library.prism_http2_write(self._connection, call, message, len(message), reports)

    def finish(self, call: int, trailers: bytes) -> None:
        """End a call after its messages. The trailers contain its status; clients have none."""
        self._library.prism_http2_finish(self._connection, call, trailers, len(trailers))

    def refuse(self, call: int, headers: bytes, text: bytes) -> None:
        """Respond to a request that is not a gRPC call. The headers contain the HTTP status."""
        self._library.prism_http2_refuse(
            self._connection, call, headers, len(headers), text, len(text)
        )

    def hold(self, call: int, is_held: bool) -> None:
        """Pause or resume the peer's data for a call. If paused, it can only fill its window."""
        self._library.prism_http2_hold(self._connection, call, is_held)

    def ping(self) -> None:
        """Send a PING frame to check that the peer is alive."""
        self._library.prism_http2_ping(self._connection)

    def announce_stop(self) -> None:
        """Ask the client to make no more calls here, but accept calls that are in flight."""
        self._library.prism_http2_announce_stop(self._connection)

    def stop(self) -> None:
        """Accept no more calls."""
        self._library.prism_http2_stop(self._connection)

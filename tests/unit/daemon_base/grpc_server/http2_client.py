"""Frames of an HTTP/2 client that does not keep to the rules (RFC 9113 and 7541)."""

import struct
from collections.abc import Iterator

DATA = 0
HEADERS = 1
RST_STREAM = 3
SETTINGS = 4
PING = 6
GOAWAY = 7
WINDOW_UPDATE = 8
CONTINUATION = 9
END_STREAM = 1
ACK = 1
END_HEADERS = 4
ENHANCE_YOUR_CALM = 11


def frame(kind: int, flags: int, call: int, payload: bytes = b"") -> bytes:
    """Return a frame; call 0: it is about the connection."""
    return struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", kind, flags, call) + payload


#: What every client sends first.
BEGINNING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0)
#: Lets the server send a GiB.
WIDE_WINDOWS = frame(SETTINGS, 0, 0, b"\0\x04" + (2**30).to_bytes(4)) + frame(
    WINDOW_UPDATE, 0, 0, (2**30).to_bytes(4)
)


def text(value: bytes) -> bytes:
    """Return a name or a value of a header."""
    size = len(value)
    if size < 127:
        return bytes([size]) + value
    parts = bytearray([127])
    size -= 127
    while size >= 128:
        parts.append(size % 128 + 128)
        size //= 128
    return bytes(parts) + bytes([size]) + value


def request(
    call: int,
    *more: tuple[bytes, bytes],
    path: bytes = b"/test.Test/echo",
    method: bytes = b"POST",
    content_type: bytes = b"application/grpc",
) -> bytes:
    """Return the headers of a call."""
    fields = (
        (b":method", method),
        (b":scheme", b"http"),
        (b":path", path),
        (b":authority", b"a"),
        (b"content-type", content_type),
        *more,
    )
    block = b"".join(b"\0" + text(name) + text(value) for name, value in fields)
    return frame(HEADERS, END_HEADERS, call, block)


def message(call: int, content: bytes, *, is_last: bool = False) -> bytes:
    """Return a message of a call."""
    data = b"\0" + struct.pack(">I", len(content)) + content
    return frame(DATA, END_STREAM if is_last else 0, call, data)


def frames(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Return kind, call and content of each complete frame."""
    while len(data) >= 9 and len(data) >= 9 + (size := int.from_bytes(data[:3])):
        yield data[3], int.from_bytes(data[5:9]), data[9 : 9 + size]
        data = data[9 + size :]


#: HPACK: adds the header that follows to the table of the connection.
KEEP = b"\x40"


def expanding_calls(
    path: str, count: int, field: tuple[bytes, bytes] = (b"a", b"x" * 3600), times: int = 4
) -> Iterator[bytes]:
    """Return calls with a few bytes each, whose headers have up to 15 KB.

    HPACK sends a header once, and then only its number in the table. Each call also has a header of
    its own.
    """
    pairs = (b":path", path.encode()), (b"content-type", b"application/grpc"), field
    # POST, http and the authority "a". The others get the numbers 62 to 64, the last one first.
    begin = b"\x83\x86\x01\x01a"
    block = b"".join(KEEP + text(name) + text(value) for name, value in pairs)
    for call in range(1, 2 * count, 2):
        own = b"\0" + text(b"b") + text(b"%d" % call)
        yield frame(HEADERS, END_HEADERS, call, begin + block + own)
        block = b"\xc0\xbf" + b"\xbe" * times

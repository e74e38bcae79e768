"""Reads the headers of a connection's first call, and refuses that call, without any C code.

So a daemon that runs as root can authenticate a client before nghttp2 and `http2/connection.c`
get its bytes (docs/adr/0257). The frames are those of RFC 9113. Pure.
"""

import base64
import logging
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple
from urllib.parse import quote

import hpack

from prism_contract.errors import PrismError
from prism_contract.limits import KIB
from prism_contract.rpc.status import DETAILS_KEY, to_status
from prism_daemon_base.grpc_server.http2.connection import ProtocolError

# Its debug messages contain the values of headers, and so secrets.
logging.getLogger("hpack").setLevel(logging.INFO)

#: The first bytes of each client.
PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
#: The headers must end within this many bytes of the connection. Clients need about 500.
BYTES_MAX: Final = 4 * KIB
#: A client usually sends up to five frames until then. More would only cost time.
_FRAMES_MAX: Final = 16
#: The header of a frame: length, type, flags, stream.
_FRAME: Final = struct.Struct("!3sBBI")
#: The type of a frame that begins headers.
_HEADERS: Final = 1
#: The type of a frame that ends a connection.
_GOAWAY: Final = 7
#: The type of a frame with more headers.
_CONTINUATION: Final = 9
#: The flag of a stream's last frame.
_END_STREAM: Final = 0x01
#: The flag of the last frame with headers.
_END_HEADERS: Final = 0x04
#: With this flag, the first byte is the length of the padding at the end.
_PADDED: Final = 0x08
#: With this flag, five bytes precede the headers.
_PRIORITY: Final = 0x20


class FirstCall(NamedTuple):
    """The stream of a call, and its headers, including `:path`."""

    stream_id: int
    headers: dict[str, str]


def read(data: bytes) -> FirstCall | None:
    """Return the first call, given all bytes of a client so far; None if more are needed.

    Raises:
        ProtocolError: The bytes are invalid, or the call comes too late.
    """
    if not PREFACE.startswith(data[: len(PREFACE)]):
        raise ProtocolError("the client does not use HTTP/2")
    block = b""
    for kind, flags, stream_id, payload in _frames(data[len(PREFACE) : BYTES_MAX]):
        if kind in (_HEADERS, _CONTINUATION):
            block += _fragment(payload, flags) if kind == _HEADERS else payload
            if flags & _END_HEADERS:
                return FirstCall(stream_id, _decode(block))
    if len(data) >= BYTES_MAX:
        raise ProtocolError(f"the first {BYTES_MAX} bytes contain no complete headers")
    return None


def _frames(data: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    end = 0
    for _ in range(_FRAMES_MAX):
        start = end + _FRAME.size
        if start > len(data):
            return
        length, kind, flags, stream_id = _FRAME.unpack_from(data, end)
        end = start + int.from_bytes(length)
        if end > len(data):
            return
        yield kind, flags, stream_id, data[start:end]
    raise ProtocolError(f"the first {_FRAMES_MAX} frames contain no complete headers")


def _fragment(payload: bytes, flags: int) -> bytes:
    if flags & _PADDED and payload:
        payload = payload[1 : max(0, len(payload) - payload[0])]
    return payload[5:] if flags & _PRIORITY else payload


def _decode(block: bytes) -> dict[str, str]:
    try:
        pairs = hpack.Decoder().decode(block, raw=True)
    except (hpack.HPACKError, ValueError):
        raise ProtocolError("the headers of the first call are invalid") from None
    return {name.decode("latin-1"): value.decode("latin-1") for name, value in pairs}


def refusal(call: FirstCall, error: PrismError) -> bytes:
    """Return the frames that end a call with an error, and send later calls to a new connection."""
    status = to_status(error)
    trailers = [
        (":status", "200"),
        ("content-type", "application/grpc"),
        ("grpc-status", str(status.code)),
        ("grpc-message", quote(status.message)),
        (DETAILS_KEY, base64.b64encode(status.SerializeToString()).decode()),
    ]
    block = hpack.Encoder().encode(trailers, huffman=False)
    # This comes first, so that the client has seen it before its next call.
    goaway = frame(_GOAWAY, 0, 0, struct.pack("!II", call.stream_id, 0))
    return goaway + frame(_HEADERS, _END_STREAM | _END_HEADERS, call.stream_id, block)


def frame(kind: int, flags: int, stream_id: int, payload: bytes) -> bytes:
    """Return an encoded frame."""
    return _FRAME.pack(len(payload).to_bytes(3), kind, flags, stream_id) + payload

"""Converts between HTTP/2 headers and gRPC metadata.

Source: "gRPC over HTTP2", https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md
"""

import binascii
import functools
import re
from collections.abc import Iterable
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

import grpc

from prism_contract.errors import InvalidArgumentError
from prism_contract.numerals import is_integer, parse_integer
from prism_contract.rpc.status import code_from_number

#: Trailers of a successful call.
OK: Final = b"grpc-status\x000\x00"
#: Headers that describe the transport, and are not metadata.
_TRANSPORT: Final = frozenset(
    ("te", "content-type", "grpc-encoding", "grpc-accept-encoding", "accept-encoding")
)
#: Matches a content type such as "application/grpc+proto", but not "application/grpc-web", which is
#: another protocol.
_GRPC: Final = re.compile(r"application/grpc($|[+;])", re.IGNORECASE)
#: All printable ASCII characters except the percent sign. They need no percent-encoding.
_MESSAGE_SAFE: Final = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")
_BINARY: Final = "-bin"

Metadata = tuple[tuple[str, str | bytes], ...]


class Request(NamedTuple):
    """The parsed headers of a call. It has the attributes of `grpc.HandlerCallDetails`.

    Attributes:
        method: Path of the method, /package.Service/Method.
        invocation_metadata: Metadata of the call.
        encoding: The format of the call's compressed messages: "gzip", "deflate" or "identity".
        is_grpc: Whether it is a gRPC call at all.
        is_head: Whether this is a HEAD request, whose response must have no body.
    """

    method: str
    invocation_metadata: Metadata
    encoding: str
    is_grpc: bool
    is_head: bool = False


class Status(NamedTuple):
    """The final status of a call, parsed from its trailers."""

    code: grpc.StatusCode
    message: str
    metadata: Metadata


def parse(headers: bytes) -> Request:
    """Parse request headers, given as names and values that each end with a zero byte."""
    pairs = _split(headers)
    transport = {name: value for name, value in pairs if name in _TRANSPORT or name[:1] == ":"}
    http_method = transport.get(":method")
    is_grpc = http_method == "POST" and bool(_GRPC.match(transport.get("content-type", "")))
    metadata = tuple(
        (name, _decode(value) if name.endswith(_BINARY) else value)
        for name, value in pairs
        if name not in transport
    )
    encoding = transport.get("grpc-encoding", "identity")
    return Request(transport.get(":path", ""), metadata, encoding, is_grpc, http_method == "HEAD")


def parse_status(headers: bytes) -> Status | None:
    """Return the status in the headers of a response; None if the response continues."""
    pairs = _split(headers)
    values = dict(pairs)
    number = values.get("grpc-status")
    if number is None:
        if values.get(":status", "200") == "200":
            return None
        text = f"the server responded with HTTP status {values[':status']}"
        return Status(grpc.StatusCode.UNAVAILABLE, text, ())
    metadata = tuple((name, _decode(value)) for name, value in pairs if name.endswith(_BINARY))
    code = (
        code_from_number(parse_integer(number)) if is_integer(number) else grpc.StatusCode.UNKNOWN
    )
    return Status(code, unquote(values.get("grpc-message", "")), metadata)


def _split(headers: bytes) -> list[tuple[str, str]]:
    parts = headers.decode("latin-1").split("\0")
    return list(zip(parts[::2], parts[1::2], strict=False))


def _decode(text: str) -> bytes:
    """Decode a binary value. Clients may leave out the padding."""
    try:
        return binascii.a2b_base64(text + "=" * (-len(text) % 4))
    except ValueError:  # also if there are characters besides ASCII
        return b""


def encode(metadata: Iterable[tuple[str, str | bytes]]) -> bytes:
    """Return metadata as headers.

    Raises:
        InvalidArgumentError: A value contains a zero byte or the end of a line.
    """
    parts = []
    for name, value in metadata:
        if name.endswith(_BINARY):
            data = value.encode() if isinstance(value, str) else value
            text = binascii.b2a_base64(data, newline=False).rstrip(b"=")
        else:
            text = value.encode("latin-1", "replace") if isinstance(value, str) else value
        if any(each in text for each in b"\0\r\n"):
            raise InvalidArgumentError(f"metadata {name}: the value contains a control character")
        parts.append(b"%s\0%s\0" % (name.lower().encode(), text))
    return b"".join(parts)


@functools.lru_cache(maxsize=1)  # in an overload, many calls in a row get the same refusal
def status(code: grpc.StatusCode, message: str) -> bytes:
    """Return the trailers for a status."""
    number = str(code.value[0])
    if not message:
        return f"grpc-status\0{number}\0".encode()
    # HTTP/2 forbids spaces at both ends of a value, and nghttp2 would reset the stream.
    text = quote(message.strip(" "), safe=_MESSAGE_SAFE, errors="replace")
    return f"grpc-status\0{number}\0grpc-message\0{text}\0".encode()

"""Finds the host name (TLS SNI or Host header) by peeking at the first bytes of a connection.

The name only chooses what the proxy does with the connection. TLS and HTTP are then read by their
libraries, and a request for another host is refused.
"""

import asyncio
import re
import socket
from typing import Final

from prism_daemon_base.sockets import wait_until_ready

#: The size of a TLS record with its header. An HTTP request must name its host within as many
#: bytes.
_BYTES_MAX: Final = 5 + 16 * 1024
_HANDSHAKE: Final = b"\x16"
#: The type of the TLS extension SNI (RFC 6066).
_SERVER_NAME: Final = 0
#: The type of the TLS extension ALPN (RFC 7301).
_PROTOCOLS: Final = 16
_NAME: Final = re.compile(rb"[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*")
#: The longest DNS name as text (RFC 1035, 2.3.4). A longer text counts as no name.
_NAME_BYTES_MAX: Final = 253
_LINE_START: Final = re.compile(rb"[A-Z]{0,20}|[A-Z]{1,20} (/[ -~\x80-\xff]*\r?)?")
_LINE: Final = re.compile(rb"[A-Z]{1,20} /[^ ]* HTTP/1\.[01]\r?")
#: The possessive "*+" prevents backtracking. Otherwise a line full of spaces would take seconds.
_HOST: Final = re.compile(rb"\nhost:[ \t]*+([^ \t\r\n:]*)(:80)?[ \t]*\r?\n")


def host_in_tls(data: bytes) -> str | None:
    """Return the host for which a ClientHello asks, if it allows HTTP/1.1.

    Returns:
        None if more data is needed; an empty string if the data is not such a ClientHello.
    """
    if not data.startswith(_HANDSHAKE):
        return ""
    end = 5 + int.from_bytes(data[3:5])
    if len(data) < max(5, end):
        return None
    # Skip the record header, the message header, the version and the random number.
    rest = data[5 + 4 + 2 + 32 : end]
    for length_bytes in (1, 2, 1):  # the session, the ciphers, the compression
        _, rest = _take(rest, length_bytes)
    rest = _take(rest, 2)[0]
    name = b""
    while rest:
        kind = int.from_bytes(rest[:2])
        (content, rest) = _take(rest[2:], 2)
        if kind == _SERVER_NAME:
            name = _take(content[3:], 2)[0]
        elif kind == _PROTOCOLS and b"\x08http/1." not in content:
            return ""
    return _name(name)


def host_in_http(data: bytes) -> str | None:
    """Return the Host header of an HTTP/1 request.

    None and "" mean the same as in `host_in_tls`.
    """
    line, has_ended, _ = data.partition(b"\n")
    if not (_LINE if has_ended else _LINE_START).fullmatch(line):
        return ""
    head, has_ended, _ = data.replace(b"\r\n", b"\n").partition(b"\n\n")
    if match := _HOST.search(head.lower() + has_ended):
        return _name(match[1])
    return "" if has_ended else None


def _take(data: bytes, length_bytes: int) -> tuple[bytes, bytes]:
    """Split off a length-prefixed field. Return the field and the data after it."""
    end = length_bytes + int.from_bytes(data[:length_bytes])
    return data[length_bytes:end], data[end:]


def _name(text: bytes) -> str:
    text = text.lower()
    is_name = len(text) <= _NAME_BYTES_MAX and _NAME.fullmatch(text)
    return text.decode() if is_name and not text.rpartition(b".")[2].isdigit() else ""


async def peek_host(program: socket.socket, *, is_tls: bool) -> str:
    """Return the host that a program wants; empty if it names none, or speaks another protocol."""
    loop = asyncio.get_running_loop()
    seen = 0
    while True:
        await wait_until_ready(program, loop.add_reader, loop.remove_reader)
        data = program.recv(_BYTES_MAX, socket.MSG_PEEK)
        host = (host_in_tls if is_tls else host_in_http)(data)
        if host is not None or len(data) in (seen, _BYTES_MAX):
            program.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
            return host or ""
        seen = len(data)
        # Wait until more data has arrived, or the program has closed the connection.
        program.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, seen + 1)

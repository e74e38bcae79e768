"""Secrets in the WebSocket messages of a host."""

import itertools
import struct

import pytest

from prism_agent.network.proxy.redaction import Redaction
from prism_agent.network.proxy.websocket import FrameError, FrameRedaction

SECRET = b"sk-sk-1234"
STARS = b"*" * len(SECRET)
TEXT = 0x01
BINARY = 0x02
PING = 0x09
FINAL = 0x80


def frame(first: int, payload: bytes) -> bytes:
    size = len(payload)
    if size < 126:
        return struct.pack("!BB", first, size) + payload
    if size < 65536:
        return struct.pack("!BBH", first, 126, size) + payload
    return struct.pack("!BBQ", first, 127, size) + payload


def messages(stream: bytes, read_bytes: int) -> list[tuple[int, bytes]]:
    """Return the type and the content of each message that a program gets from a stream."""
    redaction = FrameRedaction(Redaction([SECRET]))
    reads = (stream[start : start + read_bytes] for start in range(0, len(stream), read_bytes))
    found = []
    opcode = 0
    content = b""
    for each in itertools.chain.from_iterable(map(redaction.feed, reads)):
        payload = each[{126: 4, 127: 10}.get(each[1], 2) :]
        assert each == frame(each[0], payload)
        if each[0] == FINAL | PING:
            found.append((PING, payload))
            continue
        assert bool(each[0] & ~FINAL) != bool(opcode), "only the first fragment has a type"
        opcode |= each[0] & ~FINAL
        content += payload
        if each[0] & FINAL:
            found.append((opcode, content))
            opcode = 0
            content = b""
    return found


@pytest.mark.parametrize("read_bytes", [1, 1000])
def test_a_secret_is_hidden_however_its_message_is_divided(read_bytes: int) -> None:
    text = b"sk-" + SECRET + b" and " + SECRET[:-1]
    for first, second in itertools.combinations_with_replacement(range(len(text) + 1), 2):
        stream = (
            frame(TEXT, text[:first])
            + frame(FINAL | PING, SECRET)
            + frame(0, text[first:second])
            + frame(FINAL, text[second:])
            + frame(FINAL | BINARY, b"next")
        )
        expected = [(PING, STARS), (TEXT, text.replace(SECRET, STARS)), (BINARY, b"next")]
        assert messages(stream, read_bytes) == expected


@pytest.mark.parametrize("size", [115, 116, 65525, 65526, 65531, 200_000])
def test_a_long_message_arrives_whole(size: int) -> None:
    stream = frame(FINAL | BINARY, bytes(size) + SECRET)
    assert messages(stream * 2, 4099) == [(BINARY, bytes(size) + STARS)] * 2


@pytest.mark.parametrize("header", [b"\xc1\x01", b"\x81\x81", b"\x09\x01", b"\x89\x7e"])
def test_a_frame_that_cannot_be_searched_ends_the_connection(header: bytes) -> None:
    with pytest.raises(FrameError):
        messages(header + bytes(300), 1000)

"""Hides secrets in the WebSocket messages of a host, however it divides them into frames (no I/O).

The end of each frame is held back until its message is complete. So the program can get other
fragments than the host has sent, which RFC 6455 allows in section 5.4.
"""

from collections.abc import Iterator
from typing import Final

from prism_agent.network.proxy.redaction import Redaction

#: In the first byte of a frame: this is the last fragment of its message.
_FINAL: Final = 0x80
#: In the first byte: the bits of extensions, such as compression.
_RESERVED: Final = 0x70
#: In the first byte: the type of the frame. 0 continues a message.
_OPCODE: Final = 0x0F
#: In the first byte: a ping, pong or close. These can come between the fragments of a message.
_CONTROL: Final = 0x08
#: In the second byte: the payload is masked. Only clients may do that.
_MASKED: Final = 0x80
#: The largest length that the second byte holds itself, and the limit of a control frame.
_SHORT_BYTES_MAX: Final = 125
#: The other values of the second byte, with the size of the length that follows them.
_LENGTH_BYTES: Final = {126: 2, 127: 8}
#: A longer frame is passed on in fragments of this size, which limits the memory of a connection.
_FRAGMENT_BYTES_MAX: Final = 64 * 1024


class FrameError(Exception):
    """The host has sent a frame in which the proxy could not find secrets."""


class FrameRedaction:
    """Redacts the frames that one connection receives from a host."""

    def __init__(self, redaction: Redaction) -> None:
        self._redaction = redaction
        self._received = bytearray()
        #: The first byte of the current frame; None between two frames.
        self._first: int | None = None
        #: How much of its payload is not passed on yet.
        self._left_bytes = 0

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Add the next part of the stream, and yield the frames that are safe to forward.

        Raises:
            FrameError: A frame is masked, uses an extension, or is an invalid control frame.
        """
        self._received += data
        while (first := self._read_header()) is not None:
            size = min(self._left_bytes, _FRAGMENT_BYTES_MAX)
            if len(self._received) < size:
                return
            payload = bytes(self._received[:size])
            del self._received[:size]
            self._left_bytes -= size
            if self._left_bytes:
                self._first = first & ~_OPCODE
                first &= ~_FINAL
            else:
                self._first = None
            yield _frame(first, self._hide(first, payload))

    def _hide(self, first: int, payload: bytes) -> bytes:
        if first & _CONTROL:
            return self._redaction.hide(payload)
        safe = self._redaction.feed(payload)
        return safe + self._redaction.flush() if first & _FINAL else safe

    def _read_header(self) -> int | None:
        """Return the first byte of the current frame; None if its header is not complete."""
        received = self._received
        if self._first is not None or len(received) < 2:
            return self._first
        first, length = received[:2]
        if first & _RESERVED or length & _MASKED:
            raise FrameError("the frame is masked, or uses an extension")
        if first & _CONTROL and (length > _SHORT_BYTES_MAX or not first & _FINAL):
            raise FrameError("the control frame is too long, or is a fragment")
        end = 2 + _LENGTH_BYTES.get(length, 0)
        if len(received) < end:
            return None
        self._first = first
        self._left_bytes = length if length <= _SHORT_BYTES_MAX else int.from_bytes(received[2:end])
        del received[:end]
        return first


def _frame(first: int, payload: bytes) -> bytes:
    """Return a frame with the shortest form of its length, as the protocol requires."""
    size = len(payload)
    if size <= _SHORT_BYTES_MAX:
        return bytes((first, size)) + payload
    code = next(code for code, count in _LENGTH_BYTES.items() if size < 256**count)
    return bytes((first, code)) + size.to_bytes(_LENGTH_BYTES[code]) + payload

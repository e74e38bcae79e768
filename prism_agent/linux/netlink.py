"""Sends requests to the kernel over netlink. The constants are from <linux/netlink.h>."""

import os
import socket
import struct
from typing import Final

#: Length, type, flags, sequence number and sender of a message.
_HEADER: Final = struct.Struct("=IHHII")
#: NLM_F_REQUEST with NLM_F_ACK: the kernel also replies after a success.
_REQUEST_ACK: Final = 0x0005
#: A reply repeats the request, and all requests are shorter.
_REPLY_BYTES_MAX: Final = 4096


def attribute(kind: int, value: bytes) -> bytes:
    """Return an attribute of a request. Its value may consist of other attributes."""
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def request(channel: socket.socket, kind: int, body: bytes, flags: int = 0) -> None:
    """Send a request that changes something. The socket must have no other messages to read.

    Raises:
        OSError: The kernel refused the request.
    """
    channel.send(_HEADER.pack(_HEADER.size + len(body), kind, _REQUEST_ACK | flags, 0, 0) + body)
    # The kernel has replied when `send` returns.
    (code,) = struct.unpack_from("=i", channel.recv(_REPLY_BYTES_MAX), _HEADER.size)
    if code:
        raise OSError(-code, os.strerror(-code))

"""Opens the socket on which the firewall of a sandbox reports refused packets (nfnetlink_log)."""

import errno
import os
import socket
import struct
from typing import Final

from prism_agent.network.policy import LOG_GROUP

_NETLINK_NETFILTER: Final = 12
_SOL_NETLINK = 270
_NETLINK_NO_ENOBUFS = 5
#: Length, type, flags, sequence number and sender of a netlink message.
_HEADER: Final = struct.Struct("=IHHII")
_CONFIGURE = 0x0401
_NLM_F_REQUEST_ACK = 0x0005
_COMMAND = 1
_MODE = 2
_QUEUE_LENGTH = 5
_BIND = 1
_COPY_PACKET = 2
#: Enough for the longest IPv4 header and a TCP header.
_COPIED_BYTES: Final = 80


def listen() -> int:
    """Return a socket that gets a message for each packet that the firewall logs. Does not block.

    Must run in a thread that has entered the sandbox's network namespace.

    Raises:
        OSError: The kernel cannot report packets.
    """
    body = (
        struct.pack(">BBH", socket.AF_UNSPEC, 0, LOG_GROUP)
        + _attribute(_COMMAND, bytes([_BIND]))
        + _attribute(_MODE, struct.pack(">IBx", _COPIED_BYTES, _COPY_PACKET))
        + _attribute(_QUEUE_LENGTH, struct.pack(">I", 1))
    )
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
    with socket.socket(socket.AF_NETLINK, kind, _NETLINK_NETFILTER) as reports:
        reports.setsockopt(_SOL_NETLINK, _NETLINK_NO_ENOBUFS, 1)
        header = _HEADER.pack(_HEADER.size + len(body), _CONFIGURE, _NLM_F_REQUEST_ACK, 0, 0)
        reports.send(header + body)
        # The kernel has replied when `send` returns. No packet log can arrive before the reply,
        # because the network interface does not exist yet.
        (code,) = struct.unpack_from("=i", reports.recv(4096), _HEADER.size)
        if code:
            hint = ": run 'modprobe nfnetlink_log'" if -code == errno.EINVAL else ""
            raise OSError(-code, f"cannot log refused packets ({os.strerror(-code)}){hint}")
        return reports.detach()


def _attribute(kind: int, value: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)

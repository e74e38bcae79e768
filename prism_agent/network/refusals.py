"""Opens the socket on which the firewall of a sandbox reports refused packets (nfnetlink_log)."""

import errno
import os
import socket
import struct
from typing import Final

from prism_agent.network.policy import LOG_GROUP

#: From <linux/netlink.h> and <sys/socket.h>.
_NETLINK_NETFILTER: Final = 12
_SOL_NETLINK: Final = 270
_NETLINK_NO_ENOBUFS: Final = 5
#: Length, type, flags, sequence number and sender of a netlink message.
_HEADER: Final = struct.Struct("=IHHII")
#: The message type NFULNL_MSG_CONFIG of NFNL_SUBSYS_ULOG (<linux/netfilter/nfnetlink_log.h>).
_CONFIGURE: Final = 0x0401
#: NLM_F_REQUEST with NLM_F_ACK: the kernel also replies after a success.
_NLM_F_REQUEST_ACK: Final = 0x0005
#: The attribute NFULA_CFG_CMD.
_COMMAND: Final = 1
#: The attribute NFULA_CFG_MODE: how much of a packet is reported.
_MODE: Final = 2
#: The attribute NFULA_CFG_QTHRESH: how many packets the kernel collects before it reports them.
_QUEUE_LENGTH: Final = 5
#: NFULNL_CFG_CMD_BIND subscribes the socket to a log group.
_BIND: Final = 1
#: NFULNL_COPY_PACKET reports the bytes of a packet, besides its metadata.
_COPY_PACKET: Final = 2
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

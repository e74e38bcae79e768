"""Opens the socket on which the firewall of a sandbox reports refused packets (nfnetlink_log)."""

import errno
import socket
import struct
from typing import Final

from prism_agent.linux.netlink import attribute, request
from prism_agent.network.policy import LOG_GROUP

#: From <linux/netlink.h> and <sys/socket.h>.
_NETLINK_NETFILTER: Final = 12
_SOL_NETLINK: Final = 270
_NETLINK_NO_ENOBUFS: Final = 5
#: The message type NFULNL_MSG_CONFIG of NFNL_SUBSYS_ULOG (<linux/netfilter/nfnetlink_log.h>).
_CONFIGURE: Final = 0x0401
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
        + attribute(_COMMAND, bytes([_BIND]))
        + attribute(_MODE, struct.pack(">IBx", _COPIED_BYTES, _COPY_PACKET))
        + attribute(_QUEUE_LENGTH, struct.pack(">I", 1))
    )
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
    with socket.socket(socket.AF_NETLINK, kind, _NETLINK_NETFILTER) as reports:
        reports.setsockopt(_SOL_NETLINK, _NETLINK_NO_ENOBUFS, 1)
        # No packet log can arrive before the reply, because the device does not exist yet.
        try:
            request(reports, _CONFIGURE, body)
        except OSError as error:
            hint = ": run 'modprobe nfnetlink_log'" if error.errno == errno.EINVAL else ""
            text = f"cannot log refused packets ({error.strerror}){hint}"
            raise OSError(error.errno, text) from None
        return reports.detach()

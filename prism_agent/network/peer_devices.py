"""Creates the devices that connect two sandboxes (veth). Blocking.

A full network has 8,128 pairs. A process of `ip` for each would take minutes, so this module
sends the requests itself. All functions act on the network namespace of their thread.
"""

import errno
import socket
import struct
from collections.abc import Iterable
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

from prism_agent.linux.netlink import attribute, request
from prism_agent.network.policy import PEER, PEER_ADDRESSES

#: From <linux/rtnetlink.h>.
_RTM_NEWLINK: Final = 16
_RTM_DELLINK: Final = 17
_RTM_SETLINK: Final = 19
_RTM_NEWADDR: Final = 20
#: `ifinfomsg`: the flags of a device, and which of them change. An attribute names the device.
_LINK: Final = struct.Struct("=8xII")
#: `ifaddrmsg`: the family, the length of the prefix, and the index of the device.
_ADDRESS: Final = struct.Struct("=BB2xI")
#: NLM_F_CREATE with NLM_F_EXCL.
_CREATE: Final = 0x0600
#: From <linux/if.h>, <linux/if_link.h>, <linux/veth.h> and <linux/if_addr.h>.
_IFF_UP: Final = 1
_IFLA_IFNAME: Final = 3
_IFLA_LINKINFO: Final = 18
_IFLA_AF_SPEC: Final = 26
_IFLA_NET_NS_FD: Final = 28
_IFLA_NUM_TX_QUEUES: Final = 31
_IFLA_NUM_RX_QUEUES: Final = 32
_IFLA_INFO_KIND: Final = 1
_IFLA_INFO_DATA: Final = 2
_IFLA_INET6_ADDR_GEN_MODE: Final = 8
_IN6_ADDR_GEN_MODE_NONE: Final = 1
_VETH_INFO_PEER: Final = 1
_IFA_ADDRESS: Final = 1
_IFA_LOCAL: Final = 2
#: Otherwise the kernel creates queues for each CPU, and then waits while it disables all but one.
_ONE_QUEUE: Final = b"".join(
    attribute(kind, struct.pack("=I", 1)) for kind in (_IFLA_NUM_TX_QUEUES, _IFLA_NUM_RX_QUEUES)
)
_NO_IPV6_ADDRESS: Final = attribute(
    _IFLA_AF_SPEC,
    attribute(
        socket.AF_INET6, attribute(_IFLA_INET6_ADDR_GEN_MODE, bytes([_IN6_ADDR_GEN_MODE_NONE]))
    ),
)


def connect(own: IPv4Address, peer: IPv4Address, peer_namespace: int) -> None:
    """Create a pair of devices between this thread's namespace and another, and enable the first.

    Args:
        own: Address of the sandbox whose namespace the thread has entered.
        peer: Address of the other sandbox.
        peer_namespace: File descriptor of its namespace.

    Raises:
        OSError: The kernel refused a request.
    """
    near = _link(_device(peer))
    far = _link(_device(own)) + attribute(_IFLA_NET_NS_FD, struct.pack("=I", peer_namespace))
    data = attribute(_IFLA_INFO_DATA, attribute(_VETH_INFO_PEER, far + _ONE_QUEUE))
    veth = attribute(_IFLA_LINKINFO, attribute(_IFLA_INFO_KIND, b"veth\0") + data)
    with _open() as channel:
        # A device may be left from an ended sandbox: the kernel removes such devices with a delay.
        try:
            request(channel, _RTM_DELLINK, near)
        except OSError as error:
            if error.errno != errno.ENODEV:
                raise
        try:
            request(channel, _RTM_NEWLINK, near + _ONE_QUEUE + veth, _CREATE)
        except OSError as error:
            raise OSError(error.errno, f"cannot create a veth device: {error.strerror}") from None
        _enable(channel, own, peer)


def enable_all(own: IPv4Address, peers: Iterable[IPv4Address]) -> None:
    """Enable the other ends of the pairs that `connect` has created for a new sandbox.

    Raises:
        OSError: The kernel refused a request.
    """
    with _open() as channel:
        # With the address on loopback too, a sandbox without peers can reach its own name.
        _add_address(channel, "lo", own, own)
        for peer in peers:
            _enable(channel, own, peer)


def _open() -> socket.socket:
    return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)


def _device(peer: IPv4Address) -> str:
    """Return the name of the device that leads to a sandbox."""
    return f"{PEER}{int(peer) - int(PEER_ADDRESSES.network_address)}"


def _link(device: str, flags: int = 0) -> bytes:
    """Return the start of a request that names a device, and sets some of its flags."""
    return _LINK.pack(flags, flags) + attribute(_IFLA_IFNAME, device.encode() + b"\0")


def _enable(channel: socket.socket, own: IPv4Address, peer: IPv4Address) -> None:
    """Enable the device that leads to a sandbox, without an IPv6 address."""
    device = _device(peer)
    if Path("/proc/sys/net/ipv6").exists():  # a kernel without IPv6 refuses the request
        request(channel, _RTM_SETLINK, _link(device) + _NO_IPV6_ADDRESS)
    _add_address(channel, device, own, peer)
    request(channel, _RTM_SETLINK, _link(device, _IFF_UP))


def _add_address(channel: socket.socket, device: str, own: IPv4Address, peer: IPv4Address) -> None:
    header = _ADDRESS.pack(socket.AF_INET, own.max_prefixlen, socket.if_nametoindex(device))
    addresses = attribute(_IFA_LOCAL, own.packed) + attribute(_IFA_ADDRESS, peer.packed)
    request(channel, _RTM_NEWADDR, header + addresses, _CREATE)

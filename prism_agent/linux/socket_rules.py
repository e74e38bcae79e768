"""The sockets and socket options that programs in a sandbox may use, and the filter for them.

Linux loads the module of a protocol, such as SCTP or kernel TLS, when any user asks for it. All
that is not listed here fails with the error of a kernel that lacks it, which programs expect. The
numbers are the same on x86-64 and ARM64.

A filter cannot read memory. So it checks neither the values of options, nor the control messages of
`sendmsg`, nor netlink requests.
"""

import errno
import socket
from collections.abc import Sequence
from typing import Final

from prism_agent.linux import bpf
from prism_daemon_base.seccomp import number_of

#: Not listed: eBPF programs, SO_ZEROCOPY, SO_TXTIME, and reserved or device memory.
_SOCKET_OPTIONS: Final = (
    *range(1, 22),  # SO_DEBUG to SO_SNDTIMEO: addresses, buffers, credentials, timeouts
    *range(25, 41),  # SO_BINDTODEVICE to SO_RXQ_OVFL: classic filters, timestamps, the peer
    42,  # SO_PEEK_OFF
    *range(44, 50),  # SO_LOCK_FILTER to SO_INCOMING_CPU
    51,  # SO_ATTACH_REUSEPORT_CBPF
    *range(55, 58),  # SO_MEMINFO, SO_INCOMING_NAPI_ID, SO_COOKIE
    59,  # SO_PEERGROUPS
    *range(62, 69),  # SO_BINDTOIFINDEX, 64-bit times, SO_DETACH_REUSEPORT_BPF
    71,  # SO_NETNS_COOKIE
    *(76, 77, 83),  # SO_PASSPIDFD, SO_PEERPIDFD, SO_PASSRIGHTS
)
#: Not listed: IP_OPTIONS, IPsec, iptables, IPVS, multicast routing, and whole source filters.
_IP_OPTIONS: Final = (
    *(1, 2),  # IP_TOS, IP_TTL
    *range(6, 9),  # IP_RECVOPTS, IP_RETOPTS, IP_PKTINFO
    *range(10, 16),  # IP_MTU_DISCOVER to IP_FREEBIND
    *range(19, 22),  # IP_TRANSPARENT, IP_RECVORIGDSTADDR, IP_MINTTL
    *range(24, 27),  # IP_BIND_ADDRESS_NO_PORT, IP_RECVFRAGSIZE, IP_RECVERR_RFC4884
    *range(32, 41),  # IP_MULTICAST_IF to IP_DROP_SOURCE_MEMBERSHIP
    *range(42, 48),  # MCAST_JOIN_GROUP to MCAST_LEAVE_SOURCE_GROUP
    *range(49, 52),  # IP_MULTICAST_ALL, IP_UNICAST_IF, IP_LOCAL_PORT_RANGE
    80,  # SO_ORIGINAL_DST
)
#: Not listed: the same as for IPv4, IPV6_ADDRFORM, extension headers, and the flow label manager.
_IPV6_OPTIONS: Final = (
    *(2, 8),  # IPV6_2292PKTINFO, IPV6_2292HOPLIMIT
    *(11, 33, 70),  # IPV6_FLOWINFO, IPV6_FLOWINFO_SEND, IPV6_AUTOFLOWLABEL
    *range(16, 22),  # IPV6_UNICAST_HOPS to IPV6_DROP_MEMBERSHIP
    *range(23, 27),  # IPV6_MTU_DISCOVER, IPV6_MTU, IPV6_RECVERR, IPV6_V6ONLY
    *(29, 31),  # IPV6_MULTICAST_ALL, IPV6_RECVERR_RFC4884
    *range(42, 48),  # MCAST_JOIN_GROUP to MCAST_LEAVE_SOURCE_GROUP
    *range(49, 52),  # IPV6_RECVPKTINFO, IPV6_PKTINFO, IPV6_RECVHOPLIMIT
    *range(60, 63),  # IPV6_RECVPATHMTU, IPV6_PATHMTU, IPV6_DONTFRAG
    *(66, 67),  # IPV6_RECVTCLASS, IPV6_TCLASS
    *range(72, 79),  # IPV6_ADDR_PREFERENCES to IPV6_FREEBIND
    80,  # IP6T_SO_ORIGINAL_DST
)
#: Not listed: TCP_ULP, signatures (MD5 and AO), repair mode, and TCP_ZEROCOPY_RECEIVE.
_TCP_OPTIONS: Final = (
    *range(1, 14),  # TCP_NODELAY to TCP_CONGESTION, which loads modules only for the node's root
    *range(16, 19),  # TCP_THIN_LINEAR_TIMEOUTS, TCP_THIN_DUPACK, TCP_USER_TIMEOUT
    *(23, 30, 34),  # TCP_FASTOPEN, TCP_FASTOPEN_CONNECT, TCP_FASTOPEN_NO_COOKIE
    *range(25, 29),  # TCP_NOTSENT_LOWAT, TCP_CC_INFO, TCP_SAVE_SYN, TCP_SAVED_SYN
    36,  # TCP_INQ
)
#: The level of netlink's options, for which Python has no name.
_SOL_NETLINK: Final = 270
#: The options that programs may set and read, by their level.
_OPTIONS: Final[dict[int, tuple[int, ...]]] = {
    socket.SOL_SOCKET: _SOCKET_OPTIONS,
    socket.IPPROTO_TCP: _TCP_OPTIONS,
    socket.IPPROTO_IP: _IP_OPTIONS,
    socket.IPPROTO_IPV6: _IPV6_OPTIONS,
    socket.IPPROTO_UDP: (1, 103, 104),  # UDP_CORK, UDP_SEGMENT, UDP_GRO; not UDP_ENCAP
    socket.IPPROTO_UDPLITE: (10, 11),  # the coverage of checksums
    _SOL_NETLINK: (*range(1, 6), *range(9, 13)),  # groups, and the format of replies
}
#: The other bits of a socket's type are flags, such as SOCK_CLOEXEC.
_TYPE_MASK: Final = 0xF


def build_rules() -> bytes:
    """Return the start of a BPF program. Other system calls go on to the code that follows it.

    Raises:
        SeccompError: libseccomp is missing.
    """
    families: dict[int, bytes] = {
        socket.AF_UNIX: bpf.ALLOW,
        socket.AF_INET: _check_ip_socket(socket.IPPROTO_ICMP),
        socket.AF_INET6: _check_ip_socket(socket.IPPROTO_ICMPV6),
        # The C library lists network interfaces with it.
        socket.AF_NETLINK: _allow_protocols(socket.NETLINK_ROUTE),
    }
    levels = {level: _allow_options(options) for level, options in _OPTIONS.items()}
    check_socket = bpf.load_argument(0) + bpf.switch(families, errno.EAFNOSUPPORT)
    check_option = bpf.load_argument(1) + bpf.switch(levels, errno.ENOPROTOOPT)
    return (
        bpf.LOAD_CALL
        # `socketpair` creates both sockets before it finds that their protocol has no pairs.
        + bpf.if_among((number_of("socket"), number_of("socketpair")), check_socket)
        + bpf.if_among((number_of("setsockopt"), number_of("getsockopt")), check_option)
    )


def _check_ip_socket(ping_protocol: int) -> bytes:
    """Check the type too: protocol 0 means the type's default, which can be SCTP or DCCP."""
    types: dict[int, bytes] = {
        socket.SOCK_STREAM: _allow_protocols(0, socket.IPPROTO_TCP),
        # UDP-Lite is a part of the code for UDP, and CPython's tests expect it.
        socket.SOCK_DGRAM: _allow_protocols(
            0, socket.IPPROTO_UDP, socket.IPPROTO_UDPLITE, ping_protocol
        ),
        # The kernel would answer the same. Programs such as `ping` then try SOCK_DGRAM.
        socket.SOCK_RAW: bpf.refuse(errno.EPERM),
    }
    load_type = bpf.load_argument(1) + bpf.keep_bits(_TYPE_MASK)
    return load_type + bpf.switch(types, errno.ESOCKTNOSUPPORT)


def _allow_protocols(*protocols: int) -> bytes:
    allow = bpf.if_among(protocols, bpf.ALLOW)
    return bpf.load_argument(2) + allow + bpf.refuse(errno.EPROTONOSUPPORT)


def _allow_options(options: Sequence[int]) -> bytes:
    return bpf.load_argument(2) + bpf.if_among(options, bpf.ALLOW) + bpf.refuse(errno.ENOPROTOOPT)

"""Finds the local user who has opened a TCP connection over the loopback interface.

The kernel knows the user who created a socket, and nobody else can change that. So without TLS,
daemons on one machine can recognise each other.
"""

import os
import socket
import struct
from typing import Final, cast

import grpc.aio

from prism_contract.addresses import Address, parse_address
from prism_contract.errors import InvalidArgumentError
from prism_contract.numerals import is_integer
from prism_daemon_base.grpc_server.call import ServerCall

#: From linux/netlink.h, linux/sock_diag.h and linux/inet_diag.h.
_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
_HEADER: Final = struct.Struct("=IHHII")
#: Family, protocol, extensions, padding, states.
_REQUEST: Final = struct.Struct("=BBBBI")
#: Source port, destination port, source, destination, interface, cookie.
_SOCKET_ID: Final = struct.Struct("!HH16s16s12s")
#: The end of a socket id: interface 0, and INET_DIAG_NOCOOKIE of <linux/inet_diag.h>.
_ANY_INTERFACE_AND_COOKIE: Final = bytes(4) + b"\xff" * 8
#: `idiag_states` with the bit of each TCP state set.
_ALL_STATES: Final = 0xFFFFFFFF
#: Offset of the user id in a response: header, four bytes, socket id, three numbers.
_USER_OFFSET: Final = _HEADER.size + 4 + _SOCKET_ID.size + 12
#: The buffer for the kernel's response, of which only the beginning is needed.
_RESPONSE_BYTES_MAX: Final = 4096


def peer_address(peer: str) -> Address | None:
    """Return the address in `ServicerContext.peer()`; None if it is not a TCP address."""
    kind, _, text = peer.partition(":")
    if kind not in ("ipv4", "ipv6"):
        return None
    try:
        return parse_address(text.replace("%5B", "[").replace("%5D", "]"), "peer")
    except InvalidArgumentError:
        return None


def user_of_connection(client: Address, server: Address) -> int | None:
    """Return the id of the user who has opened a connection.

    Args:
        client: Address of the client's end, as the server sees it.
        server: Address of the server's end.

    Returns:
        None if the client is not a process in this network namespace, or has disconnected.
    """
    family = socket.AF_INET6 if ":" in client.host else socket.AF_INET
    try:
        ends = [socket.inet_pton(family, each.host) for each in (client, server)]
        request = (
            _HEADER.pack(
                _HEADER.size + _REQUEST.size + _SOCKET_ID.size,
                _SOCK_DIAG_BY_FAMILY,
                _NLM_F_REQUEST,
                0,
                0,
            )
            + _REQUEST.pack(family, socket.IPPROTO_TCP, 0, 0, _ALL_STATES)
            + _SOCKET_ID.pack(client.port, server.port, *ends, _ANY_INTERFACE_AND_COOKIE)
        )
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
            # The kernel has queued its response by the time `send` returns.
            kernel.send(request)
            response = kernel.recv(_RESPONSE_BYTES_MAX)
    except (OSError, ValueError):
        return None
    if len(response) < _USER_OFFSET + 8 or _HEADER.unpack_from(response)[1] != _SOCK_DIAG_BY_FAMILY:
        return None
    # The kernel may have found a listening socket instead, which has no other end.
    source_port, destination_port, *_ = _SOCKET_ID.unpack_from(response, _HEADER.size + 4)
    if (source_port, destination_port) != (client.port, server.port):
        return None
    user, inode = struct.unpack_from("=II", response, _USER_OFFSET)
    # The kernel reports uid 0 for a socket that its process has closed. Such a socket has no inode.
    return int(user) if inode else None


def user_of_listener(server: Address) -> int | None:
    """Return the id of the user whose process listens on an address; None if there is none."""
    return user_of_connection(server, Address("::" if ":" in server.host else "0.0.0.0", 0))  # noqa: S104


def user_of_call(
    context: "grpc.aio.ServicerContext[object, object]", server: Address
) -> int | None:
    """Return the id of the user who makes a call over the loopback interface; otherwise None.

    Args:
        context: The call.
        server: Address on which this process listens.
    """
    client = peer_address(context.peer())
    if client is None or not client.is_loopback:
        return None
    # The lookup needs the exact address. Connections of different users to 127.0.0.1 and 127.0.0.2
    # can have the same source address and port.
    is_fixed = _is_ip(server.host) and not server.is_wildcard
    host = server.host if is_fixed else cast("ServerCall", context).local_host()
    return user_of_connection(client, Address(host, server.port))


def is_local_daemon(context: "grpc.aio.ServicerContext[object, object]", server: Address) -> bool:
    """Return whether a call comes from a process of root or of this process's own user."""
    return user_of_call(context, server) in (0, os.geteuid())


def _is_ip(host: str) -> bool:
    return is_integer(host.replace(".", "")) or ":" in host

"""Decides which servers the node may contact for images, and opens the connections.

Users choose registries, and registries name further servers: for logins, blobs and uploads.
"""

import contextlib
import errno
import os
import re
import socket
import struct
from http.client import HTTP_PORT
from ipaddress import ip_address
from typing import Final

from prism_agent.data.images.errors import address_denied_error
from prism_agent.data.images.network.operator_proxy import find_proxy, open_tunnel
from prism_agent.data.images.registries import (
    Registries,
    is_loopback,
    normalize_host,
    split_registry,
)
from prism_contract.egress import Address, allowed_networks, is_public, parse_cidr

#: Time to connect through a proxy, or to the last address of a host.
_CONNECT_TIMEOUT_S: Final = 10.0
#: Connect timeout if more addresses remain to try: a node can have an IPv6 address but no route.
_FALLBACK_TIMEOUT_S: Final = 1.0
#: The errors of a node that cannot use an address at all, such as one without IPv6.
_NO_ROUTE: Final = (errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
#: Further addresses of a host name are ignored. A hostile name can have thousands.
_CHECKED_MAX: Final = 64
#: Addresses to try for one host name. The attempts block a thread that cannot be interrupted.
_TRIED_MAX: Final = 8
_HOST: Final = re.compile(r"[0-9a-z._:-]{1,253}")
#: From <linux/rtnetlink.h> and <linux/netlink.h>.
_RTM_NEWROUTE: Final = 24
_RTM_GETROUTE: Final = 26
_RTA_DST: Final = 1
_RTN_LOCAL: Final = 2
_NLM_F_REQUEST: Final = 1
#: The structs nlmsghdr, rtmsg and rtattr: the length, the kind and the flags of a message; the
#: family, the length and the type of a route; the length and the kind of an attribute.
_QUERY: Final = struct.Struct("=IHH8x BB5xB4x HH")
#: The buffer for the kernel's answer, of which only the beginning is needed.
_ANSWER_BYTES: Final = 4096


class AddressPolicy:
    """The servers that the operator's settings allow, besides those with public addresses.

    Args:
        registries: The settings.
    """

    def __init__(self, registries: Registries) -> None:
        self._networks = [
            part
            for network in registries.networks
            for part in allowed_networks(parse_cidr(network, "networks"))
        ]
        #: Host and port of each server that the settings name, and whether it may use plain HTTP.
        self._configured_servers: dict[tuple[str, int], bool] = {}
        for name, settings in registries.named().items():
            host, port = split_registry(name)
            is_insecure = settings.insecure or is_loopback(name)
            self._configured_servers[host, port] = is_insecure
            if not name.endswith(f":{port}"):
                self._configured_servers[host, HTTP_PORT] = is_insecure

    def allows_plain_http(self, host: str, port: int) -> bool:
        """Return whether a server may be used without TLS."""
        return self._configured_servers.get((normalize_host(host), port), False)

    def allows(self, host: str, port: int, address: Address, *, is_own: bool) -> bool:
        """Return whether a server may be used at an address.

        Args:
            host: The name under which the server was asked for.
            port: The port.
            address: The address that the name has now.
            is_own: Whether the address belongs to this node.
        """
        if (normalize_host(host), port) in self._configured_servers:
            return True
        if any(address in network for network in self._networks):
            return True
        return is_public(address) and not is_own


class Connector:
    """Connects only to servers that are public, or that the operator has allowed.

    The name of a server is resolved once, and the connection goes to exactly the address that was
    checked. So a name cannot get another address in between. Methods block, and can run in any
    thread.

    Args:
        registries: The settings of the operator.
    """

    def __init__(self, registries: Registries) -> None:
        self.policy = AddressPolicy(registries)

    def connect(self, host: str, port: int, *, plain_http: bool) -> socket.socket:
        """Return a connection to a server.

        Args:
            host: Its name or address.
            port: The server's port.
            plain_http: Whether the connection will have no TLS.

        Raises:
            ImageDeniedError: The policy forbids it.
            OSError: The server cannot be reached.
        """
        host = host.lower().strip("[]").removesuffix(".")
        if not _HOST.fullmatch(host):
            raise socket.gaierror(socket.EAI_NONAME, "this is not the name of a server")
        if plain_http and not self.policy.allows_plain_http(host, port):
            raise address_denied_error("registry", host, port, plain_http=True)
        proxy = None
        if not is_loopback(host) and not host.endswith(".localhost"):
            proxy = find_proxy(host, port, os.environ, plain_http=plain_http)
        if proxy is None:
            return self._connect_directly(host, port)
        # The proxy resolves names. Addresses can have unusual forms, such as 127.1 or 0x7f000001.
        with contextlib.suppress(socket.gaierror):
            self._resolve(host, port, socket.AI_NUMERICHOST)
        return open_tunnel(proxy, host, port, _CONNECT_TIMEOUT_S)

    def _resolve(self, host: str, port: int, flags: int = 0) -> list[str]:
        """Return the allowed addresses of a server, in the order to try them.

        Raises:
            ImageDeniedError: The policy denies all its addresses.
            OSError: It has none.
        """
        # Pass the name as bytes, because Python would reject some names with another kind of error.
        found = socket.getaddrinfo(host.encode(), port, type=socket.SOCK_STREAM, flags=flags)
        allowed: dict[int, list[str]] = {}
        for *_, socket_address in found[:_CHECKED_MAX]:
            address = ip_address(socket_address[0])
            if self.policy.allows(host, port, address, is_own=is_own_address(address)):
                allowed.setdefault(address.version, []).append(str(address))
        if not allowed:
            raise address_denied_error("registry", host, port)
        # The first address of each family, then the second ones, and so on.
        rank = {each: found.index(each) for found in allowed.values() for each in found}
        return sorted(rank, key=rank.__getitem__)

    def _connect_directly(self, host: str, port: int) -> socket.socket:
        *others, last = self._resolve(host, port)[:_TRIED_MAX]
        for address in others:
            with contextlib.suppress(OSError):
                return socket.create_connection((address, port), _FALLBACK_TIMEOUT_S)
        try:
            return socket.create_connection((last, port), _CONNECT_TIMEOUT_S)
        except OSError as error:
            if not others or error.errno not in _NO_ROUTE:
                raise
        # No address has had the full timeout yet. The system sorts those with a route first.
        return socket.create_connection((others[0], port), _CONNECT_TIMEOUT_S)


def is_own_address(address: Address) -> bool:
    """Return whether packets to an address stay on this machine, in this network namespace.

    Raises:
        OSError: The kernel does not respond.
    """
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    packed = address.packed
    size = _QUERY.size + len(packed)
    query = _QUERY.pack(
        size, _RTM_GETROUTE, _NLM_F_REQUEST, family, 8 * len(packed), 0, 4 + len(packed), _RTA_DST
    )
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as routes:
        routes.send(query + packed)
        answer = routes.recv(_ANSWER_BYTES)
    _, kind, _, _, _, route, _, _ = _QUERY.unpack_from(answer)
    # Without a route, the kernel answers with an error.
    return bool(kind == _RTM_NEWROUTE and route == _RTN_LOCAL)

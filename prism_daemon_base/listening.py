"""The ports on which daemons listen, and their encryption.

`0.0.0.0` means only IPv4, unlike in Go: an operator who writes it may have a firewall only for
IPv4.
"""

import contextlib
import errno
import ipaddress
import logging
import resource
import socket
import ssl
import time
from collections.abc import Collection, Iterable, Iterator
from itertools import chain
from typing import Final

import psutil

from prism_contract.addresses import Address
from prism_contract.errors import StartupError
from prism_contract.rpc import tls

logger = logging.getLogger(__name__)

#: The process warns at startup if its certificate expires within this time.
_EXPIRES_SOON_S: Final = 30 * 86_400.0
#: The share of a process's descriptors for the anonymous clients of one port. A daemon has 3 ports.
_ANONYMOUS_SHARE: Final = 1 / 8
#: With fewer places, ordinary clients would evict each other before their first call.
_ANONYMOUS_MIN: Final = 16
#: Addresses for documentation (RFC 5737, RFC 3849). The routes to them are the default routes.
_DEFAULT_ROUTE_PROBES: Final = ("192.0.2.1", "2001:db8::1")
#: IPV6_ADDR_PREFERENCES and IPV6_PREFER_SRC_PUBLIC of <linux/in6.h>. A temporary address expires.
_PREFER_STABLE_SOURCE: Final = (72, 2)


def listen(address: Address, flag: str) -> list[socket.socket]:
    """Return sockets that are bound to an address: one for each address of the host.

    The host `::` means all addresses of IPv4 and IPv6, also if the kernel has no IPv6.

    Args:
        address: The address; with port 0 the system chooses the port.
        flag: The flag that gave the address, for the error message.

    Raises:
        StartupError: The host cannot be resolved, or the address is in use or not allowed.
    """
    try:
        infos = socket.getaddrinfo(
            "0.0.0.0" if address.is_wildcard and not _has_ipv6() else address.host,  # noqa: S104
            address.port,
            type=socket.SOCK_STREAM,
            flags=socket.AI_PASSIVE,
        )
    except OSError as error:
        raise StartupError(f"{flag}: cannot resolve {address.host}: {error.strerror}") from None
    bound: list[socket.socket] = []
    port = address.port
    for family, kind, protocol, _, (host, _, *scope) in dict.fromkeys(infos):
        try:
            with contextlib.ExitStack() as cleanup:
                created = cleanup.enter_context(socket.socket(family, kind, protocol))
                created.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family == socket.AF_INET6:  # the default depends on net.ipv6.bindv6only
                    created.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
                created.bind((host, port, *scope))
                created.listen()
                cleanup.pop_all()
        except OSError as error:
            # localhost may have an IPv6 address although the machine has no IPv6.
            if bound and error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                continue
            for each in bound:
                each.close()
            raise StartupError(f"{flag}: cannot listen on {address}: {error.strerror}") from None
        bound.append(created)
        port = created.getsockname()[1]
    return bound


def _has_ipv6() -> bool:
    """Return whether this process can create IPv6 sockets."""
    try:
        socket.socket(socket.AF_INET6).close()
    except OSError:
        return False
    return True


def anonymous_connections_max(wanted: int) -> int:
    """Return a port's limit for clients without a token. It is lower if descriptors are few."""
    files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return min(wanted, max(_ANONYMOUS_MIN, int(_ANONYMOUS_SHARE * files_max)))


def is_this_machine(host: str) -> bool:
    """Return whether a name or an IP address belongs to this machine. Blocking."""
    try:
        for each in listen(Address(host, 0), ""):
            each.close()
    except StartupError:
        return False
    return True


def own_host(peers: Iterable[Address] = (), listening: Iterable[Address] = ()) -> str:
    """Return the IP address at which other machines most likely reach this one. Blocking.

    This is the source address for packets to the first peer on another machine, or else the source
    address of a default route, or else any address other than loopback. No packet is sent.

    Args:
        peers: Machines that this one connects to.
        listening: The addresses of this daemon's ports. With 0.0.0.0, the result is never IPv6.
    """
    families = [socket.AF_INET]
    if not any(each.is_wildcard and ":" not in each.host for each in listening):
        families.append(socket.AF_INET6)
    targets = (*(each.host for each in peers), *_DEFAULT_ROUTE_PROBES)
    sources = (source for target in targets for source in _sources_for(target, families))
    assigned = [each for device in psutil.net_if_addrs().values() for each in device]
    others = (each.address for family in families for each in assigned if each.family == family)
    return next(filter(_can_be_advertised, chain(sources, others)), "127.0.0.1")


def _sources_for(host: str, families: Collection[int]) -> Iterator[str]:
    """Yield the source address for each address of a host to which there is a route."""
    try:
        infos = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)
    except OSError:
        return
    for family, kind, *_, target in infos:
        if family not in families:
            continue
        try:
            with socket.socket(family, kind) as probe:
                if family == socket.AF_INET6:
                    with contextlib.suppress(OSError):
                        probe.setsockopt(socket.IPPROTO_IPV6, *_PREFER_STABLE_SOURCE)
                probe.connect(target)
                source = probe.getsockname()[0]
        except OSError:
            continue
        yield source


def _can_be_advertised(host: str) -> bool:
    address = ipaddress.ip_address(host)
    # Each device has a link-local IPv6 address, also in a network without IPv6.
    return not address.is_loopback and not (address.version == 6 and address.is_link_local)


def warn_if_expiring() -> None:
    """Log a warning if the certificate expires within 30 days. Peers refuse it from then on."""
    expire_time_s = tls.expire_time_s()
    if expire_time_s is None:
        return
    remaining_s = expire_time_s - time.time()
    if remaining_s < _EXPIRES_SOON_S:
        logger.warning(
            "--tls-cert: the certificate expires in %d days; replace the files, and this process "
            "will use the new ones",
            remaining_s // 86_400,
        )


def server_context() -> ssl.SSLContext | None:
    """Return the TLS settings for a port; None without TLS.

    Daemons present a client certificate, and users do not. Each handshake uses the server's current
    certificate.
    """
    identity = tls.current_identity()
    if identity is None:
        return None

    def use_current(connection: ssl.SSLObject, _: str | None, __: ssl.SSLContext) -> None:
        connection.context = identity.current().server

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_OPTIONAL
    context.sni_callback = use_current
    return context

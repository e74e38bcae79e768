"""The ports on which daemons listen, and their encryption."""

import contextlib
import errno
import logging
import resource
import socket
import ssl
import time
from collections.abc import Iterable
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
#: An address for documentation (RFC 5737). The route to it is the default route.
_DEFAULT_ROUTE_PROBE: Final = "192.0.2.1"


def listen(address: Address, flag: str) -> list[socket.socket]:
    """Return sockets that are bound to an address: one for each address of the host.

    Args:
        address: The address; with port 0 the system chooses the port.
        flag: The flag that gave the address, for the error message.

    Raises:
        StartupError: The host cannot be resolved, or the address is in use or not allowed.
    """
    try:
        infos = socket.getaddrinfo(
            address.host, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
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


def own_host(peers: Iterable[Address] = ()) -> str:
    """Return the IP address at which other machines most likely reach this one. Blocking.

    This is the source address for packets to the first peer on another machine, or else the source
    address of the default route, or else any address other than loopback. No packet is sent.
    """
    for host in (*(each.host for each in peers), _DEFAULT_ROUTE_PROBE):
        try:
            family, *_, target = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect(target)
                source = Address(probe.getsockname()[0], 0)
        except OSError:
            continue
        if not source.is_loopback:
            return source.host
    addresses = (each for device in psutil.net_if_addrs().values() for each in device)
    hosts = (each.address for each in addresses if each.family == socket.AF_INET)
    return next((each for each in hosts if not Address(each, 0).is_loopback), "127.0.0.1")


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

"""Why a member cannot exchange messages with a peer."""

import enum
import errno
import socket
import ssl
from typing import Final, NamedTuple

import grpc.aio

#: Each Raft request repeats the errors of its sender, so their texts must be short.
_DETAILS_LENGTH_MAX: Final = 300


class Cause(enum.StrEnum):
    """The values of the label `cause`. docs/operations/troubleshooting.md has a remedy for each."""

    DNS = "dns"
    NO_LOCAL_PORT = "no_local_port"
    OPEN_FILES = "open_files"
    NO_ROUTE = "no_route"
    TIMEOUT = "timeout"
    REFUSED = "refused"
    TLS = "tls"
    REJECTED = "rejected"
    CONNECTION = "connection"
    NO_INBOUND = "no_inbound"
    NO_ACKNOWLEDGEMENT = "no_acknowledgement"


class PeerError(NamedTuple):
    """A cause, and a text for operators."""

    cause: Cause
    text: str


_NO_FILES: Final = PeerError(Cause.OPEN_FILES, "no file descriptor is free")
_NO_ROUTE: Final = PeerError(Cause.NO_ROUTE, "the network does not lead there")
_BY_ERRNO: Final = {
    errno.EADDRNOTAVAIL: PeerError(Cause.NO_LOCAL_PORT, "no local port is free"),
    errno.EMFILE: _NO_FILES,
    errno.ENFILE: _NO_FILES,
    errno.EHOSTUNREACH: _NO_ROUTE,
    errno.ENETUNREACH: _NO_ROUTE,
    errno.ECONNREFUSED: PeerError(Cause.REFUSED, "nothing listens there, or a firewall rejects it"),
}


def explain(error: grpc.aio.AioRpcError) -> PeerError:
    """Return why `open_stream`, or the stream itself, has failed."""
    origin = error.__cause__
    details = str(error.details())[:_DETAILS_LENGTH_MAX]
    if isinstance(origin, socket.gaierror):
        return PeerError(Cause.DNS, f"its name does not resolve ({origin})")
    if isinstance(origin, ssl.SSLError):
        return PeerError(Cause.TLS, f"the TLS handshake fails ({origin.reason})")
    if isinstance(origin, TimeoutError):
        return PeerError(Cause.TIMEOUT, details)
    if isinstance(origin, OSError) and origin.errno in _BY_ERRNO:
        cause, text = _BY_ERRNO[origin.errno]
        return PeerError(cause, f"{text} ({origin})")
    return PeerError(Cause.CONNECTION, details)

"""The headers that pass through a proxy."""

import re
from collections.abc import Container, Iterable, Iterator
from typing import Final

from prism_gateway.hosts import Headers, came_by_https
from prism_gateway.ports.credentials import without_own_cookies

Pairs = list[tuple[bytes, bytes]]

#: Hop-by-hop headers, which concern a single connection (RFC 9110, section 7.6.1).
_HOP_BY_HOP: Final = frozenset(
    {
        b"connection",
        b"keep-alive",
        b"proxy-authenticate",
        b"proxy-authorization",
        b"proxy-connection",
        b"te",
        b"trailer",
        b"transfer-encoding",
        b"upgrade",
    }
)
#: Headers with credentials for the sandbox. Programs in the sandbox must not see them.
_SECRET: Final = frozenset(
    {
        b"e2b-sandbox-id",
        b"e2b-sandbox-port",
        b"e2b-traffic-access-token",
        b"prism-project",
        b"prism-token",
        b"x-access-token",
    }
)
_FORWARDED: Final = frozenset({b"x-forwarded-host", b"x-forwarded-proto"})
#: These headers are removed from responses, because they act on more than the host of one port. A
#: request can also name a port in `E2b-Sandbox-Id`; then the host is that of the gateway.
_HOST_WIDE: Final = frozenset(
    {
        # Deletes the cookies of the registrable domain, with those of all other sandboxes.
        b"clear-site-data",
        # Browsers remember these for a host, some also for the names below it. They describe the
        # server that clients connect to, which is the gateway or a proxy before it. With the
        # reports, a program would learn the URLs of others, with their tickets.
        b"alt-svc",
        b"expect-ct",
        b"nel",
        b"public-key-pins",
        b"report-to",
        b"strict-transport-security",
        # These make nginx or Apache in front of the gateway respond with one of their own files.
        b"x-accel-redirect",
        b"x-sendfile",
    }
)
#: The gateway's server adds a date of its own.
_NOT_FOR_CLIENT: Final = _HOST_WIDE | {b"date"}
#: A cookie for the whole domain would also reach other sandboxes and the gateway.
_DOMAIN: Final = re.compile(rb";\s*domain\s*=[^;]*", re.IGNORECASE)


def to_program(headers: Iterable[tuple[bytes, bytes]], scheme: str, new_host: str = "") -> Pairs:
    """Return the headers of a request as the program in the sandbox gets them.

    Args:
        headers: The headers of the client.
        scheme: The scheme of the URL.
        new_host: The new value of `Host`; if empty, keep the client's value.
    """
    end_to_end = _without_hop_by_hop(headers)
    host = next((value for name, value in end_to_end if name == b"host"), b"")
    if came_by_https(Headers(end_to_end)):
        scheme = {"http": "https", "ws": "wss"}.get(scheme, scheme)
    for_program = list(_for_program(end_to_end))
    if new_host:
        for_program = [(b"host", new_host.encode()), *remove_pairs(for_program, {b"host"})]
    return [
        *for_program,
        (b"x-forwarded-host", host),
        (b"x-forwarded-proto", scheme.encode()),
    ]


def capitalize(headers: Pairs) -> Pairs:
    """Return headers with names such as `Content-Type`, as most clients write them.

    Some programs look for `Host` only. The names that the client has sent are not known any more.
    """
    return [(b"-".join(map(bytes.capitalize, name.split(b"-"))), value) for name, value in headers]


def to_client(headers: Iterable[tuple[bytes, bytes]]) -> Pairs:
    """Return the headers of a response as the client gets them."""
    return [
        (name, _DOMAIN.sub(b"", value) if name == b"set-cookie" else value)
        for name, value in _without_hop_by_hop(headers)
        if name not in _NOT_FOR_CLIENT
    ]


def _for_program(headers: Pairs) -> Iterator[tuple[bytes, bytes]]:
    for name, value in headers:
        if name == b"cookie":
            if cookies := without_own_cookies(value):
                yield name, cookies
        elif name not in _SECRET and name not in _FORWARDED:
            yield name, value


def _without_hop_by_hop(headers: Iterable[tuple[bytes, bytes]]) -> Pairs:
    pairs = [(name.lower(), value) for name, value in headers]
    named = {
        part.strip().lower()
        for name, value in pairs
        if name == b"connection"
        for part in value.split(b",")
    }
    return remove_pairs(pairs, _HOP_BY_HOP | named)


def remove_pairs(headers: Iterable[tuple[bytes, bytes]], names: Container[bytes]) -> Pairs:
    """Return the headers without some names."""
    return [(name, value) for name, value in headers if name not in names]

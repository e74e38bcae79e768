"""Finds out which sandbox a request is for: by its host name, or by the headers of E2B's SDKs."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten
from prism_contract.numerals import parse_integer

#: Port of `envd`, which E2B's SDKs use if they name none.
ENVD_PORT: Final = 49983
_PORT_AND_SANDBOX: Final = re.compile(r"([1-9][0-9]{0,4})-([a-z0-9][a-z0-9-]{0,57})")
_SANDBOX: Final = re.compile(r"[a-z0-9][a-z0-9-]{0,99}")
_PORT: Final = re.compile(r"[1-9][0-9]{0,4}")


@dataclass(frozen=True, slots=True)
class SandboxPort:
    """A port of a sandbox."""

    sandbox: str
    port: int


class Headers:
    """The headers of a request. Headers that decide routing or access must not be repeated.

    Args:
        raw: Names in lower case, with their values, as ASGI has them.
    """

    def __init__(self, raw: Iterable[tuple[bytes, bytes]]) -> None:
        self._values: dict[bytes, list[bytes]] = {}
        for name, value in raw:
            self._values.setdefault(name, []).append(value)

    def names(self) -> list[str]:
        """Return the names of all headers."""
        return [name.decode("latin-1") for name in self._values]

    def get(self, name: str) -> str:
        """Return the value of a header; empty if it is missing.

        Raises:
            InvalidArgumentError: The header comes several times.
        """
        values = self._values.get(name.encode(), [])
        if len(values) > 1:
            raise InvalidArgumentError(f"the header {name} was sent {len(values)} times")
        return values[0].decode("latin-1") if values else ""

    def joined(self, name: str) -> str:
        """Return all values of a header that may be repeated, with commas (RFC 9110, 5.3)."""
        return b", ".join(self._values.get(name.encode(), ())).decode("latin-1")


def came_by_https(headers: Headers) -> bool:
    """Return whether a proxy says that the client has used TLS.

    Each proxy can append its own scheme to `X-Forwarded-Proto`. The first one is the client's.
    """
    scheme = headers.joined("x-forwarded-proto").partition(",")[0].strip().lower()
    return scheme in ("https", "wss")


def host_name(headers: Headers) -> str:
    """Return the host that a request names, in lower case and without its port."""
    host = headers.get("host").lower()
    if host.startswith("["):
        return host.partition("]")[0] + "]"
    return host.partition(":")[0].rstrip(".")


def find_sandbox_port(headers: Headers, domain: str) -> SandboxPort | None:
    """Return the port of a sandbox that a request is for; None if it is for the gateway itself.

    Args:
        headers: The headers of the request.
        domain: The gateway's domain. `PORT-SANDBOX.DOMAIN` is a port of a sandbox.

    Raises:
        InvalidArgumentError: The host or a header is malformed, or they name different sandboxes.
    """
    by_host = _find_by_host(host_name(headers), domain)
    by_headers = _find_by_headers(headers)
    if by_host and by_headers and by_host != by_headers:
        raise InvalidArgumentError(
            "the host and the headers E2b-Sandbox-Id and E2b-Sandbox-Port name different sandboxes "
            "or ports"
        )
    return by_host or by_headers


def _find_by_host(host: str, domain: str) -> SandboxPort | None:
    label = host.removesuffix(f".{domain}")
    if label == host:
        return None
    found = _PORT_AND_SANDBOX.fullmatch(label)
    return SandboxPort(found[2], check_port(found[1])) if found else None


def _find_by_headers(headers: Headers) -> SandboxPort | None:
    sandbox = headers.get("e2b-sandbox-id")
    port = headers.get("e2b-sandbox-port")
    if not sandbox:
        return None
    if not _SANDBOX.fullmatch(sandbox):
        raise InvalidArgumentError(f"E2b-Sandbox-Id: {shorten(sandbox)} is not the id of a sandbox")
    return SandboxPort(sandbox, check_port(port) if port else ENVD_PORT)


def check_port(text: str) -> int:
    """Return the port that a text names.

    Raises:
        InvalidArgumentError: The text is not a port number.
    """
    if not _PORT.fullmatch(text) or parse_integer(text) > 65535:
        raise InvalidArgumentError(f"{shorten(text)} is not a port: use 1 to 65535")
    return parse_integer(text)

"""Network addresses in the form HOST:PORT."""

import ipaddress
import re
from dataclasses import dataclass
from typing import Final

from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten
from prism_contract.numerals import is_integer, parse_integer

_LABEL: Final = r"[A-Za-z0-9_][A-Za-z0-9_-]{0,62}"
_HOST_NAME: Final = re.compile(rf"(?=.{{1,253}}$){_LABEL}(\.{_LABEL})*\.?")
_OCTET: Final = r"(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])"
_LOCAL: Final = re.compile(rf"(127(\.{_OCTET}){{3}}|localhost|\[::1\]):[0-9]+")
#: The characters of an IPv6 address. `ipaddress` accepts any text as the zone after `%`.
_IPV6: Final = re.compile(r"[0-9A-Fa-f:.]+(%[A-Za-z0-9_.-]{1,63})?")


@dataclass(frozen=True, slots=True)
class Address:
    """A host (a name, or an IP address without brackets) and a port (0: the system chooses)."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can connect: true for localhost, 127.0.0.0/8 and ::1."""
        if self.host == "localhost":
            return True
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False

    @property
    def is_wildcard(self) -> bool:
        """Whether a server listens on all interfaces: true for 0.0.0.0 and ::."""
        try:
            return ipaddress.ip_address(self.host).is_unspecified
        except ValueError:
            return False


def is_local(address: str) -> bool:
    """Return whether HOST:PORT is a loopback address."""
    return _LOCAL.fullmatch(address) is not None


def parse_address(text: str, field: str, default_port: int | None = None) -> Address:
    """Parse HOST:PORT or [IPV6]:PORT, or only a host if there is a default port.

    Args:
        text: The text to parse.
        field: Name of the flag or field, for the error message.
        default_port: Port to use if the text has none; None makes the port mandatory.

    Raises:
        InvalidArgumentError: The text is not an address, or the port is not 0 to 65535.
    """
    host = text
    port_text = ""
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or ":" not in host or (rest and not rest.startswith(":")):
            raise _malformed(text, field)
        port_text = rest[1:]
    elif text.count(":") == 1:
        host, _, port_text = text.partition(":")
    elif ":" in text and default_port is None:
        raise _malformed(text, field)
    if not port_text and default_port is not None:
        port = default_port
    elif is_integer(port_text) and parse_integer(port_text) <= 65535:
        port = parse_integer(port_text)
    else:
        raise _malformed(text, field)
    if ":" in host and _IPV6.fullmatch(host):
        try:
            ipaddress.IPv6Address(host)
        except ValueError:
            raise _malformed(text, field) from None
    elif not _HOST_NAME.fullmatch(host):
        raise _malformed(text, field)
    return Address(host, port)


def _malformed(text: str, field: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"{field}: {shorten(text)} is not an address: use HOST:PORT, or [IPV6]:PORT, with a port "
        "from 0 to 65535",
        field=field,
    )

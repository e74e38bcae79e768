"""The URLs of ports of sandboxes, and the labels that say which ports are public."""

import ipaddress
from collections.abc import Iterable, Mapping
from numbers import Integral
from typing import Final
from urllib.parse import urlsplit

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.addresses import Address, parse_address
from prism_contract.errors import InvalidArgumentError
from prism_contract.numerals import is_integer, parse_integer
from prism_contract.specs import PUBLIC_PORT_LABEL

#: Length of one part of a host name.
_LABEL_MAX: Final = 63
#: With this label, a request to a port or an SSH connection wakes a paused or stopped sandbox.
WAKE_LABEL: Final = "prism/wake"
WAKE: Final = {WAKE_LABEL: "true"}


def make_url(gateway: str, sandbox: pb.Sandbox, port: int, ticket: str = "") -> str:
    """Return the URL of a port.

    Args:
        gateway: URL of the gateway. Each port gets a subdomain of the gateway's host name, unless
            the URL has an IP address or ends with the path /ports.
        sandbox: The sandbox.
        port: The port.
        ticket: A signed ticket that gives access to the port, or empty.

    Raises:
        InvalidArgumentError: The URL of the gateway is invalid.
    """
    try:
        parts = urlsplit(gateway)
    except ValueError:
        parts = urlsplit("")  # refused below
    path = parts.path.rstrip("/")
    if parts.scheme not in ("http", "https") or not parts.hostname or path not in ("", "/ports"):
        raise InvalidArgumentError(
            f"PRISM_GATEWAY: {gateway} is not the URL of a gateway, such as http://localhost:8080, "
            "or http://gateway:8080/ports without a wildcard DNS entry",
            field="gateway",
        )
    name = f"{sandbox.project}-{sandbox.id}" if sandbox.project else sandbox.id
    label = f"{port}-{name}"
    if path or _is_address(parts.hostname) or len(label) > _LABEL_MAX:
        in_path = f"~{ticket}/" if ticket else ""
        return f"{parts.scheme}://{parts.netloc}/ports/{name}/{port}/{in_path}"
    query = f"?prism-ticket={ticket}" if ticket else ""
    return f"{parts.scheme}://{label}.{parts.netloc}/{query}"


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def public_labels(ports: Iterable[int]) -> dict[str, str]:
    """Return the labels that let everybody reach some ports through the gateway.

    Raises:
        InvalidArgumentError: A number is not a port.
    """
    return {f"{PUBLIC_PORT_LABEL}{check_port(port)}": "true" for port in ports}


def public_ports(labels: Mapping[str, str]) -> frozenset[int]:
    """Return the ports that everybody may reach."""
    names = (
        key.removeprefix(PUBLIC_PORT_LABEL)
        for key, value in labels.items()
        if key.startswith(PUBLIC_PORT_LABEL) and value == "true"
    )
    return frozenset(parse_integer(name) for name in names if is_integer(name))


def wakes(labels: Mapping[str, str]) -> bool:
    """Return whether requests wake the sandbox."""
    return WAKE.items() <= labels.items()


def to_target(to: int | str) -> Address:
    """Return the server of a reverse forward, from PORT or HOST:PORT."""
    address = parse_address(str(to) if ":" in str(to) else f"localhost:{to}", "to")
    check_port(address.port)
    return address


def check_port(port: int) -> int:
    """Check a port number, and return it.

    Raises:
        InvalidArgumentError: It is not from 1 to 65535.
        TypeError: It is not a whole number.
    """
    _check_whole_number(port)
    if not 1 <= port <= 65535:
        raise InvalidArgumentError(f"port must be from 1 to 65535, not {port}", field="port")
    return port


def _check_whole_number(port: object) -> None:
    if not isinstance(port, Integral) or isinstance(port, bool):
        raise TypeError(f"port: {port!r} must be a whole number")

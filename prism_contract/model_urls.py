"""Parses `SandboxSpec.model`: the URL of the model that an agent in a sandbox calls. No I/O."""

import re
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from prism_contract.egress import PORT_MAX, parse_cidr, parse_name
from prism_contract.errors import InvalidArgumentError
from prism_contract.numerals import is_integer, parse_integer

#: A base URL often has a path, such as /v1. It is accepted, but does not restrict the requests.
_URL: Final = re.compile(r"(https?)://([\w.-]{1,253})(?::(\d{1,5}))?(/[\w./~-]{0,200})?", re.ASCII)
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}


class ModelUrl(NamedTuple):
    """Where a model is.

    Attributes:
        host: A name in lower case, or an IPv4 address.
        address: The host, if it is an address.
    """

    host: str
    port: int
    is_tls: bool
    address: IPv4Address | None = None


def parse_model_url(text: str, field: str = "model") -> ModelUrl | None:
    """Parse the URL of a model; None for an empty text. Raises an InvalidArgumentError."""
    if not text:
        return None
    match = _URL.fullmatch(text)
    port = 0
    if match:
        port = parse_integer(match[3]) if match[3] else _DEFAULT_PORTS[match[1]]
    if not match or not 1 <= port <= PORT_MAX:
        # Without the text, because it may contain a key.
        raise InvalidArgumentError(
            f"{field}: use a URL such as https://api.example.com or http://10.0.0.5:8000, with a "
            "name or an IPv4 address, and without a user or a query",
            field=field,
        )
    is_tls = match[1] == "https"
    if not is_integer(match[2].rpartition(".")[2]):
        name = parse_name(match[2], field)
        if name == "localhost":
            raise InvalidArgumentError(
                f"{field}: localhost is the sandbox itself: use an address that its node can reach",
                field=field,
            )
        return ModelUrl(name, port, is_tls)
    address = IPv4Address(str(parse_cidr(match[2], field).network_address))
    if is_tls:
        raise InvalidArgumentError(
            f"{field}: with https, use the name in the server's certificate, not an address",
            field=field,
        )
    return ModelUrl(str(address), port, is_tls, address)

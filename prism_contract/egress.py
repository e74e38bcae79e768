"""Parses and applies the network rules of sandboxes (addresses, DNS names, ports). No I/O."""

import functools
import ipaddress
import re
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Final, TypeAlias

from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten
from prism_contract.numerals import is_integer

Network: TypeAlias = IPv4Network | IPv6Network
Address: TypeAlias = IPv4Address | IPv6Address

#: Rules for addresses (`allow`) of one sandbox. More are refused. The layout of the relay's table
#: depends on this number (`prism_agent/network/relay_table.py`).
RULES_MAX: Final = 32
#: Rules for DNS names (`allow_dns`) of one sandbox. More are refused.
NAMES_MAX: Final = 32
#: Port ranges of one rule, before they are merged. More are refused.
PORT_RANGES_MAX: Final = 16
#: Port numbers have 16 bits. A larger number is refused.
PORT_MAX: Final = 65_535
#: Sandboxes in one private network. Each pair has two devices, so these have 16,256.
MEMBERS_MAX: Final = 128
#: Names under which one sandbox is known in its private network.
HOSTNAMES_MAX: Final = 16
#: Segments of a private network that one sandbox can join.
SEGMENTS_MAX: Final = 16
#: The longest name that DNS allows.
_NAME_LENGTH_MAX: Final = 253

_LABEL: Final = re.compile(r"[a-z0-9_]([-a-z0-9_]{0,61}[a-z0-9_])?")
_HOSTNAME: Final = re.compile(rf"{_LABEL.pattern}(\.{_LABEL.pattern})*")

#: Ranges that no rule can allow, because no other machine has such an address.
UNREACHABLE: Final = tuple(
    IPv4Network(text)
    for text in (
        "0.0.0.0/8",  # "this network"
        "127.0.0.0/8",  # loopback
        "224.0.0.0/4",  # multicast
        "240.0.0.0/4",  # reserved, and broadcast
    )
)
UNREACHABLE6: Final = tuple(
    IPv6Network(text)
    for text in (
        "::/96",  # unspecified, loopback, and an obsolete form of IPv4 addresses
        "::ffff:0:0/96",  # IPv4 addresses, which need an IPv4 rule
        "fe80::/10",  # link-local: such an address means nothing without a device of the node
        "ff00::/8",  # multicast
    )
)
#: Special ranges. A rule allows addresses of a special range only if the whole rule lies within it.
#: For an address in several of these ranges, the smallest one counts.
RESERVED: Final = (
    *UNREACHABLE,
    *(
        IPv4Network(text)
        for text in (
            "10.0.0.0/8",  # private (RFC 1918)
            "100.64.0.0/10",  # carrier-grade NAT, also used by overlay networks (RFC 6598)
            "100.100.100.200/32",  # metadata service of a cloud
            "168.63.129.16/32",  # metadata service of a cloud, within a public range
            "169.254.0.0/16",  # link-local
            "169.254.169.254/32",  # metadata service of most clouds
            "169.254.170.2/32",  # credentials of containers in a cloud
            "169.254.170.23/32",  # credentials of Kubernetes pods in a cloud
            "172.16.0.0/12",  # private
            "192.0.0.0/24",  # protocol assignments
            "192.0.0.192/32",  # metadata service of a cloud
            "192.0.2.0/24",  # documentation
            "192.88.99.0/24",  # IPv6 relays
            "192.168.0.0/16",  # private
            "198.18.0.0/15",  # benchmarks; Prism uses it inside sandboxes
            "198.51.100.0/24",  # documentation
            "203.0.113.0/24",  # documentation
        )
    ),
)
RESERVED6: Final = (
    *UNREACHABLE6,
    *(
        IPv6Network(text)
        for text in (
            # Only 2000::/3 has public addresses. The next five ranges are everything else.
            "::/3",
            "4000::/2",
            "8000::/2",
            "c000::/3",
            "e000::/3",
            "64:ff9b::/96",  # NAT64: contains all IPv4 addresses, also private ones
            "64:ff9b:1::/48",  # NAT64 of a site
            "2001::/23",  # protocol assignments; 2001::/32 (Teredo) contains IPv4 addresses
            "2001:db8::/32",  # documentation
            "2002::/16",  # 6to4: contains all IPv4 addresses
            "3fff::/20",  # documentation
            "fc00::/7",  # private (RFC 4193)
            "fd00:42::42/128",  # metadata service of a cloud
            "fd00:c1::a9fe:a9fe/128",  # metadata service of a cloud
            "fd00:ec2::23/128",  # credentials of Kubernetes pods in a cloud
            "fd00:ec2::254/128",  # metadata service of a cloud
            "fd20:ce::254/128",  # metadata service of a cloud
            "fec0::/10",  # private, obsolete
        )
    ),
)


def parse_cidr(text: str, field: str) -> Network:
    """Parse the network or address of a rule, IPv4 or IPv6.

    Raises:
        InvalidArgumentError: The text is not a network, or no rule can allow it.
    """
    try:
        if "%" in text:
            raise ValueError
        network = ipaddress.ip_network(text)
    except ValueError:
        raise InvalidArgumentError(
            f"{field}: {shorten(text)} is not an IP address or network: use a form such as "
            "203.0.113.7, 2001:db8::7, or 203.0.113.0/24 with no bits set after the prefix",
            field=field,
        ) from None
    # The second condition detects a network made of several unreachable ranges, such as
    # 224.0.0.0/3.
    if _is_unreachable(network) or not _allowed_ranges(network):
        raise InvalidArgumentError(
            f"{field}: sandboxes cannot connect to {text}, which is a loopback, link-local, "
            "multicast or reserved range: use another address",
            field=field,
        )
    return network


def _is_unreachable(network: Network) -> bool:
    if isinstance(network, IPv4Network):
        return any(network.subnet_of(each) for each in UNREACHABLE)
    return any(network.subnet_of(each) for each in UNREACHABLE6)


def parse_name(text: str, field: str) -> str:
    """Parse a name pattern (example.org, *.example.org or *) and return it in lower case.

    Raises:
        InvalidArgumentError: The text is not a name pattern.
    """
    # "*." is refused: it is what remains of "*.$DOMAIN" if the variable is empty.
    if text == "*":
        return text
    name = text.lower().removesuffix(".")
    labels = name.removeprefix("*.").split(".")
    if len(name) > _NAME_LENGTH_MAX or not all(map(_LABEL.fullmatch, labels)):
        raise InvalidArgumentError(
            f"{field}: {shorten(text)} is not a DNS name: use a name such as example.org, "
            "*.example.org for all names below it, or * for all names",
            field=field,
        )
    if is_integer(labels[-1]):
        raise InvalidArgumentError(
            f"{field}: {shorten(text)} is an address, not a name: allow it by a rule for addresses",
            field=field,
        )
    return name


def parse_hostname(text: str, field: str) -> str:
    """Check the name of a sandbox in a private network, and return it in lower case.

    Names of Docker Compose services may contain underscores, so they are allowed here.

    Raises:
        InvalidArgumentError: The text is not a valid host name.
    """
    name = text.lower()
    if len(name) > _NAME_LENGTH_MAX or not _HOSTNAME.fullmatch(name) or name == "localhost":
        raise InvalidArgumentError(
            f"{field}: {shorten(text)} is not a host name for a sandbox: use letters, digits, '-', "
            "'_' and '.', and not the name localhost",
            field=field,
        )
    return name


def parse_ports(ranges: list[tuple[int, int]], field: str) -> tuple[tuple[int, int], ...]:
    """Sort and merge port ranges, given as (first, last). A last port of 0 means a single port.

    Returns:
        Sorted ranges that neither overlap nor touch. An empty result means all ports; it is
        returned if `ranges` is empty.

    Raises:
        InvalidArgumentError: There are too many ranges, or one of them is invalid.
    """
    if len(ranges) > PORT_RANGES_MAX:
        raise InvalidArgumentError(
            f"{field}: {len(ranges)} port ranges; use at most {PORT_RANGES_MAX}", field=field
        )
    merged: list[tuple[int, int]] = []
    for first, last in sorted((first, last or first) for first, last in ranges):
        if not 1 <= first <= last <= PORT_MAX:
            raise InvalidArgumentError(
                f"{field}: {first}-{last} is not a port range; use ports from 1 to {PORT_MAX}",
                field=field,
            )
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = merged[-1][0], max(last, merged[-1][1])
        else:
            merged.append((first, last))
    return tuple(merged)


def allowed_networks(network: Network) -> list[Network]:
    """Return the networks that a rule allows: its network minus the special ranges inside it.

    A special range is allowed only if the whole rule lies within it. So a rule for 10.0.0.0/8
    allows this private range, but a rule for 0.0.0.0/0 does not. The metadata service at
    169.254.169.254 needs a rule for exactly this address.
    """
    address = type(network.network_address)
    return [
        part
        for first, last in _allowed_ranges(network)
        for part in ipaddress.summarize_address_range(address(first), address(last))
    ]


def _allowed_ranges(network: Network) -> list[tuple[int, int]]:
    """Return the first and the last address of each range that a rule allows, in order.

    It uses integers, because the leader checks up to 32,000 rules for one batch.
    """
    first, last = whole = _to_range(network)
    ranges = []
    start = first
    for low, high in _special_ranges(network.version):
        if first <= low and high <= last and (low, high) != whole:
            if start < low:
                ranges.append((start, low - 1))
            start = max(start, high + 1)
    if start <= last:
        ranges.append((start, last))
    return ranges


@functools.cache
def _special_ranges(version: int) -> list[tuple[int, int]]:
    return sorted(map(_to_range, RESERVED if version == 4 else RESERVED6))


def _to_range(network: Network) -> tuple[int, int]:
    return int(network.network_address), int(network.broadcast_address)


def is_public(address: Address) -> bool:
    """Return whether an address is outside all special ranges."""
    if isinstance(address, IPv4Address):
        return not any(address in reserved for reserved in RESERVED)
    return not any(address in reserved for reserved in RESERVED6)


def matches(pattern: str, name: str) -> bool:
    """Return whether a pattern allows a name. The name is in lower case, without a final dot."""
    if pattern == "*":
        return True
    if pattern.startswith("*."):
        return name.endswith(pattern[1:]) and len(name) > len(pattern) - 1
    return name == pattern

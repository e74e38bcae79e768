from ipaddress import ip_address, ip_network
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from prism_contract.egress import (
    RESERVED,
    RESERVED6,
    allowed_networks,
    is_public,
    matches,
    parse_cidr,
    parse_name,
    parse_ports,
)
from prism_contract.errors import InvalidArgumentError


@pytest.mark.parametrize(
    ("rule", "allowed", "refused"),
    [
        ("0.0.0.0/0", "1.1.1.1", "10.0.0.1 192.168.1.1 169.254.169.254 168.63.129.16 224.0.0.1"),
        ("0.0.0.0/0", "1.1.1.1", "172.16.0.1 100.64.0.1 169.254.1.1 127.0.0.1 255.255.255.255"),
        ("0.0.0.0/0", "1.1.1.1", "192.0.2.1 198.18.0.1 198.51.100.1 203.0.113.1 0.0.0.1"),
        ("10.1.0.0/16", "10.1.2.3", "10.2.0.1"),
        ("169.254.0.0/16", "169.254.1.1", "169.254.169.254 169.254.170.2 169.254.170.23"),
        ("192.0.0.0/24", "192.0.0.1", "192.0.0.192"),
        ("169.254.169.254/32", "169.254.169.254", ""),
        ("100.64.0.0/10", "100.64.0.1", "100.100.100.200"),
        ("::/0", "2606:4700::1", "::1 100::1 2001:db8::1 3fff::1 4000::1 fc00::1 fe80::1 ff02::1"),
        # These contain IPv4 addresses.
        ("::/0", "2606:4700::1", "::ffff:10.0.0.1 64:ff9b::a00:1 2001::1 2002:a00:1::1"),
        ("fd00::/8", "fd12::1", "fd00:ec2::254 fd00:ec2::23 fd20:ce::254 fd00:42::42"),
        ("fd00::/8", "fd12::1", "fd00:c1::a9fe:a9fe"),
        # The last address of each range.
        ("0.0.0.0/0", "172.32.0.0", "10.255.255.255 172.31.255.255 192.168.255.255"),
        ("0.0.0.0/0", "100.128.0.0", "100.127.255.255 169.254.255.255 198.19.255.255"),
        ("0.0.0.0/0", "128.0.0.0", "127.255.255.255 239.255.255.255"),
    ],
)
def test_special_range_is_allowed_only_by_a_rule_within_it(
    rule: str, allowed: str, refused: str
) -> None:
    parts = allowed_networks(ip_network(rule))
    for address in (allowed, *refused.split()):
        assert any(ip_address(address) in part for part in parts) is (address == allowed), address


@given(st.sampled_from([*RESERVED, *RESERVED6]), st.integers(0, 128), st.integers(0, 2**128 - 1))
def test_allowed_networks_match_the_definition(near: Any, length: int, number: int) -> None:
    network = type(near)((near.network_address, length % (near.max_prefixlen + 1)), strict=False)
    address = network[number % network.num_addresses]
    around = [each for each in (*RESERVED, *RESERVED6) if address in each]
    smallest = min(around, key=lambda each: each.num_addresses, default=None)
    parts = allowed_networks(network)
    allowed = smallest is None or network.subnet_of(smallest)
    assert sum(address in part for part in parts) == allowed
    assert all(part.subnet_of(network) for part in parts)
    assert is_public(address) is (smallest is None)


@pytest.mark.parametrize(
    "text",
    ["", "x", "10.0.0.1/8", "10.0.0.0/33", "10.0.0.0/8 ", "127.0.0.1", "224.0.0.1", "224.0.0.0/3",
     "::1", "::", "fe80::1", "fe80::1%eth0", "ff02::1", "::ffff:10.0.0.1", "2001:db8::1/32"],
)  # fmt: skip
def test_invalid_network_is_refused_and_names_the_field(text: str) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        parse_cidr(text, "spec.network.allow[0].cidr")
    assert caught.value.field == "spec.network.allow[0].cidr"


@pytest.mark.parametrize(
    "text", ["", ".", "a..b", "*.", "*.*.b", "a*.b", "-a", "a b", "1.2.3.4", "ü.de"]
)
def test_invalid_dns_name_is_refused(text: str) -> None:
    with pytest.raises(InvalidArgumentError):
        parse_name(text, "name")


@pytest.mark.parametrize(
    ("pattern", "name", "allowed"),
    [
        ("example.org", "example.org", True),
        ("example.org", "a.example.org", False),
        ("*.example.org", "a.b.example.org", True),
        ("*.example.org", "example.org", False),
        ("*.example.org", "badexample.org", False),
        ("*", "anything", True),
    ],
)
def test_name_pattern_matches_whole_labels(pattern: str, name: str, allowed: bool) -> None:
    assert parse_name(pattern if pattern == "*" else pattern.upper() + ".", "name") == pattern
    assert matches(pattern, name) is allowed


def test_port_ranges_are_sorted_merged_and_validated() -> None:
    assert parse_ports([(443, 0), (80, 0), (81, 90), (85, 95)], "ports") == ((80, 95), (443, 443))
    for invalid in ([(0, 0)], [(2, 1)], [(1, 65_536)], [(-1, 5)], [(9, 9)] * 17):
        with pytest.raises(InvalidArgumentError):
            parse_ports(invalid, "ports")

import pytest

from prism_contract.addresses import Address, is_local, parse_address
from prism_contract.errors import InvalidArgumentError


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:0", "127.0.0.1", 0),
        ("node-1.example.com:65535", "node-1.example.com", 65535),
        ("[::1]:4200", "::1", 4200),
        ("::1", "::1", 99),
        ("node1", "node1", 99),
    ],
)
def test_addresses_are_parsed(text: str, host: str, port: int) -> None:
    assert parse_address(text, "--raft", 99) == Address(host, port)
    assert parse_address(str(Address(host, port)), "--raft") == Address(host, port)


@pytest.mark.parametrize(
    "text",
    [
        "", ":1", "host:", "host:x", "host:-1", "host:65536", "host:1:2", "[::1", "[::1]x",
        "[host]:1", "ho st:1", "a..b:1", "host:١", "x" * 64 + ":1", "http://host:1", "host:1/path",
        "\0:1", "host", "::1", "[::1]", "x" * 1_000_000,
    ],
)  # fmt: skip
def test_invalid_address_is_refused_and_names_the_field(text: str) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        parse_address(text, "--raft")
    assert caught.value.field == "--raft"
    assert len(caught.value.message) < 300


def test_only_loopback_addresses_are_taken_for_local() -> None:
    for host in ("localhost", "127.8.8.8", "::1"):
        assert Address(host, 1).is_loopback
        assert is_local(str(Address(host, 1)))
    for host in ("0.0.0.0", "::", "10.0.0.1", "localhost.evil.com", "127.0.0.1.evil.com"):
        assert not Address(host, 1).is_loopback
        assert not is_local(str(Address(host, 1)))


def test_a_number_above_255_makes_a_host_name_that_is_not_local() -> None:
    assert is_local("127.255.0.199:1")
    assert not is_local("127.0.0.256:1")


def test_each_spelling_of_the_wildcard_is_recognized() -> None:
    for host in ("0.0.0.0", "::", "::0", "0:0:0:0:0:0:0:0"):
        assert Address(host, 1).is_wildcard
    for host in ("::1", "node1"):
        assert not Address(host, 1).is_wildcard


def test_the_zone_of_an_ipv6_address_is_the_name_of_an_interface() -> None:
    assert parse_address("[fe80::1%eth0.5]:1", "--raft").host == "fe80::1%eth0.5"
    for zone in ("a\nb", "x" * 1000):
        with pytest.raises(InvalidArgumentError):
            parse_address(f"[fe80::1%{zone}]:1", "--raft")

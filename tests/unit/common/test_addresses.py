import socket
from unittest.mock import Mock

import pytest

from prism_common.addresses import Address, parse_address
from prism_common.errors import InvalidArgumentError, StartupError
from prism_daemon.listening import check_port_free, require_loopback


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("localhost:1", "localhost", 1),
        ("127.0.0.1:0", "127.0.0.1", 0),
        ("node-1.example.com:65535", "node-1.example.com", 65535),
        ("my_host:80", "my_host", 80),
        ("[::1]:4200", "::1", 4200),
        ("[::]", "::", 99),
        ("::1", "::1", 99),
        ("node1", "node1", 99),
        ("node1.:7", "node1.", 7),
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


@pytest.mark.parametrize(
    ("host", "loopback", "wildcard"),
    [
        ("localhost", True, False), ("127.8.8.8", True, False), ("::1", True, False),
        ("0.0.0.0", False, True), ("::", False, True), ("10.0.0.1", False, False),
        ("localhost.evil.com", False, False),
    ],
)  # fmt: skip
def test_loopback_and_wildcard_addresses_are_recognized(
    host: str, loopback: bool, wildcard: bool
) -> None:
    address = Address(host, 1)
    assert (address.is_loopback, address.is_wildcard) == (loopback, wildcard)


def test_remote_access_needs_tls_or_insecure() -> None:
    require_loopback(Address("127.0.0.1", 1), "--api", allow_remote=False)
    require_loopback(Address("0.0.0.0", 1), "--api", allow_remote=True)
    with pytest.raises(StartupError, match="--insecure"):
        require_loopback(Address("0.0.0.0", 1), "--api", allow_remote=False)


def test_unknown_host_is_refused_and_names_the_flag(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror))
    with pytest.raises(StartupError, match="--api: cannot resolve"):
        check_port_free(Address("no-such-host.invalid", 1), "--api")

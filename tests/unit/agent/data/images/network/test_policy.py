"""Which servers are open for the traffic of images."""

from ipaddress import ip_address
from pathlib import Path

import pytest

from prism_agent.data.images.network.connector import AddressPolicy
from prism_agent.data.images.registries import read_registries

_FILE = """
networks = ["10.1.0.0/16", "169.254.0.0/16"]

[registry."docker.io"]
mirrors = ["mirror.example.com:5000/hub"]

[registry."registry.example.com"]

[registry."old.example.com"]
insecure = true

[registry."localhost:5000"]
"""


@pytest.fixture
def policy(tmp_path: Path) -> AddressPolicy:
    (tmp_path / "file").write_text(_FILE)
    return AddressPolicy(read_registries(tmp_path / "file"))


@pytest.mark.parametrize(
    ("server", "address", "expected"),
    [
        ("example.org:443", "93.184.215.14", True),
        ("example.org:443", "2606:2800:21f::1", True),
        # Names can lead to private addresses, and so can addresses within addresses.
        *(
            ("example.org:443", address, False)
            for address in (
                "10.2.0.1", "192.168.1.1", "127.0.0.1", "0.0.0.0", "100.64.0.1", "168.63.129.16",
                "::1", "fd00::1", "fe80::1", "::ffff:10.2.0.1", "::ffff:127.0.0.1",
                "64:ff9b::a02:1", "2002:a02:1::1",
            )
        ),
        ("example.org:443", "10.1.2.3", True),
        ("example.org:443", "169.254.1.1", True),
        # Metadata services need a line of their own.
        ("example.org:443", "169.254.169.254", False),
        ("registry.example.com:443", "10.2.0.1", True),
        ("registry.example.com:80", "10.2.0.1", True),
        ("registry.example.com:6443", "10.2.0.1", False),
        ("other.registry.example.com:443", "10.2.0.1", False),
        ("mirror.example.com:5000", "10.2.0.1", True),
        ("mirror.example.com:443", "10.2.0.1", False),
        ("localhost:5000", "127.0.0.1", True),
        ("127.0.0.1:5000", "127.0.0.1", True),
        ("localhost:5001", "127.0.0.1", False),
    ],
)  # fmt: skip
def test_private_addresses_are_open_only_for_named_servers(
    policy: AddressPolicy, server: str, address: str, expected: bool
) -> None:
    host, _, port = server.rpartition(":")
    assert policy.allows(host, int(port), ip_address(address), is_own=False) == expected


def test_public_addresses_of_the_node_itself_are_closed(policy: AddressPolicy) -> None:
    own = ip_address("93.184.215.14")
    assert not policy.allows("example.org", 443, own, is_own=True)
    assert policy.allows("registry.example.com", 443, own, is_own=True)


def test_plain_http_is_open_only_for_insecure_registries(policy: AddressPolicy) -> None:
    servers = [
        ("old.example.com", 80),
        ("old.example.com", 443),
        ("localhost", 5000),
        ("registry.example.com", 80),
        ("example.org", 80),
        ("old.example.com", 8080),
    ]
    assert [policy.allows_plain_http(*server) for server in servers] == [True] * 3 + [False] * 3

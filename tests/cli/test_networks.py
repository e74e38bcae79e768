"""The options --network, --allow and --allow-dns."""

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from tests.cli.runners import Run
from tests.rigs.fakes.prism import FakePrism

TCP = pb.TRANSPORT_PROTOCOL_TCP
UDP = pb.TRANSPORT_PROTOCOL_UDP
WANTED = pb.Network(
    mode=pb.NETWORK_MODE_EGRESS,
    allow=[
        pb.EgressRule(
            cidr="10.0.0.0/8",
            ports=[pb.PortRange(first=80, last=80), pb.PortRange(first=8000, last=8100)],
        ),
        pb.EgressRule(cidr="203.0.113.7/32", ports=[pb.PortRange(first=53, last=53)], protocol=UDP),
        pb.EgressRule(cidr="203.0.113.0/24", protocol=TCP),
        pb.EgressRule(cidr="2001:db8::/32", ports=[pb.PortRange(first=443, last=443)]),
        pb.EgressRule(cidr="2001:db8::7/128", protocol=UDP),
    ],
    allow_dns=[
        pb.EgressName(name="*.example.org", ports=[pb.PortRange(first=443, last=443)]),
        pb.EgressName(name="example.net"),
    ],
)
ALLOW = (
    "10.0.0.0/8:80,8000-8100",
    "203.0.113.7:53/udp",
    "203.0.113.0/24/tcp",
    "[2001:DB8::/32]:443",
    "2001:db8::7/udp",
)
NAMES = ("*.Example.org:443", "example.net")


def test_options_become_rules_and_are_shown_in_the_same_way(inline: Run, fake: FakePrism) -> None:
    flags = [part for text in ALLOW for part in ("--allow", text)]
    flags += [part for text in NAMES for part in ("--allow-dns", text)]
    inline("create", "web", *flags)
    assert fake.requests("CreateSandbox")[0].spec.network == WANTED
    shown = inline("sandbox", "info", "web").stdout.decode().split()
    assert {"10.0.0.0/8:80,8000-8100", "[2001:db8::/32]:443", "2001:db8::7/128/udp"} < set(shown)


def test_the_default_is_no_network_and_egress_without_rules_allows_nothing(
    inline: Run, fake: FakePrism
) -> None:
    inline("create", "default")
    for mode in ("none", "egress"):
        inline("create", mode, "--network", mode)
    found = [request.spec for request in fake.requests("CreateSandbox")]
    assert [spec.HasField("network") for spec in found] == [False, False, True]
    assert found[2].network == pb.Network(mode=pb.NETWORK_MODE_EGRESS)


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (["--allow", "10.0.0.1/8"], b"no bits set after the prefix"),
        (["--allow", "[2001:db8::1"], b"is not of the form"),
        (["--allow", "127.0.0.1"], b"cannot connect to"),
        (["--allow", "1.1.1.1:9-8"], b"is not a port range"),
        (["--allow", "1.1.1.1:443-0"], b"is not a port or a range"),
        (["--allow", "1.1.1.1:1-2-3"], b"is not a port"),
        (["--allow", "1.1.1.1/icmp"], b"is not of the form"),
        (["--allow-dns", "a..b"], b"is not a DNS name"),
        (["--allow-dns", "1.2.3.4"], b"is an address, not a name"),
        (["--network", "none", "--allow", "1.1.1.1"], b"needs --network egress"),
    ],
)
def test_an_invalid_rule_names_its_option(
    inline: Run, fake: FakePrism, flags: list[str], words: bytes
) -> None:
    result = inline("sandbox", "create", *flags, status=2)
    text = b" ".join(result.stderr.replace(b"\xe2\x94\x82", b"").split())
    assert words in text, text
    assert flags[-2].encode() in text, text
    assert not fake.requests("CreateSandbox")

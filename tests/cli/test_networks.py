"""The options --network, --allow and --allow-dns, and the same rules in files."""

from pathlib import Path

import pytest
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from tests.cli.conftest import Run
from tests.cli.fake_prism import FakePrism

TCP, UDP = pb.TRANSPORT_PROTOCOL_TCP, pb.TRANSPORT_PROTOCOL_UDP
WANTED = pb.Network(
    mode=pb.NETWORK_MODE_EGRESS,
    rules=[
        pb.EgressRule(
            cidr="10.0.0.0/8",
            ports=[pb.PortRange(first=80, last=80), pb.PortRange(first=8000, last=8100)],
        ),
        pb.EgressRule(cidr="203.0.113.7/32", ports=[pb.PortRange(first=53, last=53)], protocol=UDP),
        pb.EgressRule(cidr="203.0.113.0/24", protocol=TCP),
        pb.EgressRule(cidr="2001:db8::/32", ports=[pb.PortRange(first=443, last=443)]),
        pb.EgressRule(cidr="2001:db8::7/128", protocol=UDP),
    ],
    names=[
        pb.EgressName(name="*.example.org", ports=[pb.PortRange(first=443, last=443)]),
        pb.EgressName(name="example.net"),
    ],
)
ALLOW = ("10.0.0.0/8:80,8000-8100", "203.0.113.7:53/udp", "203.0.113.0/24/tcp",
    "[2001:DB8::/32]:443", "2001:db8::7/udp")  # fmt: skip
NAMES = ("*.Example.org:443", "example.net")


def test_options_become_rules(inline: Run, fake: FakePrism) -> None:
    flags = [part for text in ALLOW for part in ("--allow", text)]
    flags += [part for text in NAMES for part in ("--allow-dns", text)]
    assert inline("sandbox", "create", *flags).returncode == 0
    assert fake.requests("CreateSandbox")[0].spec.network == WANTED


def test_the_default_is_no_network_and_egress_without_rules_allows_nothing(
    inline: Run, fake: FakePrism
) -> None:
    inline("sandbox", "create")
    inline("sandbox", "create", "--network", "none")
    inline("sandbox", "create", "--network", "egress")
    found = [request.spec for request in fake.requests("CreateSandbox")]
    assert [spec.HasField("network") for spec in found] == [False, False, True]
    assert found[2].network == pb.Network(mode=pb.NETWORK_MODE_EGRESS)


def test_a_file_uses_the_same_rules(inline: Run, fake: FakePrism, tmp_path: Path) -> None:
    file = tmp_path / "one.yaml"
    file.write_text(
        "network: egress\nallow:\n"
        + "".join(f'- "{text}"\n' for text in ALLOW)
        + "allow_dns:\n"
        + "".join(f'- "{text}"\n' for text in NAMES)
    )
    assert inline("sandbox", "create", "-f", str(file)).returncode == 0
    created = fake.requests("BatchCreateSandboxes")[0].requests[0]
    assert created.spec.network == WANTED
    file.write_text("{allow: 10.0.0.0/8}")  # YAML, although it begins like JSON
    result = inline("sandbox", "create", "-f", str(file))
    assert (result.returncode, b"allow: is not a list" in result.stderr) == (2, True)


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (["--allow", "10.0.0.1/8"], b"no bits set after the prefix"),
        (["--allow", "2001:db8::1/32"], b"no bits set after the prefix"),
        (["--allow", "[2001:db8::1"], b"is not of the form"),
        (["--allow", "::1"], b"cannot connect to"),
        (["--allow", "127.0.0.1"], b"cannot connect to"),
        (["--allow", "1.1.1.1:0"], b"is not a port range"),
        (["--allow", "1.1.1.1:9-8"], b"is not a port range"),
        (["--allow", "1.1.1.1:1-2-3"], b"is not a port"),
        (["--allow", "1.1.1.1/icmp"], b"is not of the form"),
        (["--allow-dns", "a..b"], b"is not a DNS name"),
        (["--allow-dns", "1.2.3.4"], b"is an address, not a name"),
        (["--network", "none", "--allow", "1.1.1.1"], b"needs --network egress"),
        (["--network", "all"], b"--network"),
    ],
)
def test_an_invalid_rule_names_its_option(
    inline: Run, fake: FakePrism, flags: list[str], words: bytes
) -> None:
    result = inline("sandbox", "create", *flags)
    text = b" ".join(result.stderr.replace(b"\xe2\x94\x82", b"").split())
    assert (result.returncode, words in text, flags[-2].encode() in text) == (2, True, True), text
    assert not fake.requests("CreateSandbox")


def test_info_shows_rules_as_the_options_write_them(inline: Run, fake: FakePrism) -> None:
    inline("sandbox", "create", "web", *[p for text in ALLOW for p in ("--allow", text)])
    shown = inline("sandbox", "info", "web").stdout.decode()
    assert "Allowed network:" in shown
    assert "10.0.0.0/8:80,8000-8100\n" in shown
    assert "203.0.113.7/32:53/udp\n" in shown
    assert "[2001:db8::/32]:443\n" in shown
    assert "2001:db8::7/128/udp\n" in shown
    node = node_pb2.Node(id="nd-1", name="n1", state=node_pb2.NODE_STATE_READY)
    node.egress.message = "prism-agent must run as root"
    fake.nodes.append(node)
    assert "none: prism-agent must run as root" in inline("node", "info", "n1").stdout.decode()

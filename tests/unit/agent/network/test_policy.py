"""The network policy of a spec, and its translation into nftables rules."""

import random
from ipaddress import IPv4Address, IPv4Network, IPv6Address, ip_network
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.network import policy
from prism_agent.network.policy import Policy, parse_policy
from prism_contract.model_urls import parse_model_url
from tests import needs
from tests.rigs.programs import run_program

EGRESS = pb.NETWORK_MODE_EGRESS
PUBLIC = IPv4Address("9.9.9.9")
PUBLIC6 = IPv6Address("2606:4700:4700::1111")
HTTPS = [pb.PortRange(first=443)]


def _policy(*rules: pb.EgressRule, names: list[pb.EgressName] | None = None) -> Policy:
    found = parse_policy(pb.Network(mode=EGRESS, allow=rules, allow_dns=names or []))
    assert found is not None
    return found


def test_name_gets_the_ports_of_all_patterns_that_match_it() -> None:
    found = _policy(
        names=[pb.EgressName(name="*.b.org", ports=HTTPS), pb.EgressName(name="c.b.org")]
    )
    assert [len(found.groups_of(name)) for name in ("b.org", "a.b.org", "c.b.org")] == [0, 1, 2]


@needs.root  # only root can enlarge the buffer of nft beyond net.core.wmem_max
@needs.programs("nft")
def test_nftables_accepts_large_policies_with_overlapping_ports() -> None:
    chance = random.Random(1)

    def traffic() -> dict[str, Any]:
        firsts = [chance.randint(1, 2000) for _ in range(chance.randint(0, 16))]
        ports = [pb.PortRange(first=each, last=each + chance.randint(0, 400)) for each in firsts]
        return {"ports": ports, "protocol": chance.randrange(3)}

    networks = [ip_network((PUBLIC, length), strict=False) for length in (0, *range(5, 33))]
    networks += [ip_network((PUBLIC6, length), strict=False) for length in range(0, 129, 4)]
    rules = [pb.EgressRule(cidr=str(each), **traffic()) for each in networks]
    names = [pb.EgressName(name="a.org", **traffic()) for _ in range(32)]
    found = _policy(*rules, names=names)
    text = policy.rules(found) + policy.open_rules(range(len(found.groups)), [PUBLIC, PUBLIC6])
    # The kernel checks the rules in a separate namespace, and does not keep them.
    run_program("unshare", "--net", "nft", "--check", "-f", "-", text=text)


def test_addresses_of_a_name_are_open_for_six_minutes() -> None:
    text = policy.rules(_policy(names=[pb.EgressName(name="a.org")]))
    sets = [line for line in text.splitlines() if line.startswith("add set inet prism names")]
    assert ["timeout 360s" in line for line in sets] == [True, True]


def test_the_firewall_limits_dns_queries_to_100_per_second() -> None:
    text = policy.rules(_policy(names=[pb.EgressName(name="a.org")]))
    assert "udp dport 53 limit rate over 100/second" in text


@pytest.mark.parametrize(
    ("protocol", "allowed"),
    [
        (pb.TRANSPORT_PROTOCOL_UNSPECIFIED, [443]),
        (pb.TRANSPORT_PROTOCOL_TCP, [443]),
        (pb.TRANSPORT_PROTOCOL_UDP, []),
    ],
)
def test_a_cached_answer_needs_a_rule_for_its_tcp_port(protocol: Any, allowed: list[int]) -> None:
    traffic: dict[str, Any] = {"ports": HTTPS, "protocol": protocol}
    rule = pb.EgressRule(cidr="10.0.0.0/8", **traffic)
    name = pb.EgressName(name="a.org", **traffic)
    found = policy.with_secret_hosts(_policy(rule, names=[name]), ["secret.org"])
    assert found is not None
    assert [port for port in (80, 443, 444) if found.may_download("a.org", port)] == allowed
    assert [port for port in (80, 443, 444) if found.may_reach("10.0.0.1", port)] == allowed
    assert not found.may_download("secret.org", 443)


def test_a_cached_answer_of_the_node_or_a_metadata_service_needs_an_exact_rule() -> None:
    wide = _policy(pb.EgressRule(cidr="0.0.0.0/0"), pb.EgressRule(cidr="169.254.0.0/16"))
    for address in (str(PUBLIC), "169.254.169.254"):
        exact = _policy(pb.EgressRule(cidr=address))
        assert exact.needs_rule(IPv4Address(address))
        assert [each.may_reach(address, 80) for each in (exact, wide)] == [True, False]
    assert not wide.may_reach("no address", 80)


def test_a_model_on_the_node_opens_no_cached_answer_of_the_node() -> None:
    found = policy.with_model(None, parse_model_url(f"http://{PUBLIC}:8000"), ())
    assert found is not None
    assert found.needs_rule(PUBLIC)
    assert not found.may_reach(str(PUBLIC), 80)


def test_a_rule_for_another_port_of_its_address_does_not_hide_the_downloads_of_a_name() -> None:
    ssh = policy.Rule(IPv4Network("9.9.9.9"), policy.Traffic("tcp", ((22, 22),)))
    found = Policy((ssh,), (("a.org", 0),), (policy.Traffic("tcp", ()),))
    assert found.may_reach("9.9.9.9", 443)

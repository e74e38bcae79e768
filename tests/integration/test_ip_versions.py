"""The commands that set up a cluster need no other flags with IPv6, with IPv4, or with both."""

import json
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests import needs
from tests.rigs.machines import IPV4, IPV6, Machine, machines

pytestmark = [
    needs.root,
    pytest.mark.timeout(300),
]

PRISMD = "prismd --bootstrap-expect=3 --join=node1:4200,node2:4200,node3:4200"


def check_sandboxes(client: Machine, nodes: Sequence[Machine], prefix: str = "") -> None:
    """Run a command on each node, and check that the control nodes reach the node too."""
    for each in nodes:
        each.wait_ready()
        sandbox = client.run(f"{prefix} prismctl sandbox create --node={each.name}")
        assert client.run(f"{prefix} prismctl exec {sandbox} echo hello") == "hello"
    measured = json.loads(client.run(f"{prefix} prismctl node top -o json"))
    assert [each["error"] for each in measured] == [None] * len(nodes)


@pytest.mark.parametrize("networks", [(IPV6,), (IPV4, IPV6)], ids=["only_ipv6", "both"])
def test_three_control_nodes_and_a_worker_run_sandboxes(
    networks: Sequence[str], tmp_path: Path
) -> None:
    with machines(tmp_path, ["node1", "node2", "node3", "worker"], networks) as (*members, worker):
        for each in members:
            each.start(f"{PRISMD} --name={each.name}")
        members[0].wait_ready()
        worker.start(f"{members[0].run('prismctl invite agent')} --name=worker")
        check_sandboxes(members[0], [*members, worker])
        assert members[0].run("prismctl --api=node2:8008 run echo hello") == "hello"


@pytest.mark.parametrize("lack", ["ipv4", "ipv6_addresses", "ipv6_sockets"])
def test_a_first_control_node_finds_an_address_that_others_reach(lack: str, tmp_path: Path) -> None:
    networks = [IPV6 if lack == "ipv4" else IPV4]
    prefix = "python -m tests.rigs.no_ipv6" if lack == "ipv6_sockets" else ""
    with machines(tmp_path, ["first", "worker"], networks) as (first, worker):
        if lack != "ipv4":
            for each in (first, worker):
                each.run("echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
        first.start(f"{prefix} prismd --bootstrap --name=first")
        first.wait_ready()
        settings, _, command = first.run("prismctl invite agent").partition(" ")
        worker.start(f"{settings} {prefix} {command} --name=worker")
        worker.run(first.run("prismctl invite laptop ada --role operator"))
        check_sandboxes(worker, [first, worker], prefix)


def test_a_node_that_listens_only_on_ipv4_advertises_that_address(tmp_path: Path) -> None:
    with machines(tmp_path, ["first", "worker"], (IPV4, IPV6)) as (first, worker):
        first.start("prismd --bootstrap --name=first --advertise=fd00:214::1")
        first.wait_ready()
        worker.start(f"{first.run('prismctl invite agent')} --name=worker --listen=0.0.0.0:7117")
        check_sandboxes(first, [first, worker])

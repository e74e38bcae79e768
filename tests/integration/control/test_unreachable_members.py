"""Control nodes on machines of their own say which of them cannot reach each other, and why."""

import json
import re
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests import needs
from tests.rigs.machines import Machine, machines
from tests.rigs.programs import ROOT, run_program
from tests.rigs.waiting import wait_for

pytestmark = [
    needs.root,
    needs.programs("nft", "curl", "promtool"),
    pytest.mark.timeout(300),
]

_NAMES = ("node1", "node2", "node3")
_ALERTS = ("PrismNoLeader", "PrismQuorumAtRisk", "PrismControlNodeUnreachable")


class Site:
    """Three control nodes that know each other by name, and the machine of their operator."""

    def __init__(self, directory: Path, nodes: Sequence[Machine], operator: Machine) -> None:
        self.nodes = nodes
        self._directory = directory
        self._operator = operator
        self._daemons: dict[str, subprocess.Popen[bytes]] = {}

    def restart(self, node: Machine) -> None:
        """Start prismd. A running one is killed first, so that it needs new connections."""
        if running := self._daemons.get(node.name):
            running.kill()
            running.wait()
        join = ",".join(f"{name}:4200" for name in _NAMES)
        self._daemons[node.name] = node.start(
            f"prismd --bootstrap-expect=3 --join={join} --name={node.name} --agent=false "
            f"--insecure --api=0.0.0.0:8008 --raft=0.0.0.0:4200 --metrics=0.0.0.0:9420 "
            f"--advertise={node.name}"
        )

    def prismctl(self, node: Machine, line: str) -> str:
        return self._operator.run(f"prismctl --api={node.address}:8008 {line}")

    def members(self, node: Machine) -> dict[str, Any]:
        rows = json.loads(self.prismctl(node, "control-node ls -o json"))
        return {row["name"]: row for row in rows}

    def metrics(self, node: Machine) -> str:
        ask = f"curl --silent --noproxy '*' http://{node.address}:9420/metrics"
        return self._operator.attempt(ask, None).stdout

    def wait_for_cause(self, node: Machine, peer: Machine, cause: str) -> None:
        sample = f'prism_raft_peer_error{{cause="{cause}",peer="{peer.name}"}} 1.0'
        wait_for(f"{node.name} has {sample}", lambda: sample in self.metrics(node))

    def wait_for_info(self, node: Machine, *texts: str) -> str:
        def look() -> str | None:
            info = " ".join(self.prismctl(node, "info").split())
            return info if all(text in info for text in texts) else None

        return wait_for(f"the info of {node.name} has {texts}", look)

    def wait_healthy(self) -> list[Machine]:
        """Wait until no control node sees a problem. Return them, the leader first."""

        def look() -> list[Machine] | None:
            texts = {node: self.metrics(node) for node in self.nodes}
            for text in texts.values():
                has_error = re.search(r"^prism_raft_peer_error.* 1\.0$", text, re.M)
                if has_error or "prism_raft_commit_index" not in text:
                    return None
            leaders = [node for node in texts if "prism_raft_is_leader 1.0" in texts[node]]
            return sorted(texts, key=lambda node: node not in leaders) if leaders else None

        for node in self.nodes:
            node.wait_ready(9420)
        return wait_for("a healthy cluster", look)

    def check_alerts(self, *expected: str) -> None:
        """Check which alerts about control nodes fire if the metrics stay as they are now."""
        series = [
            {"series": f'{name}{{instance="{node.name}",{labels}}}', "values": f"{value}x10"}
            for node in self.nodes
            for name, labels, value in re.findall(
                r"^(prism_raft_\w+)(?:\{(.*)\})? ([\d.]+)$", self.metrics(node), re.M
            )
        ]
        check = {
            "expr": f'group by (alertname) (ALERTS{{alertname=~"{"|".join(_ALERTS)}"}})',
            "eval_time": "10m",
            "exp_samples": [{"labels": f'{{alertname="{it}"}}', "value": 1} for it in expected],
        }
        test = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
        rules = [str(ROOT / "deploy/prometheus/alerts.yml")]
        path = self._directory / "alerts_test.yml"
        path.write_text(json.dumps({"rule_files": rules, "tests": [test]}))
        run_program("promtool", "test", "rules", str(path))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with machines(tmp_path, (*_NAMES, "operator")) as (*nodes, operator):
        made = Site(tmp_path, nodes, operator)
        for node in nodes:
            made.restart(node)
        yield made


def drop(machine: Machine, packets: str) -> None:
    chain = "add chain ip test input { type filter hook input priority 0; }"
    machine.run(f"nft 'add table ip test; {chain}; add rule ip test input {packets} drop'")


def check_advice(info: str) -> None:
    """A second cluster would be the result of a recovery while the others run."""
    assert re.search(r"running sandboxes continue; first check the network", info)
    assert "prismd recover" not in info


def test_a_follower_whose_raft_port_is_closed_does_not_count(site: Site) -> None:
    """Its own connections work, so the others still get its requests for votes."""
    leader, other, closed = site.wait_healthy()
    drop(closed, "tcp dport 4200")
    for node in (leader, other):
        site.wait_for_info(node, "3 voters, 2 reachable, 0 may fail")
        site.wait_for_cause(node, closed, "timeout")
    error = f"{leader.name} cannot reach {closed.name} at {closed.name}:4200"
    leader.wait_for_log(error)
    for node in (leader, other):
        site.wait_for_info(node, error, "3 voters, 2 reachable, 0 may fail")
        assert not site.members(node)[closed.name]["reachable"]
        assert error in site.prismctl(node, "control-node ls")
    for node in (leader, other):
        site.wait_for_cause(closed, node, "no_inbound")
    check_advice(site.wait_for_info(closed, f"does not connect to {closed.name} at {closed.name}:"))
    site.check_alerts("PrismQuorumAtRisk", "PrismControlNodeUnreachable")

    closed.run("nft flush ruleset")
    for node in site.wait_healthy():
        site.wait_for_info(node, "3 voters, 3 reachable, 1 may fail")
    leader.wait_for_log(f"{closed.name} is reachable again")
    site.check_alerts()


def test_names_that_vanish_are_named_as_the_cause(site: Site, tmp_path: Path) -> None:
    first, *others = site.wait_healthy()
    for node in site.nodes:
        (tmp_path / f"{node.name}.hosts").write_text(f"127.0.0.1 localhost {node.name}\n")
    for node in others:
        site.restart(node)
    for node, peer in zip(site.nodes, (*site.nodes[1:], site.nodes[0]), strict=True):
        site.wait_for_cause(node, peer, "dns")
        error = f"{node.name} cannot reach {peer.name} at {peer.name}:4200: its name does not"
        node.wait_for_log(error)
        assert error in site.prismctl(node, "control-node ls")
    check_advice(site.wait_for_info(first, "2 of 3 voters unreachable", "does not resolve"))
    site.check_alerts("PrismNoLeader", "PrismControlNodeUnreachable")


def test_a_follower_without_a_free_local_port_says_so_and_does_not_count(site: Site) -> None:
    """It still gets the heartbeats of the leader, but cannot answer them."""
    leader, other, full = site.wait_healthy()
    full.run("echo 4200 4200 >/proc/sys/net/ipv4/ip_local_port_range")
    site.restart(full)
    site.wait_for_cause(full, leader, "no_local_port")
    site.wait_for_cause(leader, full, "no_inbound")
    full.wait_for_log("no local port is free ([Errno 99] Cannot assign requested address)")
    assert "no local port is free" in site.members(full)[leader.name]["error"]
    for node in (leader, other, full):
        site.wait_for_info(node, "3 voters, 2 reachable, 0 may fail")


def test_a_partition_is_named_on_both_sides(site: Site) -> None:
    leader, one, alone = site.wait_healthy()
    # The followers lose only each other. Writes work, but they could not elect a new leader.
    drop(alone, f"ip saddr {one.address}")
    for node in site.nodes:
        site.wait_for_info(node, "if the leader fails, the others may not elect", "timed out")
    site.wait_for_cause(one, alone, "timeout")
    site.check_alerts("PrismControlNodeUnreachable")

    drop(alone, f"ip saddr {leader.address}")
    for node, peer in ((alone, leader), (leader, alone)):
        site.wait_for_cause(node, peer, "timeout")
        node.wait_for_log(f"{peer.name}:4200: the connection attempt timed out")
        assert "timed out" in site.members(node)[peer.name]["error"]
    check_advice(site.wait_for_info(alone, "2 of 3 voters unreachable"))

    alone.run(f"ip route add unreachable {leader.address}")
    site.wait_for_cause(alone, leader, "no_route")

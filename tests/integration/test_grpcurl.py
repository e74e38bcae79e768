"""The documented commands of grpcurl work on each port, and a grant for a node only reads."""

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import needs
from tests.rigs.machines import Machine, machines
from tests.rigs.programs import ROOT
from tests.rigs.runbooks import commands
from tests.rigs.waiting import wait_for

pytestmark = [
    needs.root,
    needs.programs("grpcurl", "haproxy"),
    pytest.mark.timeout(300),
]

PRISMD = "prismd --bootstrap-expect=3 --join=node1:4200,node2:4200,node3:4200 --metrics=[::]:9420"
GRPCURL = "grpcurl -cacert prism-data/tls/ca.pem"
HEALTH = "prism.node.v1.NodeService/GetHealth"


def _start_haproxy(machine: Machine) -> None:
    """Start the part of deploy/haproxy.cfg that is for control nodes."""
    text = (ROOT / "deploy/haproxy.cfg").read_text().partition("# The gateway,")[0]
    text = text.replace("user haproxy", "").replace("group haproxy", "")
    (machine.home / "haproxy.cfg").write_text(text)
    machine.start("haproxy -db -f haproxy.cfg")


@pytest.fixture(scope="module")
def node1(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    names = ["node1", "node2", "node3", "balancer"]
    with machines(tmp_path_factory.mktemp("machines"), names) as (*members, balancer):
        for each in members:
            each.start(f"{PRISMD} --name={each.name}")
        for each in members:
            each.wait_ready()
        _start_haproxy(balancer)
        first = members[0]
        first.run("prismctl sandbox create web --node=node2")
        ask = "prismctl --api=balancer:8008 info"
        wait_for("HAProxy", lambda: not first.attempt(ask, None).returncode)
        yield first


def _follow(machine: Machine, *headings: str) -> str:
    script = "\n".join(line for heading in headings for line in commands(heading))
    return machine.run(f"sh -ec {shlex.quote(script)}")


def _call_agent(machine: Machine, header: str, method: str, node: str = "node2") -> str:
    """Return the error of a call to an agent; empty if the call succeeds."""
    line = f"{GRPCURL} -authority {node}.agent.prism -H '{header}' {node}:7117 {method}"
    done = machine.attempt(line, None)
    return done.stderr if done.returncode else ""


def test_the_api_answers_directly_and_through_haproxy(node1: Machine) -> None:
    output = _follow(node1, "The API of a control node", "The API through HAProxy")
    assert output.splitlines().count("prism.sandbox.v1.SandboxService") == 2
    assert '"name": "web"' in output
    assert '"CONTROL_NODE_ROLE_LEADER"' in output


def test_the_raft_port_answers(node1: Machine) -> None:
    output = _follow(node1, "The Raft port")
    for text in ("prism.raft.v1.RaftService", '"SERVING"', '"name": "node2"'):
        assert text in output


def test_an_agent_answers_an_operator(node1: Machine) -> None:
    output = _follow(node1, "The port of an agent")
    for text in ("prism.node.v1.NodeService", '"checks"', '"total"'):
        assert text in output


def test_a_grant_for_a_node_changes_nothing_and_opens_nothing_else(node1: Machine) -> None:
    grant = node1.run("prismctl node grant node2")
    header = f"prism-grant: {grant}"
    for method in (
        "prism.node.v1.NodeService/CrashNode",
        "prism.agent.v1.AgentService/ListExecs",
        "prism.agent.v1.NodeGrantService/AddGrant",
    ):
        assert "needs a certificate" in _call_agent(node1, header, method)
    for method in ("GetGrant", "ListExecs"):
        refusal = _call_agent(node1, header, f"prism.direct.v1.DirectService/{method}")
        assert "needs a valid grant" in refusal
    assert "PermissionDenied" in _call_agent(node1, header, HEALTH, node="node3")
    node1.attempt(f"PRISM_TOKEN={grant} prismctl ls", status=1)


def test_only_operators_get_a_grant_and_it_ends_with_their_token(node1: Machine) -> None:
    admin = node1.run("prismctl token create admin --role admin -o name")
    refused = node1.attempt(f"PRISM_TOKEN={admin} prismctl node grant node2", status=1)
    assert "operator" in refused.stderr
    token = node1.run("prismctl token create ada --role operator -o name")
    assert "prismctl node grant" in _call_agent(node1, f"authorization: Bearer {token}", "list")
    grant = json.loads(node1.run(f"PRISM_TOKEN={token} prismctl node grant node2 -o json"))
    assert grant["certified_name"] == "node2.agent.prism"
    header = f"prism-grant: {grant['secret']}"
    assert not _call_agent(node1, header, HEALTH)
    node1.run("prismctl token revoke ada")
    wait_for("the grant ends", lambda: "prismctl node grant" in _call_agent(node1, header, HEALTH))


def test_each_port_answers_without_tls(tmp_path: Path) -> None:
    with machines(tmp_path, ["node2"]) as (machine,):
        machine.start("prismd --bootstrap --name=node2 --raft=127.0.0.1:4200 --api=127.0.0.1:8008")
        machine.wait_ready()
        headings = ("The API of a control node", "The Raft port", "The port of an agent")
        script = "\n".join(line for heading in headings for line in commands(heading))
        script = re.sub(r" -(cacert|cert|key|authority) \S+", "", script)
        script = re.sub(r"node\d:", "127.0.0.1:", script)
        script = re.sub(r"(?m)^grpcurl", "grpcurl -plaintext", script)
        assert '"checks"' in machine.run(f"sh -ec {shlex.quote(script)}")

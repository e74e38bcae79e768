"""`prismctl node`, `info`, `doctor`, `project usage` and `token ls`."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from prism.access.v1 import access_pb2
from prism.cluster.v1 import cluster_pb2
from prism.node.v1 import node_pb2
from prism.project.v1 import project_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.doctor import api_check, port_checks
from prism_cli.node import draining
from prism_cli.settings import Settings
from prism_contract import errors
from tests.cli.runners import Run, Spawn
from tests.rigs.fakes.prism import FakePrism


@pytest.fixture
def node(fake: FakePrism) -> node_pb2.Node:
    listed = fake.answers["ListNodes"] = node_pb2.ListNodesResponse()
    fake.answers["GetNode"] = made = listed.nodes.add(
        name="agent-1",
        state=node_pb2.NODE_STATE_READY,
        total={"cpu_millicores": 1000},
        used={"cpu_millicores": 900},
        capacity={"cpu_millicores": 4000},
        allocated={"cpu_millicores": 1500},
        runtimes=[{"name": "fake", "ready": True}, {"name": "gvisor", "message": "no runsc"}],
        shortage="has a slow disk",
    )
    return made


@pytest.mark.usefixtures("node")
def test_nodes_show_their_resources_and_problems(inline: Run, fake: FakePrism) -> None:
    line = inline("node", "ls").stdout.decode().splitlines()[1]
    assert line.split()[3:8] == ["0.9/1", "0/0", "0/0", "38%", "cpu"]
    for text in ("fake (runs nothing)", "takes no new sandboxes: it has a slow disk"):
        assert text in line
    fake.fail("GetHealth", errors.WrongStateError("it does not answer"))
    shown = inline("node", "info", "agent-1").stdout
    assert b"0.9/1 cores in use; 1.5/4 reserved" in shown
    assert b"gvisor not ready: no runsc" in shown
    assert b"unknown: it does not answer" in shown
    fake.fail("GetResources", errors.NodeUnreachableError("no answer"))
    assert b"no answer" in inline("node", "top").stdout
    fake.answers["GetResources"] = node_pb2.GetResourcesResponse(
        total={"cpu_millicores": 4000}, used={"cpu_millicores": 1000}
    )
    assert b"1/4 (25%)" in inline("node", "top").stdout


def test_drain_names_the_sandboxes_that_it_stops_and_waits_until_the_node_is_empty(
    inline: Run, fake: FakePrism, node: node_pb2.Node, slack: int
) -> None:
    fake.put("web")
    fake.put("gone", pb.SANDBOX_STATE_LOST)
    node.cordoned = True
    assert b"stopping 1 sandbox (web);" in inline("node", "drain", "agent-1").stderr
    fake.fail("DrainNode", errors.PermissionDeniedError("needs the role operator"))
    assert (
        inline("node", "drain", "agent-1", status=1).stderr
        == b"prismctl: needs the role operator\n"
    )
    fake.fail("ListSandboxes", errors.PermissionDeniedError("only operators can list"))
    denied = inline("node", "drain", "agent-1", status=1)
    assert denied.stderr == b"prismctl: only operators can drain a node\n"
    assert inline("node", "drain", "agent-1", "--deadline", "10m", "--wait").stderr == b""
    assert fake.requests("DrainNode")[-1].deadline.seconds == 600
    node.sandboxes = 2
    late = inline("--request-timeout", str(slack), "node", "drain", "agent-1", "--wait", status=1)
    assert b"agent-1 still has 2 sandboxes" in late.stderr


def test_drain_waits_until_a_machine_that_has_moved_runs_again(
    inline: Run, fake: FakePrism, node: node_pb2.Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.cordoned = True
    states = [pb.SANDBOX_STATE_READY, pb.SANDBOX_STATE_STARTING]
    fake.put("box", pb.SANDBOX_STATE_QUEUED, node_id="another")
    fake.put("stays", pb.SANDBOX_STATE_QUEUED, node_id=node.id)
    monkeypatch.setattr(draining, "time", Mock(sleep=lambda _: fake.put("box", states.pop())))
    done = inline("node", "drain", "agent-1", "--wait")
    assert done.stderr == b""
    assert states == []
    assert all(each.all_projects for each in fake.requests("ListSandboxes"))


@pytest.mark.usefixtures("node")
def test_waiting_for_a_drain_fails_if_the_node_was_uncordoned(inline: Run) -> None:
    assert b"was cancelled" in inline("node", "drain", "agent-1", "--wait", status=1).stderr


def test_a_crash_needs_a_confirmation_and_fails_unless_the_node_is_lost(
    inline: Run, fake: FakePrism, node: node_pb2.Node
) -> None:
    fake.answers["CrashNode"] = node_pb2.CrashNodeResponse()
    assert b"add --yes" in inline("node", "crash", "agent-1", status=2).stderr
    assert not fake.requests("CrashNode")
    assert b"back before its loss" in inline("node", "crash", "agent-1", "--yes", status=1).stderr
    node.state = node_pb2.NODE_STATE_LOST
    done = inline("node", "crash", "agent-1", "--yes", "--downtime", "1m", "-o", "json")
    assert json.loads(done.stdout)["name"] == "agent-1"
    assert fake.requests("CrashNode")[-1].downtime.seconds == 60


def test_doctor_checks_the_ports_of_the_port_base(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PRISM_PORT_BASE", "15000")
    ports = {int(check.name.removeprefix("port ")) for check in port_checks()}
    assert ports == {15000, 15010, 15020, 15030, 15040}
    monkeypatch.setenv("PRISM_PORT_BASE", "many")
    assert [check.status for check in port_checks()] == ["WARNING"]


def test_info_prints_warnings_first(inline: Run, fake: FakePrism) -> None:
    fake.answers["GetCluster"] = cluster_pb2.Cluster(
        control_nodes=[{"name": "a", "reachable": True}, {"name": "b"}],
        warnings=["b is not reachable"],
    )
    text = inline("info").stdout.decode()
    assert text.startswith("Warning:       b is not reachable\n")
    assert "2 voters, 1 reachable, 1 more needed for a majority" in text


def test_tokens_are_listed_by_project(inline: Run, fake: FakePrism) -> None:
    root = access_pb2.Token(name="root", role=access_pb2.ROLE_OPERATOR)
    tokens = [root, access_pb2.Token(name="a", project="web"), access_pb2.Token(name="b")]
    fake.answers["ListTokens"] = access_pb2.ListTokensResponse(tokens=tokens)
    for project, names in (("", b"a\nb\nroot\n"), ("web", b"a\n"), ("default", b"b\n")):
        assert inline("token", "ls", "-o", "name", "--project", project).stdout == names


def test_usage_of_projects_is_added_up_exactly(inline: Run, fake: FakePrism) -> None:
    amounts = {"project": "a", "starts": 2, "cpu_seconds": 1800.001, "memory_byte_seconds": 1 << 62}
    days = [{"day": f"2026-01-0{number}", **amounts} for number in (1, 2, 3)]
    fake.answers["ListUsage"] = project_pb2.ListUsageResponse(days=days)
    (total,) = json.loads(inline("project", "usage", "-o", "json").stdout)
    assert total["cpu_seconds"] == 5400.003
    assert total["memory_byte_seconds"] == 3 << 62
    assert inline("project", "usage").stdout.split()[-6:-2] == [b"a", b"6", b"0.00", b"1.50"]
    lines = inline("project", "usage", "--daily", "--format", "csv").stdout.splitlines()
    assert [line[:14] for line in lines[:2]] == [b"day,project,st", b"2026-01-01,a,2"]


@pytest.mark.parametrize("is_ready", [True, False])
def test_doctor_tries_the_runtimes_unless_an_agent_runs_on_this_machine(
    inline: Run,
    node: node_pb2.Node,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_ready: bool,
) -> None:
    def checks(*options: str) -> dict[str, tuple[str, str]]:
        found = json.loads(
            inline("doctor", "-o", "json", "--request-timeout", "30", *options, status=None).stdout
        )
        return {each["name"]: (each["status"], each["message"]) for each in found}

    agent = tmp_path / "prism-agent"
    probed = json.dumps({"name": "gvisor", "ready": is_ready})
    agent.write_text(f"#!/bin/sh\necho noise; echo '{probed}'")
    agent.chmod(0o755)
    monkeypatch.setattr(sys, "argv", [str(tmp_path / "prismctl")])
    node.address = "127.0.0.1:1"
    found = checks("--api", "127.0.0.1:1", "--request-timeout", "50ms")
    assert found["runtime gvisor"][0] == ("OK" if is_ready else "CRITICAL")
    assert found["runtime vm"][1].startswith("not enabled; this machine has ")
    assert found["api"][0] == "CRITICAL"

    agent.write_text(
        "import socket; listener = socket.create_server(('127.0.0.1', 0))\n"
        "print(listener.getsockname()[1], flush=True); input()"
    )
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, agent], stdin=pipe, stdout=pipe) as process:
        node.address = f"127.0.0.1:{int(process.stdout.readline())}"
        assert checks()["runtime gvisor"] == (
            "WARNING",
            "not ready: no runsc, as node agent-1 says",
        )
        (gvisor,) = (each for each in node.runtimes if each.name == "gvisor")
        gvisor.ready = True
        gvisor.message = "this release is old"
        assert checks()["runtime gvisor"][0] == "WARNING"
        process.communicate(b"\n")


@pytest.mark.parametrize(
    "rest", [{}, {"moving": 1}, {"only_copies": ["volume a"]}, {"staying": ["volume a: no room"]}]
)
def test_a_node_is_drained_only_after_its_data_has_moved(
    inline: Run, fake: FakePrism, node: node_pb2.Node, rest: dict[str, Any]
) -> None:
    node.drain_time.FromSeconds(1)
    fake.answers["GetNode"] = details = node_pb2.Node(**rest)
    details.MergeFrom(node)
    assert (b",DRAINING" if rest else b",DRAINED") in inline("node", "ls").stdout


def test_doctor_reports_an_invalid_configuration_as_a_check() -> None:
    assert api_check(Settings(api="host:port")).status == "CRITICAL"


@pytest.mark.usefixtures("inline")
def test_doctor_uses_the_region_option(fake: FakePrism, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PRISM_REGION", "not valid")
    fake.answers["GetCluster"] = cluster_pb2.Cluster()
    assert "answers" in api_check(Settings(region="west", request_timeout=30)).message


def test_a_project_can_have_more_cores_than_one_sandbox(inline: Run, fake: FakePrism) -> None:
    inline("project", "update", "evals", "--cpu", "10000")
    assert fake.requests("UpdateProject")[0].quota.cpu_millicores == 10_000_000


def test_drain_names_a_moved_sandbox_that_has_found_no_node(
    inline: Run, fake: FakePrism, node: node_pb2.Node
) -> None:
    node.cordoned = True
    fake.put("box", pb.SANDBOX_STATE_PENDING, node_id="another")
    done = inline("node", "drain", "agent-1", "--deadline", "1s", "--wait")
    assert b"not running yet: 1 sandbox (box)" in done.stderr


@pytest.mark.parametrize("command", ["info", "node ls", "control-node ls"])
@pytest.mark.usefixtures("node")
def test_a_watch_writes_lines_of_json_until_its_token_is_refused(
    command: str, spawn: Spawn, fake: FakePrism
) -> None:
    fake.answers["GetCluster"] = cluster_pb2.Cluster(id="c1")
    listed = cluster_pb2.ListControlNodesResponse(control_nodes=[{"name": "one"}])
    fake.answers["ListControlNodes"] = listed
    watch = spawn(*command.split(), "--watch", "--every=0.01s", "-o", "json")
    assert json.loads(watch.stdout.readline()) == json.loads(watch.stdout.readline())
    for method in ("GetCluster", "ListNodes", "ListControlNodes"):
        fake.fail(method, errors.UnauthenticatedError("the token is revoked"))
    assert b"the token is revoked" in watch.communicate()[1]
    assert watch.returncode == 1


@pytest.mark.parametrize(("project", "option"), [("", ""), ("evals", " --project evals")])
def test_an_invitation_says_how_to_revoke_the_token_of_its_project(
    inline: Run, fake: FakePrism, project: str, option: str
) -> None:
    listed = cluster_pb2.ListControlNodesResponse(control_nodes=[{"api_address": "one:8008"}])
    fake.answers["ListControlNodes"] = listed
    fake.answers["GetCaller"] = access_pb2.Caller(tokens_required=True)
    fake.answers["CreateToken"] = access_pb2.CreateTokenResponse(token={"project": project})
    advice = inline("invite", "laptop", "ada", *option.split()).stderr.decode()
    assert advice.endswith(f"To revoke it: prismctl token revoke ada{option}\n")

"""Tests of `prismctl node`, `peer`, `info`, `backup` and `doctor`."""

import contextlib
import json
import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from prism.cluster.v1 import cluster_pb2
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli import doctor
from prism_cli.cluster.info import write_atomically
from prism_common import errors
from tests.cli.conftest import Run
from tests.cli.fake_prism import FakePrism


@pytest.fixture(autouse=True)
def _nodes_and_peers(fake: FakePrism) -> None:
    amounts = node_pb2.ResourceAmounts
    for number in (1, 2):
        fake.nodes.append(
            node_pb2.Node(
                id=f"nd-{number}",
                name=f"agent-{number}",
                state=node_pb2.NODE_STATE_READY,
                address=f"127.0.0.1:711{number}",
                capacity=amounts(
                    cpu_millicores=4000,
                    memory_bytes=8 * 2**30,
                    slots=100,
                    devices={"nvidia.com/gpu": 4},
                ),
                allocated=amounts(cpu_millicores=1500, memory_bytes=2**30),
                runtimes=[
                    node_pb2.RuntimeStatus(name="fake", ready=True, message="for benchmarks only"),
                    node_pb2.RuntimeStatus(name="gvisor", message="runsc is not installed"),
                ],
                sandboxes=3,
                version="0.1.0",
            )
        )
    fake.cluster = cluster_pb2.Cluster(
        id="cl-1",
        member_name="node2",
        leader_id="a1",
        leader_api_address="127.0.0.1:8008",
        term=7,
        version="0.1.0",
        peers=[
            cluster_pb2.Peer(
                id="a1", name="node1", role=cluster_pb2.PEER_ROLE_LEADER, reachable=True
            ),
            cluster_pb2.Peer(id="b2", name="node2", role=cluster_pb2.PEER_ROLE_FOLLOWER),
        ],
        sandboxes={"READY": 3, "LOST": 1, "FAILED": 0},
        nodes={"READY": 2},
        warnings=["node2 is not reachable: start it again"],
    )


def test_nodes_that_offer_more_than_they_have_or_take_no_sandboxes_say_so(
    inline: Run, fake: FakePrism
) -> None:
    fake.nodes[0].total.CopyFrom(
        node_pb2.ResourceAmounts(cpu_millicores=1000, memory_bytes=8 * 2**30)
    )
    assert "PROBLEM" not in inline("node", "ls").stdout.decode()
    fake.nodes[0].shortage = "has a slow disk"
    titles, first, second = inline("node", "ls").stdout.decode().splitlines()
    assert titles.endswith("PROBLEM")
    assert first.startswith("agent-1  READY  3          1.5/4 (4x)  1Gi/8Gi ")
    assert first.endswith("takes no new sandboxes: it has a slow disk")
    assert second.split()[3] == "1.5/4"
    assert "fake (runs nothing)" in second
    text = inline("node", "info", "agent-1").stdout.decode()
    assert "takes no new sandboxes: it has a slow disk\n" in text
    assert "1.5/4 cores allocated; the machine has 1\n" in text


def test_node_info_shows_runtimes_and_health(inline: Run, fake: FakePrism) -> None:
    text = inline("node", "info", "agent-1").stdout.decode()
    assert "gvisor not ready: runsc is not installed" in text
    assert "0/4 nvidia.com/gpu allocated" in text
    assert "WARNING disk: 91 % full: remove files" in text
    assert json.loads(inline("node", "info", "nd-1", "-o", "json").stdout)["state"] == "READY"
    fake.fail("GetHealth", errors.WrongStateError("agent-1 does not answer"))
    assert b"unknown: agent-1 does not answer" in inline("node", "info", "agent-1").stdout


def test_node_top_shows_a_node_that_does_not_answer(inline: Run, fake: FakePrism) -> None:
    fake.fail("GetResources", errors.NodeUnreachableError("no answer"))
    lines = inline("node", "top").stdout.decode().splitlines()
    assert sum("no answer" in line for line in lines) == 1
    assert sum("1/4 (25%)  2Gi/8Gi (25%)" in line for line in lines) == 1
    data = yaml.safe_load(inline("node", "top", "-o", "yaml").stdout)
    assert [one["score"] for one in data] == [71.5, 71.5]


def test_drain_names_the_sandboxes_that_it_deletes_and_waits_until_the_node_is_empty(
    inline: Run, fake: FakePrism, slack: int
) -> None:
    fake.put("web", pb.SANDBOX_STATE_READY)
    fake.put("gone", pb.SANDBOX_STATE_LOST)
    warning = inline("node", "drain", "agent-1").stderr.decode()
    assert "removing 1 sandbox (web), because they are not rescheduled" in warning
    assert inline("node", "drain", "agent-1", "--deadline", "10m").stderr == b""
    assert fake.requests("DrainNode")[-1].deadline.seconds == 600
    assert json.loads(inline("-o", "json", "node", "uncordon", "agent-1").stdout)["id"] == "nd-1"
    node = next(one for one in fake.nodes if one.name == "agent-1")
    node.sandboxes = 0
    assert inline("node", "drain", "agent-1", "--wait").stdout == b"agent-1\n"
    node.sandboxes = 2
    late = inline("--timeout", str(slack), "node", "drain", "agent-1", "--wait")
    assert (late.returncode, b"agent-1 still has 2 sandboxes" in late.stderr) == (1, True)
    node.drain_time.GetCurrentTime()
    assert b"READY,DRAINING" in inline("node", "ls").stdout


def test_changes_of_peers_print_the_name_or_json(inline: Run) -> None:
    assert inline("peer", "rm", "node2").stdout == b"node2\n"
    assert json.loads(inline("-o", "json", "peer", "rm", "node2").stdout) == {"peer": "node2"}
    assert inline("peer", "transfer-leader").stdout == b"node1\n"
    answer = json.loads(inline("-o", "json", "peer", "transfer-leader").stdout)
    assert answer == {"leader_id": "a1", "leader_name": "node1"}


def test_backup_replaces_the_file_and_only_the_owner_can_read_it(
    inline: Run, tmp_path: Path
) -> None:
    file = tmp_path / "prism.backup"
    file.write_bytes(b"older")
    assert inline("backup", str(file)).returncode == 0
    assert file.read_bytes() == b"state of all"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert [one.name for one in tmp_path.iterdir() if one.is_file()] == [file.name]


def test_concurrent_backups_to_one_file_do_not_mix(tmp_path: Path) -> None:
    file = tmp_path / "prism.backup"
    with write_atomically(file) as last, write_atomically(file) as first:
        first.write(b"first")
        last.write(b"last")
    assert file.read_bytes() == b"last"
    assert [one.name for one in tmp_path.iterdir()] == [file.name]


@pytest.mark.parametrize(
    ("file", "error"), [(".", "is not a regular file"), ("/etc/passwd/x", "Not a directory")]
)
def test_backup_reports_a_file_that_cannot_be_written(inline: Run, file: str, error: str) -> None:
    result = inline("backup", file)
    assert (result.returncode, result.stderr.decode()) == (1, f"prismctl: FILE: {file}: {error}\n")


def test_peer_ls_and_info(inline: Run) -> None:
    lines = inline("peer", "ls").stdout.decode().splitlines()
    assert lines[1].split()[:3] == ["node1", "LEADER", "yes"]
    assert json.loads(inline("peer", "info", "b", "-o", "json").stdout)["name"] == "node2"
    assert b"Role:" in inline("peer", "info", "node1").stdout
    ambiguous = inline("peer", "info", "node")
    assert (ambiguous.returncode, b"node1, node2" in ambiguous.stderr) == (1, True)
    assert b"use one of: node1, node2" in inline("peer", "info", "x").stderr


def test_info_prints_warnings_first(inline: Run, fake: FakePrism) -> None:
    lines = inline("info").stdout.decode().splitlines()
    assert lines[0] == "Warning:     node2 is not reachable: start it again"
    text = "\n".join(lines)
    assert "node1 (127.0.0.1:8008)" in text
    assert "2 voters, 1 reachable, 1 more needed for a majority" in text
    assert "1 LOST, 3 READY" in text
    assert json.loads(inline("info", "-o", "json").stdout)["sandboxes"]["READY"] == 3
    fake.cluster.leader_id = ""
    assert b"none: changes fail" in inline("info").stdout


def agent_program(directory: Path, script: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Install a script as the prism-agent that `prismctl doctor` finds."""
    program = directory / "prism-agent"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    monkeypatch.setattr(sys, "argv", [str(directory / "prismctl")])
    assert doctor.find_agent() == str(program)


def checks_of(output: bytes) -> dict[str, tuple[str, str]]:
    return {one["name"]: (one["status"], one["message"]) for one in json.loads(output)}


def test_doctor_checks_the_runtimes_and_the_api(
    inline: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent_program(
        tmp_path,
        """[ "$*" = --probe ] || exit 9
echo '{"name": "namespaces", "ready": true, "version": "0.8.0", "message": ""}'
echo noise
echo '{"name": "gvisor", "ready": false, "version": "", "message": "runsc is not installed"}'""",
        monkeypatch,
    )
    checks = checks_of(inline("doctor", "--timeout", "30", "-o", "json").stdout)
    assert checks["runtime namespaces"] == ("OK", "ready: 0.8.0")
    assert checks["runtime gvisor"] == ("WARNING", "not ready: runsc is not installed")
    assert checks["api"][0] == "WARNING"
    assert "node2 is not reachable" in checks["api"][1]
    machine = {"user namespaces", "cgroups", "python3", "libseccomp", "cc", "port 8008"}
    assert machine <= {*checks}


@contextlib.contextmanager
def listening_program(path: Path) -> Iterator[int]:
    """Run a program with this name, and yield the port on which it listens."""
    path.write_text(
        "import socket, time\n"
        "listener = socket.create_server(('127.0.0.1', 0))\n"
        "print(listener.getsockname()[1], flush=True)\n"
        "time.sleep(1000)\n"
    )
    with subprocess.Popen([sys.executable, str(path)], stdout=subprocess.PIPE) as process:
        try:
            yield int(process.stdout.readline())
        finally:
            process.kill()


def test_doctor_believes_the_agent_that_runs_on_this_machine(
    inline: Run, fake: FakePrism, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has tested its runtimes when it started, and another test would take seconds."""
    (tmp_path / "running").mkdir()
    agent_program(tmp_path, "exit 9", monkeypatch)
    with listening_program(tmp_path / "running" / "prism-agent") as port:
        fake.nodes[1].address = f"127.0.0.1:{port}"
        checks = checks_of(inline("doctor", "--timeout", "30", "-o", "json").stdout)
    assert checks["runtime gvisor"] == (
        "WARNING",
        "not ready: runsc is not installed, as node agent-2 says",
    )
    assert "prism-agent" not in checks
    checks = checks_of(inline("doctor", "--timeout", "30", "-o", "json").stdout)
    assert checks["prism-agent"][1].endswith("exit status 9")


@pytest.mark.parametrize("is_visible", [True, False], ids=["own process", "process of others"])
def test_doctor_accepts_ports_on_which_prism_listens_already(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_visible: bool
) -> None:
    if not is_visible:

        def refuse(path: object) -> list[str]:
            raise PermissionError(path)

        monkeypatch.setattr(os, "listdir", refuse)
    with listening_program(tmp_path / "prismd") as port:
        assert doctor._port_check(port, "prismd --raft").status == "OK"
        assert doctor._port_check(port, "other --listen").status == "WARNING"


@pytest.mark.parametrize(
    ("script", "check", "problem"),
    [
        ("""echo '{"name": "a", "ready": false, "message": "no"}'""", "runtime a", "not ready: no"),
        ("echo broken >&2; exit 3", "prism-agent", "broken"),
    ],
)
def test_doctor_fails_if_no_runtime_works_or_the_given_api_does_not_answer(
    inline: Run,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    script: str,
    check: str,
    problem: str,
) -> None:
    agent_program(tmp_path, script, monkeypatch)
    result = inline("--api", "127.0.0.1:1", "--timeout", "50ms", "doctor", "-o", "json")
    checks = checks_of(result.stdout)
    assert (result.returncode, checks[check][0], checks["api"][0]) == (1, "CRITICAL", "CRITICAL")
    assert checks[check][1].endswith(problem)


@pytest.mark.parametrize(("writable", "status"), [("/user/cgroup.procs", "OK"), ("", "WARNING")])
def test_doctor_warns_if_cgroups_v2_are_not_writable(
    monkeypatch: pytest.MonkeyPatch, writable: str, status: str
) -> None:
    files = {
        "/sys/fs/cgroup/cgroup.controllers": "cpu memory pids",
        "/proc/self/cgroup": "0::/user\n",
    }
    monkeypatch.setattr(doctor, "_read", lambda path: files.get(path, ""))
    monkeypatch.setattr(os, "access", lambda path, mode: path == f"/sys/fs/cgroup{writable}")
    assert doctor._cgroup_check().status == status

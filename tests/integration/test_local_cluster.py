"""Tests of `prismctl up` and `down`, and of a cluster with real processes."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc.aio
import psutil
import pytest
from prism.sandbox.v1 import sandbox_pb2, sandbox_pb2_grpc

from prism_client import Prism
from prism_client.config import load_config
from prism_contract.rpc.channels import ChannelWithMetadata, open_channel
from tests import needs
from tests.integration.gateway.client import GatewayClient
from tests.integration.harness import run_prismctl, wait_for
from tests.ports import free_port_base
from tests.unit.formats.archive.trees import shape

ROOT = Path(__file__).parent.parent.parent
AGENTS = 2
TIMEOUT_S = 60


class LocalCluster:
    """A cluster that `prismctl up` starts on free ports."""

    def __init__(self, base: int, run: Path) -> None:
        self.base = base
        self.run = run
        self.environment = os.environ | {
            "PATH": "/usr/bin:/bin",  # without the system's tools, as after `su` or in cron
            "PRISM_PORT_BASE": str(base),
            "PRISM_RUN_DIR": str(run),
            "PRISM_AGENTS": str(AGENTS),
            # Settings of prismctl for another cluster, which must not affect this one.
            "PRISM_TLS_CA": "/no/such/file",
            "PRISM_TOKEN": "wrong",
        }

    def command(self, *words: str, **changes: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            (ROOT / ".venv/bin/prismctl", *words),
            env=self.environment | changes,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )

    def api(self, number: int) -> str:
        return f"127.0.0.1:{self.base + 10 + number}"

    def channel(self, number: int) -> grpc.aio.Channel:
        """Return a channel with the token that this user has got."""
        api = self.api(number)
        return ChannelWithMetadata(open_channel(api), load_config(api).metadata)

    def pid(self, name: str) -> int:
        record = json.loads((self.run / f"{name}.json").read_text())
        return int(record["pid"])

    def ctl(self, number: int, *arguments: str) -> str:
        """Run prismctl with a control node, and return its output. It must succeed."""
        done = run_prismctl(f"--api={self.api(number)}", *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def up(self, **changes: str) -> str:
        done = self.command("up", **changes)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def kill(self, name: str) -> None:
        """Kill a daemon, and wait until `up` can see that."""
        process = psutil.Process(self.pid(name))
        process.kill()
        with contextlib.suppress(psutil.NoSuchProcess):
            wait_for(f"the end of {name}", lambda: process.status() == psutil.STATUS_ZOMBIE)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    needs.sandboxes.check()
    made = LocalCluster(free_port_base(), tmp_path_factory.mktemp("cluster") / "run")
    try:
        assert "Hello from a Prism sandbox" in made.up()
        node_ids = [node["id"] for node in json.loads(made.ctl(0, "-o", "json", "node", "ls"))]
        yield made
    finally:
        down = made.command("down", "-o", "json")
    assert down.returncode == 0, down.stderr
    assert down.stdout == "[]\n", down.stderr
    assert not made.run.exists()
    commands = [" ".join(each.info["cmdline"] or ()) for each in psutil.process_iter(["cmdline"])]
    assert [line for line in commands if str(made.run) in line] == []
    mounts = Path("/proc/mounts").read_text()
    assert str(made.run) not in mounts
    # os.walk is used because a glob fails if a cgroup is removed at the same time.
    groups = [name for _, names, _ in os.walk("/sys/fs/cgroup") for name in names]
    assert [name for name in groups if any(node_id in name for node_id in node_ids)] == []


def test_status_lists_the_processes(cluster: LocalCluster) -> None:
    listed = json.loads(cluster.command("status", "-o", "json").stdout)
    names = ("agent1", "agent2", "gateway", "control1", "control2", "control3")
    assert [(each["name"], each["state"], each["pid"]) for each in listed] == [
        (name, "RUNNING", cluster.pid(name)) for name in names
    ]


def test_down_for_another_cluster_leaves_this_one_alone(cluster: LocalCluster) -> None:
    refused = cluster.command("--api=node1:8008", "down")
    assert refused.returncode == 2
    assert "remove --api" in refused.stderr
    assert cluster.run.exists()


def test_nobody_gets_a_token_without_a_token(cluster: LocalCluster) -> None:
    gateway = GatewayClient(f"127.0.0.1:{cluster.base + 50}")
    wanted = {"name": "mine", "role": "ROLE_OPERATOR"}
    assert gateway.request("POST", "/v1/tokens", wanted).status == 401
    assert "needs a token" in run_prismctl(f"--api={cluster.api(0)}", "ls", PRISM_TOKEN="").stderr


def test_each_control_node_serves_files_and_limits(cluster: LocalCluster, tmp_path: Path) -> None:
    cluster.ctl(0, "create", "copies", "--disk", "16Mi")
    tree = tmp_path / "tree"
    tree.mkdir()
    (tree / "data").write_bytes(os.urandom(3 << 20))
    (tree / "link").symlink_to("data")
    for number in range(3):
        cluster.ctl(number, "cp", str(tree), f"copies:{number}")
        cluster.ctl(number, "cp", f"copies:{number}", str(tmp_path / str(number)))
        assert shape(tmp_path / str(number)) == shape(tree, marked=True)
    (tmp_path / "large").write_bytes(bytes(32 << 20))
    full = run_prismctl(f"--api={cluster.api(1)}", "cp", str(tmp_path / "large"), "copies:")
    assert full.returncode == 1
    assert "no space is left in the sandbox" in full.stderr
    cluster.ctl(1, "sandbox", "update", "copies", "--cpu", "600m")
    assert "/600m" in cluster.ctl(2, "sandbox", "top", "copies")
    with Prism(cluster.api(2)) as prism:
        files = prism.connect("copies").files
        data = (tree / "data").read_bytes()
        files.write("new/directory/data", data)
        files.download("new/directory/data", tmp_path / "by-sdk")
    assert (tmp_path / "by-sdk").read_bytes() == data
    cluster.ctl(0, "stop", "copies")
    cluster.ctl(1, "cp", "copies:0", str(tmp_path / "kept"))
    assert shape(tmp_path / "kept") == shape(tree, marked=True)
    cluster.ctl(2, "rm", "-f", "copies")


async def test_a_cancelled_write_leaves_no_file(cluster: LocalCluster) -> None:
    cluster.ctl(0, "create", "files")
    async with cluster.channel(1) as channel:
        call: Any = sandbox_pb2_grpc.SandboxServiceStub(channel).WriteFile()
        await call.write(sandbox_pb2.WriteFileRequest(sandbox="files", path="/workspace/cut"))
        for _ in range(32):  # more than the buffers hold, so the agent has begun to write
            await call.write(sandbox_pb2.WriteFileRequest(data=bytes(1 << 20)))
        call.cancel()
    assert cluster.ctl(2, "exec", "files", "ls", "/workspace") == ""
    cluster.ctl(0, "rm", "-f", "files")


def test_up_restarts_the_agents_for_a_network_and_then_keeps_all_settings(
    cluster: LocalCluster,
) -> None:
    create = ("create", "online", "--allow", "203.0.113.7:443")
    assert "PRISM_EGRESS=1 prismctl up" in run_prismctl(f"--api={cluster.api(0)}", *create).stderr
    cluster.up(PRISM_EGRESS="1")
    before = [*map(cluster.pid, ("control1", "agent1"))]
    again = cluster.up(PRISM_PORT_BASE="")
    assert "already runs" in again
    assert f"export PRISM_API={cluster.api(0)}" in again
    assert [*map(cluster.pid, ("control1", "agent1"))] == before
    cluster.ctl(0, *create)
    cluster.ctl(0, "rm", "-f", "online")


def test_up_refuses_other_ports_and_ports_in_use(cluster: LocalCluster, tmp_path: Path) -> None:
    for refused, problem in (
        (cluster.command("up", PRISM_PORT_BASE="1024"), "run `make down` first"),
        (
            cluster.command("up", PRISM_RUN_DIR=str(tmp_path)),
            f"port {cluster.base} (Raft of control1)",
        ),
    ):
        assert refused.returncode == 1
        assert refused.stderr.count("\n") == 1
        assert problem in refused.stderr


@pytest.fixture
def cordoned(cluster: LocalCluster) -> Iterator[None]:
    """New sandboxes wait for a node."""
    for name in ("agent1", "agent2"):
        cluster.ctl(0, "node", "cordon", name)
    yield
    for name in ("agent1", "agent2"):
        cluster.ctl(0, "node", "uncordon", name)


@pytest.mark.usefixtures("cordoned")
async def test_waiting_exec_fails_when_its_sandbox_is_deleted(cluster: LocalCluster) -> None:
    async with cluster.channel(2) as channel:
        stub: sandbox_pb2_grpc.SandboxServiceAsyncStub = sandbox_pb2_grpc.SandboxServiceStub(
            channel
        )
        request = sandbox_pb2.CreateSandboxRequest()
        sandbox = await stub.CreateSandbox(request, timeout=TIMEOUT_S)
        while not sandbox.message:  # The scheduler sets the reason after the create returns.
            sandbox = await stub.GetSandbox(
                sandbox_pb2.GetSandboxRequest(sandbox=sandbox.id), timeout=TIMEOUT_S
            )
        early, plain = (stub.Exec(timeout=TIMEOUT_S) for _ in range(2))
        for call, wait_ready in ((early, True), (plain, False)):
            start = sandbox_pb2.ExecStart(sandbox=sandbox.id, argv=["true"], wait_ready=wait_ready)
            await call.write(sandbox_pb2.ExecRequest(start=start))
        assert "is PENDING: waiting for a node" in await plain.details()
        assert not early.done()
        await stub.DeleteSandbox(
            sandbox_pb2.DeleteSandboxRequest(sandbox=sandbox.id, force=True, wait=True),
            timeout=TIMEOUT_S,
        )
        assert await early.code() is grpc.StatusCode.UNAVAILABLE
        assert "was deleted" in await early.details()


def test_what_agents_come_back_with_is_lost_no_more(cluster: LocalCluster) -> None:
    """One is killed and one is stopped, for longer than their leases: nothing runs elsewhere."""
    places: dict[str, str] = {}
    while len(places) < AGENTS:
        sandbox = json.loads(cluster.ctl(0, "-o", "json", "create"))
        places[sandbox["node_name"]] = sandbox["name"]
    script = "echo begun; while [ ! -e over ]; do sleep 0.1; done; echo ended"
    execs = {
        name: cluster.ctl(0, "exec", "-d", name, "sh", "-c", script) for name in places.values()
    }

    with Prism(cluster.api(0)) as prism:

        def states() -> set[str]:
            return {each.state for each in prism.sandboxes() if each.name in execs}

        cluster.kill("agent1")
        os.kill(cluster.pid("agent2"), signal.SIGSTOP)
        try:
            wait_for("the loss", lambda: states() == {"LOST"})
        finally:
            os.kill(cluster.pid("agent2"), signal.SIGCONT)
        cluster.up()
        wait_for("the return", lambda: states() == {"READY"})
    for name, exec_id in execs.items():
        cluster.ctl(1, "exec", name, "touch", "over")
        assert cluster.ctl(2, "sandbox", "attach", name, exec_id.strip()) == "begun\nended\n"

"""Tests of `prismctl up` and `down`, and of a cluster with real processes."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from functools import partial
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
from tests.rigs.file_trees import shape
from tests.rigs.gateway import GatewayClient
from tests.rigs.prismctl_up import LocalDaemons
from tests.rigs.programs import prismctl
from tests.rigs.waiting import wait_for

TIMEOUT_S = 60


def api(cluster: LocalDaemons, number: int) -> str:
    return cluster.api.split(",")[number]


def channel_to(cluster: LocalDaemons, number: int) -> grpc.aio.Channel:
    """Return a channel to a control node, with the token that this user has got."""
    address = api(cluster, number)
    return ChannelWithMetadata(open_channel(address), load_config(address).metadata)


def ctl(cluster: LocalDaemons, number: int, *arguments: str) -> str:
    """Run prismctl with one control node, and return its output."""
    return prismctl(api(cluster, number), *arguments).stdout


def agents(cluster: LocalDaemons) -> list[str]:
    return [f"agent{number + 1}" for number in range(int(cluster.variables["PRISM_AGENTS"]))]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalDaemons]:
    """It has one agent, until a test adds another one."""
    needs.sandboxes.check()
    made = LocalDaemons(
        tmp_path_factory.mktemp("cluster") / "run",
        PATH="/usr/bin:/bin",  # without the system's tools, as after `su` or in cron
        # Settings of prismctl for another cluster, which must not affect this one.
        PRISM_TLS_CA="/no/such/file",
        PRISM_TOKEN="wrong",
    )
    try:
        assert "Hello from a Prism sandbox" in made.up()
        yield made
        files = [made.directory / name / "node" for name in agents(made)]
        node_ids = [json.loads(each.read_text())["node_id"] for each in files]
    finally:
        down = made.run("down", "--delete-data", "-o", "json")
    assert down.stdout == "[]\n", down.stderr
    assert not made.directory.exists()
    check_nothing_runs(made, node_ids)


def check_nothing_runs(made: LocalDaemons, node_ids: list[str]) -> None:
    """The cluster has left no process, mount or cgroup."""
    commands = [" ".join(each.info["cmdline"] or ()) for each in psutil.process_iter(["cmdline"])]
    assert [line for line in commands if str(made.directory) in line] == []
    mounts = Path("/proc/mounts").read_text()
    assert str(made.directory) not in mounts
    # os.walk is used because a glob fails if a cgroup is removed at the same time.
    groups = [name for _, names, _ in os.walk("/sys/fs/cgroup") for name in names]
    assert [name for name in groups if any(node_id in name for node_id in node_ids)] == []


def test_status_lists_the_processes(cluster: LocalDaemons) -> None:
    listed = json.loads(cluster.run("status", "-o", "json").stdout)
    names = (*agents(cluster), "gateway", "control1", "control2", "control3")
    assert [(each["name"], each["state"], each["pid"]) for each in listed] == [
        (name, "RUNNING", cluster.pid(name)) for name in names
    ]


def test_down_for_another_cluster_leaves_this_one_alone(cluster: LocalDaemons) -> None:
    refused = cluster.run("--api=node1:8008", "down", status=2)
    assert "remove --api" in refused.stderr
    assert cluster.directory.exists()


def test_nobody_gets_a_token_without_a_token(cluster: LocalDaemons) -> None:
    gateway = GatewayClient(cluster.gateway)
    wanted = {"name": "mine", "role": "ROLE_OPERATOR"}
    assert gateway.request("POST", "/v1/tokens", wanted).status == 401
    assert "needs a token" in prismctl(api(cluster, 0), "ls", status=1, PRISM_TOKEN="").stderr


def test_each_control_node_serves_files_and_limits(cluster: LocalDaemons, tmp_path: Path) -> None:
    ctl(cluster, 0, "create", "copies", "--disk", "16Mi")
    tree = tmp_path / "tree"
    tree.mkdir()
    (tree / "data").write_bytes(os.urandom(3 << 20))
    (tree / "link").symlink_to("data")
    for number in range(3):
        ctl(cluster, number, "cp", str(tree), f"copies:{number}")
        ctl(cluster, number, "cp", f"copies:{number}", str(tmp_path / str(number)))
        assert shape(tmp_path / str(number)) == shape(tree, marked=True)
    (tmp_path / "large").write_bytes(bytes(32 << 20))
    full = prismctl(api(cluster, 1), "cp", str(tmp_path / "large"), "copies:", status=1)
    assert "no space is left in the sandbox" in full.stderr
    ctl(cluster, 1, "sandbox", "update", "copies", "--cpu", "600m")
    assert "/600m" in ctl(cluster, 2, "sandbox", "top", "copies")
    with Prism(api(cluster, 2)) as prism:
        files = prism.connect("copies").files
        data = (tree / "data").read_bytes()
        files.write("new/directory/data", data)
        files.download("new/directory/data", tmp_path / "by-sdk")
    assert (tmp_path / "by-sdk").read_bytes() == data
    ctl(cluster, 0, "stop", "copies")
    ctl(cluster, 1, "cp", "copies:0", str(tmp_path / "kept"))
    assert shape(tmp_path / "kept") == shape(tree, marked=True)
    ctl(cluster, 2, "rm", "-f", "copies")


async def test_a_cancelled_write_leaves_no_file(cluster: LocalDaemons) -> None:
    ctl(cluster, 0, "create", "files")
    async with channel_to(cluster, 1) as channel:
        call: Any = sandbox_pb2_grpc.SandboxServiceStub(channel).WriteFile()
        await call.write(sandbox_pb2.WriteFileRequest(sandbox="files", path="/workspace/cut"))
        for _ in range(32):  # more than the buffers hold, so the agent has begun to write
            await call.write(sandbox_pb2.WriteFileRequest(data=bytes(1 << 20)))
        call.cancel()
    assert ctl(cluster, 2, "exec", "files", "ls", "/workspace") == ""
    ctl(cluster, 0, "rm", "-f", "files")


def test_up_restarts_the_agents_for_a_network_and_then_keeps_all_settings(
    cluster: LocalDaemons,
) -> None:
    create = ("create", "online", "--allow", "203.0.113.7:443")
    assert "PRISM_EGRESS=1 prismctl up" in prismctl(api(cluster, 0), *create, status=1).stderr
    cluster.up(PRISM_EGRESS="1")
    before = [*map(cluster.pid, ("control1", "agent1"))]
    again = cluster.up(PRISM_PORT_BASE="")
    assert "already runs" in again
    assert f"export PRISM_API={api(cluster, 0)}" in again
    assert [*map(cluster.pid, ("control1", "agent1"))] == before
    ctl(cluster, 0, *create)
    ctl(cluster, 0, "rm", "-f", "online")


def test_up_restarts_the_daemons_whose_variables_have_changed(cluster: LocalDaemons) -> None:
    create = ("create", "asks", "--model", "http://10.9.0.1:8000")
    control = cluster.pid("control1")
    cluster.up(PRISM_EGRESS="1", PRISM_PRIVATE_MODELS="10.9.0.0/24")
    assert "--slots" in cluster.run("up", status=1, PRISM_SLOTS="many").stderr
    cluster.up()  # with the last values that worked
    ctl(cluster, 0, *create)
    ctl(cluster, 0, "rm", "-f", "asks")
    assert cluster.pid("control1") == control
    # A value can contain a password.
    files = [it for it in cluster.directory.iterdir() if it.is_file() and it.suffix != ".log"]
    modes = {it.stat().st_mode & 0o777 for it in files if "10.9.0.0/24" in it.read_text()}
    assert modes == {0o600}


def test_up_refuses_other_ports_and_ports_in_use(cluster: LocalDaemons, tmp_path: Path) -> None:
    for refused, problem in (
        (cluster.run("up", status=1, PRISM_PORT_BASE="1024"), "make delete-data"),
        (
            cluster.run("up", status=1, PRISM_RUN_DIR=str(tmp_path)),
            f"port {cluster.base} (Raft of control1)",
        ),
    ):
        assert refused.stderr.count("\n") == 1
        assert problem in refused.stderr


@pytest.fixture
def cordoned(cluster: LocalDaemons) -> Iterator[None]:
    """New sandboxes wait for a node."""
    for name in agents(cluster):
        ctl(cluster, 0, "node", "cordon", name)
    yield
    for name in agents(cluster):
        ctl(cluster, 0, "node", "uncordon", name)


@pytest.mark.usefixtures("cordoned")
async def test_waiting_exec_fails_when_its_sandbox_is_deleted(cluster: LocalDaemons) -> None:
    async with channel_to(cluster, 2) as channel:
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


def test_what_agents_come_back_with_is_lost_no_more(cluster: LocalDaemons) -> None:
    """One is killed and one is stopped, for longer than their leases: nothing runs elsewhere."""
    cluster.variables["PRISM_AGENTS"] = "2"
    cluster.up()
    places: dict[str, str] = {}
    while len(places) < len(agents(cluster)):
        sandbox = json.loads(ctl(cluster, 0, "-o", "json", "create"))
        places[sandbox["node_name"]] = sandbox["name"]
    script = "echo begun; while [ ! -e over ]; do sleep 0.1; done; echo ended"
    execs = {
        name: ctl(cluster, 0, "exec", "-d", name, "sh", "-c", script) for name in places.values()
    }

    with Prism(api(cluster, 0)) as prism:

        def states() -> set[str]:
            return {each.state for each in prism.sandboxes() if each.name in execs}

        cluster.end("agent1")
        os.kill(cluster.pid("agent2"), signal.SIGSTOP)
        try:
            wait_for("the loss", lambda: states() == {"LOST"})
        finally:
            os.kill(cluster.pid("agent2"), signal.SIGCONT)
        cluster.up()
        wait_for("the return", lambda: states() == {"READY"})
    for name, exec_id in execs.items():
        ctl(cluster, 1, "exec", name, "touch", "over")
        assert ctl(cluster, 2, "sandbox", "attach", name, exec_id.strip()) == "begun\nended\n"


@needs.root
def test_up_continues_with_all_files_after_down(cluster: LocalDaemons) -> None:
    run = partial(ctl, cluster, 0)
    options = {
        "plain": ("--volume=data:/data",),
        "paused": (),
        "restored": ("--on-node-loss=restore",),
        "rescheduled": ("--on-node-loss=reschedule",),
    }
    for name, flags in options.items():
        run("create", name, *flags)
        run("exec", name, "sh", "-c", "echo kept >/workspace/file")
    run("exec", "plain", "sh", "-c", "echo kept >/data/file")
    script = "trap 'echo kept >/workspace/last; exit' TERM; touch /tmp/set; sleep 600 & wait"
    run("exec", "-d", "plain", "sh", "-c", script)
    run("exec", "plain", "sh", "-c", "until [ -e /tmp/set ]; do sleep 0.1; done")
    run("sandbox", "snapshot", "paused", "--name=saved")
    run("sandbox", "pause", "paused")
    workspaces = {"workspace": (), "safe-workspace": ("--on-node-loss=restore",), "closed": ()}
    for name, flags in workspaces.items():
        run("create", name, "--idle-timeout=1h", "--on-idle=stop", *flags)
        run("exec", name, "sh", "-c", "echo kept >/workspace/file")
    run("stop", "closed")

    cluster.run("down")
    files = [cluster.directory / name / "node" for name in agents(cluster)]
    check_nothing_runs(cluster, [json.loads(each.read_text())["node_id"] for each in files])
    cluster.up()

    with Prism(cluster.api) as prism:
        for name in options:
            sandbox = prism.connect(name)
            wait_for(f"{name} is stopped", lambda it=sandbox: it.info().state == "STOPPED")
            sandbox.start()
            assert sandbox.exec("cat /workspace/file").stdout == "kept\n"
        for name in ("workspace", "safe-workspace"):
            assert prism.connect(name).exec("cat /workspace/file").stdout == "kept\n"
        assert not prism.connect("closed").info().reason  # so no call wakes it
    assert run("exec", "plain", "cat", "/data/file", "/workspace/last") == "kept\nkept\n"
    assert run("run", "--snapshot=saved", "cat", "/workspace/file") == "kept\n"


@needs.root
def test_the_nodes_of_a_group_keep_their_volumes_through_down(tmp_path: Path) -> None:
    with LocalDaemons(tmp_path / "run") as made:
        made.prismctl("node-group", "create", "local", "--provider=local", "--min=1", "--max=1")
        names = wait_for(
            "the group has a node",
            lambda: {*made.prismctl("node", "ls", "-o", "name").split()} - {"agent1"},
        )
        made.prismctl("create", "web", f"--node={names.pop()}", "--volume=data:/data")
        made.prismctl("exec", "web", "sh", "-c", "echo kept | tee /data/file /workspace/file")
        made.run("down")
        files = made.directory.glob("nodes/*/node")
        check_nothing_runs(made, [json.loads(each.read_text())["node_id"] for each in files])
        made.up()
        with Prism(made.api) as prism:
            web = prism.connect("web")
            wait_for("it is stopped", lambda: web.info().state == "STOPPED")
            web.start()
            assert web.exec("cat /data/file /workspace/file").stdout == "kept\nkept\n"

"""Tests of `make up` and `make down`, and of a cluster with real processes."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from prism.sandbox.v1 import sandbox_pb2, sandbox_pb2_grpc
from prism.sandbox.v1.sandbox_pb2 import WriteFileRequest

from prism_common.rpc.channels import open_channel
from tests.integration.harness import run_prismctl
from tests.ports import free_port_base

ROOT = Path(__file__).parent.parent.parent
PRISMCTL = Path(sys.executable).parent / "prismctl"
AGENTS = 2
TIMEOUT_S = 60


class LocalCluster:
    """A cluster that deploy/local_cluster.py starts on free ports."""

    def __init__(self, base: int, run: Path) -> None:
        self.base = base
        self.run = run
        self.environment = os.environ | {
            "PRISM_PORT_BASE": str(base),
            "PRISM_RUN_DIR": str(run),
            "PRISM_AGENTS": str(AGENTS),
            # Settings of prismctl for another cluster, which must not affect this one.
            "PRISM_TLS_CA": "/no/such/file",
            "PRISM_TLS_CERT": "/no/such/file",
            "PRISM_TLS_KEY": "/no/such/file",
        }

    def command(self, name: str, **changes: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            (sys.executable, str(ROOT / "deploy" / "local_cluster.py"), name),
            env=self.environment | changes,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )

    def api(self, number: int) -> str:
        return f"127.0.0.1:{self.base + 10 + number}"

    def pid(self, name: str) -> int:
        record = json.loads((self.run / f"{name}.json").read_text())
        return int(record["pid"])

    def ctl(self, number: int, *arguments: str) -> subprocess.CompletedProcess[str]:
        return run_prismctl(f"--api={self.api(number)}", *arguments)

    def node_ids(self) -> list[str]:
        nodes = json.loads(self.ctl(0, "-o", "json", "node", "ls").stdout)
        return [node["id"] for node in nodes]


def processes_of(text: str) -> list[str]:
    """Return the command lines of live processes that contain `text`."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            line = path.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue
        if text in line:
            found.append(line)
    return found


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    made = LocalCluster(free_port_base(), tmp_path_factory.mktemp("cluster") / "run")
    up = made.command("up")
    try:
        assert up.returncode == 0, up.stdout + up.stderr
        assert "Hello from a Prism sandbox" in up.stdout
        node_ids = made.node_ids()
        yield made
    finally:
        down = made.command("down")
    assert down.returncode == 0, down.stdout + down.stderr
    assert not made.run.exists()
    assert processes_of(str(made.run)) == []
    mounts = Path("/proc/mounts").read_text()
    assert str(made.run) not in mounts
    # os.walk is used because a glob fails if a cgroup is removed at the same time.
    groups = [name for _, names, _ in os.walk("/sys/fs/cgroup") for name in names]
    assert [name for name in groups if any(node_id in name for node_id in node_ids)] == []


def test_exec_works_through_each_control_node(cluster: LocalCluster) -> None:
    for number in range(3):
        name = f"each-{number}"
        made = cluster.ctl(number, "sandbox", "create", "--name", name, "--wait")
        assert made.returncode == 0, made.stderr
        ran = cluster.ctl(number, "sandbox", "exec", name, "--", "python3", "-c", "print(6*7)")
        assert (ran.stdout, ran.returncode) == ("42\n", 0), ran.stderr
        failed = cluster.ctl(number, "sandbox", "exec", name, "--", "sh", "-c", "exit 7")
        assert failed.returncode == 7, failed.stderr
        removed = cluster.ctl(number, "sandbox", "rm", "-f", name)
        assert removed.returncode == 0, removed.stderr
        assert cluster.ctl(number, "sandbox", "info", name).returncode == 1


async def test_files_and_terminals_work_through_each_control_node(cluster: LocalCluster) -> None:
    made = cluster.ctl(0, "sandbox", "create", "--name", "files", "--wait")
    assert made.returncode == 0, made.stderr
    data = os.urandom(3 << 20)
    for number in range(3):
        path = f"/workspace/{number}"
        async with open_channel(cluster.api(number)) as channel:
            stub = sandbox_pb2_grpc.SandboxServiceStub(channel)

            async def upload(to: str, end: asyncio.Event) -> AsyncIterator[WriteFileRequest]:
                yield WriteFileRequest(sandbox="files", path=to, data=data[: 1 << 20])
                yield WriteFileRequest(data=data[1 << 20 : 2 << 20])
                yield WriteFileRequest(data=data[2 << 20 :])
                await end.wait()

            watching = sandbox_pb2.WatchFilesRequest(sandbox="files", path="/workspace")
            watch: Any = stub.WatchFiles(watching)
            assert not (await watch.read()).events
            ended, never = asyncio.Event(), asyncio.Event()
            ended.set()
            info = await stub.WriteFile(upload(path, ended))
            assert (info.path, info.size_bytes) == (path, len(data))
            assert path in [each.path for each in (await watch.read()).events]
            watch.cancel()
            cut = stub.WriteFile(upload("/workspace/cut", never))
            await asyncio.sleep(0.1)
            cut.cancel()
            request = sandbox_pb2.ReadFileRequest(sandbox="files", path=path)
            assert b"".join([each.data async for each in stub.ReadFile(request)]) == data
            listing = sandbox_pb2.ListFilesRequest(sandbox="files", path="/workspace")
            found = [each.path for each in (await stub.ListFiles(listing)).files]
            assert found == [f"/workspace/{each}" for each in range(number + 1)]
            with pytest.raises(grpc.aio.AioRpcError) as failure:
                await stub.StatFile(sandbox_pb2.StatFileRequest(sandbox="files", path="/none"))
            assert failure.value.code() is grpc.StatusCode.NOT_FOUND
            call = stub.Exec()
            size = sandbox_pb2.WindowSize(rows=11, columns=22)
            start = sandbox_pb2.ExecStart(sandbox="files", argv=["stty", "size"], terminal=size)
            await call.write(sandbox_pb2.ExecRequest(start=start))
            output = b"".join([each.output.data async for each in call])
            assert output == b"11 22\r\n"
    assert cluster.ctl(0, "sandbox", "rm", "-f", "files").returncode == 0


def test_copying_directories_and_changing_limits_works_through_each_control_node(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    made = cluster.ctl(0, "sandbox", "create", "--name", "copies", "--disk", "16Mi", "--wait")
    assert made.returncode == 0, made.stderr
    tree = tmp_path / "tree"
    (tree / "a").mkdir(parents=True)
    (tree / "a" / "data").write_bytes(os.urandom(3 << 20))
    (tree / "run").write_bytes(b"#!/bin/sh\necho ran\n")
    (tree / "run").chmod(0o755)
    (tree / "link").symlink_to("a/data")
    (tmp_path / "large").write_bytes(bytes(64 << 20))
    for number in range(3):
        up = cluster.ctl(number, "sandbox", "cp", str(tree), f"copies:{number}")
        assert (up.returncode, up.stderr) == (0, "")
        ran = cluster.ctl(number, "sandbox", "exec", "copies", "--", f"/workspace/{number}/run")
        assert ran.stdout == "ran\n", ran.stderr
        back = tmp_path / str(number)
        down = cluster.ctl(number, "sandbox", "cp", f"copies:{number}", str(back))
        assert (down.returncode, down.stderr) == (0, "")
        assert (back / "a" / "data").read_bytes() == (tree / "a" / "data").read_bytes()
        assert (back / "run").stat().st_mode == (tree / "run").stat().st_mode
        assert os.readlink(back / "link") == "a/data"
        full = cluster.ctl(number, "sandbox", "cp", str(tmp_path / "large"), "copies:")
        assert full.returncode == 1
        assert "no space is left in the sandbox" in full.stderr
        updated = cluster.ctl(number, "sandbox", "update", "copies", "--cpu", f"{600 + number}m")
        assert updated.returncode == 0, updated.stderr
        top = cluster.ctl(number, "sandbox", "top", "copies")
        assert (top.returncode, top.stdout.split()[10]) == (0, "copies"), top
    stopped = cluster.ctl(0, "sandbox", "stop", "copies")
    assert stopped.returncode == 0, stopped.stderr
    kept = cluster.ctl(1, "sandbox", "cp", "copies:0/a/data", str(tmp_path / "kept"))
    assert (kept.returncode, kept.stderr) == (0, "")
    assert (tmp_path / "kept").read_bytes() == (tree / "a" / "data").read_bytes()
    assert cluster.ctl(0, "sandbox", "rm", "-f", "copies").returncode == 0


async def test_port_forwarding_works_through_each_control_node(cluster: LocalCluster) -> None:
    made = cluster.ctl(0, "sandbox", "create", "--name", "ported", "--wait")
    assert made.returncode == 0, made.stderr
    serve = ("python3", "-m", "http.server", "8000", "--bind", "127.0.0.1")
    began = cluster.ctl(0, "sandbox", "exec", "-d", "ported", "--", *serve)
    assert began.returncode == 0, began.stderr
    request = sandbox_pb2.ForwardPortRequest
    start = sandbox_pb2.ForwardPortStart(sandbox="ported", port=8000)
    for number in range(3):
        async with open_channel(cluster.api(number)) as channel, asyncio.timeout(TIMEOUT_S):
            stub = sandbox_pb2_grpc.SandboxServiceStub(channel)
            connected = False
            while not connected:
                call = stub.ForwardPort()
                await call.write(request(start=start))
                try:
                    connected = await call.read() is not grpc.aio.EOF
                except grpc.aio.AioRpcError as error:
                    # The server in the sandbox may not listen yet.
                    if error.code() is not grpc.StatusCode.FAILED_PRECONDITION:
                        raise
            await call.write(request(data=b"GET / HTTP/1.0\r\n\r\n"))
            answer = b""
            while not (response := await call.read()).HasField("eof"):
                answer += response.data
            assert answer.startswith(b"HTTP/1.0 200")
            end = request()
            end.eof.SetInParent()
            await call.write(end)
            assert await call.read() is grpc.aio.EOF
            assert await call.code() is grpc.StatusCode.OK
    removed = cluster.ctl(0, "sandbox", "rm", "-f", "ported")
    assert removed.returncode == 0, removed.stderr


def test_second_up_changes_nothing(cluster: LocalCluster) -> None:
    before = [cluster.pid(name) for name in ("control1", "control2", "control3", "agent1")]
    again = cluster.command("up")
    assert again.returncode == 0, again.stderr
    assert "already runs" in again.stdout
    after = [cluster.pid(name) for name in ("control1", "control2", "control3", "agent1")]
    assert before == after


def test_up_restarts_the_agents_to_give_sandboxes_a_network(cluster: LocalCluster) -> None:
    create = ("sandbox", "create", "--name", "online", "--allow-dns", "example.org:443")
    refused = cluster.ctl(0, *create)
    assert "no node can run sandbox online" in refused.stderr
    assert "PRISM_EGRESS=1 make up" in refused.stderr
    again = cluster.command("up", PRISM_EGRESS="1")
    assert again.returncode == 0, again.stderr
    agents = processes_of(f"--data-dir={cluster.run}/agent")
    assert len([line for line in agents if "--egress" in line]) == AGENTS
    # The next `up` keeps the setting.
    assert "already runs" in cluster.command("up").stdout
    assert cluster.ctl(0, *create).returncode == 0
    assert cluster.ctl(0, "sandbox", "rm", "-f", "online").returncode == 0


def test_cluster_keeps_its_ports(cluster: LocalCluster) -> None:
    again = cluster.command("up", PRISM_PORT_BASE="")
    assert again.returncode == 0, again.stderr
    assert f"export PRISM_API={cluster.api(0)}" in again.stdout
    moved = cluster.command("up", PRISM_PORT_BASE="1024")
    assert moved.returncode == 1
    assert "run `make down` first" in moved.stderr
    assert moved.stderr.count("\n") == 1


def test_up_names_a_port_that_is_in_use(cluster: LocalCluster, tmp_path: Path) -> None:
    other = LocalCluster(cluster.base, tmp_path / "run")
    refused = other.command("up")
    assert refused.returncode == 1
    assert f"port {cluster.base} (Raft of control1)" in refused.stderr
    assert "PRISM_PORT_BASE" in refused.stderr
    assert "Traceback" not in refused.stderr


@pytest.fixture
def cordoned(cluster: LocalCluster) -> Iterator[None]:
    """New sandboxes wait for a node."""
    for name in ("agent1", "agent2"):
        assert cluster.ctl(0, "node", "cordon", name).returncode == 0
    yield
    for name in ("agent1", "agent2"):
        assert cluster.ctl(0, "node", "uncordon", name).returncode == 0


@pytest.mark.usefixtures("cordoned")
async def test_waiting_exec_fails_when_its_sandbox_is_deleted(
    cluster: LocalCluster,
) -> None:
    async with open_channel(cluster.api(2)) as channel:
        stub: sandbox_pb2_grpc.SandboxServiceAsyncStub = sandbox_pb2_grpc.SandboxServiceStub(
            channel
        )
        request = sandbox_pb2.CreateSandboxRequest(request_id=str(uuid.uuid4()))
        sandbox = await stub.CreateSandbox(request, timeout=TIMEOUT_S)
        while not sandbox.message:  # The scheduler sets the reason after the create returns.
            sandbox = await stub.GetSandbox(
                sandbox_pb2.GetSandboxRequest(sandbox=sandbox.id), timeout=TIMEOUT_S
            )
        early, plain = (stub.Exec(timeout=TIMEOUT_S) for _ in range(2))
        for call, wait_ready in ((early, True), (plain, False)):
            start = sandbox_pb2.ExecStart(sandbox=sandbox.id, argv=["true"], wait_ready=wait_ready)
            await call.write(sandbox_pb2.ExecRequest(start=start))
        assert "is PENDING (waiting for a node" in await plain.details()
        assert not early.done()
        await stub.DeleteSandbox(
            sandbox_pb2.DeleteSandboxRequest(sandbox=sandbox.id, force=True, wait=True),
            timeout=TIMEOUT_S,
        )
        assert await early.code() is grpc.StatusCode.UNAVAILABLE
        assert "was deleted" in await early.details()


def test_exec_goes_on_when_its_agent_is_killed(cluster: LocalCluster) -> None:
    created = cluster.ctl(0, "-o", "json", "sandbox", "create", "--name", "survivor", "--wait")
    assert created.returncode == 0, created.stderr
    agent = json.loads(created.stdout)["node_name"]
    program = "import time\nfor i in range(20): print(i, flush=True); time.sleep(0.1)"
    process = subprocess.Popen(
        (str(PRISMCTL), f"--api={cluster.api(0)}", "sandbox", "exec", "survivor", "--",
         "python3", "-c", program),
        stdout=subprocess.PIPE,
        text=True,
    )  # fmt: skip
    assert process.stdout is not None
    assert process.stdout.readline() == "0\n"
    os.kill(cluster.pid(agent), signal.SIGKILL)
    restarted = cluster.command("up")
    assert restarted.returncode == 0, restarted.stdout + restarted.stderr
    output, _ = process.communicate(timeout=TIMEOUT_S)
    assert output.split() == [str(i) for i in range(1, 20)]
    assert process.returncode == 0
    assert cluster.ctl(0, "sandbox", "rm", "-f", "survivor").returncode == 0


def test_what_agents_come_back_with_is_lost_no_more(cluster: LocalCluster) -> None:
    """One is killed and one is stopped, for longer than their leases: nothing runs elsewhere."""
    places: dict[str, str] = {}
    while len(places) < AGENTS:
        created = cluster.ctl(0, "-o", "json", "sandbox", "create", "--wait")
        assert created.returncode == 0, created.stderr
        sandbox = json.loads(created.stdout)
        places[sandbox["node_name"]] = sandbox["name"]
    script = "echo $$ > pid; echo begun; while [ ! -e over ]; do sleep 0.1; done; echo ended"
    execs = {}
    for name in places.values():
        begun = cluster.ctl(0, "sandbox", "exec", "-d", name, "--", "sh", "-c", script)
        assert begun.returncode == 0, begun.stderr
        execs[name] = begun.stdout.strip()

    def wait_until_all_are(state: str) -> None:
        ends = time.monotonic() + TIMEOUT_S
        for name in execs:
            while True:
                seen = cluster.ctl(0, "-o", "json", "sandbox", "info", name).stdout
                if json.loads(seen)["state"] == state:
                    break
                assert time.monotonic() < ends, seen
                time.sleep(0.2)

    killed, stopped = map(cluster.pid, places)
    os.kill(killed, signal.SIGKILL)
    os.kill(stopped, signal.SIGSTOP)
    try:
        wait_until_all_are("LOST")
    finally:
        os.kill(stopped, signal.SIGCONT)
    restarted = cluster.command("up")
    assert restarted.returncode == 0, restarted.stdout + restarted.stderr
    wait_until_all_are("READY")
    for name, exec_id in execs.items():
        asked = 'kill -0 "$(cat pid)" && touch over'
        assert cluster.ctl(1, "sandbox", "exec", name, "--", "sh", "-c", asked).returncode == 0
        ended = cluster.ctl(2, "sandbox", "attach", name, exec_id)
        assert (ended.stdout, ended.returncode) == ("begun\nended\n", 0), ended.stderr
    assert cluster.ctl(0, "sandbox", "rm", "-f", "--all", "--yes").returncode == 0

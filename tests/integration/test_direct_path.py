"""Commands, files and diffs go straight to the node, and the control plane still decides."""

import asyncio
import contextlib
import json
import os
import re
import signal
import socket
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
import pytest_asyncio
from prism.sandbox.v1 import sandbox_pb2

from prism_client import AsyncPrism, AsyncSandbox
from prism_client.aio import channels
from prism_contract.errors import PrismError, UnauthenticatedError
from prism_daemon_base.caller import Role
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import CLOSED, OWN_TLS, ControlNode
from tests.rigs.tokens import create
from tests.rigs.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="module")
_CALLS = re.compile(
    r'^grpc_server_handled_total\{.*method="(\w+)",'
    r'grpc_service="prism\.(?:sandbox|snapshot|direct).* (\S+)$',
    re.MULTILINE,
)


@dataclass
class Lab:
    cluster: Cluster
    agent: AgentProcess

    @contextlib.asynccontextmanager
    async def client(self, token: str = "") -> AsyncIterator[AsyncPrism]:
        leader = self.cluster.leader()
        async with AsyncPrism(leader.api, token=token or leader.token, request_timeout=60) as prism:
            yield prism

    def calls(self) -> Counter[str]:
        return calls_of(*self.cluster.nodes)


def calls_of(*nodes: ControlNode) -> Counter[str]:
    """Return how many calls for sandboxes and snapshots have ended, by method."""
    counts = Counter[str]()
    for node in nodes:
        for method, count in _CALLS.findall(node.get("/metrics")[1]):
            counts[method] += int(float(count))
    return counts


async def wait_until_direct(sandbox: AsyncSandbox, *nodes: ControlNode) -> None:
    async with asyncio.timeout(30):
        while True:
            before = calls_of(*nodes)
            await sandbox.files.stat("/")
            if calls_of(*nodes) == before:
                return


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def lab(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Lab]:
    directory = tmp_path_factory.mktemp("direct")
    async with Cluster(directory, 3, OWN_TLS, agents=["one"]) as cluster:
        yield Lab(cluster, cluster.agents["one"])


async def test_commands_files_and_diffs_need_no_control_node(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, OWN_TLS, agents=["one"]) as cluster:
        control = cluster.control
        first = await cluster.prism.create()
        await wait_until_direct(first, control)
        task = await first.snapshot()
        async with cluster.prism.create(snapshot=task) as sandbox:
            before = calls_of(control)
            data = bytes(range(256)) * 10_000
            assert (await sandbox.exec("mkdir /w; cat", input="input")).stdout == "input"
            await sandbox.files.write("/w/file", data)
            assert await sandbox.files.read_bytes("/w/file") == data
            assert not await sandbox.files.exists("/missing")
            await sandbox.files.download("/w/file", tmp_path)
            await sandbox.files.upload(tmp_path / "file", "/w/copy")
            assert (await sandbox.diff()).added == ["/w", "/w/copy", "/w/file"]
            assert set(calls_of(control) - before) <= {"WatchSandboxes"}

            control.signal(signal.SIGSTOP)
            try:
                assert (await sandbox.exec("echo alone")).stdout == "alone\n"
            finally:
                control.signal(signal.SIGCONT)


async def test_a_call_avoids_a_node_that_fell_silent_while_its_link_was_idle(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with lab.client() as prism, prism.create() as sandbox:
        await wait_until_direct(sandbox, *lab.cluster.nodes)
        monkeypatch.setattr("prism_client.aio.direct._IDLE_S", 0)
        request = sandbox_pb2.ExecRequest(start={"sandbox": sandbox.id})
        assert (await sandbox._connection.route(request)).direct  # noqa: SLF001
        os.kill(lab.agent.pid, signal.SIGSTOP)
        try:
            assert not (await sandbox._connection.route(request)).direct  # noqa: SLF001
        finally:
            os.kill(lab.agent.pid, signal.SIGCONT)


async def test_calls_wait_for_the_grant_of_a_slow_control_node_and_add_no_load(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_client.aio.direct._WAIT_S", 2)
    follower = lab.cluster.followers()[0]
    async with AsyncPrism(follower.api, token=lab.cluster.leader().token) as prism:
        await (sandbox := await prism.create()).info()
        before = lab.calls()
        follower.signal(signal.SIGSTOP)
        asyncio.get_running_loop().call_later(2.5, follower.signal, signal.SIGCONT)
        await asyncio.gather(*(sandbox.exec("true") for _ in range(10)))
        assert "Exec" not in lab.calls() - before


@pytest.mark.parametrize("change", ["RevokeToken", "RotateToken"])
async def test_calls_end_with_their_token(lab: Lab, change: str, slack: int) -> None:
    leader = lab.cluster.leader()
    name = f"{change.lower()}-{slack}"
    async with lab.client(create(leader, name, Role.USER, leader.token)) as prism:
        sandbox = await prism.create()
        await wait_until_direct(sandbox, *lab.cluster.nodes)
        command = await sandbox.start_exec("sleep 600")
        leader.call(change, token=name)
        with pytest.raises(UnauthenticatedError):
            await asyncio.wait_for(command.wait(), 2 * slack)
        with pytest.raises(UnauthenticatedError):
            await sandbox.exec("true")


async def _failures(lab: Lab, change: str, *, is_direct: bool) -> list[object]:
    """Return the errors of calls during and after a change that another client makes."""

    async def failure(call: Callable[[], Awaitable[object]]) -> object:
        try:
            await call()
        except PrismError as error:
            return type(error).__name__, error.reason, error.cause, error.retry
        return None

    async with lab.client() as prism, lab.client() as other:
        sandbox = await prism.create()
        idle = await other.connect(sandbox.id)
        for each in (sandbox, idle) if is_direct else ():
            await wait_until_direct(each, *lab.cluster.nodes)
        watch = await sandbox.files.watch("/tmp")
        lab.cluster.leader().call(change, sandbox=sandbox.id)
        during = await failure(lambda: anext(aiter(watch)))
        upload = await failure(lambda: idle.files.write("/file", bytes(3_000_000)))
        return [during, upload, await failure(lambda: sandbox.exec("true"))]


@pytest.mark.parametrize("change", ["StopSandbox", "DeleteSandbox"])
async def test_errors_are_the_same_on_both_paths(
    lab: Lab, change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    direct = await _failures(lab, change, is_direct=True)
    monkeypatch.setattr("prism_client.aio.routing.direct_sandbox", lambda _: "")
    assert direct == await _failures(lab, change, is_direct=False)
    assert all(direct)


async def test_no_command_runs_twice_when_the_agent_is_killed(lab: Lab) -> None:
    async with lab.client() as prism, prism.create() as sandbox:
        await wait_until_direct(sandbox, *lab.cluster.nodes)
        is_busy = asyncio.Event()

        async def work(worker: int) -> None:
            for number in range(20):
                line = f"{worker}-{number}"
                assert (await sandbox.exec(f"echo {line} | tee -a /log")).stdout == f"{line}\n"
                is_busy.set()

        async with asyncio.TaskGroup() as group:
            for worker in range(4):
                group.create_task(work(worker))
            await is_busy.wait()
            await lab.agent.kill()
            await lab.agent.start()
        lines = (await sandbox.files.read("/log")).split()
        assert len(lines) == len(set(lines)) == 80
        await wait_until_direct(sandbox, *lab.cluster.nodes)


async def test_a_client_that_cannot_reach_nodes_does_not_wait_and_uses_all_control_nodes(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, slack: int
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = "{}:{}".format(*silent.getsockname())
        monkeypatch.setattr(
            "prism_client.aio.direct.open_node_channel",
            lambda _, *rest: channels.open_node_channel(address, *rest),
        )
        async with lab.client() as prism, prism.create() as sandbox, asyncio.timeout(60):
            before = {node: calls_of(node)["Exec"] for node in lab.cluster.nodes}
            while not all(calls_of(node)["Exec"] > count for node, count in before.items()):
                await asyncio.wait_for(sandbox.exec("true", check=True), 0.5 * slack)


async def test_each_command_is_in_the_audit_log_of_a_control_node_or_of_its_node(
    tmp_path: Path,
) -> None:
    def commands(log: str) -> list[tuple[str, str]]:
        lines = map(json.loads, (tmp_path / log).read_text().splitlines())
        started = (it for it in lines if it["result"] == "STARTED" and "/Exec" in it["method"])
        return [(it["caller"], it["target"]["sandbox"]) for it in started]

    flags = CLOSED, f"--audit-log={tmp_path / 'of-control'}"
    with Cluster(tmp_path, 1, *flags) as cluster:
        leader = cluster.control
        token = create(leader, "trainer", Role.USER, leader.token)
        async with cluster.run_agents(names=["one"]) as agents:
            async with AsyncPrism(leader.api, token=token) as prism:
                sandbox = await prism.create()
                for _ in range(20):
                    await sandbox.exec("true")
            await agents["one"].end()
            agents["one"].flags += (f"--audit-log={tmp_path / 'of-node'}",)
            await agents["one"].start()
            async with AsyncPrism(leader.api, token=token) as prism:
                await wait_until_direct(sandbox := await prism.connect(sandbox.id), leader)
                await sandbox.exec("true")
            await until(lambda: "/Exec" in (tmp_path / "of-node").read_text())
    assert commands("of-control") == [("trainer", sandbox.id)] * 20
    assert commands("of-node") == [("trainer", sandbox.id)]

"""Workers and followers take calls for the leader, and no client can tell the difference."""

import asyncio
import json
import os
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import grpc
import grpc.aio
import psutil
import pytest
from prism.raft.v1 import forward_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.sandbox.v1.sandbox_pb2_grpc import SandboxServiceStub

from prism_client import AsyncPrism
from prism_client.aio.direct import DirectPath
from prism_contract.rpc.status import from_rpc_error
from prism_contract.rpc.tls import PeerRole, target_name_option
from prism_daemon_base.grpc_server.first_call import PREFACE, frame
from tests.rigs.cluster import Cluster, fake_agent
from tests.rigs.control_node import CLOSED, OWN_TLS, ControlNode
from tests.rigs.waiting import WAIT_S, until, wait_for

GROUPED = "prism_batcher_group_size_sum"
GROUPS = "prism_batcher_group_size_count"
SMALL: Any = {"runtime": "fake", "cpu": 0.01, "memory": "16Mi", "disk": "1Mi"}
SPEC = pb.SandboxSpec(
    runtime="fake", limits=pb.Limits(cpu_millicores=10, memory_bytes=16 << 20, disk_bytes=1 << 20)
)


@asynccontextmanager
async def connect(node: ControlNode, address: str = "") -> AsyncIterator[grpc.aio.Channel]:
    options: list[Any] = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
    if node.authorities is None:
        channel = grpc.aio.insecure_channel(address or node.api, options)
    else:
        trusted = grpc.ssl_channel_credentials(node.authorities.read_bytes())
        options.append(target_name_option(PeerRole.CONTROL))
        channel = grpc.aio.secure_channel(address or node.api, trusted, options)
    async with channel:
        yield channel


def bearer(token: str) -> tuple[tuple[str, str], ...]:
    return (("authorization", f"Bearer {token}"),)


async def outcome(call: Any) -> str:
    """Return the project and the state of the sandbox, or the reason of the error."""
    try:
        sandbox = await call
    except grpc.aio.AioRpcError as error:
        return from_rpc_error(error).reason
    return f"{sandbox.project}:{pb.SandboxState.Name(sandbox.state).removeprefix('SANDBOX_STATE_')}"


def new_token(node: ControlNode, name: str, role: str, project: str = "") -> Any:
    return bearer(node.call("CreateToken", name=name, role=role, project=project).secret)


@pytest.mark.parametrize(
    ("workers", "endpoint"), [(0, "leader"), (0, "follower"), (1, "leader"), (1, "follower")]
)
async def test_each_caller_keeps_its_own_result_on_each_way(
    tmp_path: Path, workers: int, endpoint: str
) -> None:
    """The first case is the ordinary handler, with which the others must agree."""
    cluster = Cluster(tmp_path, 3, CLOSED, f"--api-workers={workers}")
    for node in cluster.nodes:
        node.flags += (f"--audit-log={node.directory / 'audit'}",)
    with cluster, fake_agent(tmp_path, "one", cluster):
        leader = cluster.leader()
        leader.wait_for_ready_nodes("one")
        leader.call("CreateProject", name="red", quota={"sandboxes": 2})
        red = new_token(leader, "red", "ROLE_USER", "red")
        viewer = new_token(leader, "viewer", "ROLE_VIEWER")
        operator = bearer(leader.token)
        async with connect(leader if endpoint == "leader" else cluster.control) as channel:
            stub = SandboxServiceStub(channel)

            def create(who: Any, spec: pb.SandboxSpec = SPEC, **fields: Any) -> Any:
                fields = {"wait_until": pb.WAIT_UNTIL_READY, **fields}
                request = pb.CreateSandboxRequest(spec=spec, **fields)
                return stub.CreateSandbox(request, metadata=who, timeout=WAIT_S)

            def delete(who: Any, name: str) -> Any:
                request = pb.DeleteSandboxRequest(sandbox=name, wait=True, force=True)
                return stub.DeleteSandbox(request, metadata=who, timeout=WAIT_S)

            async def expect(*cases: tuple[Any, str]) -> None:
                found = await asyncio.gather(*(outcome(call) for call, _ in cases))
                assert found == [wanted for _, wanted in cases]

            await expect((create(operator, name="taken", request_id="first"), ":READY"))
            await expect((create(red, name="taken"), "red:READY"))
            twins = [create(operator, request_id="twin") for _ in range(2)]
            await expect(
                *((create(operator, name=f"plain-{it}"), ":READY") for it in range(40)),
                *((it, ":READY") for it in twins),
                (create(operator, name="taken"), "ALREADY_EXISTS"),
                (create(operator, name="taken", request_id="first"), ":READY"),
                (create(operator, name="other", request_id="first"), "REQUEST_ID_REUSED"),
                (create(operator, name="No Name"), "INVALID_ARGUMENT"),
                (create(operator, name="west/web"), "NOT_FOUND"),
                (create(operator, pb.SandboxSpec(runtime="gvisor")), "NO_SUITABLE_NODE"),
                (create((*operator, ("prism-region", "west"))), "NOT_FOUND"),
                (create(red), "red:READY"),
                (create((*red, ("prism-project", "default"))), "PERMISSION_DENIED"),
                (create(viewer), "PERMISSION_DENIED"),
                (create(bearer("wrong")), "UNAUTHENTICATED"),
                (create(()), "UNAUTHENTICATED"),
            )
            assert len({(await it).id for it in twins}) == 1
            await expect((create(red), "QUOTA_EXCEEDED"), (create(operator), ":READY"))
            await expect(
                *((delete(operator, f"plain-{it}"), ":DELETED") for it in range(1, 40)),
                (delete(red, "plain-0"), "NOT_FOUND"),
                (delete(red, "taken"), "red:DELETED"),
                (delete(viewer, "taken"), "PERMISSION_DENIED"),
                (delete(operator, ""), "INVALID_ARGUMENT"),
            )
        if workers or endpoint == "follower":
            assert leader.metric(GROUPED) > 2 * leader.metric(GROUPS)
        handled = (
            'grpc_server_handled_total{grpc_code="OK",grpc_method="DeleteSandbox",'
            'grpc_service="prism.sandbox.v1.SandboxService"}'
        )
        assert leader.metric(handled) == 40
    lines = map(json.loads, (leader.directory / "audit").read_text().splitlines())
    creates = [it for it in lines if it["method"].endswith("/CreateSandbox")]
    plain = [it for it in creates if it.get("target", {}).get("name", "").startswith("plain-")]
    assert len({it["request_id"] for it in plain}) == 40
    assert len({it["target"]["id"] for it in plain}) == 40
    assert [(it["caller"], it["result"]) for it in creates if it["project"] == "red"] == [
        ("red", "OK"),
        ("red", "OK"),
        ("red", "RESOURCE_EXHAUSTED"),
    ]


async def test_a_call_in_a_group_ends_by_its_own_deadline_token_or_client(tmp_path: Path) -> None:
    flags = CLOSED, "--api-workers=1"
    async with Cluster(tmp_path, 1, *flags, agents=["one"], agent_flags=["--runtime=fake"]) as made:
        node = made.control
        revoked = new_token(node, "revoked", "ROLE_USER")
        operator = bearer(node.token)
        request = pb.CreateSandboxRequest(spec=SPEC, wait_until=pb.WAIT_UNTIL_READY)
        async with connect(node) as channel:
            create = SandboxServiceStub(channel).CreateSandbox
            await create(request, metadata=operator)
            agent = psutil.Process(made.agents["one"].pid)
            agent.suspend()
            try:
                patient, cancelled = (create(request, metadata=operator) for _ in range(2))
                hurried = create(request, metadata=operator, timeout=2)
                unwanted = create(request, metadata=revoked)
                await until(lambda: node.metric(GROUPED) == 4)
                cancelled.cancel()
                await asyncio.to_thread(node.call, "RevokeToken", token="revoked")
                assert await outcome(unwanted) == "UNAUTHENTICATED"
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await hurried
                assert caught.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
                assert not patient.done()
            finally:
                agent.resume()
            assert await outcome(patient) == ":READY"
        assert "Traceback" not in node.log


@pytest.mark.parametrize("flag", [CLOSED, OWN_TLS])
async def test_a_client_cannot_claim_to_be_a_follower(tmp_path: Path, flag: str) -> None:
    with Cluster(tmp_path, 1, flag, "--api-workers=1") as cluster:
        node = cluster.control
        if flag == OWN_TLS:  # without TLS, this user of this machine is trusted
            async with connect(node, node.raft) as channel:
                stream = forward_pb2_grpc.ForwardServiceStub(channel).Forward(iter(()))
                assert await stream.code() is grpc.StatusCode.PERMISSION_DENIED
        async with connect(node) as channel:
            stream = forward_pb2_grpc.ForwardServiceStub(channel).Forward(iter(()))
            assert await stream.code() is grpc.StatusCode.UNIMPLEMENTED
            create = SandboxServiceStub(channel).CreateSandbox
            await create(pb.CreateSandboxRequest(), metadata=bearer(node.token))
            claim = (("prism-forwarded", "1"), ("prism-origin", "unix:")) if flag == OWN_TLS else ()
            assert await outcome(create(pb.CreateSandboxRequest(), metadata=claim)) == (
                "UNAUTHENTICATED"
            )


async def test_commands_and_large_files_pass_through_workers_with_tls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The agent's session passes through a worker too."""
    monkeypatch.setattr(DirectPath, "find", AsyncMock(return_value=None))
    async with Cluster(tmp_path, 1, OWN_TLS, "--api-workers=2", agents=["one"]) as cluster:
        node = cluster.control
        async with AsyncPrism(node.api, token=node.token) as prism:
            sandbox = await prism.create()
            data = os.urandom(24 << 20)
            await sandbox.files.write("/tmp/large", data)
            assert await sandbox.files.read_bytes("/tmp/large") == data
            assert (await sandbox.exec("wc -c < /tmp/large")).stdout == f"{len(data)}\n"
            assert node.process is not None
            port = int(node.api.rpartition(":")[2])
            own = psutil.Process(node.process.pid).net_connections("tcp")
            assert [it.status for it in own if it.laddr.port == port] == [psutil.CONN_LISTEN]
            await sandbox.delete()


async def test_killed_workers_are_replaced_and_no_create_is_lost_or_doubled(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, "--api-workers=2") as cluster, fake_agent(tmp_path, "one", cluster):
        node = cluster.control
        ids: list[str] = []
        stop = asyncio.Event()
        async with AsyncPrism(node.api) as prism, asyncio.TaskGroup() as tasks:

            async def keep_creating() -> None:
                while not stop.is_set():
                    sandbox = await prism.create(**SMALL)
                    await sandbox.delete()
                    ids.append(sandbox.id)

            clients = [tasks.create_task(keep_creating()) for _ in range(20)]
            for losses in (2, 4):
                count = len(ids) + 50
                await until(lambda count=count: len(ids) > count)  # type: ignore[misc]
                for worker in node.workers():
                    worker.kill()
                await until(lambda it=losses: _losses(node) == it)  # type: ignore[misc]
                await asyncio.to_thread(node.wait_ready)
            stop.set()
            await asyncio.wait(clients)
            left = await prism.sandboxes()
        assert {it.id for it in left} <= set(ids)
        assert "a worker of the API was killed by signal 9" in node.log
        assert "Traceback" not in node.log


def _losses(node: ControlNode) -> float:
    return node.metric("prism_api_workers_lost_total")


def test_a_worker_that_hangs_is_avoided_and_then_replaced(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, "--api-workers=1") as cluster:
        node = cluster.control
        (worker,) = node.workers()
        worker.suspend()
        wait_for("no ready worker", lambda: node.metric("prism_api_workers") == 0)
        assert node.call("GetCluster").id
        wait_for("its end", lambda: _losses(node) == 1)
        assert not worker.is_running()
        node.wait_ready()


def test_a_worker_answers_no_pings_for_a_daemon_that_hangs(tmp_path: Path) -> None:
    """Clients and agents leave a control node that does not answer pings."""
    ping = frame(6, 0, 0, b"12345678")
    with Cluster(tmp_path, 1, "--api-workers=1") as cluster:
        node = cluster.control
        host, _, port = node.api.rpartition(":")
        with socket.create_connection((host, int(port)), WAIT_S) as client:
            client.sendall(PREFACE + frame(4, 0, 0, b""))
            assert client.recv(4096)
            node.signal(signal.SIGSTOP)
            client.settimeout(1)

            def is_silent() -> bool:
                client.sendall(ping)
                try:
                    assert client.recv(4096)
                except TimeoutError:
                    return True
                return False

            wait_for("silence", is_silent)
            node.signal(signal.SIGCONT)
            client.settimeout(WAIT_S)
            assert client.recv(4096)
        assert _losses(node) == 0


@pytest.mark.parametrize("is_killed", [False, True])
async def test_workers_end_with_their_daemon(tmp_path: Path, is_killed: bool) -> None:
    with Cluster(tmp_path, 1, "--api-workers=2") as cluster:
        node = cluster.control
        workers = node.workers()
        async with connect(node) as channel:
            watch = SandboxServiceStub(channel).WatchSandboxes(pb.WatchSandboxesRequest())
            await watch.read()
            if is_killed:
                node.kill()
            else:
                for worker in workers:  # systemd signals all processes of a unit
                    worker.terminate()
                assert await asyncio.to_thread(node.stop) == 0
                assert await watch.details() == "the server stops"
                assert "worker" not in node.log
            assert await watch.code() is grpc.StatusCode.UNAVAILABLE

        def have_ended() -> bool:
            return not any(it.is_running() and it.status() != "zombie" for it in workers)

        wait_for("the end of the workers", have_ended)

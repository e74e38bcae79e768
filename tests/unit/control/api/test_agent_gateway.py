"""AgentGateway over gRPC: registration, authentication, and redirects to the leader."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import grpc.aio
import pytest
from prism.agent.v1 import agent_pb2, agent_pb2_grpc

from prism_agent.cluster.registration import registration_messages
from prism_agent.cluster.session import Session
from prism_agent.sandboxes.reports import ReportQueue
from prism_agent.storage.directory import DataDirectory
from prism_contract import limits
from prism_contract.errors import PrismError
from prism_contract.rpc import channels, tls
from prism_contract.rpc.tls import PeerRole
from prism_control.batching.admission import AdmissionControl
from prism_control.encoding.rows import node_proto
from prism_control.scheduler.liveness import LivenessConfig
from prism_control.state.nodes import CERTIFIED_LABEL
from prism_control.state.specs import ResourceAmounts
from tests.rigs import certificates
from tests.rigs.rpc_servers import failure
from tests.rigs.waiting import until
from tests.unit.control.api.served_gateway import View, served
from tests.unit.control.sessions import (
    NODE_ID,
    Control,
    node_of,
    register,
    report_ready,
)


@pytest.fixture
async def gateway(control: Control) -> AsyncIterator[tuple[View, agent_pb2_grpc.AgentGatewayStub]]:
    view = View()
    async with served(control, view) as address, channels.open_channel(address) as channel:
        yield view, agent_pb2_grpc.AgentGatewayStub(channel)


async def _refused(stub: Any, request: agent_pb2.SessionRequest) -> PrismError:
    call = stub.Session(timeout=30)
    await call.write(request)
    return await failure(call.read())


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"name": "Not a name"}, "register.name"),
        ({"node_id": "worker"}, "register.node_id"),
        ({"address": "x" * 261}, "register.address"),
        ({"labels": {"-": ""}}, "register.labels"),
        ({"images": ["x" * 100] * 1000}, "register"),
        ({"images": [""] * 100_000}, "register"),
        ({"address": "unix:/var/lib/prism/api.sock"}, "register.address"),
        ({"address": "unix:80"}, "register.address"),
        ({"capacity": {"memory_bytes": 2**63 - 1}}, "register.capacity"),
        ({"capacity": {"slots": -1}}, "register.capacity"),
        ({"capacity": {"devices": {"a.com/gpu": -1}}}, "register.capacity"),
        ({"capacity": {"devices": {"memory": 1}}}, "register.capacity.devices"),
        ({"capacity": {"devices": {f"a.com/k{n}": 1 for n in range(33)}}}, "register"),
        ({"total": {"disk_bytes": -1}}, "register.total"),
        ({"runtimes": [{"name": "\x1b[2J"}]}, "register.runtimes"),
        ({"version": "\x1b[2J"}, "register.version"),
        ({"network_volumes": "x" * 100_000}, "register.network_volumes"),
    ],
)
async def test_error_for_an_invalid_registration_names_the_field(
    gateway: tuple[View, Any], change: dict[str, Any], field: str
) -> None:
    message = register()
    message.MergeFrom(agent_pb2.Register(**change))
    error = await _refused(gateway[1], agent_pb2.SessionRequest(register=message))
    assert error.reason == "INVALID_ARGUMENT"
    assert error.field == field


async def test_registration_with_many_sandboxes_arrives_in_parts(
    control: Control, gateway: tuple[View, Any]
) -> None:
    control.run(node_of(register()))
    for key in ("first", "last", "gone"):
        control.place(key)
        control.run(report_ready(key))
    many = [f"sb-{number:026}" for number in range(90_000)]
    messages = registration_messages(register(0, "i2", "first", *many, "last"))
    assert len(messages) > 3
    assert max(message.ByteSize() for message in messages) < limits.MESSAGE_BYTES_MAX
    call = gateway[1].Session()
    for message in messages:
        await call.write(message)
    assert (await call.read()).HasField("welcome")
    call.cancel()
    states = [control.machine.sandbox(key).state.name for key in ("first", "last", "gone")]
    assert states == ["READY", "READY", "LOST"]


async def test_an_agent_keeps_its_place_in_the_queue_of_a_busy_leader_and_its_node_is_not_lost(
    control: Control, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a change of leader, the registrations of all agents can take longer than a lease."""
    arrivals = asyncio.Queue[None]()

    async def wait_for_turn(*_: object) -> None:
        arrivals.put_nowait(None)
        await asyncio.Event().wait()

    monkeypatch.setattr(AdmissionControl, "admit_registration", wait_for_turn)
    monkeypatch.setattr("prism_agent.cluster.session.ACCEPT_TIMEOUT_S", 0.3)
    control.run(node_of(register()))
    sandboxes = Mock(started=AsyncMock(), reports=list, reconciler=Mock(term=0))
    with closing(DataDirectory(tmp_path)) as data:
        async with served(control) as address, asyncio.TaskGroup() as group:
            session = Session([address], data, sandboxes, *(Mock() for _ in range(6)))
            agent = group.create_task(session.run(register()))
            await arrivals.get()
            # On a busy machine, the leader may accept a first attempt too late.
            for _ in range(4):
                try:
                    await asyncio.wait_for(arrivals.get(), 0.3 + limits.RECONNECT_MAX_S + 0.2)
                except TimeoutError:
                    break
            else:
                pytest.fail("the agent gives up again and again")
            now_ms = int(1000 * time.monotonic())
            ticks = range(now_ms, now_ms + 60_000, 500)
            assert not any(control.liveness.tick(at_ms, 0) for at_ms in ticks)
            agent.cancel()


class _FreezableProxy:
    """A TCP proxy. Like a frozen process, it can stop answering and keep its connections open."""

    def __init__(self, target: str) -> None:
        self._target = target
        self.is_frozen = False
        self.connections = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        host, port = self._target.rsplit(":", 1)
        target_reader, target_writer = await asyncio.open_connection(host, port)
        # The client must not notice it if the target closes its side.
        with closing(writer), closing(target_writer):
            async with asyncio.TaskGroup() as group:
                responses = group.create_task(self._copy(target_reader, writer))
                await self._copy(reader, target_writer)
                responses.cancel()

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(65536):
                if not self.is_frozen:
                    writer.write(data)


async def test_an_agent_leaves_a_frozen_leader_before_its_lease_ends_and_tries_another_first(
    control: Control, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By default, gRPC waits a minute for the answer to a ping."""
    monkeypatch.setattr(Session, "_send_heartbeats", AsyncMock())
    monkeypatch.setattr(Session, "_apply_assignments", Mock())
    successor = Control()
    control.addresses = []
    sandboxes = Mock(started=AsyncMock(), reports=list, reconciler=Mock(term=0))
    async with served(control) as first, served(successor) as second:
        proxy = _FreezableProxy(first)
        server = await asyncio.start_server(proxy.serve, "127.0.0.1")
        frozen = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with closing(server), closing(DataDirectory(tmp_path)) as data:
            others = (MagicMock() for _ in range(5))
            session = Session([frozen, second], data, sandboxes, ReportQueue(), *others)
            async with asyncio.TaskGroup() as group:
                agent = group.create_task(session.run(register()))
                await until(lambda: session.connected_to == frozen)
                proxy.is_frozen = True
                async with asyncio.timeout(LivenessConfig().lease_ms_min / 1000):
                    await until(lambda: session.connected_to == second)
                agent.cancel()
    assert proxy.connections == 1


async def test_session_must_begin_soon_with_a_registration_of_limited_size(
    gateway: tuple[View, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, stub = gateway
    beat = agent_pb2.SessionRequest(heartbeat={})
    assert (await _refused(stub, beat)).reason == "INVALID_ARGUMENT"
    many = agent_pb2.SessionRequest(register_part={"sandboxes": [{}] * 200_001})
    assert (await _refused(stub, many)).field == "register.sandboxes"
    monkeypatch.setattr("prism_control.api.agent_gateway._REGISTER_BYTES_MAX", 1000)
    large = agent_pb2.SessionRequest(register_part={"sandboxes": [{"message": "x" * 1000}]})
    assert (await _refused(stub, large)).field == "register.sandboxes"
    monkeypatch.setattr("prism_control.api.agent_gateway._REGISTER_TIMEOUT_S", 0.05)
    assert (await failure(stub.Session().read())).reason == "DEADLINE_EXCEEDED"


@pytest.mark.parametrize("first", [{"register": register()}, {"register_part": {}}])
async def test_error_of_a_follower_names_the_leader(gateway: tuple[View, Any], first: Any) -> None:
    view, stub = gateway
    view.leads = False
    view.leader_api_address = "leader:8008"
    error = await _refused(stub, agent_pb2.SessionRequest(**first))
    assert error.reason == "NOT_LEADER"
    assert error.metadata["leader"] == "leader:8008"
    assert error.retry_after_s


async def test_certificate_of_a_node_registers_only_that_node(
    control: Control, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates.make(
        tmp_path, "control", "agent", "agent/worker", "agent/other", "agent/worker/w2"
    )
    monkeypatch.setattr(tls, "_identity", None)
    tls.set_identity(PeerRole.CONTROL, certificates.files(tmp_path, "control"))
    async with served(control) as address:

        async def answer(certificate: str, name: str, node_id: str) -> agent_pb2.SessionResponse:
            tls.set_identity(PeerRole.AGENT, certificates.files(tmp_path, certificate))
            message = register()
            message.name = name
            message.node_id = node_id
            # An agent cannot set this label itself.
            message.labels[CERTIFIED_LABEL] = ""
            async with channels.open_channel(address) as channel:
                call = agent_pb2_grpc.AgentGatewayStub(channel).Session(timeout=30)
                await call.write(agent_pb2.SessionRequest(register=message))
                return await call.read()

        for certificate in ("agent", "agent-worker"):
            assert (await answer(certificate, "worker", NODE_ID)).HasField("welcome")
            # After the second registration, the node needs a certificate with its name.
            node = control.machine.find_node("worker")
            assert (CERTIFIED_LABEL in dict(node.labels)) == (certificate == "agent-worker")
            assert CERTIFIED_LABEL not in node_proto(node, ResourceAmounts(), 0).labels
        # A certificate that names no node is not enough for this node any more.
        for node_id in (NODE_ID, "nd-00000000000000000003"):
            refused = await failure(answer("agent", "worker", node_id))
            assert "worker has a certificate of its own" in refused.message
        # With a certificate for both names, the node can change its name.
        assert (await answer("agent-worker_w2", "w2", NODE_ID)).HasField("welcome")
        assert (await answer("agent-worker_w2", "worker", NODE_ID)).HasField("welcome")
        # Another node cannot register with this node's name, and not with this node's id either.
        for name in ("worker", "other"):
            refused = await failure(answer("agent-other", name, NODE_ID))
            assert refused.status_code is grpc.StatusCode.PERMISSION_DENIED
            assert "is for node other, not for worker" in refused.message
        assert (await answer("agent-other", "other", "nd-00000000000000000002")).HasField("welcome")
        # The same rules decide who can hold its lease.
        for certificate in ("agent", "agent-other"):
            tls.set_identity(PeerRole.AGENT, certificates.files(tmp_path, certificate))
            assert (await failure(_hold(address))).status_code is grpc.StatusCode.PERMISSION_DENIED
        tls.set_identity(PeerRole.AGENT, certificates.files(tmp_path, "agent-worker"))
        assert (await _hold(address)).lease.seconds == 15


async def _hold(address: str) -> agent_pb2.HoldLeaseResponse:
    request = agent_pb2.HoldLeaseRequest(node_id=NODE_ID, incarnation="i1")
    async with channels.open_channel(address) as channel:
        return await agent_pb2_grpc.AgentGatewayStub(channel).HoldLease(request, timeout=30)


async def test_a_leader_that_was_replaced_unnoticed_holds_no_lease(control: Control) -> None:
    view = View()
    majority = AsyncMock(side_effect=lambda: setattr(view, "leads", False))
    async with served(control, view, majority) as address:
        assert (await failure(_hold(address))).reason == "NOT_LEADER"


async def test_node_of_another_cluster_is_not_registered(
    control: Control, gateway: tuple[View, Any]
) -> None:
    message = register()
    message.cluster_id = "another"
    error = await _refused(gateway[1], agent_pb2.SessionRequest(register=message))
    assert "use a new --data-dir" in error.message
    assert control.machine.nodes() == []


async def test_a_node_cannot_fill_the_leader_with_unfinished_registrations(
    control: Control, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates.make(tmp_path, "control", "agent/worker")
    monkeypatch.setattr(tls, "_identity", None)
    tls.set_identity(PeerRole.CONTROL, certificates.files(tmp_path, "control"))
    async with served(control) as address:
        tls.set_identity(PeerRole.AGENT, certificates.files(tmp_path, "agent-worker"))
        async with channels.open_channel(address) as channel:
            stub = agent_pb2_grpc.AgentGatewayStub(channel)
            unfinished = [stub.Session(timeout=30) for _ in range(3)]
            for call in unfinished:
                await call.write(agent_pb2.SessionRequest(register_part={}))
            assert (await failure(stub.Session(timeout=30).read())).reason == "TOO_MANY_CALLS"

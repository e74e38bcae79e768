"""AgentGateway over gRPC: registration, authentication, and redirects to the leader."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from prism.agent.v1 import agent_pb2, agent_pb2_grpc
from prometheus_client import CollectorRegistry

from prism_agent.registration import registration_messages
from prism_common import limits
from prism_common.addresses import Address
from prism_common.errors import (
    PrismError,
)
from prism_common.rpc import channels, tls
from prism_common.rpc.status import from_rpc_error
from prism_common.rpc.tls import PeerRole
from prism_control.api.agent_gateway import GatewayServicer
from prism_control.encoding.rows import node_proto
from prism_control.state import commands
from prism_control.state.model import CERTIFIED_LABEL, ResourceAmounts, SandboxState
from prism_daemon.notifier import Notifier
from prism_rpc.call_guard import CallMetrics
from prism_rpc.server import RpcServer
from tests import certificates
from tests.unit.control.sessions import (
    NODE_ID,
    Control,
    node_of,
    register,
    report_ready,
)


class View:
    leads = True
    leader_api_address = ""
    changed = Notifier()


@asynccontextmanager
async def _served(control: Control, view: View | None = None) -> AsyncIterator[str]:
    """Serve AgentGateway for the block; yield its address."""
    server = RpcServer(Address("127.0.0.1", 0), "--api", CallMetrics(CollectorRegistry()))
    server.add(
        agent_pb2_grpc.add_AgentGatewayServicer_to_server,
        GatewayServicer(view or View(), control.dispatcher, lambda: control.machine),
        PeerRole.AGENT,
    )
    address = server.bind()
    await server.start()
    yield str(address)
    await server.stop(0)


@pytest.fixture
async def gateway(control: Control) -> AsyncIterator[tuple[View, agent_pb2_grpc.AgentGatewayStub]]:
    view = View()
    async with _served(control, view) as address, channels.open_channel(address) as channel:
        yield view, agent_pb2_grpc.AgentGatewayStub(channel)


async def _refused(stub: Any, request: agent_pb2.SessionRequest) -> PrismError:
    call = stub.Session(timeout=30)
    await call.write(request)
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call.read()
    return from_rpc_error(caught.value)


async def test_session_over_grpc_under_load(
    control: Control, gateway: tuple[View, Any], caplog: pytest.LogCaptureFixture
) -> None:
    _, stub = gateway
    call = stub.Session()
    await call.write(agent_pb2.SessionRequest(register=register()))
    assert (await call.read()).HasField("welcome")

    async def talk() -> None:
        for number in range(300):
            await call.write(
                agent_pb2.SessionRequest(heartbeat=agent_pb2.Heartbeat(sequence=number))
            )
            control.place(f"sb-{number}")

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(talk())
        acknowledged = 0
        while acknowledged < 300:
            acknowledged += (await call.read()).HasField("heartbeat_ack")
    call.cancel()
    while control.dispatcher._sessions:  # noqa: ASYNC110 - it has no event of its own
        await asyncio.sleep(0.001)
    assert [record for record in caplog.records if record.exc_info] == []


@pytest.mark.parametrize(
    ("change", "field"),
    [
        (lambda r: r.ClearField("name"), "register.name"),
        (lambda r: r.ClearField("node_id"), "register.node_id"),
        (lambda r: setattr(r, "node_id", "worker"), "register.node_id"),
        (lambda r: setattr(r, "incarnation", "x" * 65), "register.incarnation"),
        (lambda r: setattr(r, "address", "x" * 261), "register.address"),
        (lambda r: r.labels.update({"-": ""}), "register.labels"),
        (lambda r: setattr(r, "version", "x" * 70_000), "register"),
        (lambda r: r.images.extend(["x" * 100] * 1000), "register"),
    ],
)
async def test_error_for_an_invalid_registration_names_the_field(
    gateway: tuple[View, Any], change: Callable[[agent_pb2.Register], None], field: str
) -> None:
    message = register()
    change(message)
    failure = await _refused(gateway[1], agent_pb2.SessionRequest(register=message))
    assert (failure.reason, failure.field) == ("INVALID_ARGUMENT", field)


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
    states = {key: control.machine.sandbox(key).state for key in ("first", "last", "gone")}  # type: ignore[union-attr]
    assert states == {
        "first": SandboxState.READY, "last": SandboxState.READY, "gone": SandboxState.LOST
    }  # fmt: skip
    registered = control.submitted[-1]
    assert isinstance(registered, commands.RegisterNode)
    assert len(registered.reports) == 90_002


async def test_registration_with_few_sandboxes_is_one_message() -> None:
    message = register(0, "i1", *(f"sb-{number:026}" for number in range(1000)))
    (only,) = registration_messages(message)
    assert only.register == message


async def test_registration_is_limited_in_bytes(
    gateway: tuple[View, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_control.api.agent_gateway._REGISTER_BYTES_MAX", 1000)
    part = agent_pb2.RegisterPart(sandboxes=register(0, "i1", *map(str, range(200))).sandboxes)
    failure = await _refused(gateway[1], agent_pb2.SessionRequest(register_part=part))
    assert (failure.reason, failure.field) == ("INVALID_ARGUMENT", "register.sandboxes")


async def test_registration_is_limited_in_sandboxes(gateway: tuple[View, Any]) -> None:
    part = agent_pb2.RegisterPart(sandboxes=[agent_pb2.SandboxReport()] * 200_001)
    failure = await _refused(gateway[1], agent_pb2.SessionRequest(register_part=part))
    assert (failure.reason, failure.field) == ("INVALID_ARGUMENT", "register.sandboxes")


async def test_follower_refuses_the_first_part_of_a_registration(gateway: tuple[View, Any]) -> None:
    view, stub = gateway
    view.leads = False
    part = agent_pb2.SessionRequest(register_part=agent_pb2.RegisterPart())
    assert (await _refused(stub, part)).reason == "NOT_LEADER"


async def test_session_must_begin_with_a_registration(gateway: tuple[View, Any]) -> None:
    beat = agent_pb2.SessionRequest(heartbeat=agent_pb2.Heartbeat())
    assert (await _refused(gateway[1], beat)).reason == "INVALID_ARGUMENT"


async def test_stream_without_a_registration_is_closed(
    gateway: tuple[View, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_control.api.agent_gateway._REGISTER_TIMEOUT_S", 0.05)
    call = gateway[1].Session()
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call.read()
    assert caught.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED


async def test_error_of_a_follower_names_the_leader(gateway: tuple[View, Any]) -> None:
    view, stub = gateway
    view.leads, view.leader_api_address = False, "leader:8008"
    failure = await _refused(stub, agent_pb2.SessionRequest(register=register()))
    assert (failure.reason, failure.metadata) == ("NOT_LEADER", {"leader": "leader:8008"})
    assert failure.retry_after_s


async def test_certificate_of_a_node_registers_only_that_node(
    control: Control, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates.make(
        tmp_path, "control", "agent", "agent/worker", "agent/other", "agent/worker/w2"
    )
    monkeypatch.setattr(tls, "_identity", None)
    tls.set_identity(PeerRole.CONTROL, certificates.files(tmp_path, "control"))
    async with _served(control) as address:

        async def answer(certificate: str, name: str, node_id: str) -> agent_pb2.SessionResponse:
            tls.set_identity(PeerRole.AGENT, certificates.files(tmp_path, certificate))
            message = register()
            message.name, message.node_id = name, node_id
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
            with pytest.raises(grpc.aio.AioRpcError) as refused:
                await answer("agent", "worker", node_id)
            assert "worker has a certificate of its own" in (refused.value.details() or "")
        # With a certificate for both names, the node can change its name.
        assert (await answer("agent-worker_w2", "w2", NODE_ID)).HasField("welcome")
        assert (await answer("agent-worker_w2", "worker", NODE_ID)).HasField("welcome")
        # Another node cannot register with this node's name, and not with this node's id either.
        for name in ("worker", "other"):
            with pytest.raises(grpc.aio.AioRpcError) as refused:
                await answer("agent-other", name, NODE_ID)
            assert refused.value.code() is grpc.StatusCode.PERMISSION_DENIED
            assert "is for node other, not for worker" in (refused.value.details() or "")
        assert (await answer("agent-other", "other", "nd-00000000000000000002")).HasField("welcome")


async def test_node_of_another_cluster_is_not_registered(
    control: Control, gateway: tuple[View, Any]
) -> None:
    message = register()
    message.cluster_id = "another"
    failure = await _refused(gateway[1], agent_pb2.SessionRequest(register=message))
    assert "use a new --data-dir" in failure.message
    assert control.machine.nodes() == []

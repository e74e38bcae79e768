"""Which way the gateway takes to a port: directly to the agent, or over a control node."""

import asyncio
import socket
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import grpc.aio
import pytest
import pytest_asyncio
from prism.direct.v1 import direct_pb2_grpc
from prism.direct.v1.direct_pb2 import Grant
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2_grpc

from prism_client.aio.connection import Connection
from prism_client.config import load_config
from prism_contract.errors import (
    DeadlineError,
    NoLeaderError,
    PrismError,
    SandboxGoneError,
    UnauthenticatedError,
    WrongStateError,
)
from prism_contract.rpc.status import DETAILS_KEY, code_of, to_status
from prism_daemon_base.direct_ports import GREETING_BYTES, prove
from prism_gateway.hosts import SandboxPort
from prism_gateway.metrics import GatewayMetrics
from prism_gateway.ports import direct
from prism_gateway.ports.direct import Permission, Permissions
from prism_gateway.ports.tunnel import Tunnel
from prism_gateway.responses import RefusedError
from tests.rigs.waiting import until

TARGET = SandboxPort("sb-0123456789abcdef0123", 8000)
SECRET = b"DELETE / HTTP/1.1\r\n\r\n"  # chosen by the agent


class ControlNode(sandbox_pb2_grpc.SandboxServiceServicer, direct_pb2_grpc.GrantServiceServicer):
    """Allows direct connections, or forwards data to a program that says "control" and echoes."""

    def __init__(self) -> None:
        #: Address of the agent; empty: it is in another region.
        self.agent = ""
        #: The node of the sandbox, or why there is no grant.
        self.node: str | PrismError = ""
        #: For each call, whether it asked for direct connections.
        self.calls: list[bool] = []

    async def CreateGrant(self, request: Any, context: Any) -> Grant:
        self.calls.append(True)
        if isinstance(self.node, PrismError):
            details = ((DETAILS_KEY, to_status(self.node).SerializeToString()),)
            await context.abort(code_of(self.node), "", details)
        return Grant(address=self.agent, secret=SECRET if self.agent else b"", node_id=self.node)

    async def ForwardPort(
        self, request_iterator: AsyncIterator[pb.ForwardPortRequest], context: Any
    ) -> AsyncIterator[pb.ForwardPortResponse]:
        await anext(request_iterator)
        self.calls.append(False)
        response = pb.ForwardPortResponse()
        response.connected.SetInParent()
        yield response
        yield pb.ForwardPortResponse(data=b"control")
        async for request in request_iterator:
            yield pb.ForwardPortResponse(data=request.data)


class Setup:
    def __init__(self, control: ControlNode, connection: Connection) -> None:
        self.control = control
        self.connection = connection
        self.permissions = Permissions(GatewayMetrics().port_connections)

    async def open(self, idle_timeout_s: float | None = None) -> Tunnel:
        tunnel = Tunnel(self.connection, TARGET, "", self.permissions, idle_timeout_s)
        await asyncio.wait_for(tunnel.open(), 20)
        return tunnel

    async def read(self) -> bytes:
        tunnel = await self.open()
        data = await asyncio.wait_for(tunnel.read(), 20)
        tunnel.close()
        return data


@pytest_asyncio.fixture
async def setup(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Setup]:
    monkeypatch.setattr("prism_gateway.ports.direct._CONNECT_TIMEOUT_S", 60.0)
    control = ControlNode()
    server = grpc.aio.server()
    sandbox_pb2_grpc.add_SandboxServiceServicer_to_server(control, server)
    direct_pb2_grpc.add_GrantServiceServicer_to_server(control, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    connection = Connection(load_config(f"127.0.0.1:{port}"))
    yield Setup(control, connection)
    await connection.close()
    await server.stop(0)


async def start_agent(control: ControlNode, *, knows_secret: bool = True) -> asyncio.Server:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        greeting = await reader.readexactly(GREETING_BYTES)
        assert SECRET not in greeting  # the agent must not choose what another service gets
        writer.write((prove(SECRET) if knows_secret else greeting) + b"direct")
        await reader.read()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    control.agent = "{}:{}".format(*server.sockets[0].getsockname())
    return server


async def test_one_grant_allows_many_connections(setup: Setup) -> None:
    agent = await start_agent(setup.control)
    tunnel = await setup.open()
    assert await asyncio.gather(*(setup.read() for _ in range(5))) == [b"direct"] * 5
    assert await tunnel.read() == b"direct"
    assert setup.control.calls == [True]
    tunnel.close()
    agent.close()


async def test_an_agent_behind_a_firewall_is_remembered(setup: Setup) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # no other test can take this port
        setup.control.agent = "{}:{}".format(*closed.getsockname())
        assert [await setup.read() for _ in range(2)] == [b"control"] * 2
    assert setup.control.calls == [True, False, False]


async def test_concurrent_writes_through_a_control_node_are_not_mixed(setup: Setup) -> None:
    tunnel = await setup.open()
    message = bytes(300_000)
    writes = asyncio.gather(tunnel.write(message), tunnel.write(b"pong"))
    received = b""
    while len(received) < len(b"control" + message + b"pong"):
        received += await tunnel.read()
    await writes
    tunnel.close()
    assert received.index(b"pong") == len(b"control" + message)


async def test_other_services_get_no_request(setup: Setup) -> None:
    agent = await start_agent(setup.control, knows_secret=False)
    assert await setup.read() == b"control"
    agent.close()


async def test_data_in_either_direction_keep_a_connection_open(setup: Setup, slack: int) -> None:
    agent = await start_agent(setup.control)
    tunnel = await setup.open(idle_timeout_s=0.3 * slack)
    await tunnel.read()
    reading = asyncio.get_running_loop().create_task(tunnel.read())
    for _ in range(10):
        await asyncio.sleep(0.05 * slack)  # a client that sends slowly
        await tunnel.write(b"data")
    was_open = not reading.done()
    with pytest.raises(DeadlineError):
        await reading
    tunnel.close()
    agent.close()
    assert was_open


@pytest.mark.parametrize(
    "change", ["other-node", SandboxGoneError("lost"), UnauthenticatedError("revoked")]
)
async def test_a_node_cannot_keep_a_connection_that_the_control_plane_has_withdrawn(
    setup: Setup, monkeypatch: pytest.MonkeyPatch, change: str | PrismError
) -> None:
    monkeypatch.setattr("prism_gateway.ports.direct._CONFIRM_S", 0.01)
    agent = await start_agent(setup.control)
    control = setup.control
    tunnel = await setup.open()
    assert await tunnel.read() == b"direct"
    for harmless in (NoLeaderError("none"), WrongStateError("", metadata={"state": "PAUSED"}), ""):
        control.node = harmless
        control.calls = []
        await until(lambda: len(control.calls) > 1)
    assert tunnel.direct is not None
    assert not tunnel.direct.is_readable
    control.node = change
    with pytest.raises(RefusedError):
        await asyncio.wait_for(tunnel.read(), 20)
    agent.close()


async def test_a_grant_ends_one_idle_timeout_after_its_last_connection(
    setup: Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = await start_agent(setup.control)
    loop = asyncio.get_running_loop()
    call_later = loop.call_later
    idle_s = 3600.5
    timers: list[asyncio.TimerHandle] = []

    def record(delay_s: float, *call: Any, **options: Any) -> asyncio.TimerHandle:
        timer = call_later(delay_s, *call, **options)
        if delay_s == idle_s:
            timers.append(timer)
        return timer

    monkeypatch.setattr(direct, "_IDLE_TIMEOUT_S", idle_s)
    monkeypatch.setattr(loop, "call_later", record)
    permission = Permission(Grant(address=setup.control.agent, secret=SECRET), None)
    for _ in range(3):
        stream = await permission.connect()
        assert stream is not None
        stream.close()
        await until(lambda: not permission.streams)
    agent.close()
    assert [each.cancelled() for each in timers] == [True, True, False]


async def test_a_request_waits_only_once_for_a_program_that_accepts_no_connection(
    setup: Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = await start_agent(setup.control)
    first = await setup.open()
    hang = Mock(side_effect=lambda _: asyncio.Event().wait())
    monkeypatch.setattr(Permission, "_connect_to_agent", hang)
    monkeypatch.setattr(direct, "_OPEN_TIMEOUT_S", 0.01)
    assert await setup.read() == b"control"
    first.close()
    agent.close()
    assert hang.call_count == 1

"""Forwarding of local connections."""

import asyncio
import socket
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import ClientError, InvalidArgumentError, PrismError, SandboxGoneError
from prism_client.aio.connection import Connection
from prism_client.aio.forwarding import PortForwarder, create_url, forward_port
from prism_client.config import ClientConfig, load_config
from prism_client.failures import node_unreachable
from prism_contract.errors import SandboxSavedError
from prism_contract.rpc.status import RemoteError, to_status
from tests.rigs.fakes.prism import FakePrism


async def test_stop_resets_a_connection_that_was_just_accepted(fake: FakePrism) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    forwarder = PortForwarder(
        Connection(load_config(fake.address)), pb.Sandbox(id="sb-web", name="web")
    )
    async with asyncio.TaskGroup() as group:
        group.create_task(forwarder.serve([(listener, 80)]))
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        writer.write(b"x")
        forwarder.stop()
        with pytest.raises(ConnectionResetError):
            await reader.read()
        writer.close()


async def test_a_client_with_one_address_leaves_a_control_node_that_has_failed() -> None:
    link = Mock(direct=None)
    broken = grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, Mock(), Mock())
    link.stubs.sandboxes.ForwardPort().write.side_effect = broken
    connection = AsyncMock(config=ClientConfig(("a:1",)), discard_link=Mock())
    connection.route.return_value = link
    connection.find_cause.return_value = node_unreachable("broken")
    with pytest.raises(PrismError):
        await PortForwarder(connection, pb.Sandbox()).connect(80)
    connection.discard_link.assert_called_with(link)


async def test_a_cancelled_forwarder_stops_listening() -> None:
    forwarder = PortForwarder(Mock(), pb.Sandbox())
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(forwarder.serve([(listener, 80)]), 0.001)
        assert listener.fileno() == -1


@pytest.mark.parametrize("kind", [asyncio.CancelledError, SandboxGoneError])
async def test_the_end_of_a_forward_keeps_the_error_of_its_block(
    kind: type[BaseException], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PortForwarder, "serve", AsyncMock(side_effect=ClientError("gone")))
    with pytest.raises(kind):
        async with forward_port(Mock(), pb.Sandbox(), 80, 0, 0):
            raise kind("first")


async def test_a_port_stays_private_if_it_can_have_no_url() -> None:
    connection = AsyncMock(config=ClientConfig(gateway="gateway:8080"))
    with pytest.raises(InvalidArgumentError):
        await create_url(connection, pb.Sandbox(), 80, 60, public=True)
    connection.call.assert_not_called()


async def test_a_sandbox_that_wakes_too_late_fails_only_one_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    late = ClientError("the sandbox is still stopping", reason="WAIT_TIMEOUT")
    monkeypatch.setattr(PortForwarder, "connect", AsyncMock(side_effect=late))
    on_error = Mock()
    forwarder = PortForwarder(Mock(), pb.Sandbox(), on_error)
    listener = socket.create_server(("127.0.0.1", 0))
    async with asyncio.TaskGroup() as group:
        group.create_task(forwarder.serve([(listener, 80)]))
        for _ in range(2):
            with pytest.raises(ConnectionResetError):
                await read_from(listener)
        forwarder.stop()
    on_error.assert_called_with(80, late)


async def read_from(listener: socket.socket) -> bytes:
    reader, _writer = await asyncio.open_connection(*listener.getsockname())
    return await reader.read()


async def test_a_call_that_ends_without_a_response_is_not_repeated_forever() -> None:
    link = Mock(direct=None)
    call = AsyncMock(cancel=Mock())
    call.code.return_value = grpc.StatusCode.OK
    link.stubs.sandboxes.ForwardPort.side_effect = [call]
    connection = Mock(route=AsyncMock(return_value=link))
    with pytest.raises(ClientError, match="without a response"):
        await PortForwarder(connection, pb.Sandbox()).connect(80)


async def test_a_local_port_must_be_in_range() -> None:
    with pytest.raises(InvalidArgumentError, match="local_port"):
        async with forward_port(Mock(), pb.Sandbox(), 80, 70_000, 0):
            pass


async def test_a_connection_is_repeated_if_its_node_has_just_saved_the_sandbox() -> None:
    direct = Mock(refused=Mock(return_value=False))
    broken = grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, Mock(), Mock())
    direct.stubs.sandboxes.ForwardPort().write.side_effect = broken
    relayed = Mock(direct=None)
    relayed.stubs.sandboxes.ForwardPort.return_value = call = AsyncMock()
    call.__aiter__.return_value = [pb.ForwardPortResponse()]
    connection = AsyncMock(config=ClientConfig(("a:1",)), discard_link=Mock())
    connection.route.side_effect = [direct, relayed]
    connection.find_cause.return_value = RemoteError(to_status(SandboxSavedError("saved")))
    await PortForwarder(connection, pb.Sandbox()).connect(80)
    call.write.assert_awaited_once()

"""A server ends a call while its client still sends. gRPC then hides how the call has ended."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import grpc.aio
import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.forwarding import PortStream
from prism_client.aio.streams.requests import RequestStream
from prism_contract.rpc import call_end
from prism_contract.rpc.status import RemoteError
from prism_control.api.regions.calls import RegionCalls
from prism_control.calls.agent_calls import pass_on


async def answer(requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
    if await anext(requests) == b"wrong":
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the true reason")
    yield b"output"
    yield b"exit"


def start(channel: grpc.aio.Channel, requests: Any = None, **codecs: Any) -> Any:
    return channel.stream_stream("/test/Run", **codecs)(requests)


@pytest.fixture
async def method(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Any]:
    monkeypatch.setattr(call_end, "_STATUS_TIMEOUT_S", 30.0)
    methods = {"Run": grpc.stream_stream_rpc_method_handler(answer)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("test", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        yield functools.partial(start, channel)
    await server.stop(None)


async def endless(request: bytes) -> AsyncIterator[bytes]:
    while True:
        yield request


async def test_control_node_passes_on_the_status_of_the_agent(method: Any) -> None:
    for _ in range(30):  # gRPC hides the status of only some calls
        responses = [each async for each in pass_on(method(endless(b"input")), "a")]
        assert responses == [b"output", b"exit"]
        with pytest.raises(RemoteError, match="the true reason"):
            await anext(pass_on(method(endless(b"wrong")), "a"))


async def test_call_that_has_succeeded_in_another_region_has_no_error(
    method: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RegionCalls, "_open", lambda *_: method(endless(b"input")))
    calls = RegionCalls(Mock())
    region = Mock(api=["w1"])
    for _ in range(30):
        responses = [each async for each in calls.stream(region, "", None, Mock())]
        assert responses == [b"output", b"exit"]


async def test_client_gets_the_responses_that_came_before_a_failed_write(method: Any) -> None:
    call = method()
    stream = RequestStream(Mock(), Mock(), call)
    with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError):
        while True:
            await call.write(b"input")
    assert [await stream.read() for _ in range(3)] == [b"output", b"exit", None]


async def test_connection_to_a_port_gets_the_data_that_came_before_its_end(method: Any) -> None:
    stream = PortStream(
        method(
            request_serializer=lambda request: request.data,
            response_deserializer=lambda data: pb.ForwardPortResponse(data=data),
        )
    )
    while await stream.send(b"input"):
        pass
    assert [await stream.receive(), await stream.receive()] == [b"output", b"exit"]

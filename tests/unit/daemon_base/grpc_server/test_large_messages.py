"""Requests that take long to decode."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator

import grpc
import grpc.aio
import pytest
from prism.sandbox.v1 import sandbox_pb2_grpc

from prism_contract import limits
from prism_contract.errors import UnauthenticatedError
from prism_contract.rpc import channels
from prism_daemon_base import caller
from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.grpc_server.large_messages import LargeMessages
from tests.rigs.rpc_servers import failure, serving

GET = "/prism.sandbox.v1.SandboxService/GetSandbox"
CREATE_MANY = "/prism.sandbox.v1.SandboxService/BatchCreateSandboxes"


async def _identify(method: str, context: ServerCall) -> caller.Caller:
    del method
    if not caller.metadata_text(context.invocation_metadata(), "authorization"):
        raise UnauthenticatedError("no token")
    return caller.Caller()


@pytest.fixture
async def channel() -> AsyncIterator[grpc.aio.Channel]:
    add = sandbox_pb2_grpc.add_SandboxServiceServicer_to_server
    async with (
        serving(add, sandbox_pb2_grpc.SandboxServiceServicer(), identify=_identify) as server,
        channels.open_channel(str(server.address)) as opened,
    ):
        yield opened


@pytest.mark.parametrize(
    ("method", "size", "token", "problem"),
    [
        (GET, 200_000, "", "no token"),
        (GET, 200_000, "x", "damaged"),
        (GET, limits.REQUEST_BYTES_MAX + 1, "x", f"use at most {limits.REQUEST_BYTES_MAX}"),
        (CREATE_MANY, limits.REQUEST_BYTES_MAX + 1, "x", "damaged"),
    ],
)
async def test_large_request_is_decoded_only_for_a_known_caller_and_if_its_method_needs_it(
    channel: grpc.aio.Channel, method: str, size: int, token: str, problem: str
) -> None:
    for _ in range(2):  # a message that cannot be decoded does not block the next one
        call = channel.unary_unary(method)(b"\xff" * size, metadata=(("authorization", token),))
        assert problem in (await failure(call)).message


async def test_large_messages_leave_half_of_the_time_to_others() -> None:
    messages = LargeMessages()
    spans: list[tuple[float, float]] = []

    def decode() -> None:
        began_s = time.monotonic()
        while time.monotonic() < began_s + 0.02:
            pass
        spans.append((began_s, time.monotonic()))

    async with asyncio.TaskGroup() as group:
        for _ in range(3):
            group.create_task(messages.decode(decode))
    for (began_s, ended_s), (next_s, _) in itertools.pairwise(spans):
        assert next_s - ended_s >= ended_s - began_s

"""Which region serves a call."""

import asyncio
import socket
from types import SimpleNamespace
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_common.errors import NotFoundError, TooManyCallsError
from prism_common.rpc.channels import ChannelPool
from prism_control.api.regions import calls
from prism_control.api.regions.calls import RegionCalls
from prism_control.api.regions.router import RegionRouter
from prism_control.state.regions import PutRegions, RegionRow
from tests.unit.control.state.builders import Driver

GET = "/prism.sandbox.v1.SandboxService/GetSandbox"
CALL: Any = SimpleNamespace(time_remaining=lambda: None)


async def test_a_region_that_has_joined_a_moment_ago_is_found():
    driver = Driver()

    async def read_barrier() -> None:
        driver.run(PutRegions((RegionRow("west", "cl-w", ("w1:8008",), b"west", 5),)))

    router = RegionRouter(
        lambda: driver.machine, read_barrier, lambda: "east", RegionCalls(ChannelPool())
    )
    request, serve = await router.route(GET, pb.GetSandboxRequest(sandbox="west/web"), CALL, None)
    assert request.sandbox == "web"
    assert serve is not None
    with pytest.raises(NotFoundError, match="there is no region 'north'"):
        await router.route(GET, pb.GetSandboxRequest(sandbox="north/web"), CALL, None)


async def test_calls_to_one_region_have_a_limit(monkeypatch):
    monkeypatch.setattr(calls, "_CALLS_MAX", 1)
    peers, request = ChannelPool(), pb.GetSandboxRequest()
    regions = RegionCalls(peers)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        row = RegionRow("west", "cl-w", (f"127.0.0.1:{silent.getsockname()[1]}",), b"west", 5)
        for _ in range(2):  # a cancelled call gives its room back
            async with asyncio.TaskGroup() as tasks:
                first = tasks.create_task(regions.answer(row, GET, request, None))
                await asyncio.sleep(0)
                with pytest.raises(TooManyCallsError):
                    await regions.answer(row, GET, request, None)
                assert first.cancel()
        await peers.close()

"""Which control node of another region gets a call."""

import asyncio
import socket
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2_grpc

from prism_contract.errors import NoLeaderError, TooManyCallsError
from prism_contract.limits import MIB
from prism_contract.rpc.channels import ChannelPool
from prism_control.api.regions.calls import RegionCalls
from prism_control.api.regions.router import RegionRouter
from prism_control.state.regions import PutRegions, RegionRow
from tests.rigs.leader import CALL
from tests.rigs.rpc_servers import serving
from tests.rigs.state_builders import Driver

GET = "/prism.sandbox.v1.SandboxService/GetSandbox"
REQUEST = pb.GetSandboxRequest()
NOWHERE = "127.0.0.1:1"


class Leaderless(sandbox_pb2_grpc.SandboxServiceServicer):
    async def GetSandbox(self, *_: object) -> pb.Sandbox:
        raise NoLeaderError("no leader", retry_after_s=1.0)


class Ready(sandbox_pb2_grpc.SandboxServiceServicer):
    async def GetSandbox(self, *_: object) -> pb.Sandbox:
        return pb.Sandbox()


def west(*addresses: str) -> RegionRow:
    return RegionRow("west", "cl-w", addresses, b"west", 5)


@pytest.fixture
async def calls() -> AsyncIterator[RegionCalls]:
    peers = ChannelPool()
    yield RegionCalls(peers)
    await peers.close()


async def test_calls_that_fail_together_go_on_to_a_control_node_that_works(calls: RegionCalls):
    add = sandbox_pb2_grpc.add_SandboxServiceServicer_to_server
    async with serving(add, Leaderless()) as leaderless, serving(add, Ready()) as ready:
        row = west(NOWHERE, str(leaderless.address), str(ready.address))

        async def call_three_times() -> list[Any]:
            together = (calls.answer(row, GET, REQUEST, 60) for _ in range(3))
            return await asyncio.gather(*together, return_exceptions=True)

        for reason in ("REGION_UNREACHABLE", "NO_LEADER"):
            errors = await call_three_times()
            assert {(each.reason, bool(each.retry_after_s)) for each in errors} == {(reason, True)}
        assert await call_three_times() == [pb.Sandbox(region="west").SerializeToString()] * 3


async def test_calls_to_one_region_have_a_limit(calls: RegionCalls, monkeypatch):
    monkeypatch.setattr("prism_control.calls.shared_channels._CALLS_MAX", 1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        row = west(f"127.0.0.1:{silent.getsockname()[1]}")
        for _ in range(2):  # a cancelled call gives its room back
            async with asyncio.TaskGroup() as tasks:
                first = tasks.create_task(calls.answer(row, GET, REQUEST, None))
                await asyncio.sleep(0)
                with pytest.raises(TooManyCallsError):
                    await calls.answer(row, GET, REQUEST, None)
                assert first.cancel()


async def test_a_region_that_has_joined_a_moment_ago_is_found(calls: RegionCalls):
    driver = Driver()
    read_barrier = AsyncMock(side_effect=lambda: driver.run(PutRegions((west(NOWHERE),))))
    router = RegionRouter(lambda: driver.machine, read_barrier, lambda: "east", calls)
    request, serve = await router.route(GET, pb.GetSandboxRequest(sandbox="west/web"), CALL, None)
    assert request.sandbox == "web"
    assert serve is not None


async def test_both_name_and_near_may_have_the_prefix_of_the_region(calls: RegionCalls):
    router = RegionRouter(lambda: Driver().machine, AsyncMock(), lambda: "east", calls)
    create = "/prism.sandbox.v1.SandboxService/CreateSandbox"
    given = pb.CreateSandboxRequest(name="east/web", near="east/db")
    request, _ = await router.route(create, given, CALL, None)
    assert request == pb.CreateSandboxRequest(name="web", near="db")


async def test_near_of_a_fork_may_have_the_prefix_of_the_region(calls: RegionCalls):
    router = RegionRouter(lambda: Driver().machine, AsyncMock(), lambda: "east", calls)
    fork = "/prism.sandbox.v1.SandboxService/ForkSandbox"
    given = pb.ForkSandboxRequest(sandbox="east/web", name="east/copy", near="east/db")
    request, _ = await router.route(fork, given, CALL, None)
    assert request == pb.ForkSandboxRequest(sandbox="web", name="copy", near="db")


async def test_large_results_of_creates_in_several_regions_omit_only_hosts(calls: RegionCalls):
    spec = pb.SandboxSpec(labels={"team": "x"}, secrets=[{"name": "KEY"}])
    result = pb.ItemResult(sandbox={"spec": spec})
    result.sandbox.spec.secrets[0].hosts.append("x" * 60_000)
    part = pb.BatchCreateSandboxesResponse(results=[result] * 40)
    serve = AsyncMock(return_value=part.SerializeToString())
    batch = pb.BatchCreateSandboxesRequest(requests=[{}] * 80)
    with patch.object(calls, "answer_in_time", serve):
        merged = await calls.spread(Driver().machine, "", batch, [None, "west"] * 40, 60, serve)
    results = pb.BatchCreateSandboxesResponse.FromString(merged).results
    assert [each.sandbox.spec for each in results] == [spec] * 80


async def test_the_results_of_refused_creates_in_several_regions_fit_into_a_message(
    calls: RegionCalls,
):
    sandbox = pb.Sandbox(spec={"env": {"LARGE": "x" * 3000}}, placement=[{"reason": "x" * 99}] * 16)
    part = pb.BatchCreateSandboxesResponse(results=[pb.ItemResult(sandbox=sandbox)] * 500)
    serve = AsyncMock(return_value=part.SerializeToString())
    batch = pb.BatchCreateSandboxesRequest(requests=[{}] * 1000)
    with patch.object(calls, "answer_in_time", serve):
        merged = await calls.spread(Driver().machine, "", batch, [None, "west"] * 500, 60, serve)
    size = len(merged)
    assert size < 4 * MIB


async def test_the_results_of_deletes_in_several_regions_fit_into_a_message(calls: RegionCalls):
    sandbox = pb.Sandbox(id="sb-1", spec=pb.SandboxSpec(env={"LARGE": "x" * 60_000}))
    part = pb.BatchDeleteSandboxesResponse(results=[pb.ItemResult(sandbox=sandbox)] * 40)
    serve = AsyncMock(return_value=part.SerializeToString())
    batch = pb.BatchDeleteSandboxesRequest(requests=[{}] * 80)
    with patch.object(calls, "answer_in_time", serve):
        merged = await calls.spread(Driver().machine, "", batch, [None, "west"] * 40, 60, serve)
    assert len(merged) < 4 * MIB
    results = pb.BatchDeleteSandboxesResponse.FromString(merged).results
    assert [each.sandbox.id for each in results] == ["sb-1"] * 80

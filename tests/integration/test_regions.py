"""Two clusters work together as regions, and each alone."""

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from prism.access.v1 import access_pb2
from prism.image.v1 import image_pb2
from prism.region.v1 import region_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2

from prism_client import AsyncPrism, NotFoundError, PrismError, UnauthenticatedError
from tests.integration import harness
from tests.integration.agent.process import AgentProcess
from tests.integration.conftest import prismctl
from tests.integration.gateway.conftest import run_gateway


async def until(check: Callable[[], Any]) -> None:
    async with asyncio.timeout(30):
        while not await check():  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def is_refused(prism: AsyncPrism) -> bool:
    try:
        await prism.sandboxes()
    except UnauthenticatedError:
        return True
    return False


async def new_token(prism: AsyncPrism, name: str, role: int) -> str:
    request = access_pb2.CreateTokenRequest(name=name, role=access_pb2.Role.ValueType(role))
    call = prism._connection.call
    return str((await call(lambda stubs: stubs.access.CreateToken, request)).secret)


async def test_one_address_serves_all_regions(tmp_path: Path) -> None:
    with (
        harness.cluster(tmp_path / "east", 1) as east,
        harness.cluster(tmp_path / "west", 3) as west,
    ):
        api, other = east.nodes[0].api, ",".join(node.api for node in west.nodes)
        agent = AgentProcess(tmp_path / "agent", other, "--on-exit=delete")
        await agent.start()
        async with AsyncPrism(api) as open_east, AsyncPrism(other) as open_west:
            tokens = [
                await new_token(each, "root", access_pb2.ROLE_OPERATOR)
                for each in (open_east, open_west)
            ]
        for node in west.nodes:  # one that has not heard of the first token lets everybody in
            async with AsyncPrism(node.api) as stranger:
                await until(partial(is_refused, stranger))
        join = pb.JoinRegionRequest(
            name="west", api_addresses=other.split(","), token=tokens[1], here="east"
        )
        async with AsyncPrism(api, token=tokens[0]) as prism:
            await prism._connection.call(lambda stubs: stubs.regions.JoinRegion, join)
            user = await new_token(prism, "user", access_pb2.ROLE_USER)
        async with AsyncPrism(api, token=user, region="west") as prism:

            async def may_enter() -> bool:
                return not await is_refused(prism)

            await until(may_enter)
            async with prism.create(name="web") as sandbox:
                assert (await sandbox.run("echo done")).stdout == "done\n"
                async with AsyncPrism(api, token=user) as here:
                    assert await here.sandboxes() == []
                    same = await here.connect("west/web")
                    await same.files.write("a.txt", "text")
                assert await sandbox.files.read("a.txt") == "text"
        async with AsyncPrism(api, token=user, region="*") as prism, prism.create() as sandbox:
            # The other one has no node.
            assert (await sandbox.info()).node == "test-node"
        async with AsyncPrism(api, token=user, region="north") as prism:
            with pytest.raises(NotFoundError, match="there is no region 'north'"):
                await prism.sandboxes()
            request = access_pb2.RevokeTokenRequest(token="user")
        async with AsyncPrism(api, token=tokens[0]) as prism:
            await prism._connection.call(lambda stubs: stubs.access.RevokeToken, request)
        async with AsyncPrism(other, token=user) as prism:
            await until(partial(is_refused, prism))
        east.nodes[0].kill()
        async with AsyncPrism(other, token=tokens[1]) as prism, prism.create() as sandbox:
            assert (await sandbox.run("echo alone")).stdout == "alone\n"
            regions = pb.ListRegionsRequest()

            async def is_silent() -> bool:
                found = await prism._connection.call(lambda s: s.regions.ListRegions, regions)
                return [bool(each.problem) for each in found.regions] == [True, False]

            await until(is_silent)
            remove = pb.RemoveRegionRequest(name="east")
            await prism._connection.call(lambda stubs: stubs.regions.RemoveRegion, remove)
            left = await prism._connection.call(lambda stubs: stubs.regions.ListRegions, regions)
            assert [each.name for each in left.regions] == ["west"]
        await agent.clear()


async def test_http_clients_and_commands_name_the_region(tmp_path: Path) -> None:
    with (
        harness.cluster(tmp_path / "east", 1) as east,
        harness.cluster(tmp_path / "west", 1) as west,
    ):
        api = east.nodes[0].api
        join = ("region", "join", "west", west.nodes[0].api, "--here", "east")
        assert prismctl(api, *join).returncode == 0
        for name in ("west/a", "west/b", "b"):
            assert prismctl(api, "create", "--no-wait", name).returncode == 0
        mixed = prismctl(api, "rm", "west/a", "b")
        assert "all sandboxes must be in the same region" in mixed.stderr
        assert prismctl(api, "rm", "--no-wait", "west/a").returncode == 0
        with run_gateway(api) as gateway:
            headers = {"Prism-Region": "west"}
            found = gateway.request("GET", "/v1/sandboxes", headers=headers).json["sandboxes"]
            assert [each["name"] for each in found if "DELET" not in each["state"]] == ["b"]
            assert len(gateway.request("GET", "/v1/sandboxes").json["sandboxes"]) == 1


async def test_a_call_is_not_passed_on_twice(tmp_path: Path) -> None:
    with (
        harness.cluster(tmp_path / "east", 1) as east,
        harness.cluster(tmp_path / "west", 1) as west,
    ):
        join = pb.JoinRegionRequest(name="west", api_addresses=[west.nodes[0].api], here="east")
        async with AsyncPrism(east.nodes[0].api) as prism:
            await prism._connection.call(lambda stubs: stubs.regions.JoinRegion, join)
            request = sandbox_pb2.GetSandboxRequest(sandbox="west/east/west/web")
            with pytest.raises(PrismError, match="no sandbox 'east/west/web'"):
                await prism._connection.call(lambda stubs: stubs.sandboxes.GetSandbox, request)


async def test_no_call_gets_round_the_rules_of_regions(tmp_path: Path) -> None:
    with (
        harness.cluster(tmp_path / "east", 1) as east,
        harness.cluster(tmp_path / "west", 1) as west,
    ):
        api = east.nodes[0].api
        assert prismctl(api, "region", "join", "west", west.nodes[0].api, "--here", "east").stdout
        async with AsyncPrism(api) as prism:
            call = prism._connection.call

            async def create(*ids: str, spread: str = "") -> list[sandbox_pb2.ItemResult]:
                items = [sandbox_pb2.CreateSandboxRequest(request_id=each) for each in ids]
                batch = sandbox_pb2.BatchCreateSandboxesRequest(requests=items, spread=spread)
                return list((await call(lambda s: s.sandboxes.BatchCreateSandboxes, batch)).results)

            await create("old")
            assert prismctl(api, "project", "update", "default", "--regions", "west").stdout
            with pytest.raises(PrismError, match="must stay in the regions west"):
                await create("old", "new", spread="node")
            login = image_pb2.LoginRequest(registry="localhost:1", username="u", password="p")
            with pytest.raises(PrismError, match="must stay in the regions west"):
                await call(lambda stubs: stubs.registries.Login, login)

            long_id = "x" * 100_000
            assert (await create(long_id))[0].reason == "INVALID_ARGUMENT"
            stored = (each for each in east.nodes[0].data.rglob("*") if each.is_file())
            assert not any(long_id.encode() in each.read_bytes() for each in stored)

            group = await create("first", "second", spread="node")
            assert prismctl(api, "project", "update", "default", "--regions", "any").stdout
            assert (await create("second"))[0].sandbox.id == group[1].sandbox.id
            await new_token(prism, "root", access_pb2.ROLE_OPERATOR)
        async with AsyncPrism(west.nodes[0].api) as stranger:
            await until(partial(is_refused, stranger))

"""Sandboxes that start together, apart or near another one, on a real cluster."""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from prism_client import AsyncPrism
from prism_contract.errors import PrismError
from tests.integration import harness
from tests.integration.conftest import prismctl
from tests.integration.two_nodes import run_agents

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def prism(
    cluster: harness.Cluster, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[AsyncPrism]:
    """A cluster with two nodes, each with room for two sandboxes."""
    control = cluster.nodes[0]
    directory = tmp_path_factory.mktemp("agents")
    agents = run_agents(control, directory, "--on-exit=delete", "--slots=2")
    async with agents, AsyncPrism(control.api) as made:
        yield made


async def test_a_gang_waits_until_there_is_room_for_all(prism: AsyncPrism) -> None:
    other = await prism.create()
    with pytest.raises(PrismError, match=r"after 0\.2 s"):
        await prism.create_many(4, all_or_nothing=True, start_timeout=0.2)
    await harness.until_result(prism.sandboxes, lambda found: len(found) == 1)
    async with asyncio.timeout(60), asyncio.TaskGroup() as tasks:
        creating = tasks.create_task(prism.create_many(4, name="rank", all_or_nothing=True))
        waiting = "waiting for room for its gang of 4: there is room for 3"
        await harness.until_result(
            prism.sandboxes, lambda found: {each.message for each in found} == {"", waiting}
        )
        await other.delete()
    gang = creating.result()
    assert [(await each.exec("hostname")).stdout for each in gang] == [
        f"rank-{number}\n" for number in range(1, 5)
    ]
    await prism.delete_many(gang)


async def test_sandboxes_are_placed_apart_and_near(prism: AsyncPrism) -> None:
    apart = await prism.create_many(2, spread="node")
    nodes = [(await each.info()).node for each in apart]
    assert sorted(nodes) == ["one", "two"]
    near = await prism.create(near=apart[1].name)
    assert (await near.info()).node == nodes[1]
    await prism.delete_many([*apart, near])
    with pytest.raises(PrismError, match="each has another sandbox of its gang"):
        await prism.create_many(3, spread="node")
    with pytest.raises(PrismError, match="with its gang of 5: there are places for 4"):
        await prism.create_many(5, all_or_nothing=True)
    with pytest.raises(PrismError, match="near: no sandbox is called 'nobody'"):
        await prism.create(near="nobody")
    assert await prism.sandboxes() == []


async def test_a_sandbox_asks_for_a_node_by_name(
    prism: AsyncPrism, cluster: harness.Cluster
) -> None:
    def create(flags: str) -> str:
        return prismctl(cluster.nodes[0].api, "create", *flags.split()).stderr

    async with prism.create(node="two"):
        # Without the flag, it would get the empty node.
        await asyncio.to_thread(create, "probe --node two")
        assert [each.node for each in await prism.sandboxes()] == ["two", "two"]
        await asyncio.to_thread(prismctl, cluster.nodes[0].api, "rm", "-f", "probe")
    with pytest.raises(PrismError, match="no node is called 'three'"):
        await prism.create(node="three")
    refusal = await asyncio.to_thread(create, "--count 2 --spread node -v data:/d")
    assert "--spread: each sandbox needs a different node, but the volume 'data'" in refusal

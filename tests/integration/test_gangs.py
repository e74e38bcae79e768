"""Sandboxes that start together, apart or near another one, on a real cluster."""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from prism_client import AsyncPrism
from prism_contract.errors import PrismError
from tests.rigs.cluster import Cluster
from tests.rigs.waiting import until_result

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """A cluster with two nodes, each with room for two sandboxes."""
    async with Cluster(
        tmp_path_factory.mktemp("cluster"), agents=["one", "two"], agent_flags=["--slots=2"]
    ) as made:
        yield made


@pytest.fixture(scope="module")
def prism(cluster: Cluster) -> AsyncPrism:
    return cluster.prism


async def test_a_gang_waits_until_there_is_room_for_all(prism: AsyncPrism) -> None:
    other = await prism.create()
    with pytest.raises(PrismError, match=r"after 0\.2 s"):
        await prism.create_many(4, all_or_nothing=True, start_timeout=0.2)
    await until_result(prism.sandboxes, lambda found: len(found) == 1)
    async with asyncio.timeout(60), asyncio.TaskGroup() as tasks:
        creating = tasks.create_task(prism.create_many(4, name="rank", all_or_nothing=True))
        waiting = "waiting for room for its gang of 4: there is room for 3"
        await until_result(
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


async def test_a_sandbox_asks_for_a_node_by_name(prism: AsyncPrism, cluster: Cluster) -> None:
    async with prism.create(node="two"):
        # Without the flag, it would get the empty node.
        cluster.run("create probe --node two")
        assert [each.node for each in await prism.sandboxes()] == ["two", "two"]
        cluster.run("rm -f probe")
    with pytest.raises(PrismError, match="no node is called 'three'"):
        await prism.create(node="three")
    refusal = cluster.run("create --count 2 --spread node -v data:/d", status=2)
    assert "--spread: each sandbox needs a different node, but the volume 'data'" in refusal

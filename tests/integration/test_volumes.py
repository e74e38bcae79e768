"""Volumes in a real cluster with two nodes, through prismctl and the SDK."""

from pathlib import Path

import pytest

from prism_client import AsyncPrism, NotFoundError, PrismError, WrongStateError
from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.shared import Project, SharedDaemons
from tests.rigs.waiting import until, until_result

pytestmark = needs.root


def files_of(agent: AgentProcess) -> list[str]:
    directory = agent.data_dir / "volumes"
    return [each.name for each in directory.iterdir()] if directory.exists() else []


async def wait_until_unused(prism: AsyncPrism, name: str) -> None:
    await until_result(lambda: prism.volumes.get(name), lambda volume: not volume.sandboxes)


async def test_prismctl_creates_shares_and_removes_volumes(
    prism: AsyncPrism, project: Project
) -> None:
    def run(line: str, status: int = 0) -> str:
        return project.run(line, status).strip()

    assert run("volume create data --size 64Mi") == "data"
    assert run("sandbox create a --volume data:/data") == "a"
    assert run("sandbox create b --volume data:/srv:ro") == "b"
    writer = await prism.connect("a")
    reader = await prism.connect("b")
    await writer.exec("dd if=/dev/urandom of=/data/f bs=1M count=9 conv=fsync", check=True)
    assert (await reader.exec("ls /srv/f; touch /srv/g || echo no")).stdout == "/srv/f\nno\n"
    assert ((await prism.volumes.get("data")).used_bytes or 0) >= 9 << 20
    assert "used by a, b: delete these sandboxes first" in run("volume rm data", status=1)
    run("sandbox rm a b")
    await wait_until_unused(prism, "data")
    assert "64Mi" in run("volume ls")
    assert run("volume rm data") == "data"
    await until(lambda: not any(map(files_of, project.cluster.agents.values())))


async def test_forks_can_share_volumes_and_a_node_cleans_up_when_it_returns(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        prism = cluster.prism
        async with prism.create(volumes={"shared": "/shared", "other": "/o:ro"}) as first:
            await first.files.write("/shared/f", "1")
            (fork,) = await first.fork(1, volumes={"shared": "/shared"})
            assert await fork.files.read("/shared/f") == "1"
            await fork.files.write("/shared/f", "2")
            assert await first.files.read("/shared/f") == "2"
            await fork.delete()
            with pytest.raises(WrongStateError):
                await prism.volumes.delete("shared")
        await wait_until_unused(prism, "shared")
        agent = cluster.agents[(await prism.volumes.get("shared")).node]
        await agent.end()
        await prism.volumes.delete("shared")
        with pytest.raises(NotFoundError):
            await prism.volumes.delete("shared")
        assert len(files_of(agent)) == 2
        await agent.start()
        await until(lambda: len(files_of(agent)) == 1)
        await prism.volumes.delete("other")
        await until(lambda: not files_of(agent))


async def test_names_volumes_and_secrets_of_deleted_sandboxes_are_free_at_once(
    prism: AsyncPrism,
) -> None:
    await prism.secrets.create("KEY", "1234")
    for _ in range(2):
        async with prism.create(name="again", volumes={"v": "/data"}, secrets=["KEY"]):
            pass
    await prism.volumes.delete("v")
    async with prism.create(name="again", secrets=["KEY"]):
        pass
    await prism.secrets.delete("KEY")


async def test_a_project_sees_only_its_own_volumes(
    prism: AsyncPrism, shared: SharedDaemons
) -> None:
    with shared.project() as other, other.blocking_client() as blue:
        blue.volumes.create("data", size="1Gi")
        await prism.volumes.create("data", size="2Gi")
        assert [each.size_bytes >> 30 for each in blue.volumes.list()] == [1]
        assert [each.size_bytes >> 30 for each in await prism.volumes.list()] == [2]
        with pytest.raises(PrismError, match="is not a valid name"):
            await prism.volumes.get(f"{other.name}/data")
        await prism.volumes.delete("data")

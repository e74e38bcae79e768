"""Restores on real nodes: they happen once, whatever is killed, and a failure loses nothing."""

import asyncio
import json
import os
import re
from pathlib import Path

import pytest

from prism_client import AsyncPrism, AsyncSandbox, NotFoundError, PrismError, WrongStateError
from tests import needs
from tests.integration.held_restores import PRELUDE, STEPS, holding
from tests.rigs.cluster import Cluster
from tests.rigs.preludes import QUICK_RETRIES
from tests.rigs.saved_images import BASE, archive
from tests.rigs.shared import Project, SharedDaemons
from tests.rigs.waiting import until, until_result

pytestmark = needs.sandboxes


#: Counts the starts of its sandbox in a file.
COUNT = ["sh", "-c", "echo -n x >> /opt/starts; exec sleep 1000"]
#: For agents: each snapshot seems to be of a virtual machine.
AS_MACHINES = """
from dataclasses import replace
from prism_agent.sandboxes.restore import RestoreHandler as Handler
check = Handler._check
Handler._check = lambda self, key, image: check(self, key, replace(image, is_machine=True))
"""


async def saved_step(sandbox: AsyncSandbox, name: str = "") -> str:
    """Save a sandbox with /opt/file, then change that file and add another one."""
    await sandbox.files.write("/opt/file", "saved")
    step = await sandbox.snapshot(name)
    await sandbox.exec("echo -n changed > /opt/file; touch /opt/later", check=True)
    return step


async def is_restored(sandbox: AsyncSandbox) -> bool:
    found = (await sandbox.exec("cat /opt/file; ls /opt/later")).stdout
    assert found in ("saved", "changed/opt/later\n")
    return found == "saved"


async def test_a_sandbox_gets_the_files_and_keeps_everything_else(
    prism: AsyncPrism, project: Project, shared: SharedDaemons
) -> None:
    volumes = {"data": "/data"} if needs.root.is_met else {}
    if volumes:
        project.run("volume create data --size 64Mi")
    web = await prism.create(name="web", volumes=volumes, env={"A": "b"}, start_command=COUNT)
    await until_result(lambda: web.exec("cat /opt/starts"), lambda it: it.stdout)
    step = await saved_step(web)
    before = await web.info()
    await web.files.write("/data/kept", "volume")
    running = await web.start_exec("sleep 1000")
    pauses = [web.pause] if needs.cgroups.is_met else []
    for change in (web.info, *pauses, web.stop):
        await web.exec("echo -n changed > /opt/file; touch /opt/later", check=True)
        await change()
        await web.restore(step)
        assert await is_restored(web)
        await until_result(lambda: web.files.read("/opt/starts"), lambda starts: starts == "xx")
    with pytest.raises(PrismError, match="restored"):
        await running.wait()
    after = await web.info()
    assert after.id == before.id
    assert after.node == before.node
    assert after.state == "READY"
    assert (await web.exec("echo $A; hostname")).stdout == "b\nweb\n"
    assert (await web.exec("cat /data/kept")).stdout == ("volume" if volumes else "")

    second = await saved_step(web, "second")
    assert project.run(f"restore web {second}").strip() == "web"
    for name in (step, second):
        await prism.snapshots.delete(name)
    await web.restart()
    assert await is_restored(web)
    with pytest.raises(NotFoundError, match="there is no snapshot"):
        await web.restore(step)
    line = re.compile(f'^(?=.*RestoreSandbox)(?=.*{project.name}).*"snapshot":"second"', re.M)
    await until(lambda: line.search(shared.audit_log("control").read_text()))


async def test_a_restore_does_not_write_the_old_files_to_the_disk(
    prism: AsyncPrism, project: Project
) -> None:
    web = await prism.create()
    step = await saved_step(web)
    await web.exec("head -c 64M /dev/zero > /opt/big", check=True)
    agent = project.cluster.agents[(await web.info()).node]
    with (agent.data_dir / "sandboxes" / web.id / "disk").open("rb") as old:
        before = os.fstat(old.fileno()).st_blocks
        await web.restore(step)
        assert (os.fstat(old.fileno()).st_blocks - before) * 512 < 32 << 20


async def test_a_restore_waits_for_a_replica_whose_agent_restarts(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one", "two"]) as cluster:
        web = await cluster.prism.create(node_selector={"n": "one"})
        step = await saved_step(await cluster.prism.create(node_selector={"n": "two"}))
        await cluster.agents["two"].kill()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(web.restore(step))
            await asyncio.sleep(5)  # the length of the fault
            await cluster.agents["two"].start()
        assert await is_restored(web)


async def test_a_snapshot_of_another_node_and_image_replaces_the_files_or_nothing(
    tmp_path: Path,
) -> None:
    flags = ("--copies=1",)
    async with Cluster(
        tmp_path, 1, *flags, agents=["one", "two"], agent_prelude=QUICK_RETRIES
    ) as cluster:
        prism = cluster.prism
        cluster.run(f"image import {archive(tmp_path, 'v1')} {BASE} --node two")
        other = await prism.create(BASE, node_selector={"n": "two"}, disk="1Gi")
        step = await saved_step(other)
        small = await prism.create(node_selector={"n": "one"}, disk="64Mi")
        with pytest.raises(WrongStateError, match="raise its limit"):
            await small.restore(step)

        web = await prism.create(node_selector={"n": "one"})
        await saved_step(web)
        running = await web.start_exec("cat", stdin=True)
        await web.pause()
        await cluster.agents["two"].kill()
        with pytest.raises(WrongStateError, match=r"has kept its files: .*two") as failure:
            await web.restore(step)
        assert failure.value.reason == "RESTORE_FAILED"
        assert (await web.info()).state == "PAUSED"
        await web.resume()
        assert (await running.communicate("alive")).stdout == "alive"
        assert not await is_restored(web)

        await cluster.agents["two"].start()
        await until_result(  # the leader connects to the node again after a pause
            lambda: asyncio.gather(web.restore(step), return_exceptions=True),
            lambda errors: not any(errors),
        )
        assert await is_restored(web)
        assert (await web.exec("echo -n $VERSION")).stdout == "v1"
        assert (await prism.snapshots.get(await web.snapshot())).image.endswith("base:1")

        # The journal has its new image too.
        await web.stop()
        await cluster.agents["one"].kill()
        await cluster.agents["one"].start()
        await web.start()
        assert (await web.exec("cat /opt/file; echo -n $VERSION")).stdout == "savedv1"


async def test_a_restored_sandbox_moves_with_its_new_files(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        web = await cluster.prism.create()
        first = (await web.info()).node
        step = await saved_step(web)
        await web.restore(step)
        await cluster.prism.snapshots.delete(step)
        await web.files.write("/opt/new", "new")
        await web.stop()
        cluster.control.call("DrainNode", node=first)
        await web.start()
        assert (await web.info()).node != first
        assert await is_restored(web)
        step = await web.snapshot()
        await web.exec("rm /opt/new", check=True)
        await web.restore(step)
        assert await web.files.read("/opt/new") == "new"


async def test_the_disk_of_a_machine_does_not_replace_that_of_a_container(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"], agent_prelude=AS_MACHINES) as cluster:
        web = await cluster.prism.create()
        with pytest.raises(WrongStateError, match="is of a virtual machine"):
            await web.restore(await saved_step(web))
        assert not await is_restored(web)


async def test_a_restore_happens_once_if_the_agent_is_killed(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"], agent_prelude=PRELUDE) as cluster:
        web = await cluster.prism.create()
        agent = cluster.agents["one"]
        for step in STEPS:
            saved = await saved_step(web)
            with holding(agent, step) as wait:
                restoring = asyncio.gather(web.restore(saved))
                await asyncio.to_thread(wait)
                await cluster.prism.snapshots.delete(saved)
                await agent.kill()
            await agent.start()
            await restoring
            assert await is_restored(web), step
        await web.exec("echo -n changed > /opt/file; touch /opt/later", check=True)
        await agent.kill()
        await agent.start()
        await web.restart()
        assert not await is_restored(web)


@pytest.mark.parametrize("step", ["undecided", "discarded"])
async def test_a_restore_happens_once_if_the_leader_is_killed(tmp_path: Path, step: str) -> None:
    async with Cluster(tmp_path, 3, agents=["one"], agent_prelude=PRELUDE) as cluster:
        web = await cluster.prism.create()
        request = {"sandbox": web.id, "snapshot": await saved_step(web), "request_id": "once"}

        def restore() -> None:
            cluster.control.call("RestoreSandbox", **request)

        with holding(cluster.agents["one"], step) as wait:
            restoring = asyncio.gather(asyncio.to_thread(restore))
            await asyncio.to_thread(wait)
            cluster.leader().kill()
        await restoring
        assert await is_restored(web)
        await web.exec("echo -n changed > /opt/file; touch /opt/later", check=True)
        await cluster.prism.snapshots.delete(request["snapshot"])
        await asyncio.to_thread(restore)
        assert not await is_restored(web)


async def test_a_stop_during_a_restore_leaves_the_old_files_or_the_new_ones(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"], agent_prelude=PRELUDE) as cluster:
        web = await cluster.prism.create()
        saved = await saved_step(web)
        for step in ("undecided", "killed"):
            with holding(cluster.agents["one"], step) as wait:
                restoring = asyncio.gather(web.restore(saved), return_exceptions=True)
                await asyncio.to_thread(wait)
                stopping = asyncio.gather(web.stop())
                await until_result(web.info, lambda info: info.state != "STARTING")
                if step == "undecided":
                    await stopping
            await stopping
            (error,) = await restoring
            assert ("has kept its files" in str(error)) is (step == "undecided")
            await asyncio.gather(web.files.read("/opt/file"), return_exceptions=True)
            await web.start()
            assert await is_restored(web) is (step == "killed")


async def test_snapshots_have_labels_and_a_time_to_live(
    prism: AsyncPrism, project: Project
) -> None:
    web = await prism.create(name="web")
    snapshots = prism.snapshots
    first = await web.snapshot(labels={"run": "a", "step": "1"})
    project.run("sandbox snapshot web --name second --ttl 1h --label run=a --label step=2")
    short = await web.snapshot(ttl=1, labels={"run": "b"})
    found = {each.name: each for each in await snapshots.list(labels={"run": "a"})}
    assert found.keys() == {first, "second"}
    assert found[first].labels == {"run": "a", "step": "1"}
    assert found[first].expire_time is None
    assert found["second"].expire_time is not None
    assert project.run("snapshot ls --label run=a,step=2 -o name") == "second\n"
    assert json.loads(project.run("snapshot info second -o json"))["labels"]["step"] == "2"
    with pytest.raises(PrismError, match="labels"):
        await web.snapshot(labels={"": "a"})
    await until_result(snapshots.list, lambda all_: short not in str(all_))

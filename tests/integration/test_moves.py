"""Volumes and stopped sandboxes move between real agents: drains, node groups, and faults."""

import asyncio
import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from prism_agent.linux import loop_device
from prism_client import AsyncSandbox, PrismError
from tests import needs
from tests.integration.held_copies import PRELUDE, holding, wait_until_held
from tests.rigs.cluster import Cluster
from tests.rigs.programs import run_prismd, run_program
from tests.rigs.saved_images import BASE, archive
from tests.rigs.waiting import ExpiredWaitError, until_result, wait_for

pytestmark = needs.root
#: Most of it is still missing when `holding` stops the move.
FILL = "head -c 100M /dev/urandom > /data/large && echo own > /own && md5sum /data/large /own"
CHECK = "md5sum /data/large /own"


def disks(directory: Path) -> list[Path]:
    """Return the files of the sandboxes and volumes of an agent, also those that are arriving."""
    patterns = ("sandboxes/*/disk", "volumes/*", "moves/*/*")
    return [path for each in patterns for path in directory.glob(each)]


async def stopped_on_one(cluster: Cluster) -> tuple[AsyncSandbox, str]:
    """Return a stopped sandbox with a large volume on the node `one`, and the output of CHECK."""
    cluster.run("node cordon two")
    sandbox = await cluster.prism.create(volumes={"data": "/data"})
    sums = (await sandbox.exec(FILL, user="root", check=True)).stdout
    await sandbox.stop()
    cluster.run("node uncordon two")
    return sandbox, sums


@contextlib.contextmanager
def half_moved(cluster: Cluster) -> Iterator[None]:
    """Drain the node `one`. During the block, `two` has only a part of the volume."""
    with holding(cluster.agents["two"]):
        cluster.control.call("DrainNode", node="one")
        wait_until_held(cluster.agents["two"])
        yield


async def test_a_drain_moves_volumes_and_stopped_sandboxes_with_their_exact_image(
    tmp_path: Path, slack: int
) -> None:
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one", "two"]) as cluster:
        prism = cluster.prism
        cluster.run("node cordon two")
        cluster.run(f"image import {archive(tmp_path, 'v1')} {BASE} --node one")
        stopped = await prism.create(BASE, volumes={"data": "/data"})
        await stopped.exec("echo own > /own; echo both > /data/f; chown 12:34 /own", check=True)
        await stopped.stop()
        spec = {"network": {"private": {"name": "asking"}}}
        cluster.control.call(
            "CreateSandbox", name="asking", spec=spec, wait_until="WAIT_UNTIL_READY"
        )
        asking = await prism.connect("asking")
        await asking.exec("getent hosts example.org")
        await asking.stop()
        log = await asking.connections()
        assert "--allow-dns example.org" in [each.allow_option for each in log.connections]
        cluster.run(f"image import {archive(tmp_path, 'v2')} {BASE} --node one")
        running = await prism.create(volumes={"logs": "/logs"})
        await running.files.write("/logs/f", "of a running one")
        pinned = await prism.create(name="pinned", node_selector={"n": "one"})
        await pinned.stop()
        cluster.run("node uncordon two")

        said = cluster.run("node drain one --wait", status=1)
        assert "only copy" not in said
        assert "sandbox pinned: no other node is suitable: two lacks the label n=one" in said
        assert (await pinned.info()).node == "one"
        said = cluster.run(f"--request-timeout={3 * slack}s start pinned", status=1)
        if "sandbox pinned waits" not in said:  # the start was not even committed in time
            raise ExpiredWaitError(said)
        assert "sandbox pinned waits until it has left its node 'one', which is drained" in said
        wait_for("the source drops the rest", lambda: len(disks(tmp_path / "one")) == 1)
        await cluster.agents["one"].kill()
        cluster.run("node rm one --force")
        await cluster.agents["two"].kill()
        await cluster.agents["two"].start()

        assert await stopped.files.read("/own") == "own\n"
        assert await asking.connections() == log
        await stopped.restart()
        found = await stopped.exec("echo $VERSION; cat /own /data/f; stat -c %u:%g /own")
        assert found.stdout.split() == ["v1", "own", "both", "12:34"]
        notice = "output of commands on an earlier node is no longer stored"
        assert notice in cluster.run(f"logs {stopped.id}")
        assert notice not in cluster.run(f"logs --tail 1 {stopped.id}")
        async with prism.create(volumes={"logs": "/logs"}) as later:
            assert await later.files.read("/logs/f") == "of a running one"
        await stopped.commit("saved:1")
        await stopped.snapshot("saved")
        for image in ("saved:1", "snapshot://saved"):
            async with prism.create(image) as later:
                assert (await later.exec("echo $VERSION; cat /own")).stdout.split() == ["v1", "own"]


async def test_a_drain_deletes_no_files_and_callers_get_an_error_of_the_cluster(
    tmp_path: Path,
) -> None:
    (tmp_path / "storage").mkdir()
    flags = "--on-exit=delete", f"--network-volumes={tmp_path / 'storage'}"
    async with Cluster(
        tmp_path, 1, "--copies=1", agents=["one", "two"], agent_flags=flags
    ) as cluster:
        cluster.control.call("CordonNode", node="two")
        cluster.control.call("CreateVolume", name="nfs", size_bytes=64 << 20, network_storage=True)
        stay_stopped: dict[str, dict[str, Any]] = {
            "plain": {},
            "paused": {},
            "history": {"history": "1h"},
            "volume": {"volumes": {"data": "/data"}},
        }
        start_again: dict[str, dict[str, Any]] = {
            "rescheduled": {"on_node_loss": "reschedule"},
            "rescheduled-history": {"on_node_loss": "reschedule", "history": "1h"},
            "network-volume": {"volumes": {"nfs": "/data"}},
        }
        sandboxes = {}
        processes = {}
        for name, options in (stay_stopped | start_again).items():
            sandbox = sandboxes[name] = await cluster.prism.create(name=name, **options)
            write = f"mkdir -p /data; echo {name} | tee /own > /data/f"
            await sandbox.exec(write, user="root", check=True)
            # The status 0 of an interrupted command must not look like a result.
            processes[name] = await sandbox.start_exec("trap 'exit 0' TERM; echo; sleep 600 & wait")
            await anext(aiter(processes[name].lines()))
        await sandboxes["paused"].pause()

        async def assert_interrupted(name: str) -> None:
            with pytest.raises(PrismError) as failed:
                await processes[name].wait()
            assert failed.value.origin == "cluster", name
            assert failed.value.cause == "NODE_DRAINED", name
            assert failed.value.retry == ("repeat" if name in start_again else "recreate"), name

        async def assert_files(name: str, node: str) -> None:
            assert (await sandboxes[name].exec("cat /own /data/f")).stdout.split() == [name] * 2
            assert (await sandboxes[name].info()).node == node

        # At first there is nowhere to go, and the operator cancels the drain.
        waiting = asyncio.gather(*map(assert_interrupted, ("plain", "rescheduled")))
        said = await asyncio.to_thread(cluster.run, "node drain one --wait", status=1)
        assert "sandbox plain: no other node takes sandboxes now" in said
        await waiting
        for name in stay_stopped:
            await assert_interrupted(name)
        cluster.control.call("UncordonNode", node="one")
        await sandboxes["plain"].restart()
        for name in ("plain", *start_again):
            await assert_files(name, "one")

        cluster.control.call("UncordonNode", node="two")
        await asyncio.to_thread(cluster.run, "node drain one --wait")
        await cluster.agents["one"].kill()
        for name in stay_stopped:
            with pytest.raises(PrismError) as failed:
                await sandboxes[name].exec("true")
            assert failed.value.origin == "cluster"
            await assert_interrupted(name)
            await sandboxes[name].restart()
        for name in sandboxes:
            await assert_files(name, "two")


async def test_a_group_returns_to_zero_and_its_volume_and_stopped_sandbox_are_kept(
    tmp_path: Path, local_nodes: Path
) -> None:
    group = {"name": "cpu", "provider": "local", "nodes_max": 1, "idle": {"nanos": 1_000_000}}
    group["options"] = {"runtime": "namespaces"}
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        control = cluster.control
        prism = cluster.prism
        control.call("CordonNode", node="one")
        control.call("CreateNodeGroup", group=group)
        try:
            sandbox = await prism.create(name="kept", volumes={"data": "/data"})
            assert (await sandbox.info()).node.startswith("cpu-")
            await sandbox.files.write("/data/f", "in the volume")
            await sandbox.files.write("/workspace/f", "on the disk")
            await sandbox.stop()
            assert "sandbox kept, volume data: no node outside" in cluster.run(
                "node-group info cpu"
            )
            control.call("UncordonNode", node="one")
            wait_for("it stops", lambda: not control.call("GetNodeGroup", name="cpu").instances, 60)
        finally:
            control.call("UpdateNodeGroup", group={**group, "nodes_max": 0})
            for each in control.call("ListNodes").nodes:
                if each.name != "one":
                    control.call("DeleteNode", node=each.name, force=True)
            wait_for("all leave", lambda: not control.call("GetNodeGroup", name="cpu").instances)
        assert os.listdir(local_nodes) == []
        await sandbox.restart()
        assert await sandbox.files.read("/data/f") == "in the volume"
        assert await sandbox.files.read("/workspace/f") == "on the disk"


@pytest.mark.parametrize("victim", ["one", "two", "leader"])
async def test_a_move_is_repeated_if_an_agent_or_the_leader_is_killed_in_the_middle(
    tmp_path: Path, victim: str
) -> None:
    size = 3 if victim == "leader" else 1
    async with Cluster(tmp_path, size, agents=["one", "two"], agent_prelude=PRELUDE) as cluster:
        sandbox, sums = await stopped_on_one(cluster)
        with half_moved(cluster):
            if victim == "leader":
                cluster.leader().kill()
            else:
                await cluster.agents[victim].kill()
        if victim != "leader":
            assert (await sandbox.info()).node == "one"
            await cluster.agents[victim].start()
        await sandbox.restart()  # it waits for the move
        assert (await sandbox.info()).node == "two"
        assert (await sandbox.exec(CHECK)).stdout == sums
        wait_for("the source drops its copy", lambda: not disks(tmp_path / "one"))
        assert len(disks(tmp_path / "two")) == 2


async def test_an_uncordon_cancels_a_move_and_a_later_one_has_the_newer_data(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, agents=["one", "two"], agent_prelude=PRELUDE) as cluster:
        sandbox, sums = await stopped_on_one(cluster)
        with half_moved(cluster):
            cluster.control.call("UncordonNode", node="one")
            await sandbox.restart()
            assert (await sandbox.info()).node == "one"
            assert (await sandbox.exec(CHECK)).stdout == sums
            wait_for("the target drops its part", lambda: not disks(tmp_path / "two"))
        for source, target in (("one", "two"), ("two", "one")):
            await sandbox.exec(f"echo {source} > /data/large", user="root", check=True)
            await sandbox.stop()
            cluster.run(f"node drain {source} --wait")
            cluster.run(f"node uncordon {source}")
            await sandbox.restart()
            assert (await sandbox.info()).node == target
            assert await sandbox.files.read("/data/large") == f"{source}\n"


async def test_data_stays_while_the_disk_of_the_target_is_full(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        sandbox, sums = await stopped_on_one(cluster)
        small = cluster.agents["two"].data_dir / "moves"
        small.mkdir()
        run_program("mount", "-ttmpfs", "-osize=8m", "none", small)
        try:
            said = cluster.run("node drain one --wait", status=1)
        finally:
            run_program("umount", "--lazy", small)
        assert "the move to two has failed: the copy of the disk needs" in said
        await sandbox.restart()
        assert (await sandbox.info()).node == "two"
        assert (await sandbox.exec(CHECK)).stdout == sums


async def test_the_target_drops_a_whole_copy_if_the_leader_does_not_commit_it(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, agents=["one", "two"], agent_prelude=PRELUDE) as cluster:
        control = cluster.control
        sandbox, sums = await stopped_on_one(cluster)
        other = await cluster.prism.create(node_selector={"n": "two"})
        await other.stop()
        own = disks(tmp_path / "two")
        room = control.call("GetNode", node="two").capacity.disk_bytes
        with half_moved(cluster):
            await other.update(disk=room)
        wait_for(
            "it has arrived", lambda: "removed a volume" in cluster.agents["two"].log.read_text()
        )
        wait_for("the target drops it", lambda: disks(tmp_path / "two") == own)
        assert "no suitable node has room" in cluster.run("node info one")
        await other.delete()
        await sandbox.restart()
        assert (await sandbox.info()).node == "two"
        assert (await sandbox.exec(CHECK)).stdout == sums


@pytest.mark.parametrize("is_recovered", [True, False], ids=["recover", "only-put-back"])
async def test_a_recovered_control_plane_does_not_destroy_the_data_that_it_has_forgotten(
    tmp_path: Path, *, is_recovered: bool
) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        control = cluster.control
        one = tmp_path / "one"
        two = tmp_path / "two"
        cluster.run("node cordon two")
        kept = await cluster.prism.create(volumes={"data": "/data"})
        await kept.exec("echo own > /own; echo both > /data/f", user="root", check=True)
        removed = await cluster.prism.create()
        for each in (kept, removed):
            await each.stop()
        cluster.run("node uncordon two")
        volume = control.call("GetVolume", name="data").id
        assert control.stop() == 0
        shutil.copytree(control.data, tmp_path / "older", ignore=shutil.ignore_patterns("*.sock"))
        control.start().wait_ready()
        # The list of nodes has both at once. An agent can need seconds to connect again.
        wait_for("both are back", lambda: control.log.count(") registered with ") >= 4)
        cluster.run("node drain one --wait")
        wait_for("the source drops its copies", lambda: not disks(one))
        await removed.delete()
        wait_for("a removal removes", lambda: len(disks(two)) == 2)
        running = await cluster.prism.create(volumes={"new": "/new"})
        await running.exec("echo late > /own; echo later > /new/f", user="root", check=True)
        new_volume = control.call("GetVolume", name="new").id

        control.kill()
        shutil.rmtree(control.data)
        (tmp_path / "older").rename(control.data)
        recover = ("recover", f"--name={control.name}", f"--data-dir={control.data}", "--yes")
        if is_recovered:
            run_prismd(*recover)
        control.start().wait_ready()
        wait_for("they are not assigned", lambda: not disks(two))
        rescued = {path.stem: path for path in two.glob("rescued/*")}
        assert rescued.keys() == {kept.id, volume, running.id, new_volume}
        named = sorted(f"disk rescued/{path.name}" for path in rescued.values())
        wait_for("they keep it", lambda: control.call("GetNode", node="two").only_copies == named)

        # As the documentation says.
        wait_for("the kernel has written", lambda: not any(map(loop_device.find, rescued.values())))
        for key, path, expected in (
            (kept.id, "/0/upper/own", "own\n"),
            (running.id, "/0/upper/own", "late\n"),
            (new_volume, "/f", "later\n"),
        ):
            read = ["debugfs", "-R", f"cat {path}", rescued[key]]
            assert run_program(*read).stdout == expected
        # The first node says NOT_ASSIGNED if the killed leader had not confirmed the deletion yet.
        gone = ("NODE_FORGOT", "NOT_ASSIGNED")
        await until_result(kept.info, lambda info: info.reason in gone)
        rescued.pop(volume).rename(one / "volumes" / volume)
        async with cluster.prism.create(volumes={"data": "/data"}) as later:
            assert await later.files.read("/data/f") == "both\n"
        # From now on, a removal removes again.
        cluster.run("node cordon one")
        await (await cluster.prism.create(volumes={"next": "/next"})).delete()
        cluster.run("volume rm next")
        wait_for("it is removed", lambda: not disks(two))
        assert len([*two.glob("rescued/*")]) == len(rescued)
        if is_recovered:
            return
        # A new leader that has lost nothing causes no rescue.
        last = await cluster.prism.create(volumes={"last": "/last"})
        await last.delete()
        await until_result(last.info, lambda info: info.state == "DELETED")
        await cluster.agents["two"].kill()
        cluster.run("volume rm last")
        assert control.stop() == 0
        control.start().wait_ready()
        await cluster.agents["two"].start()
        wait_for("it is removed", lambda: not disks(two))
        assert len([*two.glob("rescued/*")]) == len(rescued)

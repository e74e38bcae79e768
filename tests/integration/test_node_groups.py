"""A cluster without nodes starts agents when it needs them, and stops them afterwards."""

import asyncio
import os
import shutil
import signal
from pathlib import Path

import psutil
from prism.node.v1 import node_group_pb2 as pb

from prism_client import AsyncPrism
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.image_builder import busybox_image
from tests.rigs.node_groups import count_agents
from tests.rigs.waiting import wait_for


async def test_nodes_come_for_a_burst_and_leave_after_it_though_the_leader_dies(
    tmp_path: Path, local_nodes: Path
) -> None:
    options = {"runtime": "fake", "slots": "5", "boot_s": "0.5"}
    group = {"name": "cpu", "provider": "local", "nodes_max": 5, "idle": {"seconds": 1}}
    with Cluster(tmp_path, 3) as made:
        made.leader().call("CreateNodeGroup", group={**group, "options": options})
        async with AsyncPrism(made.api, request_timeout=90) as prism:
            async with asyncio.TaskGroup() as tasks:
                creating = tasks.create_task(prism.create_many(20))
                await asyncio.to_thread(wait_for, "an agent", lambda: count_agents(local_nodes))
                made.leader().kill()
            assert len({(await each.info()).node for each in creating.result()}) >= 4
            assert 4 <= count_agents(local_nodes) <= 5
            await prism.delete_many(creating.result())
        node = made.leader()
        wait_for("all leave", lambda: not node.call("GetNodeGroup", name="cpu").instances)
        assert count_agents(local_nodes) == 0
        assert os.listdir(local_nodes) == []


async def test_nodes_come_though_a_provider_fails_and_a_killed_agent_leaves_nothing(
    tmp_path: Path, local_nodes: Path
) -> None:
    # A client must not choose files of the control node.
    bad = {"name": "bad", "provider": "local", "options": {"network_volumes": "/etc"}}
    good = {"name": "good", "provider": "local", "price": 10}
    with Cluster(tmp_path) as made:
        (node,) = made.nodes
        for group in (bad, good):
            node.call("CreateNodeGroup", group={**group, "nodes_max": 2})
        async with AsyncPrism(node.api, request_timeout=60) as prism:
            sandbox = await prism.create()
            await sandbox.start_exec("sleep 98765")
            assert "no option `network_volumes`" in node.call("GetNodeGroup", name="bad").problem
            killed = local_nodes / (await sandbox.info()).node
            os.kill(int((killed / "pid").read_text()), signal.SIGKILL)
            wait_for("its data is removed", lambda: not killed.exists())
            commands = [each.info["cmdline"] for each in psutil.process_iter(["cmdline"])]
            assert ["sleep", "98765"] not in commands
        for group in (bad, good):
            partial = {"name": group["name"], "provider": "local", "nodes_max": 3}
            assert node.reason("UpdateNodeGroup", group=partial) == "INVALID_ARGUMENT"
        whole = node.call("GetNodeGroup", name="bad")
        whole.options.clear()
        whole.nodes_max = 0
        assert not node.call("UpdateNodeGroup", group=whole).options
        node.call("UpdateNodeGroup", group={**good, "nodes_max": 0})
        wait_for("all leave", lambda: not node.call("GetNodeGroup", name="good").instances)
        assert count_agents(local_nodes) == 0


@needs.root
async def test_a_node_comes_for_a_new_volume_and_stays_as_long_as_it_has_the_only_copy_of_anything(
    tmp_path: Path, local_nodes: Path
) -> None:
    needs.sandboxes.check()
    group = {"name": "cpu", "provider": "local", "nodes_max": 1, "idle": {"nanos": 1_000_000}}
    group["options"] = {"runtime": "namespaces"}
    archive = shutil.make_archive(str(tmp_path / "app"), "tar", busybox_image(tmp_path / "app"))
    with Cluster(tmp_path) as made:
        (node,) = made.nodes
        run = made.run

        def state() -> pb.NodeGroup:
            return node.call("GetNodeGroup", name="cpu")

        node.call("CreateNodeGroup", group=group)
        try:
            async with AsyncPrism(node.api, request_timeout=60) as prism:
                sandbox = await prism.create(volumes={"data": "/data"})
                await sandbox.files.write("/data/f", "kept")
                await sandbox.snapshot("ready")
                run(f"image import {archive} app")
                await sandbox.delete()
                (name,) = (each.name for each in state().instances)
                node.call("UpdateNodeGroup", group={**group, "nodes_max": 0})
                wait_for("it is empty", lambda: not node.call("GetNode", node=name).sandboxes)
                wait_for("it should leave", lambda: node.call("GetNode", node=name).cordoned)
                data = "the only copy of volume data, image app:latest, snapshot ready"
                wait_for("it has reported all", lambda: len(state().instances[0].only_copies) == 3)
                assert data in run("node-group info cpu")
                for command in ("node-group rm cpu", f"node rm {name}"):
                    assert data in run(command, status=1)
                node.call("UpdateNodeGroup", group=group)
                async with prism.create(snapshot="ready", volumes={"data": "/data"}) as later:
                    assert await later.files.read("/data/f") == "kept"
                assert data in run(f"node drain {name}")
                node.call("UpdateNodeGroup", group={**group, "nodes_max": 0})
                await prism.volumes.delete("data")
                run("snapshot rm ready")
                left = ["image app:latest"]
                wait_for("one thing", lambda: state().instances[0].only_copies == left)
                assert "has lost the only copy of image app:latest" in run(f"node rm {name} -f")
        finally:
            node.call("UpdateNodeGroup", group={**group, "nodes_max": 0})
            for each in node.call("ListNodes").nodes:
                node.call("DeleteNode", node=each.name, force=True)
            wait_for("all leave", lambda: not state().instances)
        assert count_agents(local_nodes) == 0

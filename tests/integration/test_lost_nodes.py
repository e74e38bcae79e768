"""What users see when a node is lost, and network volumes."""

from pathlib import Path

import pytest

from prism_client import PrismError
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.preludes import short_lease
from tests.rigs.waiting import wait_for

pytestmark = needs.root


async def test_network_volumes_follow_their_sandboxes(tmp_path: Path) -> None:
    storage = tmp_path / "storage"
    storage.mkdir()
    flags = "--on-exit=delete", f"--network-volumes={storage}"
    async with Cluster(
        tmp_path, 1, "--copies=1", agents=["one", "two"], agent_flags=flags
    ) as cluster:
        control = cluster.control
        prism = cluster.prism
        assert control.call(
            "CreateVolume", name="data", size_bytes=64 << 20, network_storage=True
        ).network_storage
        nodes = []
        for number in range(2):
            async with prism.create(volumes={"data": "/data"}) as sandbox:
                assert (await sandbox.exec("cat /data/*")).stdout == "0\n" * number
                await sandbox.exec(f"echo {number} > /data/{number}", check=True)
                nodes.append((await sandbox.info()).node)
                # A second sandbox can only be on the same node.
                async with prism.create(volumes={"data": "/data:ro"}) as other:
                    assert (await other.info()).node == nodes[-1]
            control.call("CordonNode", node=nodes[-1])
        assert sorted(nodes) == ["one", "two"]
        control.call("DeleteVolume", name="data")
        wait_for("its files are removed", lambda: not list(storage.glob("vol-*")))


async def test_commands_on_a_lost_node_say_so_and_what_helps(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one", "two"]) as cluster:
        control = cluster.control
        prism = cluster.prism
        control.call("CordonNode", node="two")
        lost = await prism.create()
        moved = await prism.create(on_node_loss="reschedule")
        control.call("UncordonNode", node="two")
        processes = [await each.start_exec("sleep 600") for each in (lost, moved)]
        await cluster.agents["one"].kill()
        control.call("DeleteNode", node="one", force=True)  # instead of the end of its lease
        for process, retry in zip(processes, ("recreate", "repeat"), strict=True):
            with pytest.raises(PrismError) as failed:
                await process.wait()
            assert failed.value.cause == "NODE_LOST"
            assert failed.value.retry == retry
        assert (await moved.exec("echo back")).stdout == "back\n"


async def test_a_restorable_sandbox_goes_on_when_the_lease_of_its_node_ends(
    tmp_path: Path, slack: int
) -> None:
    lease = short_lease(4 * slack)
    async with Cluster(tmp_path, prelude=lease, agents=["one", "two"]) as cluster:
        sandbox = await cluster.prism.create(on_node_loss="restore")
        await sandbox.exec("echo answered > log", check=True)
        first = (await sandbox.info()).node
        await cluster.agents[first].kill()
        assert (await sandbox.exec("cat log")).stdout == "answered\n"
        assert (await sandbox.info()).node != first

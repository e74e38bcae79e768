"""What users see when a node is lost, and network volumes."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from prism_client import AsyncPrism, PrismError
from tests import needs
from tests.integration import harness
from tests.integration.agent.process import AgentProcess
from tests.integration.two_nodes import run_agents

pytestmark = needs.root


@asynccontextmanager
async def two_nodes(
    directory: Path, *flags: str
) -> AsyncIterator[tuple[harness.ControlNode, dict[str, AgentProcess]]]:
    """Run a control node and two agents, which it yields by their names. Nothing is copied."""
    with harness.cluster(directory / "control", 1, "--copies=1") as cluster:
        async with run_agents(cluster.nodes[0], directory, *flags) as agents:
            yield cluster.nodes[0], agents


async def test_network_volumes_follow_their_sandboxes(tmp_path: Path) -> None:
    storage = tmp_path / "storage"
    storage.mkdir()
    async with (
        two_nodes(tmp_path, "--on-exit=delete", f"--network-volumes={storage}") as (control, _),
        AsyncPrism(control.api, request_timeout=60) as prism,
    ):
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
        harness.wait_for("its files are removed", lambda: not list(storage.glob("vol-*")))


async def test_commands_on_a_lost_node_say_so_and_what_helps(tmp_path: Path) -> None:
    async with (
        two_nodes(tmp_path) as (control, agents),
        AsyncPrism(control.api) as prism,
    ):
        control.call("CordonNode", node="two")
        lost = await prism.create()
        moved = await prism.create(on_node_loss="reschedule")
        control.call("UncordonNode", node="two")
        processes = [await each.start_exec("sleep 600") for each in (lost, moved)]
        await agents["one"].kill()
        control.call("DeleteNode", node="one", force=True)  # instead of the end of its lease
        for process, retry in zip(processes, ("recreate", "repeat"), strict=True):
            with pytest.raises(PrismError) as failed:
                await process.wait()
            assert failed.value.cause == "NODE_LOST"
            assert failed.value.retry == retry
        assert (await moved.exec("echo back")).stdout == "back\n"

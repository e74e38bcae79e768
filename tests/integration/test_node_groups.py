"""A cluster without nodes starts agents when it needs them, and stops them afterwards."""

import asyncio
import os
import signal
from pathlib import Path

import psutil
import pytest

from prism_client import AsyncPrism
from tests.integration.harness import cluster, wait_for


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where the agents have their data."""
    monkeypatch.setenv("LOCAL_NODES_DIRECTORY", str(tmp_path / "nodes"))
    return tmp_path / "nodes"


def count_agents(directory: Path) -> int:
    """Return how many agents run. For a moment, a new child of an agent has the same arguments."""
    found = (each.info["cmdline"] or () for each in psutil.process_iter(["cmdline"]))
    return len({part for each in found for part in each if f"--data-dir={directory}" in part})


async def test_nodes_come_for_a_burst_and_leave_after_it_though_the_leader_dies(
    tmp_path: Path, directory: Path
) -> None:
    options = {"runtime": "fake", "slots": "5", "boot_s": "0.5"}
    group = {"name": "cpu", "provider": "local", "nodes_max": 5, "idle": {"seconds": 1}}
    with cluster(tmp_path / "control", 3) as made:
        made.leader().call("CreateNodeGroup", group={**group, "options": options})
        async with AsyncPrism(",".join(node.api for node in made.nodes), timeout=90) as prism:
            async with asyncio.TaskGroup() as tasks:
                creating = tasks.create_task(prism.create_many(20))
                await asyncio.to_thread(wait_for, "an agent", lambda: count_agents(directory))
                made.leader().kill()
            assert len({(await each.info()).node for each in creating.result()}) >= 4
            assert 4 <= count_agents(directory) <= 5
            await prism.delete_many(creating.result())
        node = made.leader()
        wait_for("all leave", lambda: not node.call("GetNodeGroup", name="cpu").instances)
        assert count_agents(directory) == 0
        assert os.listdir(directory) == []


async def test_nodes_come_though_a_provider_fails_and_a_killed_agent_leaves_nothing(
    tmp_path: Path, directory: Path
) -> None:
    # A client must not choose files of the control node.
    bad = {"name": "bad", "provider": "local", "options": {"shared_volumes": "/etc"}}
    good = {"name": "good", "provider": "local", "price": 10}
    with cluster(tmp_path / "control", 1) as made:
        (node,) = made.nodes
        for group in (bad, good):
            node.call("CreateNodeGroup", group={**group, "nodes_max": 2})
        async with AsyncPrism(node.api, timeout=60) as prism:
            sandbox = await prism.create()
            await sandbox.start("sleep 98765")
            assert "no option `shared_volumes`" in node.call("GetNodeGroup", name="bad").problem
            killed = directory / (await sandbox.info()).node
            os.kill(int((killed / "pid").read_text()), signal.SIGKILL)
            wait_for("its data is removed", lambda: not killed.exists())
            commands = [each.info["cmdline"] for each in psutil.process_iter(["cmdline"])]
            assert ["sleep", "98765"] not in commands
        node.call("UpdateNodeGroup", group={**good, "nodes_max": 0})
        wait_for("all leave", lambda: not node.call("GetNodeGroup", name="good").instances)
        assert count_agents(directory) == 0

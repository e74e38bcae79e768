"""A cluster with TLS that gets its nodes from a scheduler of jobs, for the tests of providers."""

import asyncio
import sys
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest
from prism.node.v1 import node_group_pb2 as pb

from prism_client import AsyncPrism
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import OWN_TLS
from tests.rigs.programs import environment
from tests.rigs.waiting import wait_for


async def check_burst(
    directory: Path,
    monkeypatch: pytest.MonkeyPatch,
    group: pb.NodeGroup,
    jobs: Callable[[], list[str]],
    end: Callable[[str], object],
) -> None:
    """Check that four nodes run for a burst of sandboxes, and leave nothing behind.

    Args:
        directory: For everything that the cluster writes.
        monkeypatch: The test's fixture of that name.
        group: The provider, with its own options.
        jobs: Returns the jobs that wait or run.
        end: Ends a job as the scheduler does when it needs the machine.
    """
    nodes = directory / "nodes"
    nodes.mkdir()
    agent = directory / "prism-agent"
    agent.write_text(
        f"#!/bin/sh\nexport PYTHONPATH={environment()['PYTHONPATH']}\n"
        f"exec {sys.executable} -c 'from prism_agent.main import main; main()' \"$@\"\n"
    )
    agent.chmod(0o755)
    monkeypatch.setenv("AGENT_PROGRAM", str(agent))
    group.name = "jobs"
    group.nodes_max = 4
    group.idle.seconds = 1
    group.options.update(directory=str(nodes), runtime="fake", slots="5")
    with Cluster(directory / "control", 1, OWN_TLS) as cluster:
        (node,) = cluster.nodes
        async with AsyncPrism(node.api) as prism:
            node.call("CreateNodeGroup", group=group)
            async with asyncio.timeout(120):
                sandboxes = await prism.create_many(20)
            assert len({(await each.info()).node for each in sandboxes}) == len(jobs()) == 4
            keys = list(nodes.glob("jobs-*/key.pem"))
            assert [oct(key.stat().st_mode & 0o777) for key in keys] == ["0o600"] * 4
            end(jobs()[0])
            wait_for("the end of one job", lambda: len(list(nodes.iterdir())) == 3)
            await prism.delete_many(sandboxes)
            wait_for("no nodes", lambda: not node.call("GetNodeGroup", name="jobs").instances)
            assert jobs() == []
            assert list(nodes.iterdir()) == []


def count_agents(directory: Path) -> int:
    """Return how many agents run. For a moment, a new child of an agent has the same arguments."""
    found = (each.info["cmdline"] or () for each in psutil.process_iter(["cmdline"]))
    return len({part for each in found for part in each if f"--data-dir={directory}" in part})

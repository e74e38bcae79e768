"""Machines leave the nodes of a node group with their programs. Only `make vm` runs this."""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests import needs
from tests.integration.saved_machines import IMAGE, WAIT_S, add_nodes, counting, import_image
from tests.rigs.agent.process import VM_ACCELERATOR
from tests.rigs.cluster import Cluster
from tests.rigs.node_groups import count_agents
from tests.rigs.waiting import wait_for

pytestmark = needs.time_for_vms

#: The provider `local`, which also announces the end of each node that has a file `notice`.
PROVIDER = """#!/bin/sh
export LOCAL_NODES_DIRECTORY={nodes} PRISM_VM_ACCELERATOR={accelerator}
{python} -m prism_control.scaling.providers.local "$1" | while read -r line; do
    if [ -e "{nodes}/$line/notice" ]; then echo "$line ending"; else echo "$line"; fi
done
"""
#: A control node that does not wait ten minutes in case a node is needed again.
IMPATIENT = """
from prism_control.scheduler import drains
drains._SAVE_AFTER_MS[drains.InstanceState.LEAVING] = 1000
"""


def members(cluster: Cluster) -> list[str]:
    return [each.name for each in cluster.control.call("GetNodeGroup", name="vms").instances]


async def wait_until_empty(cluster: Cluster) -> None:
    await asyncio.to_thread(wait_for, "no nodes", lambda: not members(cluster), WAIT_S)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    """A cluster whose only node is in the group `vms`, and has the only copy of IMAGE."""
    needs.vm.check()
    nodes = tmp_path / "nodes"
    provider = tmp_path / "cloud"
    provider.write_text(
        PROVIDER.format(nodes=nodes, accelerator=VM_ACCELERATOR, python=sys.executable)
    )
    provider.chmod(0o755)
    flag = f"--providers={tmp_path}"
    async with Cluster(tmp_path, 1, flag, prelude=IMPATIENT, request_timeout_s=WAIT_S) as made:
        control = made.control
        options = "--option runtime=vm --option slots=2"
        made.run(f"node-group create vms --provider cloud --min 1 --max 2 --idle 1s {options}")
        try:
            wait_for("a node", lambda: control.call("ListNodes").nodes, WAIT_S)
            import_image(made, tmp_path, *members(made))
            yield made
        finally:
            made.run("node-group update vms --min 0 --max 0")
            for each in control.call("ListNodes").nodes:
                if each.name != "own":
                    control.reason("DeleteNode", node=each.name, force=True)
            await wait_until_empty(made)
    assert count_agents(nodes) == 0
    assert os.listdir(nodes) == []


async def test_a_group_returns_to_zero_and_its_machine_goes_on_elsewhere(
    cluster: Cluster, tmp_path: Path
) -> None:
    sandbox = await cluster.prism.create(IMAGE, memory="256Mi")
    await add_nodes(cluster, names=["own"])
    async with counting(sandbox) as counts_on:
        await counts_on(*members(cluster))
        cluster.run("node-group update vms --min 0")
        await counts_on("own")
        await wait_until_empty(cluster)
        await counts_on("own")
    # It has not read this file before, and the node from which its image came is gone.
    assert "exec sh" in await sandbox.files.read("/bin/bash")


async def test_a_machine_goes_on_on_a_new_node_after_the_notice_of_a_cloud(
    cluster: Cluster, tmp_path: Path
) -> None:
    sandbox = await cluster.prism.create(IMAGE, memory="256Mi")
    (old,) = members(cluster)
    cluster.run("node-group update vms --min 0")
    async with counting(sandbox) as counts_on:
        await counts_on(old)
        (tmp_path / "nodes" / old / "notice").touch()
        await asyncio.to_thread(
            wait_for, "a new node", lambda: set(members(cluster)) - {old}, WAIT_S
        )
        (new,) = set(members(cluster)) - {old}
        await counts_on(new)
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it can leave by itself
            os.kill(int((tmp_path / "nodes" / old / "pid").read_text()), signal.SIGKILL)
        await asyncio.to_thread(
            wait_for, "the old node is gone", lambda: members(cluster) == [new], WAIT_S
        )
        await counts_on(new)
    assert "exec sh" in await sandbox.files.read("/bin/bash")
    await sandbox.delete()
    cluster.run(f"image rm {IMAGE}")
    await wait_until_empty(cluster)

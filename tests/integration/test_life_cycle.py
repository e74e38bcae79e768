"""Outages of the control plane, failed starts and drains, with real nodes (docs/adr/0252)."""

import asyncio
import signal
from functools import partial
from pathlib import Path

import pytest

from prism_client import AsyncPrism, AsyncSandbox
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.preludes import short_lease
from tests.rigs.waiting import until, until_result, wait_for

pytestmark = needs.sandboxes

#: For agents: a command without a client is killed after this number of seconds.
_SHORT_GRACE = "from prism_contract import limits; limits.DISCONNECT_GRACE_S = {seconds}\n"
#: For agents: while `directory` exists, a method fails on the first node that calls it.
_FAILS_ON_ONE_NODE = """
import contextlib, os
from prism_agent.api.step_snapshots import StepSnapshots
from prism_agent.sandboxes.start import StartError, StartHandler
from prism_contract.errors import DiskFullError
async def fail(*arguments, original={method}, **options):
    with contextlib.suppress(FileExistsError, FileNotFoundError):
        os.symlink(str(os.getpid()), "{directory}/pid")
    if os.path.isdir("{directory}") and os.readlink("{directory}/pid") == str(os.getpid()):
        raise {error}
    return await original(*arguments, **options)
{method} = fail
"""
_WAITS = "echo ran >> log; until [ -e go ]; do sleep 0.05; done; cat log"


async def has_begun(sandbox: AsyncSandbox) -> None:
    await until(partial(sandbox.files.exists, "log"))


def epoch_of(cluster: Cluster, sandbox: AsyncSandbox) -> int:
    return int(cluster.control.call("GetSandbox", sandbox=sandbox.id).epoch)


@needs.cgroups
async def test_an_outage_of_the_control_plane_ends_nothing(tmp_path: Path, slack: int) -> None:
    lease = short_lease(5 * slack)
    grace = _SHORT_GRACE.format(seconds=8 * slack)
    async with (
        Cluster(tmp_path, 2, prelude=lease, agents=["one", "two"], agent_prelude=grace) as cluster,
        AsyncPrism(cluster.control.api) as prism,
        asyncio.TaskGroup() as tasks,
    ):
        plain = await prism.create()
        restorable = await prism.create(on_node_loss="restore")
        paused = await prism.create(on_node_loss="restore")
        await paused.pause()
        agent = cluster.agents[(await restorable.info()).node]
        results = (
            tasks.create_task(plain.exec(_WAITS)),
            tasks.create_task(restorable.exec(_WAITS, timeout=12 * slack)),
        )
        await has_begun(plain)
        await has_begun(restorable)

        for node in cluster.nodes:
            node.signal(signal.SIGSTOP)
        try:
            await asyncio.to_thread(
                wait_for, "it is frozen", lambda: agent.records()[restorable.id].is_frozen
            )
            tasks.create_task(restorable.files.write("go", ""))
            # The outage outlasts the timeout of one command.
            await asyncio.sleep(10 * slack)  # the length of the fault
        finally:
            for node in cluster.nodes:
                node.signal(signal.SIGCONT)

        await plain.files.write("go", "")
        for result in await asyncio.gather(*results):
            assert result.exit_code == 0
            assert result.stdout == "ran\n"
        assert (await paused.info()).state == "PAUSED"
        assert [epoch_of(cluster, it) for it in (plain, restorable, paused)] == [1, 1, 1]


@pytest.mark.parametrize(
    ("method", "error"),
    [
        ("StartHandler._launch", "StartError('the start has timed out')"),
        ("StepSnapshots.make", "DiskFullError('the disk of the node is full')"),
    ],
    ids=["timeout", "full disk"],
)
async def test_each_failure_of_a_start_leads_to_another_node(
    tmp_path: Path, slack: int, method: str, error: str
) -> None:
    lease = short_lease(4 * slack)
    fault = _FAILS_ON_ONE_NODE.format(method=method, error=error, directory=tmp_path / "fault")
    async with Cluster(
        tmp_path, prelude=lease, agents=["a", "b", "c"], agent_prelude=fault
    ) as cluster:
        sandbox = await cluster.prism.create(on_node_loss="restore")
        await sandbox.exec("echo 1 > a")
        (tmp_path / "fault").mkdir()
        await cluster.agents[(await sandbox.info()).node].kill()
        # The wait is longer than the timeout of the command.
        assert (await sandbox.exec("cat a", timeout=2 * slack)).stdout == "1\n"
        assert epoch_of(cluster, sandbox) == 3


async def test_a_drain_lets_a_running_command_finish_within_its_deadline(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster, asyncio.TaskGroup() as tasks:
        sandbox = await cluster.prism.create(on_node_loss="restore")

        async def drain(seconds: int) -> str:
            node = (await sandbox.info()).node
            cluster.control.call("DrainNode", node=node, deadline={"seconds": seconds})
            return node

        result = tasks.create_task(sandbox.exec(_WAITS))
        await has_begun(sandbox)
        first = await drain(600)
        await until_result(sandbox.info, lambda it: it.state == "STOPPING")
        await sandbox.exec("true")
        assert epoch_of(cluster, sandbox) == 1
        await sandbox.files.write("go", "")
        assert (await result).stdout == "ran\n"
        await until_result(sandbox.info, lambda it: it.state == "READY" and it.node != first)
        assert (await sandbox.exec("cat log; rm log go")).stdout == "ran\n"

        # At the deadline, a command is cut off, and runs again on the files from before it.
        cluster.control.call("UncordonNode", node=first)
        result = tasks.create_task(sandbox.exec(_WAITS))
        await until_result(sandbox.execs, lambda execs: any(it.is_running for it in execs))
        await drain(1)
        await until_result(sandbox.info, lambda it: it.state == "READY" and it.node == first)
        await has_begun(sandbox)
        await sandbox.files.write("go", "")
        assert (await result).stdout == "ran\n"

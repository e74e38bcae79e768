"""Histories and recoveries together with faults and with other features (docs/histories.md)."""

import shutil
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest
from grpc.aio import AioRpcError
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.reconciler.model import Phase
from prism_agent.storage.journal import Journal
from prism_client import AsyncSandbox, IncompleteListError, SandboxRestoredError
from tests import needs
from tests.integration.recoveries import drain
from tests.integration.replication import replicated
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.steps import kill_all
from tests.rigs.cluster import Cluster
from tests.rigs.preludes import short_lease
from tests.rigs.waiting import until, wait_for

pytestmark = needs.sandboxes

#: For agents: while their directory has the file `slow`, they store no step.
_SLOW = """
import asyncio
from prism_agent.sandboxes.history.writer import StepWriter
async def store(self, *arguments, store=StepWriter._store):
    while (self._directory.parents[1] / "slow").exists():
        await asyncio.sleep(0.02)
    return await store(self, *arguments)
StepWriter._store = store
"""


async def test_a_diff_has_the_changes_from_before_a_recovery(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 2, agents=["one", "two"]) as cluster:
        sandbox = await cluster.prism.create(on_node_loss="restore")
        await sandbox.exec("echo 1 > a")
        await drain(cluster, sandbox, 1)
        await sandbox.exec("echo 2 > b")
        diff = await sandbox.diff(path="/workspace")
        assert diff.added == ["/workspace/a", "/workspace/b"]
        assert "+1\n" in await diff.patch("/workspace")

        await sandbox.restore(await sandbox.snapshot())
        assert not await sandbox.diff(path="/workspace")
        await sandbox.exec("echo 3 > c")
        await drain(cluster, sandbox, 2)
        assert (await sandbox.diff(path="/workspace")).added == ["/workspace/c"]


async def reboot(agent: AgentProcess, sandbox: AsyncSandbox) -> None:
    await agent.kill()
    record = agent.records()[sandbox.id]
    kill_all(agent.supervised(sandbox.id))
    wait_for("its programs end", lambda: not agent.supervised(sandbox.id))
    journal = Journal(agent.data_dir / "sandboxes")
    record.boot_id = "an-earlier-boot"
    journal.write(record)
    journal.close()
    (agent.data_dir / "sandboxes" / sandbox.id / "history").unlink()
    await agent.start()


async def test_no_step_gets_the_number_of_one_that_a_reboot_may_have_lost(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        sandbox = await cluster.prism.create(history="1h")
        await sandbox.exec("echo 1 > a")
        await sandbox.history()
        await reboot(cluster.agents["one"], sandbox)
        await sandbox.stop()
        await sandbox.restart()
        numbers = [it.number for it in await sandbox.history()]
        assert numbers[:3] == [0, 1, 1_000_002]


async def test_a_reboot_of_the_node_is_a_recovery(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        agent = cluster.agents["one"]
        sandbox = await cluster.prism.create(on_node_loss="restore")
        await sandbox.exec("echo 1 > a")
        await sandbox.history()
        await reboot(agent, sandbox)
        assert (await sandbox.exec("cat a")).stdout == "1\n"


async def test_a_disk_that_a_reboot_has_set_back_during_a_stop_is_not_used(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        agent = cluster.agents["one"]
        sandbox = await cluster.prism.create(on_node_loss="restore", stop_grace_period="5m")
        # In place of the writes that a power failure loses, the stop removes the file.
        server = "trap 'rm a' TERM; echo 1 > a; while :; do sleep 0.05; done"
        await sandbox.files.write("server", server)
        await sandbox.exec("sh server >/dev/null 2>&1 & until [ -s a ]; do sleep 0.02; done")
        await sandbox.exec("true")
        cluster.control.call("StopSandbox", sandbox=sandbox.id)
        stopping = Phase.STOPPING
        wait_for("it stops", lambda: agent.records()[sandbox.id].phase is stopping)
        await reboot(agent, sandbox)
        row = partial(cluster.control.call, "GetSandbox", sandbox=sandbox.id)
        wait_for("it has stopped", lambda: row().state == sandbox_pb2.SANDBOX_STATE_STOPPED)
        assert not row().node_name
        await sandbox.start()
        with pytest.raises(SandboxRestoredError, match="rebooted"):
            await sandbox.exec("true")
        assert (await sandbox.exec("cat a")).stdout == "1\n"


async def test_a_command_that_ends_too_late_to_become_a_step_has_no_result(tmp_path: Path) -> None:
    # As when an agent finds both the end of a command and an expired lease.
    prelude = (
        "from prism_agent.sandboxes.history.writer import StepWriter\n"
        "StepWriter.is_abandoned = property(lambda self: (self._directory / 'left').exists())\n"
    )
    async with Cluster(tmp_path, agents=["one"], agent_prelude=prelude) as cluster:
        sandbox = await cluster.prism.create(on_node_loss="restore")
        assert (await sandbox.exec("true")).step == 1
        (cluster.agents["one"].data_dir / "sandboxes" / sandbox.id / "left").touch()
        with pytest.raises(AioRpcError, match="the sandbox has left this node"):
            await cluster.agents["one"].run(sandbox.id, ["touch", "a"])


async def test_a_step_has_a_file_that_was_written_just_before_a_restart_of_the_agent(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, agents=["one", "two"], agent_prelude=_SLOW) as cluster:
        sandbox = await cluster.prism.create(history="1h")
        await replicated(cluster.prism, sandbox)
        agent = cluster.agents[(await sandbox.info()).node]
        (agent.data_dir / "slow").touch()
        await sandbox.files.write("a", "1")
        await agent.kill()
        (agent.data_dir / "slow").unlink()
        await agent.start()
        assert await sandbox.files.read("a") == "1"
        await replicated(cluster.prism, sandbox)
        assert await (await sandbox.history())[1].snapshot.files.read("a") == "1"


async def test_a_history_can_be_read_without_the_steps_that_only_a_lost_node_has(
    tmp_path: Path, slack: int
) -> None:
    lease = short_lease(4 * slack)
    async with Cluster(tmp_path, prelude=lease, agents=["one", "two"]) as cluster:
        cluster.control.call("CordonNode", node="two")
        sandbox = await cluster.prism.create(history="1h", on_node_loss="reschedule")
        await sandbox.exec("echo 1 > a")
        await sandbox.history()
        await cluster.agents["one"].kill()
        cluster.control.call("UncordonNode", node="two")
        found = partial(cluster.control.call, "GetSandbox", sandbox=sandbox.id)
        wait_for("it runs", lambda: found().node_name == "two" and found().HasField("ready_time"))
        page = cluster.control.call("ListSteps", sandbox=sandbox.id)
        assert [it.number for it in page.steps] == [1_000_000]
        assert "on node one, which is LOST" in page.warning
        with pytest.raises(IncompleteListError) as raised:
            await sandbox.history()
        assert raised.value.origin == "cluster"
        assert [it.number for it in raised.value.result] == [1_000_000]
        await cluster.agents["one"].start()
        steps = partial(cluster.control.call, "ListSteps", sandbox=sandbox.id)
        wait_for("the node is back", lambda: not steps().warning)
        assert (await sandbox.history())[1].command == "echo 1 > a"


async def test_the_history_of_a_lost_sandbox_is_kept_from_its_deletion_on(
    tmp_path: Path, slack: int
) -> None:
    lease = short_lease(4 * slack)
    async with Cluster(tmp_path, prelude=lease, agents=["one"]) as cluster:
        histories = cluster.prism.histories
        sandbox = await cluster.prism.create(history="1h")
        await sandbox.history()
        await cluster.agents["one"].kill()

        async def is_lost() -> bool:
            return (await sandbox.info()).state.upper() == "LOST"

        await until(is_lost)
        deleted = datetime.now(UTC)
        await sandbox.delete()
        expires = (await histories.get(sandbox.id)).expire_time
        assert expires is not None
        assert timedelta(minutes=59, seconds=59) < expires - deleted < timedelta(minutes=61)


async def test_files_that_exceed_the_quota_do_not_get_into_the_next_step(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        cluster.run("project update default --snapshot-size 4Mi")
        sandbox = await cluster.prism.create(on_node_loss="restore")
        for command in ("head -c 8M /dev/urandom > big", "true", "echo 1 > a", "rm big"):
            await sandbox.exec(command, check=True)
        assert [bool(it.gap) for it in await sandbox.history()] == [False, True, True, True, False]


async def test_with_a_full_quota_steps_are_gaps_but_a_drain_loses_no_files(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        cluster.run("project update default --snapshot-size 4Mi")
        sandbox = await cluster.prism.create(on_node_loss="restore")
        expected = (await sandbox.exec("head -c 8M /dev/urandom > big; sha1sum big")).stdout
        assert "no files: the quota" in cluster.run(f"sandbox info {sandbox.id}")
        wait_for(
            "a warning",
            lambda: "have no files" in str(cluster.control.cluster().warnings),
            timeout_s=60,
        )
        await drain(cluster, sandbox, 1)
        assert (await sandbox.exec("sha1sum big")).stdout == expected


async def test_replicas_have_the_steps_that_a_restored_backup_lacks(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        control = cluster.control
        sandbox = await cluster.prism.create(history="1h")
        await replicated(cluster.prism, sandbox)
        assert control.stop() == 0
        shutil.copytree(control.data, tmp_path / "older", ignore=shutil.ignore_patterns("*.sock"))
        control.start().wait_ready()
        await sandbox.exec("echo 1 > a")
        await replicated(cluster.prism, sandbox)
        control.kill()
        shutil.rmtree(control.data)
        (tmp_path / "older").rename(control.data)
        control.start().wait_ready()

        async def has_it() -> bool:
            return [it.last_step for it in await cluster.prism.histories.list()] == [1]

        await until(has_it)
        await replicated(cluster.prism, sandbox)

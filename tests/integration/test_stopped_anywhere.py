"""A stopped restorable sandbox starts on any node, with exactly the files of its stop."""

from pathlib import Path

import pytest
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_client import AsyncSandbox, SandboxRestoredError, WrongStateError
from tests import needs
from tests.integration.recoveries import HistoryLab, held, recovered, remove_node
from tests.integration.replication import replicated
from tests.rigs.fakes.object_store import ObjectStore
from tests.rigs.waiting import wait_for

pytestmark = needs.sandboxes

#: Adds a line when it is stopped, so only the step of the stop has that line.
_SERVER = "trap 'echo 2 >> a; exit' TERM; touch up; while :; do sleep 0.05; done"


async def with_server(lab: HistoryLab) -> tuple[AsyncSandbox, str]:
    sandbox, node = await lab.episode(1)
    await sandbox.files.write("server", _SERVER)
    (await sandbox.start_exec("sleep 900")).disconnect()
    await sandbox.exec("sh server >/dev/null 2>&1 & until [ -e up ]; do sleep 0.02; done")
    return sandbox, node


def is_empty(node: node_pb2.Node) -> bool:
    return not (node.sandboxes or node.only_copies or node.moving or node.staying)


async def test_a_stop_waits_for_the_copy_of_its_files_and_the_next_node_reports_no_loss(
    tmp_path: Path, store: ObjectStore | None
) -> None:
    async with HistoryLab(tmp_path, store, 60) as lab:
        sandbox, node = await with_server(lab)
        (mute := lab.switch(node, "mute")).touch()
        stop = await held(sandbox.stop())
        mute.unlink()
        await stop
        await remove_node(lab, node)
        row = lab.row(sandbox)
        assert row.state == sandbox_pb2.SANDBOX_STATE_STOPPED
        assert not row.node_name
        with pytest.raises(WrongStateError, match="start it first"):
            await sandbox.files.read("a")
        steps = await lab.prism.history(sandbox.id)
        assert await steps[-1].snapshot.files.read("a") == "1\n2\n"
        await sandbox.start()
        assert await recovered(sandbox) == "12"


async def test_a_lost_node_that_returns_first_gets_its_stopped_sandbox_back(
    tmp_path: Path, slack: int
) -> None:
    async with HistoryLab(tmp_path, None, 4 * slack) as lab:
        sandbox, node = await with_server(lab)
        await sandbox.stop()
        await lab.lose(node)
        await lab.agents[node].start()
        wait_for("the sandbox is back", lambda: lab.row(sandbox).node_name == node)
        assert await sandbox.files.read("a") == "1\n2\n"
        await sandbox.start()
        await sandbox.exec("echo 3 >> a", check=True)
        assert (await sandbox.info()).restored_step is None
        await lab.lose(node)
        assert await recovered(sandbox) == "123"


async def test_a_node_is_drained_although_no_node_takes_the_disk(
    tmp_path: Path, store: ObjectStore | None
) -> None:
    async with HistoryLab(tmp_path, store, 60) as lab:
        sandbox, node = await with_server(lab)
        await sandbox.stop()
        lab.control.call("CordonNode", node=(other := lab.other(node)))
        lab.control.call("DrainNode", node=node)
        wait_for("the sandbox has no node", lambda: not lab.row(sandbox).node_name)
        lab.control.call("UncordonNode", node=other)
        wait_for("the node is drained", lambda: is_empty(lab.control.call("GetNode", node=node)))
        await remove_node(lab, node)
        await sandbox.start()
        assert await recovered(sandbox) == "12"


async def test_a_sandbox_that_has_moved_outlives_its_new_node_with_its_private_mount(
    tmp_path: Path,
) -> None:
    async with HistoryLab(tmp_path, None, 60, nodes=3) as lab:
        sandbox, node = await lab.episode(2, mounts=["/data"])
        await sandbox.exec("echo kept > /data/b", check=True)
        await sandbox.stop()
        lab.control.call("DrainNode", node=node)
        wait_for("the node is drained", lambda: is_empty(lab.control.call("GetNode", node=node)))
        await remove_node(lab, lab.row(sandbox).node_name)
        await sandbox.start()
        assert await recovered(sandbox) == "12"
        assert await sandbox.files.read("/data/b") == "kept\n"


async def test_a_start_without_the_disk_reports_the_gap_of_the_stop(tmp_path: Path) -> None:
    full = "from prism_agent.sandboxes.history.writer import StepWriter as W, SnapshotQuotaError\n"
    full += "def check(self, _):\n"
    full += "    if self.has_ended: raise SnapshotQuotaError('full')\n"
    full += "W._check_quota = check\n"
    async with HistoryLab(tmp_path, None, 60, prelude=full) as lab:
        sandbox, node = await with_server(lab)
        await sandbox.stop()
        await remove_node(lab, node)
        await sandbox.start()
        with pytest.raises(SandboxRestoredError):
            await sandbox.exec("true")
        assert await recovered(sandbox) == "1"


async def test_a_command_and_a_fork_wake_an_idle_sandbox_whose_node_is_gone(tmp_path: Path) -> None:
    async with HistoryLab(tmp_path, None, 60, nodes=3) as lab:
        server = ["sleep", "900"]
        sandbox, _ = await lab.episode(2, idle_timeout=0.5, on_idle="stop", start_command=server)

        async def lose_its_node() -> None:
            stopped = sandbox_pb2.SANDBOX_STATE_STOPPED
            wait_for("it has stopped", lambda: lab.row(sandbox).state == stopped)
            await replicated(lab.prism, sandbox)
            await remove_node(lab, lab.row(sandbox).node_name)

        await lose_its_node()
        assert await recovered(sandbox) == "12"
        await lose_its_node()
        (fork,) = await sandbox.fork()
        assert await fork.files.read("a") == "1\n2\n"


async def test_an_update_without_a_node_is_in_force_after_the_start(tmp_path: Path) -> None:
    async with HistoryLab(tmp_path, None, 60, nodes=3) as lab:
        sandbox, node = await lab.episode(1)
        await sandbox.update(start_command="echo old > who; sleep 900", ready_check="ls who")
        await sandbox.exec("rm who", check=True)
        await sandbox.stop()
        await replicated(lab.prism, sandbox)
        await remove_node(lab, node)
        assert not lab.row(sandbox).node_id
        await sandbox.update(
            start_command="echo new > who; touch up; sleep 900",
            ready_check="ls up",
            idle_timeout="1h",
            on_idle="stop",
            memory="300Mi",
        )
        await sandbox.start()
        assert (await sandbox.exec("cat who a")).stdout == "new\n1\n"
        usage = lab.control.call("GetSandbox", sandbox=sandbox.id, with_usage=True).usage
        assert usage.settings.on_idle == sandbox_pb2.ON_IDLE_STOP
        assert usage.limits.memory_bytes == 300 * 2**20


async def test_its_files_get_a_new_replica_and_outlive_both_first_nodes(
    tmp_path: Path, slack: int
) -> None:
    async with HistoryLab(tmp_path, None, 4 * slack, nodes=3) as lab:
        sandbox, node = await with_server(lab)
        await sandbox.stop()
        (replica,) = set(lab.holders()) - {node}
        await lab.lose(node)
        wait_for("the log is copied", lambda: len(lab.holders()) == 3)
        wait_for("that counts", lambda: not lab.control.call("GetNode", node=replica).only_copies)
        await lab.lose(replica)
        await sandbox.start()
        assert await recovered(sandbox) == "12"


async def test_a_delete_does_not_wait_for_the_copy_of_a_stop(tmp_path: Path) -> None:
    async with HistoryLab(tmp_path, None, 60) as lab:
        sandbox, node = await with_server(lab)
        lab.switch(node, "mute").touch()
        lab.control.call("StopSandbox", sandbox=sandbox.id)
        await sandbox.delete()
        deleted = sandbox_pb2.SANDBOX_STATE_DELETED
        wait_for("it is deleted", lambda: lab.row(sandbox).state == deleted)

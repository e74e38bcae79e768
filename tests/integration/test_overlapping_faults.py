"""Unreachable does not mean gone: no overlap of faults loses an answered step (docs/histories.md).

Most tests run twice: with steps that go to another node, and to an object store.
"""

import asyncio
import contextlib
import os
import shutil
import signal
from pathlib import Path

import pytest

from prism_agent.data.logs.replica import LocalReplica
from prism_client import PrismError
from tests import needs
from tests.integration.recoveries import (
    HistoryLab,
    held,
    recovered,
)
from tests.integration.replication import replicated
from tests.rigs.fakes.object_store import ObjectStore, run_object_store
from tests.rigs.waiting import until_result, wait_for

pytestmark = needs.sandboxes


async def test_the_last_copy_stays_while_its_node_and_the_owner_are_lost(
    tmp_path: Path, store: ObjectStore | None, slack: int
) -> None:
    async with HistoryLab(tmp_path, store, 4 * slack) as lab:
        sandbox, owner = await lab.episode(5)
        await lab.lose(lab.other(owner))
        await lab.lose(owner)
        await lab.agents[lab.other(owner)].start()
        assert await recovered(sandbox) == "12345"


async def test_sandboxes_keep_their_steps_if_all_nodes_are_silent_and_return(
    tmp_path: Path, store: ObjectStore | None, slack: int
) -> None:
    async with HistoryLab(tmp_path, store, 4 * slack) as lab:
        sandbox, _ = await lab.episode(3)
        with contextlib.ExitStack() as frozen:
            for agent in lab.agents.values():
                os.kill(agent.pid, signal.SIGSTOP)
                frozen.callback(os.kill, agent.pid, signal.SIGCONT)
            for name in lab.agents:
                lab.wait_until_lost(name)
        assert await recovered(sandbox) == "123"


async def test_restores_and_the_base_of_a_diff_outlast_recoveries(
    tmp_path: Path, store: ObjectStore | None, slack: int
) -> None:
    async with HistoryLab(tmp_path, store, 4 * slack, nodes=3) as lab:
        sandbox, first = await lab.episode(2)
        await sandbox.snapshot("named")
        # A snapshot gets its second replica in the background.
        await until_result(
            lab.prism.snapshots.list,
            lambda found: any(it.name == "named" and it.copies > 1 for it in found),
        )
        await sandbox.restore(1)
        assert (await sandbox.diff()).added == ["/workspace/a"]
        await lab.lose(first)
        assert await recovered(sandbox) == "1"
        assert (await sandbox.diff()).added == ["/workspace/a"]

        second = (await sandbox.info()).node
        await replicated(lab.prism, sandbox)
        lab.switch(second, "mute").touch()
        restore = await held(sandbox.restore("named"))
        await lab.lose(second)
        await restore
        assert await recovered(sandbox) == "12"
        await sandbox.restore((await sandbox.exec("touch b")).step)
        assert (await sandbox.diff()).added == ["/workspace/b"]


async def test_a_recovery_waits_for_its_replicas_and_says_so(
    tmp_path: Path, store: ObjectStore | None, slack: int
) -> None:
    """PRISM_OUTAGE_S makes the outage longer."""
    async with HistoryLab(tmp_path, store, 4 * slack, nodes=3) as lab:
        sandbox, owner = await lab.episode(2)
        replicas = [it for it in lab.holders() if it != owner]
        if store:
            store.fault = "away"
        await lab.lose(owner, *replicas)
        why = "the object store: it answers" if store else f"node {replicas[0]}, which is LOST"
        wait_for("it says why", lambda: why in lab.row(sandbox).message, timeout_s=60)
        await asyncio.sleep(float(os.environ.get("PRISM_OUTAGE_S", "0")))  # the length of the fault
        assert lab.row(sandbox).reason == "HISTORY_UNREACHABLE"
        step = f"{sandbox.id}-step-1"
        reading = await held(_read_branch(lab, step), 5)
        if store:
            store.fault = ""
        else:
            await lab.agents[replicas[0]].start()
        assert await recovered(sandbox) == "12"
        assert await reading == "1\n"


async def _read_branch(lab: HistoryLab, step: str) -> str:
    async with lab.prism.create(snapshot=step, on_node_loss="lost") as branch:
        return (await branch.exec("cat a", check=True)).stdout


#: For agents: 16 MiB load for eight seconds, in many calls.
_SLOW_LOADS = """
import time
from prism_agent.api import steps
from prism_agent.data.logs.source import StepSource
from prism_agent.data.content import loader
from prism_agent.sandboxes import pull
read = StepSource.read
def read_slowly(*arguments):
    for part in read(*arguments):
        time.sleep(len(part[1]) / 2**21)
        yield part
StepSource.read = read_slowly
loader._CHUNKS_PER_REQUEST = 2
loader._COMPLETION_DELAY_S = 600
steps._LOAD_S = 0.5
pull._OUTAGE_S = 60
pull._RETRY_S = 0.1
"""
_SHORT_NAMES = """
from prism_control.data import collector
from prism_control.data.histories import steps
collector._NAMES_S = 0.2
steps._STEP_SNAPSHOT_TTL_MS = 5000
with_replicas = steps.with_replicas
async def load_all(*arguments, **options):  # as if the log were damaged
    files = await with_replicas(*arguments, **options)
    files.loads_all = bool(files.earlier)
    return files
steps.with_replicas = load_all
"""


async def test_the_data_from_before_a_recovery_may_load_for_longer_than_its_name_lasts(
    tmp_path: Path,
) -> None:
    with run_object_store() as store:
        async with HistoryLab(
            tmp_path, store, 15, nodes=3, prelude=_SLOW_LOADS, control_prelude=_SHORT_NAMES
        ) as lab:
            sandbox, first = await lab.episode(1)
            await sandbox.exec("head -c 16M /dev/urandom > large", check=True)
            lab.run(f"node drain {first} --wait")
            step = (await sandbox.exec("echo 2 >> a")).step
            second = (await sandbox.info()).node
            lab.run(f"node drain {second}")
            wait_for("it has left", lambda: lab.row(sandbox).node_name != second)
            assert await recovered(sandbox) == "12"
            lab.run(f"node uncordon {second}")
            with lab.only(second):
                assert await _read_branch(lab, f"{sandbox.id}-step-{step}") == "1\n2\n"


async def test_a_branch_outlasts_a_store_that_fails_while_its_data_loads(tmp_path: Path) -> None:
    patient = "from prism_agent.sandboxes import pull\npull._OUTAGE_S = 60\n"
    with run_object_store() as store:
        async with HistoryLab(tmp_path, store, 60, prelude=patient) as lab:
            sandbox, owner = await lab.episode(1)
            await sandbox.delete()
            lab.run(f"node drain {owner} --wait")
            await lab.agents[owner].kill()
            lab.control.call("DeleteNode", node=owner, force=True)
            (deaf := lab.switch(lab.other(owner), "deaf")).touch()
            reading = await held(_read_branch(lab, f"{sandbox.id}-step-1"), 3)
            store.fault = "away"
            deaf.unlink()
            await asyncio.wait([reading], timeout=5)
            store.fault = ""
            assert await reading == "1\n"


#: For agents: their disk is short, so they free each file of a log that the object store has.
#: They create the file `step-N` when they have appended a step.
_SHORT_DISK = """
from prism_agent.data.logs import freeing, store
freeing.is_short = store.is_short = lambda _: True
freeing._FILE_BYTES_MIN = 0
store._FREE_INTERVAL_S = 0.1
append_step = store.LogWriter.append_step
def append_and_tell(log, stream, entry, record):
    append_step(log, stream, entry, record)
    (log.replica.directory.parents[1] / f"step-{entry.number}").touch()
store.LogWriter.append_step = append_and_tell
"""


async def test_a_large_step_has_its_files_although_the_steps_before_it_are_out_of_reach(
    tmp_path: Path,
) -> None:
    with run_object_store() as store:
        async with HistoryLab(tmp_path, store, 60, prelude=_SHORT_DISK) as lab:
            sandbox, owner = await lab.episode(4)
            (first,) = lab.agents[owner].data_dir.glob("steps/log-*")
            replica = LocalReplica(first)
            wait_for("the first segment is freed", lambda: replica.is_freed(0))
            store.fault = "away"
            writing = await held(sandbox.exec("head -c 64M /dev/urandom > large"))
            wait_for("the step is read", lab.switch(owner, "step-5").exists, timeout_s=60)
            store.fault = ""
            step = (await writing).step
            assert await _read_branch(lab, f"{sandbox.id}-step-{step}") == "1\n2\n3\n4\n"


async def test_a_sandbox_fails_only_when_all_nodes_with_its_steps_are_removed(
    tmp_path: Path,
) -> None:
    async with HistoryLab(tmp_path, None, 15, nodes=3) as lab:
        sandbox, _ = await lab.episode(1)
        for name in (holders := lab.holders()):
            await lab.agents[name].kill()
        for name in holders:
            lab.control.call("DeleteNode", node=name, force=True)
        with pytest.raises(PrismError, match="only on nodes that were removed"):
            await sandbox.exec("true")


async def test_a_recovery_does_not_start_from_steps_that_only_a_drained_node_has(
    tmp_path: Path, store: ObjectStore | None, slack: int
) -> None:
    async with HistoryLab(tmp_path, store, 4 * slack) as lab:
        sandbox, old = await lab.episode(1)
        lab.switch(old, "mute").touch()
        lab.control.call("DrainNode", node=old)
        wait_for("it says why", lambda: "no second copy" in lab.row(sandbox).message)
        await lab.agents[old].kill()
        assert await recovered(sandbox) == "1"
        await sandbox.restore((await sandbox.info()).restored_step)
        assert not any(it.gap for it in await sandbox.history())


async def test_a_replica_that_has_vanished_is_not_an_empty_log(
    tmp_path: Path, store: ObjectStore | None, slack: int
) -> None:
    async with HistoryLab(tmp_path, store, 4 * slack) as lab:
        sandbox, owner = await lab.episode(2)
        await asyncio.sleep(2 * slack)  # the time between the answer and the two faults
        await lab.agents[owner].kill()
        for path in lab.switch(lab.other(owner), "steps").glob("log-*"):
            shutil.rmtree(path)
        for key in store.objects() if store else ():
            store.bucket().remove(key)
        wait_for("it says why", lambda: "has lost segment" in lab.row(sandbox).message)
        await lab.agents[owner].start()
        assert await recovered(sandbox) == "12"

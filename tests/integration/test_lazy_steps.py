"""A sandbox starts from a step as from an image: its data comes later, from any replica."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import pytest

from prism_client import AsyncSandbox
from tests import needs
from tests.integration.recoveries import HistoryLab, has_recovered, held, remove_node
from tests.integration.replication import replicated
from tests.rigs.fakes.object_store import ObjectStore, run_object_store
from tests.rigs.waiting import wait_for

pytestmark = needs.sandboxes

_MIB = 1024 * 1024
_FILL = "head -c 12M /dev/urandom | split -b 20K; head -c 12M /dev/urandom > big"
_DIGEST = "cat * | sha1sum"
#: For agents: while their directory has the file `mute-LOG`, they send no file of that log.
_MUTE_ONE_LOG = """
send_any = Sender._send
Sender._send = lambda self, it: held(send_any, "mute-" + self._log.id)(self, it)
"""
#: For agents: only the writer of a log answers in time, and it has just got a new order.
_UNSURE_WRITER = """
from prism_agent.api.steps import StepService
share = StepService.ShareStep
async def share_unsure(self, request, context):
    if request.step.log.key != self._logs.public_key:
        await asyncio.sleep(5)
    response = await share(self, request, context)
    response.is_sent = False
    return response
StepService.ShareStep = share_unsure
"""


async def large_step(lab: HistoryLab) -> tuple[AsyncSandbox, str, str, str]:
    """Return a sandbox, its node, a step, and that step's digest. No node loads ahead."""
    sandbox, node = await lab.episode(0)
    digest = (await sandbox.exec(f"{_FILL}; {_DIGEST}")).stdout
    for name in lab.agents:
        lab.switch(name, "deaf").touch()
    return sandbox, node, f"{sandbox.id}-step-1", digest


def chunk_bytes(lab: HistoryLab, node: str) -> int:
    return sum(it.stat().st_size for it in lab.switch(node, "store").glob("chunks/pool/*/*"))


def log_bytes(lab: HistoryLab, node: str) -> int:
    total = 0
    for path in lab.switch(node, "steps").glob("log-*/*"):
        with contextlib.suppress(FileNotFoundError):  # a file that has arrived is renamed
            total += path.stat().st_size
    return total


async def test_going_back_copies_no_data(tmp_path: Path) -> None:
    async with HistoryLab(tmp_path, None, 60) as lab:
        sandbox, node, _, digest = await large_step(lab)
        await sandbox.exec("rm *")
        await sandbox.restore(1)
        await sandbox.exec("true")
        assert chunk_bytes(lab, node) < _MIB
        assert log_bytes(lab, node) < 25 * _MIB
        assert (await sandbox.exec(_DIGEST)).stdout == digest


async def test_branches_outlive_the_node_of_their_parent(
    tmp_path: Path,
    store: ObjectStore | None,
    slack: int,
) -> None:
    async with HistoryLab(tmp_path, store, 5 * slack, nodes=3) as lab:
        _, owner, step, digest = await large_step(lab)
        lab.switch(owner, "mute").touch()
        branches = {}
        for name in (owner, *(it for it in lab.agents if it != owner)):
            with lab.only(name):
                branches[name] = await lab.prism.create(snapshot=step)
            # The start reads one small file in /etc, and the node loads up to 1 MiB around it.
            assert chunk_bytes(lab, name) < 2 * _MIB
        await lab.lose(owner)
        for name in lab.agents:
            lab.switch(name, "deaf").unlink()
        for branch in branches.values():
            assert (await branch.exec(_DIGEST)).stdout == digest


async def test_a_branch_reads_its_step_after_a_restart_and_without_that_history(
    tmp_path: Path,
    store: ObjectStore | None,
) -> None:
    async with HistoryLab(tmp_path, store, 60, nodes=3) as lab:
        parent, _, step, digest = await large_step(lab)
        with lab.only(node := lab.other(*lab.holders())):
            branch = await lab.prism.create(snapshot=step, on_node_loss="lost", history=0)
        await parent.delete()
        await lab.prism.histories.delete(parent.id)
        await lab.agents[node].kill()
        await lab.agents[node].start()
        assert (await branch.exec(_DIGEST)).stdout == digest
        lab.switch(node, "deaf").unlink()
        await branch.delete()
        wait_for("the log is gone", lambda: not any(tmp_path.glob("*/steps/log-*")))


@pytest.mark.parametrize("store", ["store"], indirect=True)
async def test_a_read_waits_for_a_replica_that_returns(
    tmp_path: Path,
    store: ObjectStore,
) -> None:
    async with HistoryLab(tmp_path, store, 60) as lab:
        _, owner, step, digest = await large_step(lab)
        with lab.only(node := lab.other(owner)):
            branch = await lab.prism.create(snapshot=step, on_node_loss="lost")
        await lab.agents[owner].kill()
        store.fault = "away"
        # The fault lasts longer than all retries of one request.
        asyncio.get_running_loop().call_later(8, setattr, store, "fault", "")
        assert (await branch.exec(_DIGEST)).stdout == digest
        lab.switch(node, "deaf").unlink()


async def test_a_longer_outage_is_a_recovery_and_no_other_result(tmp_path: Path) -> None:
    impatient = "from prism_agent.data.logs import source; source._OUTAGE_S = 0"
    async with HistoryLab(tmp_path, None, 60, nodes=3, prelude=impatient) as lab:
        _, _, step, digest = await large_step(lab)
        holders = lab.holders()
        with lab.only(node := lab.other(*holders)):
            branch = await lab.prism.create(snapshot=step)
            for name in holders:
                await lab.agents[name].kill()
            lab.switch(node, "deaf").unlink()

            async def end_the_outage() -> None:
                await asyncio.to_thread(
                    wait_for, "it waits", lambda: "waits for its history" in lab.row(branch).message
                )
                await lab.agents[holders[0]].start()

            async with asyncio.TaskGroup() as group:
                group.create_task(end_the_outage())
                assert (await branch.exec(_DIGEST)).stdout == digest


async def test_a_create_waits_for_the_copy_of_a_step_that_it_needs(tmp_path: Path) -> None:
    async with HistoryLab(tmp_path, None, 60) as lab:
        parent = await lab.prism.create(history="1h")
        (mute := lab.switch((await parent.info()).node, "mute")).touch()
        await parent.exec("echo 1 > a")
        step = f"{parent.id}-step-1"

        async def create(**options: Any) -> None:
            await lab.prism.create(on_node_loss="restore", **options)

        branch = await held(create(snapshot=step))
        mounting = await held(create(mounts=[f"snapshot://{step}:/m"]))
        mute.unlink()
        await asyncio.gather(branch, mounting)


async def test_a_recovery_does_not_copy_what_the_store_has(tmp_path: Path, slack: int) -> None:
    with run_object_store() as bucket:
        async with HistoryLab(tmp_path, bucket, 5 * slack, nodes=3) as lab:
            sandbox, first, _, _ = await large_step(lab)
            written_bytes = bucket.written_bytes
            await lab.lose(first)
            await sandbox.exec("echo 1 > a", check=True)
            for name in lab.agents:
                lab.switch(name, "deaf").unlink()
            moved = await sandbox.exec(f"mv big moved; rm xaa; {_DIGEST}")
            await lab.lose((await sandbox.info()).node)
            assert (await sandbox.exec(_DIGEST)).stdout == moved.stdout
            assert bucket.written_bytes - written_bytes < _MIB
            step = (await sandbox.history(first=moved.step))[0]
            assert (await step.diff()).added == ["/workspace/moved"]


async def move(lab: HistoryLab, sandbox: AsyncSandbox, count: int) -> str:
    """Drain the node of a sandbox for good, and return its next node."""
    old = (await sandbox.info()).node
    await asyncio.to_thread(lab.control.call, "DrainNode", node=old)
    await has_recovered(lab, sandbox, count)
    return (await sandbox.info()).node


async def test_a_drain_copies_no_data_although_the_other_replica_answers_late(
    tmp_path: Path, store: ObjectStore | None
) -> None:
    async with HistoryLab(tmp_path, store, 60, prelude=_UNSURE_WRITER) as lab:
        sandbox, _, _, _ = await large_step(lab)
        node = await move(lab, sandbox, 1)
        assert chunk_bytes(lab, node) < 2 * _MIB
        for name in lab.agents:
            lab.switch(name, "deaf").unlink()


async def test_a_step_reads_the_data_of_earlier_logs_only_when_it_is_needed(
    tmp_path: Path, store: ObjectStore | None
) -> None:
    async with HistoryLab(tmp_path, store, 60, nodes=3) as lab:
        sandbox, _, _, _ = await large_step(lab)
        await move(lab, sandbox, 1)
        digest = (await sandbox.exec(f"echo 1 > a; rm xaa; ln xab link; {_DIGEST}")).stdout
        node = await move(lab, sandbox, 2)
        await sandbox.exec("echo 2 > /tmp/b", check=True)
        assert chunk_bytes(lab, node) < 2 * _MIB
        assert all(log_bytes(lab, it) < 25 * _MIB for it in lab.agents)
        await lab.agents[node].kill()
        await lab.agents[node].start()
        assert (await sandbox.exec(_DIGEST)).stdout == digest
        for name in lab.agents:
            lab.switch(name, "deaf").unlink()


async def test_a_recovery_repeats_the_data_that_only_one_node_has(
    tmp_path: Path, slack: int
) -> None:
    async with HistoryLab(tmp_path, None, 5 * slack, nodes=3) as lab:
        sandbox, first, _, digest = await large_step(lab)
        (peer,) = set(lab.holders()) - {first}
        lab.switch(peer, "mute").touch()  # so the old log gets no new replica
        with lab.only(node := lab.other(first, peer)):
            await lab.lose(first)
            await has_recovered(lab, sandbox, 1)
        lab.switch(node, "deaf").unlink()
        assert (await sandbox.exec(f"touch a; {_DIGEST}")).stdout == digest
        # The answer may be early, because the new log had no second place during the cordon.
        wait_for("the peer has the data twice", lambda: log_bytes(lab, peer) > 45 * _MIB)


async def test_a_write_waits_until_the_earlier_log_has_a_second_copy_again(tmp_path: Path) -> None:
    async with HistoryLab(tmp_path, None, 60, nodes=4, prelude=_MUTE_ONE_LOG) as lab:
        lab.control.call("CordonNode", node="four")
        sandbox, first, _, digest = await large_step(lab)
        (earlier,) = lab.switch(first, "steps").glob("log-*")
        node = await move(lab, sandbox, 1)
        await remove_node(lab, first)
        await replicated(lab.prism, sandbox)
        (mute := lab.switch(node, f"mute-{earlier.name}")).touch()
        lab.control.call("UncordonNode", node="four")
        await remove_node(lab, lab.other(first, node))
        wait_for("the new log has its replica again", lambda: "four" in lab.holders())
        write = await held(sandbox.exec("echo 1 > /a"), 3)
        mute.unlink()
        await write
        await remove_node(lab, node)
        lab.switch("four", "deaf").unlink()
        assert (await sandbox.exec(f"cat /a; {_DIGEST}")).stdout == f"1\n{digest}"

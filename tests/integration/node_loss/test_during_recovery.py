"""Calls and drains that arrive while a sandbox is on its way to another node."""

import asyncio
import contextlib
from collections.abc import Awaitable
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_agent.data.logs.segment import footer_bytes
from prism_agent.runtime.namespaces.sandbox_directory import CONTROL_SOCKET
from prism_client import AsyncSandbox, PrismError
from prism_client.aio.snapshot_files import AsyncSnapshot
from prism_contract.image_names import step_name
from prism_contract.limits import UNCOPIED_STEPS_MAX
from tests import needs
from tests.integration.node_loss.front_ends import docker
from tests.integration.node_loss.rounds import run_engine
from tests.integration.recoveries import HistoryLab, has_recovered, held, recovered
from tests.integration.replication import replicated
from tests.rigs import faults
from tests.rigs.node_loss import reached, run_lab
from tests.rigs.programs import prismctl
from tests.rigs.saved_images import BASE
from tests.rigs.waiting import until, until_result, wait_for

pytestmark = needs.sandboxes

#: For agents: no step gets its files.
_ONLY_GAPS = """
from prism_agent.sandboxes.history.appender import StepAppender
append = StepAppender.append
StepAppender.append = lambda self, log, stream, steps, changes, *_, **__: append(
    self, log, stream, steps, changes, "a test has dropped its files"
)
"""
#: For agents: while their directory has the file `no-reports`, they report no sandbox. A report
#: that waits adds a byte to the file.
_HELD_REPORTS = """
from prism_agent.sandboxes.reporter import Reporter
queue = Reporter._queue
def hold_report(self, sandbox_id):
    try:
        os.truncate(sys.argv[1].removeprefix("--data-dir=") + "/no-reports", 1)
    except FileNotFoundError:
        queue(self, sandbox_id)
    else:
        asyncio.get_running_loop().call_later(0.05, hold_report, self, sandbox_id)
Reporter._queue = hold_report
"""
#: For agents: while their directory has the file `no-steps`, they store no step.
_HELD_STEPS = 'writer.StepWriter._store = held(writer.StepWriter._store, "no-steps")\n'


def _begin(call: Awaitable[Any]) -> "asyncio.Future[Any]":
    return asyncio.ensure_future(call)  # noqa: TID251 - the test awaits it later


async def _restore(_: HistoryLab, sandbox: AsyncSandbox, step: int) -> None:
    await sandbox.restore(step)
    assert await sandbox.files.read("a") == "1\n"


async def _branch(lab: HistoryLab, sandbox: AsyncSandbox, step: int) -> None:
    branch = await lab.prism.create(snapshot=step_name(sandbox.id, step), node="three")
    assert await branch.files.read("a") == "1\n"


async def _diff(_: HistoryLab, sandbox: AsyncSandbox, step: int) -> None:
    assert not await (await sandbox.diff(step)).patch()


async def _submit(_: HistoryLab, sandbox: AsyncSandbox, step: int) -> None:
    await sandbox.submission(step, ["/workspace"])


async def _describe(_: HistoryLab, sandbox: AsyncSandbox, step: int) -> None:
    request = snapshot_pb2.GetSnapshotRequest(name=step_name(sandbox.id, step))
    await vars(sandbox)["_connection"].call(lambda it: it.snapshots.GetSnapshot, request)


async def _read(_: HistoryLab, sandbox: AsyncSandbox, step: int) -> None:
    files = AsyncSnapshot(step_name(sandbox.id, step), vars(sandbox)["_connection"]).files
    assert await files.read("/workspace/a") == "1\n"


async def test_an_answered_step_without_a_copy_can_be_used_during_the_recovery(
    tmp_path: Path, slack: int
) -> None:
    uses = _restore, _branch, _diff, _submit, _describe, _read
    async with HistoryLab(tmp_path, None, 6 * slack, nodes=3) as lab:
        with lab.only("one"):
            sandboxes = [await lab.prism.create(on_node_loss="restore") for _ in 2 * uses]
        await asyncio.gather(*(it.exec("echo 1 > /workspace/a", check=True) for it in sandboxes))
        await asyncio.gather(*(replicated(lab.prism, it) for it in sandboxes))
        lab.switch("one", "mute").touch()
        calls = [
            partial(use, lab, sandbox, (await sandbox.exec("cat a")).step)
            for use, sandbox in zip(2 * uses, sandboxes, strict=True)
        ]
        await faults.kill_node(lab.agents["one"])
        tasks = [_begin(asyncio.wait_for(call(), 40 * slack)) for call in calls[: len(uses)]]
        get = partial(asyncio.to_thread, lab.control.call, "GetNode", node="one")
        await until_result(get, lambda it: it.state != node_pb2.NODE_STATE_READY)
        tasks += [_begin(asyncio.wait_for(call(), 40 * slack)) for call in calls[len(uses) :]]
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert not [(use.__name__, it) for use, it in zip(2 * uses, results, strict=True) if it]

        with pytest.raises(PrismError) as missing:
            await sandboxes[0].restore(10 * UNCOPIED_STEPS_MAX)
        assert missing.value.origin == "caller"


@needs.programs("docker")
async def test_docker_kill_delivers_its_signal_or_fails(tmp_path: Path, slack: int) -> None:
    async with run_lab(tmp_path, slack) as lab:
        with run_engine(lab.control.api, tmp_path) as host:
            run = partial(docker, host)
            # Only a command that keeps the container alive starts again after a signal.
            command = "sleep", "1000"
            name = (await run("run", "-d", BASE, *command)).stdout[:12]
            sandbox = await lab.prism.connect(name)
            attached = lab.begin(run("run", "--name=attached", BASE, *command, status=255))
            await until_result(partial(run, "ps"), lambda it: "attached" in it.stdout)
            other = await lab.prism.connect((await run("ps", "-qfname=attached")).stdout.strip())
            restarts = [lab.hold(it.id, "requested", node=1) for it in (sandbox, other)]
            await lab.strike("kill")

            # The signal reaches the next node before the second start of the command.
            killing = await held(run("kill", "-s", "USR1", name))
            restarts[0].unlink()
            await killing
            assert (await asyncio.wait_for(run("wait", name), 20 * slack)).stdout == "138\n"

            # The command of an attached container cannot run again after a signal.
            signalled = lab.hold(other.id, "copied")  # the gate has recorded the signal by then
            killing = lab.begin(run("kill", "-s", "INT", "attached", status=1))
            await reached(signalled, killing)
            signalled.unlink()
            restarts[1].unlink()
            assert "did not get the signal" in (await killing).stderr
            await attached


async def test_a_running_command_outlasts_the_drain_of_its_next_node(
    tmp_path: Path, slack: int
) -> None:
    async with HistoryLab(tmp_path, None, 20 * slack, nodes=3, prelude=_HELD_REPORTS) as lab:
        with lab.only("one"):
            sandbox = await lab.prism.create(on_node_loss="restore")
        await sandbox.exec("true")
        process = await sandbox.start_exec("sleep 3; echo done")

        def wait_on_two(state: int) -> None:
            def is_there() -> bool:
                row = lab.row(sandbox)
                return bool(row.node_name == "two" and row.state == state)

            wait_for("it is on the next node", is_there)

        lab.control.call("CordonNode", node="three")
        (unreported := lab.switch("two", "no-reports")).touch()
        async with faults.agent_frozen(lab.agents["two"]):
            lab.control.call("DrainNode", node="one", deadline={"nanos": 1_000_000})
            wait_on_two(pb.SANDBOX_STATE_SCHEDULED)
            lab.control.call("DrainNode", node="two")
            wait_on_two(pb.SANDBOX_STATE_STOPPING)
        # The node now knows the sandbox, but has never run it.
        await until(lambda: unreported.stat().st_size)
        result = await held(process.wait())
        unreported.unlink()
        lab.control.call("UncordonNode", node="three")
        assert (await result).exit_code == 0


@pytest.mark.parametrize("is_adopted", [True, False])
async def test_a_first_command_runs_again_if_a_restarted_agent_records_the_start(
    tmp_path: Path, slack: int, is_adopted: bool
) -> None:
    """The start of a large branch takes long to store, and its first command does not wait."""
    async with HistoryLab(tmp_path, None, 6 * slack, nodes=3, prelude=_HELD_STEPS) as lab:
        agent = lab.agents["one"]
        (unstored := lab.switch("one", "no-steps")).touch()
        with lab.only("one"):
            sandbox = await lab.prism.create(on_node_loss="restore")
        result = _begin(sandbox.exec(f"echo 1 >> a; sleep {3 * slack}; cat a"))

        def find_sleep() -> psutil.Process | None:
            with contextlib.suppress(psutil.NoSuchProcess):
                supervisors = map(psutil.Process, agent.supervised(sandbox.id))
                programs = (it for each in supervisors for it in each.children(recursive=True))
                return next((it for it in programs if it.name() == "sleep"), None)

        (await until(find_sleep)).suspend()
        await agent.kill()
        unstored.unlink()
        if not is_adopted:  # like a sandbox whose last process hangs in the kernel
            (control,) = agent.data_dir.glob(f"*/{sandbox.id}/{CONTROL_SOCKET}")
            control.unlink()
        await agent.start()
        if is_adopted:
            await replicated(lab.prism, sandbox)
            await faults.kill_node(agent)
        assert (await result).stdout == "1\n"
        assert lab.row(sandbox).recoveries == 1


@pytest.mark.parametrize("has_good_copy", [True, False])
async def test_the_drain_of_a_writer_with_a_damaged_segment_ends(
    tmp_path: Path, slack: int, has_good_copy: bool
) -> None:
    async with HistoryLab(tmp_path, None, 20 * slack, nodes=3) as lab:
        sandbox, owner = await lab.episode(4)
        await lab.agents[owner].kill()
        for name in [owner] if has_good_copy else lab.holders():
            (segment,) = lab.switch(name, "steps").glob("log-*/2")
            segment.unlink()
        await lab.agents[owner].start()
        drain = "node", "drain", owner, "--wait", f"--request-timeout={30 * slack}s"
        done = prismctl(lab.api, *drain, status=0 if has_good_copy else 1)
        if has_good_copy:
            assert await recovered(sandbox) == "1234"
        else:
            assert "has the only copy of histories" in done.stderr


def _damage(log: Path, kind: str) -> None:
    segments = sorted(
        (it for it in log.iterdir() if it.name.isdigit()), key=lambda it: int(it.name)
    )
    if kind == "missing":
        segments[1].unlink()
        return
    for each in segments:
        data = each.read_bytes()
        # The footer at the end has the index, so without its damage the steps are still listed.
        size = len(data) if kind == "index" else len(data) - footer_bytes(data)
        each.write_bytes(bytes(size) + data[size:])


@pytest.mark.parametrize(
    ("kind", "writer"),
    [("missing", "removed"), ("records", "removed"), ("index", "back"), ("records", "back")],
)
async def test_a_recovery_fails_if_its_log_is_damaged_in_all_replicas(
    tmp_path: Path, slack: int, kind: str, writer: str
) -> None:
    async with HistoryLab(tmp_path, None, 4 * slack) as lab:
        sandbox, owner = await lab.episode(4)
        await lab.agents[owner].kill()
        for name in lab.agents:
            (log,) = lab.switch(name, "steps").glob("log-*")
            _damage(log, kind)
        # The lost node may have a good copy.
        wait_for("it waits", lambda: lab.row(sandbox).reason == "HISTORY_UNREACHABLE")
        if writer == "removed":
            lab.control.call("DeleteNode", node=owner, force=True)
        else:
            await lab.agents[owner].start()
        wait_for("it fails", lambda: lab.row(sandbox).state == pb.SANDBOX_STATE_FAILED, 180)
        with pytest.raises(PrismError, match="no replica has a good copy") as lost:
            await sandbox.exec("true")
        assert lost.value.cause == "HISTORY_LOST"
        assert lost.value.origin == "cluster"


@pytest.mark.parametrize("kind", ["index", "records"])
async def test_a_recovery_from_a_damaged_replica_waits_for_the_node_with_a_good_copy(
    tmp_path: Path, slack: int, kind: str
) -> None:
    async with HistoryLab(tmp_path, None, 4 * slack) as lab:
        sandbox, owner = await lab.episode(4)
        await lab.agents[owner].kill()
        (log,) = lab.switch(lab.other(owner), "steps").glob("log-*")
        _damage(log, kind)
        wait_for("it waits", lambda: lab.row(sandbox).reason == "HISTORY_UNREACHABLE")
        lines = await held(recovered(sandbox), 5)
        await lab.agents[owner].start()
        assert await lines == "1234"


async def test_a_recovery_fails_if_its_base_snapshot_has_no_replica_left(
    tmp_path: Path, slack: int
) -> None:
    async with HistoryLab(tmp_path, None, 4 * slack) as lab:
        original = await lab.prism.create()
        await original.exec("head -c 1M /dev/urandom > large")
        await original.snapshot("base")
        await original.delete()
        get = partial(lab.control.call, "GetSnapshot", name="base")
        wait_for("both nodes have it", lambda: get().redundancy.reachable == 2)
        await lab.add_agents(names=["three"])
        lab.control.call("CordonNode", node="two")
        lab.control.call("CordonNode", node="three")
        sandbox = await lab.prism.create(snapshot="base", on_node_loss="restore")
        lab.control.call("UncordonNode", node="three")
        await sandbox.exec("echo 1 > a")
        await replicated(lab.prism, sandbox)

        await lab.lose("one", "two")
        lab.control.call("DeleteNode", node="one", force=True)
        wait_for("it waits", lambda: "node two" in lab.row(sandbox).message)
        lab.control.call("DeleteNode", node="two", force=True)
        wait_for("it fails", lambda: lab.row(sandbox).state == pb.SANDBOX_STATE_FAILED)
        with pytest.raises(PrismError, match="snapshot base") as lost:
            await sandbox.exec("true")
        assert lost.value.cause == "HISTORY_LOST"


async def test_a_recovery_without_files_gives_no_step_number_twice(
    tmp_path: Path, slack: int
) -> None:
    async with HistoryLab(tmp_path, None, 4 * slack, prelude=_ONLY_GAPS) as lab:
        sandbox = await lab.prism.create(on_node_loss="restore")
        await sandbox.exec("true")
        owner = (await sandbox.info()).node
        lab.switch(owner, "mute").touch()
        call = await held(sandbox.exec("echo lost"))
        last = (await sandbox.history())[-1]
        assert last.command == "echo lost"
        await lab.lose(owner)
        await has_recovered(lab, sandbox, 1)
        assert last.number not in [it.number for it in await sandbox.history()]
        await asyncio.gather(call, return_exceptions=True)

"""Outages of the control plane, failed starts and drains, with real nodes (docs/adr/0252)."""

import asyncio
import signal
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest

from prism_agent.reconciler.model import Phase
from prism_client import AsyncPrism, AsyncSandbox, LeaseExpiredError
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
from prism_agent.errors import StartTimeoutError
from prism_agent.sandboxes.start import StartHandler
from prism_contract.errors import DiskFullError
async def fail(*arguments, original={method}, **options):
    with contextlib.suppress(FileExistsError, FileNotFoundError):
        os.symlink(str(os.getpid()), "{directory}/pid")
    if os.path.isdir("{directory}") and os.readlink("{directory}/pid") == str(os.getpid()):
        raise {error}
    return await original(*arguments, **options)
{method} = fail
"""
#: For an agent: while the file `CUT` exists, it has no session, but its API still answers.
_CUT_OFF = """
import asyncio, os
from prism_agent.cluster.session import Session
CUT = "{directory}/cut-" + str(os.getpid())
async def connect(*arguments, original=Session._connect):
    while os.path.exists(CUT):
        await asyncio.sleep(0.05)
    session = asyncio.ensure_future(original(*arguments))
    try:
        while not (os.path.exists(CUT) or session.done()):
            await asyncio.wait([session], timeout=0.05)
        return session.done() and session.result()
    finally:
        session.cancel()
Session._connect = connect
"""
#: A reverse forward is a way out, so its sandbox is frozen when the lease ends.
_NOWHERE = "127.0.0.1:9"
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
        AsyncExitStack() as stack,
        asyncio.TaskGroup() as tasks,
    ):
        plain = await prism.create()
        restorable = await prism.create(on_node_loss="restore")
        await stack.enter_async_context(restorable.reverse_forward(8000, to=_NOWHERE))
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


@needs.cgroups
@pytest.mark.parametrize("restarts_agent", [False, True])
async def test_an_outage_fails_no_command_without_a_way_out_and_is_blamed_with_one(
    tmp_path: Path, slack: int, *, restarts_agent: bool
) -> None:
    async with (
        Cluster(tmp_path, prelude=short_lease(4 * slack), agents=["one", "two"]) as cluster,
        AsyncExitStack() as stack,
        asyncio.TaskGroup() as tasks,
    ):
        create = partial(cluster.prism.create, on_node_loss="restore")
        isolated = await create()
        connected = await create()
        await stack.enter_async_context(connected.reverse_forward(8000, to=_NOWHERE))
        idle = await create(idle_timeout=8 * slack)
        agents = {it: cluster.agents[(await it.info()).node] for it in (isolated, connected)}
        # The work ends after the lease, and its time limit ends before the outage does.
        work = f"for i in $(seq {14 * slack}); do sleep 0.5; done"
        test = f"touch log; timeout {12 * slack} sh -c '{work}'"
        passes = tasks.create_task(isolated.exec(test))
        fails = tasks.create_task(_raises_lease_expired(connected, test))
        await has_begun(isolated)
        await has_begun(connected)
        await idle.exec("true")

        cluster.control.signal(signal.SIGSTOP)
        try:
            await asyncio.to_thread(
                wait_for, "a freeze", lambda: agents[connected].records()[connected.id].is_frozen
            )
            await asyncio.sleep(2 * slack)  # the supervisors' leases end too
            if restarts_agent:
                for agent in set(agents.values()):
                    await agent.kill()
                    await agent.start()
            await asyncio.sleep(8 * slack)  # the length of the fault
            assert not agents[isolated].records()[isolated.id].is_frozen
            assert not passes.done()
        finally:
            cluster.control.signal(signal.SIGCONT)

        assert (await passes).exit_code == 0
        error = await fails
        assert error.origin == "cluster"
        assert error.result.exit_code == 124
        assert (await connected.exec("exit 3")).reason == ""
        assert (await idle.info()).state == "READY"
        assert [epoch_of(cluster, it) for it in (isolated, connected)] == [1, 1]
        history = partial(cluster.prism.histories.get, connected.id)
        await until_result(history, lambda it: it.cluster_fault == "LEASE_EXPIRED")


async def test_a_sandbox_that_runs_on_shows_nothing_and_is_removed_after_its_recovery(
    tmp_path: Path, slack: int
) -> None:
    lease = short_lease(4 * slack)
    fault = _CUT_OFF.format(directory=tmp_path)
    async with (
        Cluster(tmp_path, prelude=lease, agents=["one", "two"], agent_prelude=fault) as cluster,
        asyncio.TaskGroup() as tasks,
    ):
        sandbox = await cluster.prism.create(on_node_loss="restore")
        await sandbox.exec("echo first > log")
        old = cluster.agents[(await sandbox.info()).node]
        # The command ends after the lease, shortly before the recovery.
        command = f"sleep {5 * slack}; echo second >> log; cat log"
        result = tasks.create_task(sandbox.exec(command))
        await until_result(sandbox.execs, lambda execs: any(it.is_running for it in execs))
        cut = tmp_path / f"cut-{old.pid}"
        cut.touch()
        await until_result(sandbox.info, lambda it: it.state == "READY" and it.node != old.name)
        assert old.records()[sandbox.id].phase is Phase.READY
        assert (await result).stdout == "first\nsecond\n"
        cut.unlink()
        assert (await sandbox.exec("cat log")).stdout == "first\nsecond\n"
        await until(lambda: sandbox.id not in old.records())


async def _raises_lease_expired(sandbox: AsyncSandbox, command: str) -> LeaseExpiredError:
    with pytest.raises(LeaseExpiredError) as raised:
        await sandbox.exec(command)
    return raised.value


@pytest.mark.parametrize(
    ("method", "error"),
    [
        ("StartHandler._launch", "StartTimeoutError('the start has timed out')"),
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

"""Kill and restart the agent: its sandboxes, their execs and all output survive."""

import signal
import time
from pathlib import Path
from typing import Final

import grpc
import grpc.aio
import psutil
import pytest
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import snapshot_pb2 as pb

from prism_agent import limits
from prism_agent.linux import cgroups
from prism_agent.storage.journal import Journal
from prism_client import AsyncPrism
from tests import needs
from tests.rigs.agent.process import MAIN, AgentProcess, running
from tests.rigs.agent.steps import (
    DELETED,
    READY,
    STOPPED,
    failure,
    kill_all,
    kill_and_restart,
    outlast_lease,
    pause,
    resume,
    wait_until_removed,
)
from tests.rigs.cluster import Cluster
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import WAIT_S, until


async def test_execs_survive_a_kill_of_the_agent_and_none_runs_twice(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    count = ["sh", "-c", "echo x >> /workspace/runs"]
    assert (await agent.run(sandbox, count, request_id="lost")).code == 0
    execs = agent.data_dir / "sandboxes" / sandbox / "execs"
    # The agent deletes output only after it has recorded the exit as settled.
    await until(lambda: b'"settled":true' in (execs / "0.records").read_bytes())
    command = ["sh", "-c", "echo before; read x; echo $x; seq 50000; exit 9"]
    call = agent.start_exec(sandbox, command, stdin=True, request_id="once")
    so_far = await call.read_until(b"before\n")

    await agent.end(signal.SIGKILL)
    (execs / "1.ring").unlink()
    await agent.start()
    await control_plane.wait_for_registrations(2)
    assert control_plane.registered() == {sandbox: READY}

    attached = agent.attach(sandbox, so_far.exec_id, after_sequence=so_far.sequences[-1])
    await attached.send(stdin=b"hello\n")
    result = await attached.result()
    expected = b"hello\n" + b"".join(b"%d\n" % i for i in range(1, 50001))
    assert result.stdout == expected
    assert result.code == 9
    repeated = await agent.start_exec(sandbox, command, stdin=True, request_id="once").result()
    assert repeated.exec_id == so_far.exec_id
    assert repeated.stdout == b"before\n" + expected

    assert (await failure(agent.run(sandbox, count, request_id="lost"))).reason == "NOT_FOUND"
    assert await agent.sh(sandbox, "cat runs") == "x"


@needs.sandboxes
async def test_exec_of_a_client_goes_on_when_its_agent_is_killed(tmp_path: Path) -> None:
    with Cluster(tmp_path / "control", 1) as cluster:
        (control,) = cluster.nodes
        agent = AgentProcess(tmp_path / "data", control.api, "--runtime=namespaces")
        async with running(agent), AsyncPrism(control.api, request_timeout=WAIT_S) as prism:
            sandbox = await prism.create()
            process = await sandbox.start_exec(
                "echo 1; until [ -e go ]; do sleep 0.1; done; seq 2 20"
            )
            lines = aiter(process.lines())
            assert await anext(lines) == "1"
            # A leader that stands still takes no node for lost, so the restart may be slow.
            control.signal(signal.SIGSTOP)
            try:
                await agent.kill()
                await agent.start()
            finally:
                control.signal(signal.SIGCONT)
            await agent.run(sandbox.id, ["touch", "go"], wait_ready=True)
            assert [line async for line in lines] == [str(i) for i in range(2, 21)]


@needs.sandboxes
async def test_next_agent_reports_what_happened_while_none_was_running(
    control_plane: FakeControlPlane, tmp_path: Path, slack: int
) -> None:
    agent = AgentProcess(tmp_path / "data", control_plane.address, "--runtime=namespaces")
    async with running(agent):
        execs = {}
        for name in ("sb-exits", "sb-dies", "sb-unassigned"):
            await control_plane.create(name)
            argv = ["sh", "-c", "sleep 1000; echo late; exit 6"]
            execs[name] = (await agent.run(name, argv, detach=True)).exec_id
        await control_plane.create("sb-ttl")
        expire_time = control_plane.assign("sb-ttl", ttl_s=2 * slack).expire_time
        await until(lambda: agent.records()["sb-ttl"].wanted.expire_time_s > 0)
        assert await agent.end() == 0  # by default, the sandboxes keep running

        supervisor = psutil.Process(max(agent.supervised("sb-exits")))
        await until(lambda: len(supervisor.children(recursive=True)) == 2)
        supervisor.children()[0].children()[0].terminate()
        await until(lambda: not supervisor.children())
        kill_all(agent.supervised("sb-dies"))
        await until(lambda: not agent.supervised("sb-dies"))
        del control_plane.assignments["sb-unassigned"]
        await until(lambda: time.time_ns() > expire_time.ToNanoseconds())
        await agent.start()

        result = await agent.attach("sb-exits", execs["sb-exits"]).result()
        assert result.stdout == b"late\n"
        assert result.code == 6
        assert (await control_plane.wait_for("sb-dies", STOPPED)).reason == "PROCESS_LOST"
        error = await failure(agent.attach("sb-dies", execs["sb-dies"]).result())
        assert error.status_code is grpc.StatusCode.UNAVAILABLE
        for name, reason in (("sb-ttl", "TTL_EXPIRED"), ("sb-unassigned", "NOT_ASSIGNED")):
            assert (await control_plane.wait_for(name, DELETED)).reason == reason
            await wait_until_removed(agent, name)


@needs.cgroups
async def test_agent_removes_leftovers_when_it_starts(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    groups = agent.open_cgroups()
    await agent.end(signal.SIGKILL)
    (agent.data_dir / "journal").unlink()
    groups.create("sb-unknown", cgroups.CgroupLimits(2**24, 8, 100))
    control_plane.assignments.clear()
    await agent.start()
    await wait_until_removed(agent, sandbox)
    await wait_until_removed(agent, "sb-unknown")
    assert [each.stem for each in (agent.data_dir / "rescued").iterdir()] == [sandbox]


@needs.cgroups
async def test_lease_ends_only_sandboxes_that_may_be_rescheduled(
    control_plane: FakeControlPlane, tmp_path: Path, slack: int
) -> None:
    control_plane.lease_s = 2.0 * slack
    moves = sandbox_pb2.SandboxSpec(on_node_loss=sandbox_pb2.ON_NODE_LOSS_RESCHEDULE)
    agent = AgentProcess(tmp_path / "data", control_plane.address, "--runtime=namespaces")
    async with running(agent):
        await control_plane.create("sb-stays")
        for name in ("sb-moves", "sb-paused"):
            await control_plane.create(name, spec=moves)
        # The agent renews their leases, also that of a sandbox that cannot read its messages.
        await pause(control_plane, "sb-paused")
        await outlast_lease(control_plane)
        await resume(control_plane, "sb-paused")
        for name in ("sb-moves", "sb-paused"):
            assert await agent.sh(name, "sleep 0.1; echo on") == "on"

        # Without an agent, the supervisor ends the sandbox.
        await agent.end(signal.SIGKILL)
        limit_s = control_plane.lease_s + limits.LEASE_GRACE_S + 8 * slack
        await until(lambda: not agent.supervised("sb-moves"), limit_s)
        await agent.start()
        await control_plane.wait_for("sb-moves", STOPPED)

        # Without answers of the leader, the agent freezes it, and thaws it afterwards.
        await control_plane.create("sb-later", spec=moves)
        control_plane.acknowledges = False
        await until(lambda: agent.records()["sb-later"].is_frozen, limit_s)
        assert await agent.sh("sb-stays", "echo on") == "on"
        control_plane.acknowledges = True
        await agent.end(signal.SIGKILL)
        await agent.start()
        await until(lambda: not agent.records()["sb-later"].is_frozen, limit_s)
        assert await agent.sh("sb-later", "echo on") == "on"


async def test_corrupt_journal_record_costs_only_its_sandbox_and_is_reported(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    for name in ("sb-corrupt", "sb-last"):
        await control_plane.create(name)
    await agent.kill()
    assert "sb-corrupt" in agent.records()  # this moves all records into one file
    path = agent.data_dir / "journal"
    data = bytearray(path.read_bytes())
    at = data.rindex(b"sb-corrupt")  # in its record, which follows its key
    data[at] ^= 0xFF
    path.write_bytes(data)
    # The leader removes assignments of sandboxes that an agent has lost.
    control_plane.assignments.pop("sb-corrupt")
    await kill_and_restart(agent, control_plane)
    assert control_plane.registered() == {sandbox: READY, "sb-last": READY}
    await wait_until_removed(agent, "sb-corrupt")
    assert [each.stem for each in (agent.data_dir / "rescued").iterdir()] == ["sb-corrupt"]
    health = await agent.node.GetHealth(node_pb2.GetHealthRequest())
    (check,) = [each for each in health.checks if each.name == "journal"]
    assert check.status == node_pb2.HEALTH_STATUS_WARNING
    assert "the record of sandbox sb-corrupt cannot be read" in check.message
    assert (await agent.run(sandbox, ["echo", "x"])).stdout == b"x\n"


@needs.root
async def test_files_survive_the_restart_of_an_agent_with_private_mounts(
    control_plane: FakeControlPlane, tmp_path: Path
) -> None:
    """Systemd gives a service private mounts for PrivateTmp= and ProtectSystem=."""
    agent = AgentProcess(
        tmp_path / "data",
        control_plane.address,
        "--runtime=namespaces",
        "--on-exit=delete",
        prefix=("unshare", "--mount", "--propagation=private"),
    )
    await agent.start()
    await control_plane.wait_for_registrations(1)
    for name in ("sb-1", "sb-2"):
        await control_plane.create(name)
        await agent.run(name, ["sh", "-c", "echo kept > f"])
    await control_plane.halt("sb-2")
    await kill_and_restart(agent, control_plane)
    assert control_plane.registered() == {"sb-1": READY, "sb-2": STOPPED}
    await control_plane.halt("sb-1")
    for name in ("sb-1", "sb-2"):
        await control_plane.start_again(name)
        assert (await agent.run(name, ["cat", "f"])).stdout == b"kept\n"
    assert await agent.end() == 0
    assert "not outlive" not in agent.log.read_text()


async def reboot(agent: AgentProcess, control_plane: FakeControlPlane) -> None:
    """Kill all processes, and start the agent as if the machine had booted again."""
    await agent.end(signal.SIGKILL)
    records = agent.records()
    for name in records:
        kill_all(agent.supervised(name))
        await until(lambda name=name: not agent.supervised(name))
    journal = Journal(agent.data_dir / "sandboxes")
    for record in records.values():
        record.boot_id = "an-earlier-boot"
        journal.write(record)
    journal.close()
    count = len(control_plane.registrations)
    await agent.start()
    await control_plane.wait_for_registrations(count + 1)


@needs.root
async def test_sandboxes_keep_their_files_over_a_reboot(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    names = ("sb-ran", "sb-stopped", "sb-always")
    stays = sandbox_pb2.SandboxSpec()
    restarts = sandbox_pb2.SandboxSpec(on_node_loss=sandbox_pb2.ON_NODE_LOSS_RESCHEDULE)
    for name in names:
        await control_plane.create(name, spec=restarts if name == "sb-always" else stays)
        await agent.run(name, ["sh", "-c", f"echo {name} > /root/kept; sync"])
    await control_plane.halt("sb-stopped")
    await reboot(agent, control_plane)
    registered = {each.sandbox_id: each for each in control_plane.registrations[-1].sandboxes}
    ran = registered["sb-ran"]
    stopped = registered["sb-stopped"]
    assert ran.state == STOPPED
    assert ran.reason == "NODE_REBOOTED"
    assert stopped.state == STOPPED
    assert stopped.reason == ""
    await control_plane.wait_for("sb-always", READY)
    for name in ("sb-ran", "sb-stopped"):
        await control_plane.start_again(name)
    for name in names:
        assert (await agent.run(name, ["cat", "/root/kept"])).stdout.decode() == f"{name}\n"


#: An agent that kills itself during a snapshot, while the disk is frozen.
_KILLED: Final = """
import os, signal
from prism_agent.data.snapshots.saving import DiskAccess
def die(access):
    with access.frozen():
        os.kill(os.getpid(), signal.SIGKILL)
DiskAccess.open = die
from prism_agent.main import main
main()
"""


@needs.root
async def test_next_agent_lets_the_sandbox_write_again_after_half_a_snapshot(
    control_plane: FakeControlPlane, tmp_path: Path
) -> None:
    agent = AgentProcess(tmp_path / "data", control_plane.address, "--runtime=namespaces")
    agent.program = _KILLED
    async with running(agent):
        await control_plane.create("sb-1")
        fork = pb.CreateSnapshotRequest(sandbox="sb-1", name="x", kind=pb.SNAPSHOT_KIND_FORK)
        with pytest.raises(grpc.aio.AioRpcError):
            await agent.snapshots.CreateSnapshot(fork)
        await agent.wait()
        agent.program = MAIN
        await agent.start()
        result = await agent.run("sb-1", ["sh", "-c", "echo x > /file && sync && cat /file"])
        assert result.stdout == b"x\n"
        assert not (await agent.snapshots.ListSnapshots(pb.ListSnapshotsRequest())).snapshots
        await agent.snapshots.CreateSnapshot(pb.CreateSnapshotRequest(sandbox="sb-1", name="x"))


@needs.cgroups
async def test_a_lease_that_ends_while_the_agent_stops_is_not_blamed_on_the_sandbox(
    control_plane: FakeControlPlane, tmp_path: Path, slack: int
) -> None:
    control_plane.lease_s = 2.0 * slack
    moves = sandbox_pb2.SandboxSpec(on_node_loss=sandbox_pb2.ON_NODE_LOSS_RESCHEDULE)
    agent = AgentProcess(tmp_path / "data", control_plane.address, "--runtime=namespaces")
    # An agent that sends its last steps to a slow store does not watch its lease any more.
    agent.program = (
        "import asyncio; from prism_agent.cluster.lease import NodeLease; "
        f"NodeLease.watch = lambda _: asyncio.Event().wait()\n{agent.program}"
    )
    async with running(agent):
        await control_plane.create("sb-moves", spec=moves)
        control_plane.acknowledges = False
        ended = await control_plane.wait_for("sb-moves", STOPPED)
        assert ended.reason == "LEASE_EXPIRED"


@needs.gvisor
async def test_sandboxes_in_gvisor_outlast_a_lease_while_they_are_frozen(
    control_plane: FakeControlPlane, tmp_path: Path, slack: int
) -> None:
    control_plane.lease_s = 3.0 * slack
    moves = sandbox_pb2.SandboxSpec(on_node_loss=sandbox_pb2.ON_NODE_LOSS_RESCHEDULE)
    agent = AgentProcess(tmp_path / "data", control_plane.address, "--runtime=gvisor")
    names = [f"sb-{it}" for it in range(4)]  # the thaw is a race
    async with running(agent):
        for name in names:
            await control_plane.create(name, spec=moves)
            await pause(control_plane, name)
        await outlast_lease(control_plane)
        for name in names:
            await resume(control_plane, name)
            assert await agent.sh(name, "echo on") == "on"

"""Kill and restart the agent: its sandboxes, their execs and all output survive."""

import contextlib
import os
import signal
import time
from pathlib import Path

import grpc
import grpc.aio
import pytest
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.linux import cgroup_discovery, cgroups
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.steps import (
    DELETED,
    READY,
    STOPPED,
    kill_and_restart,
    leftovers,
    outlast_lease,
    wait_until,
    wait_until_removed,
)


async def test_running_exec_survives_kill_of_the_agent(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    script = "for i in $(seq 1 2000); do echo line $i; done; read x; echo $x; seq 1 50000; exit 9"
    call = agent.start_exec(sandbox, ["sh", "-c", script], stdin=True, request_id="once")
    so_far = await call.read_until(b"line 2000\n")
    await kill_and_restart(agent, control_plane)
    registered = {each.sandbox_id: each.state for each in control_plane.registrations[-1].sandboxes}
    assert registered == {sandbox: READY}
    attached = agent.attach(sandbox, so_far.exec_id, after_sequence=so_far.sequences[-1])
    await attached.send_attach(stdin=b"hello\n")
    result = await attached.result()
    expected = b"hello\n" + b"".join(b"%d\n" % i for i in range(1, 50001))
    assert result.stdout == expected
    assert result.exit == sandbox_pb2.ExecExit(exit_code=9)
    whole = await agent.attach(sandbox, so_far.exec_id).result()
    assert whole.stdout == so_far.stdout + expected
    # Without input: the call may end before the client could send some.
    again = agent.start_exec(sandbox, ["sh", "-c", script], stdin=True, request_id="once")
    repeated = await again.result()
    assert repeated.exec_id == so_far.exec_id


async def test_repeated_request_does_not_run_again_after_its_output_was_lost(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    command = ["sh", "-c", "echo x >> /workspace/runs"]
    assert (await agent.run(sandbox, command, request_id="once")).code == 0
    execs = agent.data_dir / "sandboxes" / sandbox / "execs"
    # The agent deletes output only after it has recorded the exit as settled.
    await wait_until(lambda: b'"settled":true' in (execs / "1.json").read_bytes())
    assert await agent.end(signal.SIGKILL) == -signal.SIGKILL
    (execs / "1.ring").unlink()
    await agent.start()
    await control_plane.wait_for_registrations(2)
    with pytest.raises(grpc.aio.AioRpcError) as failure:
        await agent.run(sandbox, command, request_id="once")
    assert failure.value.code() is grpc.StatusCode.NOT_FOUND
    assert (await agent.run(sandbox, ["cat", "/workspace/runs"])).stdout == b"x\n"


async def test_exit_while_the_agent_is_down_is_reported(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    call = agent.start_exec(
        sandbox, ["sh", "-c", "echo up; read x < /workspace/go; echo $x; exit 3"]
    )
    await agent.run(sandbox, ["mkfifo", "/workspace/go"])
    so_far = await call.read_until(b"")
    started = await agent.run(sandbox, ["sh", "-c", "sleep 0.3; echo late; exit 6"], detach=True)
    await agent.end(signal.SIGKILL)
    assert agent.supervised(sandbox)
    await wait_until(lambda: "sleep" not in process_names(agent, sandbox))
    await agent.start()
    await control_plane.wait_for_registrations(2)
    result = await agent.attach(sandbox, started.exec_id).result()
    assert (result.stdout, result.code) == (b"late\n", 6)
    del so_far


def process_names(agent: AgentProcess, sandbox_id: str) -> list[str]:
    groups, _ = cgroup_discovery.find_on_this_machine(agent.node_id)
    if groups is None:
        pytest.skip("no cgroups here")
    names = []
    for pid in groups.pids(agent.records()[sandbox_id].cgroup):
        try:
            with open(f"/proc/{pid}/comm", encoding="utf-8") as file:
                names.append(file.read().strip())
        except OSError:
            continue
    return names


async def test_clean_shutdown_keeps_sandboxes(
    control_plane: FakeControlPlane, agent: AgentProcess, sandbox: str
) -> None:
    await agent.end(signal.SIGKILL)
    keeper = AgentProcess(agent.data_dir, control_plane.address)
    await keeper.start()
    await control_plane.wait_for_registrations(2)
    assert await keeper.end(signal.SIGTERM) == 0
    assert agent.supervised(sandbox)
    await agent.start()
    await control_plane.wait_for_registrations(3)
    assert (await agent.run(sandbox, ["echo", "on"])).stdout == b"on\n"


async def test_death_while_the_agent_is_down_is_reported(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    started = await agent.run(sandbox, ["sleep", "1000"], detach=True)
    await agent.end(signal.SIGKILL)
    for pid in agent.supervised(sandbox):
        with contextlib.suppress(ProcessLookupError):  # ended together with the previous one
            os.kill(pid, signal.SIGKILL)
    await agent.start()
    report = await control_plane.wait_for(sandbox, STOPPED)
    assert report.reason == "PROCESS_LOST"
    info = await agent.stub.GetExec(
        sandbox_pb2.GetExecRequest(sandbox=sandbox, exec_id=started.exec_id)
    )
    assert not info.running
    assert not info.HasField("exit")
    with pytest.raises(grpc.aio.AioRpcError) as failure:
        await agent.attach(sandbox, started.exec_id).result()
    assert failure.value.code() == grpc.StatusCode.UNAVAILABLE


async def test_sandbox_that_expired_while_the_agent_was_down_is_deleted(
    agent: AgentProcess, control_plane: FakeControlPlane, slack: int
) -> None:
    await control_plane.wait_for_registrations(1)
    expire_time = control_plane.assign("sb-ttl", ttl_s=2 * slack).expire_time
    await control_plane.wait_for("sb-ttl", READY, timeout_s=2 * slack)
    await agent.end(signal.SIGKILL)
    await wait_until(lambda: time.time_ns() > expire_time.ToNanoseconds())
    await agent.start()
    report = await control_plane.wait_for("sb-ttl", DELETED)
    assert report.reason == "TTL_EXPIRED"
    await wait_until_removed(agent, "sb-ttl")


async def test_agent_removes_leftovers_when_it_starts(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await agent.end(signal.SIGKILL)
    (agent.data_dir / "journal").unlink()
    groups, _ = cgroup_discovery.find_on_this_machine(agent.node_id)
    if groups is not None:
        groups.create("sb-unknown", cgroups.CgroupLimits(2**24, 8, 100))
    control_plane.assignments.clear()
    await agent.start()
    await wait_until_removed(agent, sandbox)
    await wait_until_removed(agent, "sb-unknown")
    assert "removed a leftover" in agent.log.read_text()


async def test_second_agent_on_a_data_directory_is_refused(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    second = AgentProcess(agent.data_dir, control_plane.address)
    with pytest.raises(AssertionError, match="is in use by another prism-agent"):
        await second.start()
    assert await second.end() == 1


async def test_agent_follows_a_redirect_to_the_leader(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.wait_for_registrations(1)
    other = FakeControlPlane()
    other.term = 2
    await other.start()
    control_plane.leader = other.address
    await agent.end()
    await agent.start()
    await other.wait_for_registrations(1)
    other.assign("sb-2")
    await other.wait_for("sb-2", READY)
    # The agent does not obey a leader of an older term.
    await other.stop()
    control_plane.leader = None
    before = len(control_plane.registrations)
    await control_plane.wait_for_registrations(before + 1)
    assert control_plane.registrations[-1].term == 2
    assert (await agent.run("sb-2", ["echo", "on"])).stdout == b"on\n"
    control_plane.term = 3
    await control_plane.wait_for("sb-2", DELETED)


async def test_lease_ends_a_sandbox_while_the_agent_is_down(
    agent: AgentProcess, control_plane: FakeControlPlane, slack: int
) -> None:
    """The supervisor inside a sandbox ends it when the lease expires, without the agent."""
    await control_plane.wait_for_registrations(1)
    control_plane.lease_s = 2.0 * slack
    await kill_and_restart(agent, control_plane)
    moves = sandbox_pb2.SandboxSpec(on_node_loss=sandbox_pb2.ON_NODE_LOSS_RESCHEDULE)
    control_plane.assign("sb-move", spec=moves)
    control_plane.assign("sb-stay")
    for each in ("sb-move", "sb-stay"):
        await control_plane.wait_for(each, READY)
        await agent.run(each, ["sleep", "1000"], detach=True)
    await outlast_lease(control_plane)
    assert agent.supervised("sb-move")
    began_s = time.monotonic()
    await agent.end(signal.SIGKILL)
    await wait_until(lambda: not agent.supervised("sb-move"))
    assert time.monotonic() - began_s < control_plane.lease_s + limits.LEASE_GRACE_S + 8 * slack
    assert agent.supervised("sb-stay")
    await agent.start()
    await control_plane.wait_for_registrations(3)
    registered = {each.sandbox_id: each.state for each in control_plane.registrations[-1].sandboxes}
    assert registered == {"sb-move": STOPPED, "sb-stay": READY}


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
    registered = {each.sandbox_id: each.state for each in control_plane.registrations[-1].sandboxes}
    assert registered == {sandbox: READY, "sb-last": READY}
    left = leftovers(agent, "sb-corrupt")
    assert [each for each in left if "mount" not in each or "sb-corrupt" in each] == []
    health = await agent.node.GetHealth(node_pb2.GetHealthRequest())
    (check,) = [each for each in health.checks if each.name == "journal"]
    assert check.status == node_pb2.HEALTH_STATUS_WARNING
    assert "the record of sandbox sb-corrupt cannot be read" in check.message
    assert (await agent.run(sandbox, ["echo", "x"])).stdout == b"x\n"


async def test_files_survive_the_restart_of_an_agent_with_private_mounts(
    control_plane: FakeControlPlane, tmp_path: Path
) -> None:
    """Systemd gives a service private mounts for PrivateTmp= and ProtectSystem=."""
    if os.geteuid() != 0:
        pytest.skip("without root no files outlive a stop")
    agent = AgentProcess(
        tmp_path / "data", control_plane.address, "--runtime=namespaces", "--on-exit=delete",
        prefix=("unshare", "--mount", "--propagation=private"),
    )  # fmt: skip
    await agent.start()
    await control_plane.wait_for_registrations(1)
    for name in ("sb-1", "sb-2"):
        await control_plane.create(name)
        await agent.run(name, ["sh", "-c", "echo kept > f"])
    await control_plane.halt("sb-2")
    await kill_and_restart(agent, control_plane)
    registered = {each.sandbox_id: each.state for each in control_plane.registrations[-1].sandboxes}
    assert registered == {"sb-1": READY, "sb-2": STOPPED}
    await control_plane.halt("sb-1")
    for name in ("sb-1", "sb-2"):
        await control_plane.start_again(name)
        assert (await agent.run(name, ["cat", "f"])).stdout == b"kept\n"
    assert await agent.end() == 0
    assert "not outlive" not in agent.log.read_text()

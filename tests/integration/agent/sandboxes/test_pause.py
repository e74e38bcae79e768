"""Pause and resume of sandboxes."""

import asyncio
import signal

import grpc
import grpc.aio
import psutil
import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.linux import cgroup_discovery
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.file_calls import read, write
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.shared_fixtures import SHARED_LOOP
from tests.integration.agent.steps import (
    DELETED,
    PAUSED,
    READY,
    kill_and_restart,
    outlast_lease,
    pause,
    resume,
    wait_until_removed,
)

PAUSE = agent_pb2.DESIRED_STATE_PAUSED
RESUME = agent_pb2.DESIRED_STATE_RUNNING
pytestmark = [SHARED_LOOP, pytest.mark.usefixtures("needs_cgroups")]

#: Prints 1, 2, 3 and so on, every 10 ms.
COUNT = "i=0; while :; do i=$((i+1)); echo $i; sleep 0.01; done"


async def test_processes_use_no_cpu_while_paused_and_continue_after_resume(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    call = agent.start_exec(sandbox, ["sh", "-c", COUNT])
    so_far = await call.read_until(b"5\n")
    await pause(control_plane, sandbox)
    process = psutil.Process(min(agent.supervised(sandbox)))
    frozen = [each.cpu_times()[:2] for each in process.children(recursive=True)]
    info = sandbox_pb2.GetExecRequest(sandbox=sandbox, exec_id=so_far.exec_id)
    before = (await agent.stub.GetExec(info)).sequence
    await asyncio.sleep(0.3)  # the time in which running processes would use CPU time
    assert [each.cpu_times()[:2] for each in process.children(recursive=True)] == frozen
    assert (await agent.stub.GetExec(info)).sequence == before
    await resume(control_plane, sandbox)
    await call.read_until(b"\n60\n")
    call.cancel()


async def test_pause_does_not_use_up_time_limits(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str, slack: int
) -> None:
    limit_s = 1.5 * slack
    call = agent.start_exec(
        sandbox, ["sh", "-c", "echo up; sleep 0.2; echo end"], timeout_s=limit_s
    )
    endless = agent.start_exec(sandbox, ["sleep", "1000"], timeout_s=limit_s)
    await call.read_until(b"up\n")
    await pause(control_plane, sandbox)
    await asyncio.sleep(limit_s)
    await resume(control_plane, sandbox)
    result = await call.result()
    assert (result.stdout, result.exit) == (b"up\nend\n", sandbox_pb2.ExecExit())
    assert (await endless.result()).exit.reason == "TIMEOUT"


async def test_paused_sandbox_refuses_execs_but_serves_files(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await write(agent, sandbox, "/workspace/f", b"x")
    await pause(control_plane, sandbox)
    with pytest.raises(grpc.aio.AioRpcError) as failure:
        await agent.run(sandbox, ["true"])
    assert failure.value.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert "paused" in str(failure.value.details())
    assert await read(agent, sandbox, "/workspace/f") == b"x"
    await resume(control_plane, sandbox)
    assert (await agent.run(sandbox, ["cat", "f"])).stdout == b"x"


async def test_repeated_pause_and_resume(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    for _ in range(5):
        await pause(control_plane, sandbox)
        control_plane.set_desired(sandbox, PAUSE)
        await resume(control_plane, sandbox)
        control_plane.set_desired(sandbox, RESUME)
    for desired in (PAUSE, RESUME) * 5:
        control_plane.set_desired(sandbox, desired)

    async def served() -> bool:
        try:
            return (await agent.run(sandbox, ["echo", "up"])).stdout == b"up\n"
        except grpc.aio.AioRpcError as error:
            # The agent still applies earlier changes. It refuses execs until the sandbox runs.
            return error.code() is not grpc.StatusCode.FAILED_PRECONDITION

    async with asyncio.timeout(20):
        while not await served():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_paused_sandbox_can_be_deleted(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await agent.run(sandbox, ["sh", "-c", "trap '' TERM; sleep 1000"], detach=True)
    await pause(control_plane, sandbox)
    await control_plane.delete(sandbox, grace_s=0.0)
    await wait_until_removed(agent, sandbox)


async def test_paused_sandbox_gets_its_grace_period_when_stopped(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    script = "trap 'echo bye > bye; exit 0' TERM; echo up; while :; do sleep 0.01; done"
    await agent.start_exec(sandbox, ["sh", "-c", script]).read_until(b"up\n")
    await pause(control_plane, sandbox)
    await control_plane.halt(sandbox, grace_s=300)
    await control_plane.start_again(sandbox)
    assert await read(agent, sandbox, "/workspace/bye") == b"bye\n"


async def test_sandbox_stays_paused_when_the_agent_is_killed(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    call = agent.start_exec(sandbox, ["sh", "-c", f"{COUNT}"], request_id="once")
    so_far = await call.read_until(b"5\n")
    await pause(control_plane, sandbox)
    await kill_and_restart(agent, control_plane)
    states = {each.sandbox_id: each.state for each in control_plane.registrations[-1].sandboxes}
    assert states == {sandbox: PAUSED}
    attached = agent.attach(sandbox, so_far.exec_id)
    await attached.read_until(b"5\n")
    await resume(control_plane, sandbox)
    await attached.read_until(b"\n60\n")
    attached.cancel()
    assert (await agent.run(sandbox, ["echo", "up"])).stdout == b"up\n"


async def test_resume_requested_while_the_agent_was_down(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await pause(control_plane, sandbox)
    await agent.end(signal.SIGKILL)
    control_plane.set_desired(sandbox, RESUME)
    await agent.start()
    await control_plane.wait_for(sandbox, READY)
    assert (await agent.run(sandbox, ["echo", "up"])).stdout == b"up\n"


async def test_pause_stops_the_idle_timeout_but_not_the_ttl(
    agent: AgentProcess, control_plane: FakeControlPlane, slack: int
) -> None:
    await control_plane.wait_for_registrations(1)
    spec = sandbox_pb2.SandboxSpec()
    spec.idle_timeout.FromMilliseconds(1000 * slack)
    control_plane.assign("sb-idle", spec=spec)
    await control_plane.wait_for("sb-idle", READY, timeout_s=5 * slack)
    await pause(control_plane, "sb-idle")
    control_plane.assign("sb-ttl", ttl_s=2 * slack)
    await control_plane.wait_for("sb-ttl", READY, timeout_s=5 * slack)
    await pause(control_plane, "sb-ttl")
    report = await control_plane.wait_for("sb-ttl", DELETED)
    assert report.reason == "TTL_EXPIRED"
    assert control_plane.reports["sb-idle"].state == PAUSED
    control_plane.set_desired("sb-idle", RESUME)
    report = await control_plane.wait_for("sb-idle", DELETED)
    assert report.reason == "IDLE_TIMEOUT"


async def test_death_of_a_paused_sandbox_is_reported(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await pause(control_plane, sandbox)
    groups, _ = cgroup_discovery.find_on_this_machine(agent.node_id)
    assert groups is not None
    await asyncio.to_thread(groups.kill, agent.records()[sandbox].cgroup)
    report = await control_plane.wait_for(sandbox, agent_pb2.OBSERVED_STATE_STOPPED)
    assert report.reason == "SUPERVISOR_DIED"
    await control_plane.start_again(sandbox)
    assert (await agent.run(sandbox, ["echo", "up"])).stdout == b"up\n"


async def test_lease_of_a_paused_sandbox_is_renewed(
    agent: AgentProcess,
    control_plane: FakeControlPlane,
    monkeypatch: pytest.MonkeyPatch,
    slack: int,
) -> None:
    await control_plane.wait_for_registrations(1)
    monkeypatch.setattr(control_plane, "lease_s", 1.5 * slack)
    await kill_and_restart(agent, control_plane)
    await control_plane.create(
        "sb-move", spec=sandbox_pb2.SandboxSpec(on_node_loss=sandbox_pb2.ON_NODE_LOSS_RESCHEDULE)
    )
    await pause(control_plane, "sb-move")
    await outlast_lease(control_plane)
    await resume(control_plane, "sb-move")
    await outlast_lease(control_plane)
    assert (await agent.run("sb-move", ["echo", "on"])).stdout == b"on\n"

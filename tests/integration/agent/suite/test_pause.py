"""Pause and resume of sandboxes."""

import asyncio
import time

from prism.sandbox.v1 import sandbox_pb2

from prism_contract.causes import NODE_OVERLOADED
from prism_daemon_base.capabilities import Capability
from tests import needs
from tests.rigs.agent.file_calls import read, write
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import (
    DELETED,
    PAUSED,
    STOPPED,
    failure,
    kill_and_restart,
    pause,
    resume,
    wait_until_removed,
)
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import ExpiredWaitError

pytestmark = [SHARED_LOOP, needs.capabilities(Capability.PAUSE)]

#: Prints 1, 2, 3 and so on, every 10 ms.
COUNT = "i=0; while :; do i=$((i+1)); echo $i; sleep 0.01; done"


async def test_paused_sandbox_runs_nothing_but_serves_files_also_after_a_kill_of_the_agent(
    capabilities: set[Capability],
    agent: AgentProcess,
    control_plane: FakeControlPlane,
    sandbox: str,
) -> None:
    await write(agent, sandbox, "/workspace/f", b"x")
    so_far = await agent.start_exec(sandbox, ["sh", "-c", COUNT]).read_until(b"5\n")
    await pause(control_plane, sandbox)
    info = sandbox_pb2.GetExecRequest(sandbox=sandbox, exec_id=so_far.exec_id)
    before = (await agent.stub.GetExec(info)).sequence
    assert "paused" in (await failure(agent.run(sandbox, ["true"]))).message
    if Capability.PAUSED_FILES in capabilities:
        assert await read(agent, sandbox, "/workspace/f") == b"x"
    else:
        assert "a paused sandbox" in (await failure(read(agent, sandbox, "/workspace/f"))).message
    await control_plane.create("sb-running")
    await agent.start_exec("sb-running", ["sh", "-c", COUNT]).read_until(b"\n10\n")
    assert (await agent.stub.GetExec(info)).sequence == before

    await kill_and_restart(agent, control_plane)
    assert control_plane.registered()[sandbox] == PAUSED
    attached = agent.attach(sandbox, so_far.exec_id)
    await attached.read_until(b"5\n")
    await resume(control_plane, sandbox)
    await attached.read_until(b"\n60\n")
    attached.cancel()


async def test_pauses_do_not_harm_programs_that_are_starting(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    loop = "while [ ! -e end ]; do ls / | sort | cksum >/dev/null || echo failed; done"
    call = agent.start_exec(sandbox, ["sh", "-c", f"echo up; {loop} & {loop}; wait"])
    await call.read_until(b"up\n")
    for _ in range(100):
        await pause(control_plane, sandbox)
        await resume(control_plane, sandbox)
        await asyncio.sleep(0.01)  # the programs go on
    await agent.sh(sandbox, "touch end")
    result = await call.result()
    assert result.stdout == b"up\n"
    assert result.stderr == b""
    assert result.code == 0


async def test_pause_does_not_use_up_time_limits_but_the_ttl(
    agent: AgentProcess, control_plane: FakeControlPlane, slack: int
) -> None:
    sandbox = "sb-timed"
    began_s = time.monotonic()
    await control_plane.create(sandbox)
    start_s = time.monotonic() - began_s  # a virtual machine needs seconds of its TTL
    script = "echo up; read x; sleep 0.1"
    timeout_s = 1.5 * slack + start_s
    ttl_s = 2 * slack + 3 * start_s
    began_s = time.monotonic()
    call, endless = (
        agent.start_exec(sandbox, ["sh", "-c", script], stdin=True, timeout_s=timeout_s)
        for _ in range(2)
    )
    for each in (call, endless):
        await each.read_until(b"up\n")
    await pause(control_plane, sandbox)
    if time.monotonic() - began_s > timeout_s / 2:
        raise ExpiredWaitError("the commands have used up too much of their time before the pause")

    async with asyncio.timeout(ttl_s):  # afterwards, these steps would find no sandbox
        await control_plane.create("sb-ttl", ttl_s=ttl_s)
        await agent.run("sb-ttl", ["sh", "-c", "trap '' TERM; sleep 1000"], detach=True)
        await pause(control_plane, "sb-ttl")
    assert (await control_plane.wait_for("sb-ttl", DELETED, ttl_s + 60)).reason == "TTL_EXPIRED"
    await wait_until_removed(agent, "sb-ttl")

    await resume(control_plane, sandbox)
    await call.send(stdin=b"go\n")
    assert (await call.result()).exit == sandbox_pb2.ExecExit()
    assert (await endless.result()).exit.reason in ("TIMEOUT", NODE_OVERLOADED)


async def test_pause_does_not_use_up_time_limits_if_the_agent_restarts_meanwhile(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str, slack: int
) -> None:
    timeout_s = 5.0 * slack
    began_s = time.monotonic()
    script = "echo up; until [ -e go ]; do sleep 0.01; done"
    call = agent.start_exec(sandbox, ["sh", "-c", script], timeout_s=timeout_s)
    so_far = await call.read_until(b"up\n")
    await pause(control_plane, sandbox)
    paused_s = time.monotonic()
    if paused_s - began_s > timeout_s / 2:
        raise ExpiredWaitError("the command has used up too much of its time before the pause")
    await kill_and_restart(agent, control_plane)
    await asyncio.sleep(paused_s + timeout_s - time.monotonic())  # the length of the pause
    resumed_s = time.monotonic()
    await resume(control_plane, sandbox)
    await agent.sh(sandbox, "touch go")
    result = await agent.attach(sandbox, so_far.exec_id).result()
    if result.code and time.monotonic() - resumed_s > timeout_s / 2:
        raise ExpiredWaitError("the command has used up too much of its time after the pause")
    assert result.exit == sandbox_pb2.ExecExit()


async def test_paused_sandbox_gets_its_grace_period_when_stopped(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    script = "trap 'echo bye > bye; exit 0' TERM; echo up; while :; do sleep 0.01; done"
    await agent.start_exec(sandbox, ["sh", "-c", script]).read_until(b"up\n")
    await pause(control_plane, sandbox)
    await control_plane.halt(sandbox, grace_s=300)
    await control_plane.start_again(sandbox)
    assert await read(agent, sandbox, "/workspace/bye") == b"bye\n"


async def test_death_of_a_paused_sandbox_is_reported(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await pause(control_plane, sandbox)
    groups = agent.open_cgroups()
    await asyncio.to_thread(groups.kill, agent.traces(sandbox).cgroup)
    report = await control_plane.wait_for(sandbox, STOPPED)
    assert report.reason == "SUPERVISOR_DIED"
    await control_plane.start_again(sandbox)
    assert (await agent.run(sandbox, ["echo", "up"])).stdout == b"up\n"

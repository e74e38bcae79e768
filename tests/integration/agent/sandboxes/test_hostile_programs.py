"""Programs that try to outlive their time limit, or to keep others from running."""

import asyncio
import itertools
import os
import signal
from pathlib import Path

import grpc
import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.causes import NODE_OVERLOADED
from prism_contract.limits import MIB
from prism_contract.rpc.status import from_rpc_error
from tests import needs
from tests.rigs.agent.process import AgentProcess, ExecCall
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import limited
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until, until_result

pytestmark = [SHARED_LOOP, needs.cgroups]

CAP_SYS_NICE = 23
#: Each process tries to fork all the time. Run it only with a low limit of processes.
FORK_BOMB = "import os\nwhile 1:\n try: os.fork()\n except OSError: os.write(1, b'.')"
#: The same, and each process leaves the session of its parent.
SESSION_BOMB = "import os\nwhile 1:\n try: os.fork() or os.setsid()\n except OSError: pass"
_numbers = itertools.count(1)


async def begin(
    control_plane: FakeControlPlane, processes_max: int = 50, memory_bytes: int = 256 * MIB
) -> str:
    """Start a sandbox; return its id."""
    sandbox = f"sb-hostile-{next(_numbers)}"
    spec = limited(cpu_millicores=500, memory_bytes=memory_bytes, processes_max=processes_max)
    await control_plane.create(sandbox, spec=spec)
    return sandbox


async def count_processes(agent: AgentProcess, sandbox: str) -> int:
    request = sandbox_pb2.MeasureSandboxesRequest(sandbox_ids=[sandbox])
    (found,) = (await agent.stub.MeasureSandboxes(request)).usages
    return found.processes


async def start_fork_bomb(agent: AgentProcess, sandbox: str, processes_max: int) -> ExecCall:
    """Start a fork bomb, and wait until the sandbox has nearly as many processes as it can have."""
    bomb = agent.start_exec(sandbox, ["python3", "-c", FORK_BOMB], timeout_s=60)
    await bomb.read_until(b".")

    async def is_full() -> bool:
        return await count_processes(agent, sandbox) >= processes_max - 10

    await until(is_full)
    return bomb


async def until_processes_are(agent: AgentProcess, sandbox: str, count: int) -> None:
    async def has_count() -> bool:
        return await count_processes(agent, sandbox) == count

    await until(has_count)


async def test_owner_can_clean_up_after_a_fork_bomb(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sandbox = await begin(control_plane)
    other = agent.start_exec(sandbox, ["sh", "-c", "echo up; read x; echo $x"], stdin=True)
    await other.read_until(b"up\n")
    bomb = await start_fork_bomb(agent, sandbox, 50)
    # The commands of docs/sandboxes/resources.md. Stopped processes start no new ones.
    for script in ("kill -STOP -1", "pkill -KILL python3; pkill -KILL python3; true"):
        assert (await agent.run(sandbox, ["sh", "-c", script])).code == 0
    assert (await bomb.result()).code == 137
    assert (await agent.run(sandbox, ["sh", "-c", "kill -CONT -1"])).code == 0
    await other.send(stdin=b"lives\n")
    assert (await other.result()).stdout == b"up\nlives\n"
    await until_processes_are(agent, sandbox, 0)


def may_raise_priorities() -> bool:
    status = Path("/proc/self/status").read_text()
    capabilities = int(status.partition("CapEff:")[2].split()[0], 16)
    return os.geteuid() == 0 and bool(capabilities & 1 << CAP_SYS_NICE)


async def test_supervisor_keeps_its_cpu_time_during_a_fork_bomb(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    needs.Need("CAP_SYS_NICE", may_raise_priorities, needs.root.remedy).check()
    sandbox = await begin(control_plane, processes_max=300)
    own = await agent.run(sandbox, ["ps", "-o", "ni=,comm=", "-e"])
    assert own.stdout.split() == [b"-20", b"prism-superviso", b"0", b"ps"]
    bomb = await start_fork_bomb(agent, sandbox, 300)
    # The owner's commands come before the bomb, but after the supervisor.
    own = await agent.run(sandbox, ["sh", "-c", "ps -o ni= -p $$; ps -o ni= -p 1"])
    assert own.stdout.split() == [b"-15", b"-20"]
    await bomb.send(signal=signal.SIGKILL)
    assert (await bomb.result()).code == 137
    await until_processes_are(agent, sandbox, 0)


async def test_exec_that_ran_out_of_memory_leaves_no_processes(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sandbox = await begin(control_plane)
    script = "sleep 1000 & exec python3 -c 'bytearray(400 << 20)'"
    killed = await agent.run(sandbox, ["sh", "-c", script])
    assert killed.exit == sandbox_pb2.ExecExit(exit_code=137, signal=9, reason="OUT_OF_MEMORY")
    await until_processes_are(agent, sandbox, 0)
    # The sandbox lives, and the next kill has another cause.
    call = agent.start_exec(sandbox, ["sleep", "100"])
    await call.send(signal=9)
    assert (await call.result()).exit == sandbox_pb2.ExecExit(exit_code=137, signal=9)


async def test_time_limit_ends_processes_that_left_the_session(
    agent: AgentProcess, control_plane: FakeControlPlane, slack: int
) -> None:
    sandbox = await begin(control_plane)
    await agent.run(sandbox, ["setsid", "-f", "sleep", "1000"], detach=True)
    script = """
        for i in $(seq 100); do setsid true; done
        setsid -f sleep 1001
        setsid -f bash -mc 'sleep 1002 & setsid -f sleep 1003'
        sleep 1004
    """
    limited = await agent.run(sandbox, ["sh", "-c", script], timeout_s=2 * slack)
    assert limited.exit.reason in ("TIMEOUT", NODE_OVERLOADED)
    # The command that was started before, on its own.
    await until_processes_are(agent, sandbox, 1)
    assert (await agent.run(sandbox, ["pgrep", "-a", "sleep"])).stdout.endswith(b"sleep 1000\n")


async def test_time_limit_holds_for_a_fork_bomb_that_has_used_up_the_memory(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sandbox = await begin(control_plane, processes_max=400, memory_bytes=32 * MIB)
    bomb = await agent.run(sandbox, ["python3", "-c", SESSION_BOMB], timeout_s=2)
    assert bomb.code == 137
    await until_processes_are(agent, sandbox, 0)
    assert (await agent.run(sandbox, ["echo", "lives"])).stdout == b"lives\n"


async def test_a_command_does_not_run_after_its_start_has_failed(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sandbox = f"sb-hostile-{next(_numbers)}"
    await control_plane.create(sandbox)
    before = int((await agent.run(sandbox, ["sh", "-c", "echo $$"])).stdout)
    (supervisor,) = agent.supervised(sandbox)
    os.kill(supervisor, signal.SIGSTOP)
    try:
        with pytest.raises(grpc.RpcError, match="supervisor does not answer"):
            await agent.run(sandbox, ["touch", "/tmp/late"])
    finally:
        os.kill(supervisor, signal.SIGCONT)
    # Process ids are consecutive, so they also show a command that was killed at once.
    first = await agent.run(sandbox, ["sh", "-c", "test ! -e /tmp/late && echo $$"])
    assert int(first.stdout) == before + 1
    await control_plane.delete(sandbox)


async def test_a_command_does_not_run_after_its_client_has_cancelled_it(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    async def until_listed(count: int) -> None:
        request = sandbox_pb2.ListExecsRequest(sandbox=sandbox)
        await until_result(lambda: agent.stub.ListExecs(request), lambda it: len(it.execs) == count)

    sandbox = f"sb-hostile-{next(_numbers)}"
    await control_plane.create(sandbox)
    before = int((await agent.run(sandbox, ["sh", "-c", "echo $$"])).stdout)
    (supervisor,) = agent.supervised(sandbox)
    os.kill(supervisor, signal.SIGSTOP)
    try:
        start = sandbox_pb2.ExecStart(sandbox=sandbox, argv=["touch", "/tmp/late"])
        call = agent.stub.Exec([sandbox_pb2.ExecRequest(start=start)])
        await until_listed(2)
        call.cancel()
        await until_listed(1)
    finally:
        os.kill(supervisor, signal.SIGCONT)
    first = await agent.run(sandbox, ["sh", "-c", "test ! -e /tmp/late && echo $$"])
    assert int(first.stdout) == before + 1
    await control_plane.delete(sandbox)


async def test_a_silent_supervisor_is_the_fault_of_programs_only_at_their_cpu_limit(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    async def find_origin(script: str) -> str:
        sandbox = f"sb-hostile-{next(_numbers)}"
        await control_plane.create(sandbox, spec=limited(cpu_millicores=30))
        await agent.sh(sandbox, f"({script}) >/dev/null 2>&1 &")
        # A real attack needs a thousand processes, and does not work each time.
        (supervisor,) = agent.supervised(sandbox)
        os.kill(supervisor, signal.SIGSTOP)
        try:
            with pytest.raises(grpc.RpcError, match="supervisor does not answer") as silent:
                await agent.run(sandbox, ["true"])
        finally:
            os.kill(supervisor, signal.SIGCONT)
            await control_plane.delete(sandbox)
        return from_rpc_error(silent.value).origin

    origins = await asyncio.gather(find_origin("while :; do :; done"), find_origin("sleep 600"))
    assert origins == ["sandbox", "cluster"]

"""Execs with a terminal, in a sandbox."""

import os
from pathlib import Path

import psutil
from prism.sandbox.v1 import sandbox_pb2

from tests import needs
from tests.rigs.agent.process import SPARE_FDS, AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import kill_and_restart
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until

pytestmark = SHARED_LOOP


SIZE = sandbox_pb2.WindowSize(rows=31, columns=97)


async def test_stdin_stdout_and_stderr_are_a_terminal(agent: AgentProcess, sandbox: str) -> None:
    script = "tty; stty size; test -t 0 -a -t 1 -a -t 2 && echo all; echo err >&2; echo $TERM"
    result = await agent.run(sandbox, ["sh", "-c", script], terminal=SIZE)
    assert result.stdout == b"/dev/pts/0\r\n31 97\r\nall\r\nerr\r\nxterm-256color\r\n"
    assert result.stderr == b""
    assert result.code == 0
    result = await agent.run(sandbox, ["no-such-program"], terminal=SIZE)
    assert b"no-such-program" in result.stdout
    assert result.code == 127


async def test_all_output_is_received_before_the_exit(agent: AgentProcess, sandbox: str) -> None:
    for _ in range(20):
        result = await agent.run(sandbox, ["seq", "1", "3000"], terminal=SIZE)
        assert result.stdout == b"".join(b"%d\r\n" % i for i in range(1, 3001))
        assert result.exit == sandbox_pb2.ExecExit(exit_code=0)


async def test_job_control_works(agent: AgentProcess, sandbox: str) -> None:
    call = agent.start_exec(sandbox, ["bash", "--norc", "-i"], terminal=SIZE, stdin=True)
    # With the quotes, the echo of the typed command differs from its output, "run".
    await call.send(stdin=b"sh -c 'echo r\"\"un; exec sleep 1000'\n")
    await call.read_until(b"run\r\n")
    await call.send(stdin=b"\x1a")
    await call.read_until(b"Stopped")
    await call.send(stdin=b"kill %1; exit 4\nexit 4\n")  # the first may only warn
    result = await call.result()
    assert b"cannot set terminal process group" not in result.stdout
    assert result.code == 4


async def test_background_processes_get_sighup_when_the_exec_ends(
    agent: AgentProcess, sandbox: str
) -> None:
    left = "(trap 'echo hup > hup' HUP; echo up > up; while :; do sleep 0.05; done) &"
    script = f"{left} while [ ! -e up ]; do sleep 0.01; done"
    result = await agent.run(sandbox, ["bash", "-c", script], terminal=SIZE)
    assert result.code == 0
    assert await agent.sh(sandbox, "until [ -s hup ]; do sleep 0.01; done; cat hup") == "hup"


async def test_terminal_survives_a_kill_of_the_agent(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    script = (
        "echo up; stty size; read a; echo got $a; "
        "until [ \"$(stty size)\" = '7 8' ]; do sleep 0.01; done; stty size; exit 9"
    )
    call = agent.start_exec(sandbox, ["sh", "-c", script], terminal=SIZE, stdin=True)
    so_far = await call.read_until(b"31 97\r\n")
    await kill_and_restart(agent, control_plane)
    attached = agent.attach(sandbox, so_far.exec_id)
    await attached.send(resize=sandbox_pb2.WindowSize(rows=7, columns=8))
    await attached.send(stdin=b"hello\n")
    result = await attached.result()
    assert result.stdout == b"up\r\n31 97\r\nhello\r\ngot hello\r\n7 8\r\n"
    assert result.code == 9


async def test_ended_terminals_leak_no_descriptors_and_use_no_cpu(
    agent: AgentProcess, sandbox: str
) -> None:
    process = psutil.Process(agent.pid)
    await agent.run(sandbox, ["cat"], terminal=SIZE, stdin=b"x\n")
    before = process.num_fds()
    supervisor = max(agent.supervised(sandbox))
    descriptors = Path(f"/proc/{supervisor}/fd")
    supervisor_before = len(os.listdir(descriptors)) if needs.root.is_met else 0
    for _ in range(30):
        await agent.run(sandbox, ["cat"], terminal=SIZE, stdin=b"x\n")
    await until(lambda: process.num_fds() <= before + SPARE_FDS)
    await agent.sh(sandbox, 'until [ "$(ls /dev/pts)" = ptmx ]; do sleep 0.01; done')
    used_s = sum(psutil.Process(supervisor).cpu_times()[:2])
    await agent.run(sandbox, ["sleep", "0.5"])  # the supervisor has nothing to do meanwhile
    assert sum(psutil.Process(supervisor).cpu_times()[:2]) - used_s < 0.1
    if needs.root.is_met:
        await until(lambda: len(os.listdir(descriptors)) <= supervisor_before)

"""Execs, limits and the life cycle: the core of the suite."""

import grpc
import grpc.aio
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.linux.mounts import mount_points_below
from prism_contract.causes import NODE_OVERLOADED
from prism_contract.limits import MIB
from prism_daemon_base.capabilities import Capability
from tests import needs
from tests.integration.agent.suite import core
from tests.rigs.agent import file_calls
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import (
    STOPPED,
    cgroup_pids,
    failure,
    kill_all,
    kill_and_restart,
    leftovers,
    limited,
    pause,
    resume,
    wait_until_removed,
)
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until

pytestmark = [SHARED_LOOP, core]


async def test_exec_returns_output_and_exit_code(
    runtime: str, agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    assert control_plane.reports[sandbox].runtime == runtime
    result = await agent.run(sandbox, ["sh", "-c", "cat; echo err >&2; exit 7"], stdin=b"in\n")
    assert result.stdout == b"in\n"
    assert result.stderr == b"err\n"
    assert result.code == 7

    result = await agent.run(sandbox, ["seq", "200000"])
    assert result.stdout == b"".join(b"%d\n" % i for i in range(1, 200_001))
    assert result.sequences == sorted(set(result.sequences))

    missing = await agent.run(sandbox, ["no-such-program"])
    assert missing.exit == sandbox_pb2.ExecExit(exit_code=127, reason="NOT_FOUND")
    assert b"no-such-program" in missing.stderr


@needs.capabilities(Capability.PAUSE)
async def test_exec_continues_after_a_pause_and_a_kill_of_the_agent(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    script = "echo before; read x; echo $x; exit 3"
    so_far = await agent.start_exec(sandbox, ["sh", "-c", script], stdin=True).read_until(b"before")
    await pause(control_plane, sandbox)
    await resume(control_plane, sandbox)
    await kill_and_restart(agent, control_plane)
    attached = agent.attach(sandbox, so_far.exec_id)
    await attached.send(stdin=b"after\n")
    result = await attached.result()
    assert result.stdout == b"before\nafter\n"
    assert result.code == 3

    # The new agent process knows all that the sandbox has on the host.
    await control_plane.delete(sandbox, grace_s=0)
    await wait_until_removed(agent, sandbox)


async def test_timeout_kills_all_processes_of_an_exec(agent: AgentProcess, sandbox: str) -> None:
    script = "trap '' TERM; sleep 1000 & sleep 1000"
    result = await agent.run(sandbox, ["sh", "-c", script], timeout_s=0.3)
    assert result.code == 137
    assert result.exit.signal == 9
    assert result.exit.reason in ("TIMEOUT", NODE_OVERLOADED)
    # The exit is reported when the first process has died; the others may end a moment later.
    look = "while cat /proc/[0-9]*/comm | grep -q sleep; do :; done"
    assert (await agent.run(sandbox, ["sh", "-c", look], timeout_s=20)).code == 0


async def test_terminal_has_the_requested_size_and_can_be_resized(
    agent: AgentProcess, sandbox: str
) -> None:
    program = (
        "import os, signal\n"
        "signal.signal(signal.SIGWINCH, lambda *_: None)\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGWINCH])\n"
        "print(*os.get_terminal_size(), 'got', input(), flush=True)\n"
        "signal.sigwait([signal.SIGWINCH])\n"
        "print(os.get_terminal_size(), flush=True); input()"
    )
    terminal = sandbox_pb2.WindowSize(rows=33, columns=77)
    call = agent.start_exec(sandbox, ["python3", "-c", program], terminal=terminal, stdin=True)
    await call.send(stdin=b"hello\n")
    await call.read_until(b"77 33 got hello\r\n")
    await call.send(resize=sandbox_pb2.WindowSize(rows=50, columns=132))
    await call.read_until(b"columns=132, lines=50")
    await call.send(stdin_eof={})
    assert b"EOFError" in (await call.result()).stdout


async def test_file_calls_and_processes_see_the_same_files(
    agent: AgentProcess, sandbox: str
) -> None:
    content = bytes(range(256)) * 4096
    await file_calls.write(agent, sandbox, "/workspace/in", content, mode=0o640)
    script = "stat -c '%a %U %s' in; cp in out; rm in; echo tmp > /tmp/t; ln -s /etc/passwd l"
    result = await agent.run(sandbox, ["sh", "-c", script])
    assert result.stdout == b"640 root 1048576\n"
    assert result.stderr == b""
    assert await file_calls.read(agent, sandbox, "/workspace/out") == content
    assert await file_calls.read(agent, sandbox, "/tmp/t") == b"tmp\n"
    assert await file_calls.names(agent, sandbox, "/workspace") == [
        "/workspace/l",
        "/workspace/out",
    ]
    # The link resolves to the sandbox's file, not to the host's.
    assert b"sandbox:x:1000" in await file_calls.read(agent, sandbox, "/workspace/l")


async def test_root_adds_users_and_changes_system_files_for_good(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    script = (
        "useradd -m ann && touch /usr/f /tmp/f && chown ann /usr/f && ln -s f /usr/l"
        " && ls -l /usr/l && su ann -c 'id -un; kill -9 1 2>&1; touch /usr/g 2>&1'"
        " ; kill -9 1; sleep 0"
    )
    result = await agent.run(sandbox, ["sh", "-c", script], user="root")
    assert b"/usr/l -> f\nann\n" in result.stdout
    assert b"cannot touch '/usr/g': Permission denied" in result.stdout
    await control_plane.halt(sandbox)
    await control_plane.start_again(sandbox)
    result = await agent.run(sandbox, ["stat", "-c", "%U %n", "/usr/f", "/tmp/f"])
    assert result.stdout == b"ann /usr/f\nroot /tmp/f\n"


async def test_unread_stdin_does_not_block_a_signal(agent: AgentProcess, sandbox: str) -> None:
    call = agent.start_exec(sandbox, ["sh", "-c", "exec <&-; echo closed; sleep 1000"], stdin=True)
    await call.read_until(b"closed\n")
    for _ in range(4):
        await call.send(stdin=b"x" * 65536)
    await call.send(signal=15)
    assert (await call.result()).exit == sandbox_pb2.ExecExit(exit_code=143, signal=15)


@needs.capabilities(Capability.DISK)
async def test_disk_space_is_limited(agent: AgentProcess, control_plane: FakeControlPlane) -> None:
    await control_plane.create("sb-full", spec=limited(disk_bytes=16 * MIB))
    for directory in ("/workspace", "/tmp"):
        fill = ["dd", "if=/dev/zero", f"of={directory}/f", "bs=1M", "count=512"]
        result = await agent.run("sb-full", fill)
        assert result.code == 1
        assert b"No space left" in result.stderr
        assert (await agent.run("sb-full", ["rm", f"{directory}/f"])).code == 0


async def test_number_of_processes_is_limited(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.create("sb-few", spec=limited(processes_max=16))
    program = (
        "import os, time\n"
        "made = 0\n"
        "try:\n"
        "    while made < 100:\n"
        "        if os.fork() == 0: time.sleep(1000)\n"
        "        made += 1\n"
        "except BlockingIOError: print('EAGAIN', made < 16, flush=True)\n"
    )
    call = agent.start_exec("sb-few", ["python3", "-c", program])
    await call.read_until(b"EAGAIN True\n")
    call.cancel()


async def test_killed_sandbox_is_reported_and_starts_again_with_its_files(
    capabilities: set[Capability],
    agent: AgentProcess,
    control_plane: FakeControlPlane,
    sandbox: str,
) -> None:
    needs.cgroups.check()
    sync = "" if Capability.NODE_CACHE in capabilities else "sync;"
    call = agent.start_exec(sandbox, ["sh", "-c", f"echo again > f; {sync} echo up; sleep 1000"])
    so_far = await call.read_until(b"up\n")
    pids = cgroup_pids(agent, sandbox)
    assert pids
    kill_all(pids)
    report = await control_plane.wait_for(sandbox, STOPPED)
    assert report.reason == "SUPERVISOR_DIED"
    assert (await failure(call.result())).status_code is grpc.StatusCode.UNAVAILABLE
    request = sandbox_pb2.GetExecRequest(sandbox=sandbox, exec_id=so_far.exec_id)
    info = await agent.stub.GetExec(request)
    assert not info.running
    assert not info.HasField("exit")
    # Its output stays readable, and no longer takes memory of the node.
    logs = agent.stub.StreamLogs(sandbox_pb2.StreamLogsRequest(sandbox=sandbox))
    assert [each.data async for each in logs] == [b"up\n"]
    await until(lambda: not mount_points_below(agent.data_dir / "sandboxes" / sandbox))
    await control_plane.start_again(sandbox)
    assert control_plane.reports[sandbox].reason == ""
    assert (await agent.run(sandbox, ["cat", "f"])).stdout == b"again\n"
    logs = agent.stub.StreamLogs(sandbox_pb2.StreamLogsRequest(sandbox=sandbox))
    assert [each.data async for each in logs] == [b"up\n", b"again\n"]


async def test_stop_ends_all_processes(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await agent.run(sandbox, ["sh", "-c", "trap '' TERM; sleep 1000"], detach=True)
    await control_plane.halt(sandbox, grace_s=0.2)
    assert agent.supervised(sandbox) == cgroup_pids(agent, sandbox) == []
    await control_plane.start_again(sandbox)
    left = await agent.run(sandbox, ["sh", "-c", "cat /proc/[0-9]*/comm | grep -c sleep"])
    assert left.stdout == b"0\n"


async def test_program_in_a_terminal_can_end_in_order(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    program = (
        "import signal, time\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])\n"
        "print('up', flush=True)\n"
        "signal.sigwait([signal.SIGTERM])\n"
        "time.sleep(0.3)\n"  # it saves its data
        "print('saved', flush=True)\n"
    )
    terminal = sandbox_pb2.WindowSize(rows=24, columns=80)
    call = agent.start_exec(sandbox, ["python3", "-c", program], terminal=terminal)
    await call.read_until(b"up\r\n")
    shell = agent.start_exec(sandbox, ["bash", "--norc", "-i"], terminal=terminal, stdin=True)
    await shell.send(stdin=b'echo r""eady\n')
    await shell.read_until(b"ready\r\n")
    control_plane.set_desired(sandbox, agent_pb2.DESIRED_STATE_STOPPED, grace_s=300)
    await control_plane.wait_for(sandbox, STOPPED, timeout_s=30)
    result = await call.result()
    assert result.stdout == b"up\r\nsaved\r\n"
    assert result.code == 0


async def test_delete_removes_everything(
    capabilities: set[Capability],
    agent: AgentProcess,
    control_plane: FakeControlPlane,
    sandbox: str,
) -> None:
    await agent.run(sandbox, ["sh", "-c", "setsid sleep 1000 & sleep 1000"], detach=True)
    found = {each.split()[0] for each in leftovers(agent, sandbox)}
    assert {"process" if needs.cgroups.missing else "cgroup", "directory"} <= found
    has_mounted_disk = {Capability.DISK, Capability.NODE_CACHE} <= capabilities
    assert ("disk" in found) is has_mounted_disk
    await control_plane.delete(sandbox, grace_s=0.0)
    # Only the journal record and its directory stay until the control plane acknowledges.
    assert set(leftovers(agent, sandbox)) <= {"directory"}
    await wait_until_removed(agent, sandbox)
    assert (await failure(agent.run(sandbox, ["true"]))).status_code is grpc.StatusCode.NOT_FOUND


async def test_streams_can_be_opened_by_path(agent: AgentProcess, sandbox: str) -> None:
    for user in ("", "1234"):
        result = await agent.run(
            sandbox,
            ["sh", "-c", "sh /dev/stdin > /dev/stdout 2> /dev/stderr"],
            stdin=b"echo out; echo error >&2",
            user=user,
        )
        assert result.stdout == b"out\n"
        assert result.stderr == b"error\n"
        assert result.code == 0


#: Replaces all devices by FIFOs, on which a program that opens them waits forever.
_FIFOS = """
import os
for name in os.listdir("/dev"):
    if not os.path.isdir(f"/dev/{name}") or os.path.islink(f"/dev/{name}"):
        os.unlink(f"/dev/{name}")
        os.mkfifo(f"/dev/{name}", 0o666)
print("replaced")
"""


@needs.root  # otherwise the devices are mounts, which a sandbox cannot replace
async def test_fifos_in_dev_do_not_block_the_supervisor(agent: AgentProcess, sandbox: str) -> None:
    assert (await agent.python(sandbox, _FIFOS)).stdout == b"replaced\n"
    assert await agent.sh(sandbox, "echo up") == "up"
    terminal = sandbox_pb2.WindowSize(rows=24, columns=80)
    assert await agent.sh(sandbox, "echo terminal", terminal=terminal) == "terminal"

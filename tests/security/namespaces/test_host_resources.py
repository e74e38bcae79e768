"""Limits that all of the host shares, and separation of the sandboxes on one host."""

import asyncio
from pathlib import Path

import grpc

from prism_agent.guest.supervisor.processes import find_supervisors
from tests import needs
from tests.rigs.agent.file_calls import names, read, remove, write
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import failure
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.security.namespaces.users import both_users

pytestmark = SHARED_LOOP


_CALL = """
import ctypes, errno, fcntl, os
libc = ctypes.CDLL(None, use_errno=True)
def call(*a):
    ctypes.set_errno(0)
    r = libc.syscall(*[ctypes.c_long(x) if isinstance(x, int) else x for x in a])
    return r, errno.errorcode.get(ctypes.get_errno(), '')
"""


@needs.x86_64
async def test_machine_wide_resources_are_not_available(agent: AgentProcess, sandbox: str) -> None:
    """fs.aio-max-nr, the flushing of all disks, and loading of TTY line disciplines."""
    program = _CALL + (
        "print(call(206, 1, ctypes.byref(ctypes.c_ulong())))\n"
        "print(call(162))\n"  # sync does nothing, and reports success
        "m, s = os.openpty()\n"
        "print(call(16, s, 1 << 32 | 0x5423, ctypes.byref(ctypes.c_int(0))))"
    )
    lines = (await agent.python(sandbox, program)).stdout.splitlines()
    assert lines == [b"(-1, 'ENOSYS')", b"(0, '')", b"(-1, 'ENOTTY')"]


@both_users
async def test_signals_to_the_supervisor_are_not_queued(agent: AgentProcess, sandbox: str) -> None:
    """Queued signals count against the limit of the user, who may also be the agent's."""
    program = (
        "import os, signal\n"
        "for _ in range(50):\n"
        "  for number in range(1, 65):\n"
        "    if number not in (32, 33): os.kill(1, number)\n"
        "print('sent')"
    )
    assert (await agent.python(sandbox, program)).stdout == b"sent\n"
    status = (await agent.run(sandbox, ["cat", "/proc/1/status"])).stdout.decode()
    fields = dict(line.split(":", 1) for line in status.splitlines() if ":" in line)
    pending = int(fields["SigPnd"], 16) | int(fields["ShdPnd"], 16)
    child = 1 << 16
    assert pending & ~child == 0
    assert (await agent.run(sandbox, ["echo", "lives"])).stdout == b"lives\n"


@both_users
async def test_process_with_the_command_line_of_a_supervisor_is_ignored(
    agent: AgentProcess, sandbox: str
) -> None:
    """Otherwise a sandbox could prevent the end of another one, or the start of an agent."""
    tag = f"{agent.node_id}/sb-ghost"
    program = "import time; print('up', flush=True); time.sleep(60)"
    call = agent.start_exec(sandbox, ["python3", "-c", program, "supervise", "3", "256", "0", tag])
    await call.read_until(b"up\n")
    assert find_supervisors(tag) == []
    assert len(agent.supervised(sandbox)) >= 1
    call.cancel()


_LARGE_ARGUMENTS = """
import ctypes, os, sys, time
if len(sys.argv) < 3:
    os.execv(sys.executable, [sys.executable, '-c', sys.argv[1], sys.argv[1], *['x' * 120000] * 15])
fields = open('/proc/self/stat').read().rpartition(')')[2].split()
start, end = int(fields[45]), int(fields[46])
ctypes.memset(start, 0, end - start)
for _ in range(20):
    if os.fork() == 0:
        time.sleep(60); os._exit(0)
print('up', flush=True); time.sleep(60)
"""


async def test_search_for_supervisors_does_not_read_the_arguments_of_programs(
    agent: AgentProcess, sandbox: str
) -> None:
    """Thousands of forks can share 2 MB of arguments. An agent would need minutes to start."""
    command = ["python3", "-c", _LARGE_ARGUMENTS, _LARGE_ARGUMENTS]
    call = agent.start_exec(sandbox, command)
    await call.read_until(b"up\n")
    before = _bytes_read()
    assert find_supervisors(f"{agent.node_id}/")
    assert _bytes_read() - before < 20 * 1_000_000
    call.cancel()


def _bytes_read() -> int:
    """Return how much this process has read from all files, also those of the kernel."""
    return int(Path("/proc/self/io").read_text().split()[1])


_LEASE = """
import fcntl, os, signal, time
signal.signal(signal.SIGIO, signal.SIG_IGN)
fd = os.open('/workspace/leased', os.O_CREAT | os.O_RDWR)
fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
print('up', flush=True); time.sleep(60)
"""


async def test_file_lease_does_not_block_file_calls(agent: AgentProcess, sandbox: str) -> None:
    """Opening a leased file blocks for 45 s, unless it is opened with O_NONBLOCK."""
    call = agent.start_exec(sandbox, ["python3", "-c", _LEASE])
    await call.read_until(b"up\n")
    assert (
        await failure(asyncio.wait_for(read(agent, sandbox, "/workspace/leased"), 15))
    ).status_code is grpc.StatusCode.FAILED_PRECONDITION
    await asyncio.wait_for(write(agent, sandbox, "/workspace/leased", b"new"), 15)
    assert await read(agent, sandbox, "/workspace/leased") == b"new"
    await remove(agent, sandbox, "/workspace/leased")
    call.cancel()


@both_users
async def test_sandboxes_do_not_see_each_others_files_and_ipc(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await control_plane.create("sb-other-1")
    await write(agent, "sb-other-1", "/workspace/secret", b"s")
    await agent.python("sb-other-1", "open('/tmp/secret', 'w'); open('/dev/shm/secret', 'w')")
    find = ["find", "/workspace", "/tmp", "/dev/shm", "/run", "/var/tmp", "-type", "f"]
    assert (await agent.run("sb-other-1", find)).stdout.count(b"secret\n") == 3
    assert (await agent.run(sandbox, find)).stdout == b""
    seen = (await agent.run(sandbox, ["cat", "/proc/sysvipc/shm", "/proc/net/unix"])).stdout
    assert len(seen.splitlines()) == 2


@needs.x86_64
async def test_answers_to_calls_reach_only_the_memory_of_their_program(
    agent: AgentProcess, sandbox: str
) -> None:
    """The supervisor may write to the memory of all programs, and writes where they tell it to."""
    program = _CALL + (
        "import mmap\n"
        "def tried(address): return call(99, address), call(204, 0, 1024, address)[1]\n"
        "libc.mmap.restype = ctypes.c_void_p\n"
        "libc.mmap.argtypes = [ctypes.c_void_p] + [ctypes.c_long] * 5\n"
        "file = os.open('/etc/passwd', os.O_RDONLY)\n"
        "shared = libc.mmap(None, 4096, mmap.PROT_READ, mmap.MAP_SHARED, file, 0)\n"
        "own = libc.mmap(None, 4096, mmap.PROT_READ, mmap.MAP_PRIVATE, file, 0)\n"
        "for address in shared, 0, -4096, -1 << 62: print(tried(address))\n"
        "call(99, own)\n"
        "print(open('/etc/passwd').read(5))\n"
    )
    result = await agent.python(sandbox, program, user="sandbox")
    fault = b"((-1, 'EFAULT'), 'EFAULT')"
    assert result.stdout.splitlines() == [fault] * 4 + [b"root:"], result.stderr


_CHURN = """
import itertools, os
os.mkdir('/workspace/churn'); os.chdir('/workspace/churn')
for i in itertools.count():
    os.close(os.open(str(i), os.O_CREAT))
    if i == 500: print('up', flush=True)
    if i >= 500: os.unlink(str(i - 500))
"""


async def test_listing_ends_although_files_are_created_and_deleted(
    agent: AgentProcess, sandbox: str
) -> None:
    call = agent.start_exec(sandbox, ["python3", "-c", _CHURN])
    await call.read_until(b"up\n")
    for _ in range(20):
        await names(agent, sandbox, "/workspace/churn")
    call.cancel()

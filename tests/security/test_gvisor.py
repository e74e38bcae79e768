"""Hostile programs inside a gVisor sandbox, and the rights of its kernel on the host.

The attacks are those of `tests/security/namespaces`. Most of them fail here for another reason:
they meet the sandbox's own kernel instead of the host's.
"""

import os
from pathlib import Path
from typing import Final

import grpc
import grpc.aio
import psutil
import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.guest.supervisor.output_store import MEMORY
from prism_agent.runtime.gvisor.bundle import SHARED, SUPERVISOR_INSIDE
from prism_agent.runtime.gvisor.release import find_runsc
from prism_contract.limits import MIB
from prism_formats.archive.entry import END
from tests.rigs.agent import file_calls
from tests.rigs.agent.file_calls import read_archive, write_archive
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import (
    SHARED_LOOP,
    agent_of_each_runtime,
    control_plane,
    delete_sandboxes,
    sandbox,
)
from tests.rigs.agent.steps import STOPPED, cgroup_pids, failure, limited
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.security.attacks import (
    ATTACKS,
    DOCKER_CAPABILITIES,
    USER_ATTACKS,
    host_facts,
    listeners,
    run_attacks,
)

__all__ = ["control_plane", "delete_sandboxes", "listeners", "sandbox"]
pytestmark = [
    SHARED_LOOP,
    pytest.mark.parametrize("runtime", ["gvisor"], indirect=True, scope="module"),
]
agent = agent_of_each_runtime


#: Attacks that may succeed, since they affect only the sandbox's own kernel: user namespaces, keys
#: and the kernel log. gVisor also lists the descriptors of PID 1 to every process; another test
#: checks that nobody can open them.
OWN_KERNEL: Final = {
    "unshare_user", "clone_user", "clone3_user", "keyctl", "syslog", "list_supervisor_descriptors",
}  # fmt: skip
#: Becomes root in a new user namespace, and tries to reach PID 1 and the files of the agent.
_AS_NAMESPACE_ROOT: Final = """
import ctypes, os
libc = ctypes.CDLL(None, use_errno=True)
uid, gid = os.getuid(), os.getgid()
assert libc.unshare(0x10000000 | 0x00020000) == 0
open('/proc/self/uid_map', 'w').write(f'0 {uid} 1')
open('/proc/self/gid_map', 'w').write(f'0 {gid} 1')
assert os.getuid() == 0
def attempt(name, work):
    try: print('GOT', name, work())
    except OSError as error: pass
attempt('shared', lambda: os.listdir('/dev/.prism'))
os.kill(1, 9)  # reports success, but does nothing
attempt('memory', lambda: open('/proc/1/mem', 'rb'))
attempt('root', lambda: os.listdir('/proc/1/root'))
attempt('supervisor', lambda: open('/dev/.prism-supervisor', 'r+b'))
attempt('etc', lambda: open('/etc/passwd', 'w'))
attempt('shadow', lambda: open('/etc/shadow'))
try: descriptors = os.listdir('/proc/1/fd')
except PermissionError: descriptors = []  # only an old release lists them
for fd in descriptors:
    name = os.readlink('/proc/1/fd/' + fd)
    if 'ring' in name or name.startswith('socket'):
        attempt(name, lambda: os.open('/proc/1/fd/' + fd, os.O_RDONLY))
        attempt(name, lambda: os.open('/proc/1/fd/' + fd, os.O_RDWR))
print('tried')
"""
#: Ways to send the signal `number` to PID 1 without its pid in the first argument of a call.
_SIGNALS: Final = {
    "pidfd": "signal.pidfd_send_signal(os.pidfd_open(1), number)",
    "proc": "signal.pidfd_send_signal(os.open('/proc/1', os.O_RDONLY), number)",
    "file_owner": "r, w = os.pipe(); fcntl.fcntl(r, fcntl.F_SETOWN, 1); "
    "fcntl.fcntl(r, fcntl.F_SETSIG, number); fcntl.fcntl(r, fcntl.F_SETFL, os.O_ASYNC); "
    "os.write(w, b'x')",
}
_SEND_SIGNALS: Final = """
import contextlib, fcntl, os, signal
for number in range(65):
    with contextlib.suppress(OSError):
        {send}
"""


async def test_attacks_change_at_most_the_sandboxs_own_kernel(
    agent: AgentProcess, sandbox: str, listeners: dict[str, str]
) -> None:
    own_socket = {"own_socket": "socket.socket(socket.AF_UNIX, 5).connect('/dev/.prism/control')"}
    users = {"root": ATTACKS | own_socket, "sandbox": ATTACKS | own_socket | USER_ATTACKS}
    with host_facts(agent, sandbox) as facts:
        control = agent.data_dir / "sandboxes" / sandbox / "shared" / "control"
        facts |= listeners | {"control": str(control)}
        for user, attacks in users.items():
            succeeded = await run_attacks(agent, sandbox, attacks, facts, user)
            # Attempts to limit the supervisor report success, but do nothing.
            assert set(succeeded) <= OWN_KERNEL | {"limit_supervisor"}, (user, succeeded)
    limits = (await agent.run(sandbox, ["cat", "/proc/1/limits"])).stdout
    assert b"\nMax open files            0 " not in limits


async def test_file_calls_cannot_reach_the_files_of_the_supervisor(
    agent: AgentProcess, sandbox: str
) -> None:
    """Programs cannot see them, but file calls see what the file server of gVisor sees."""
    shared = agent.data_dir / "sandboxes" / sandbox / "execs" / MEMORY / "shared"
    await agent.run(sandbox, ["ln", "-s", f"{SHARED}/new", "/link"])
    calls = (
        file_calls.names(agent, sandbox, SHARED),
        file_calls.read(agent, sandbox, SUPERVISOR_INSIDE),
        file_calls.write(agent, sandbox, f"{SHARED}/new", b""),
        file_calls.write(agent, sandbox, "/link", b""),
        file_calls.remove(agent, sandbox, f"{SHARED}/control"),
        read_archive(agent, sandbox, SHARED),
        write_archive(agent, sandbox, SHARED, [END]),
    )
    assert {(await failure(call)).reason for call in calls} == {"FILE_OF_THE_KERNEL"}
    assert [(shared / name).exists() for name in ("control", "new")] == [True, False]
    pieces, _ = await read_archive(agent, sandbox, "/dev")
    assert b".prism" not in b"".join(pieces)


async def test_root_of_a_user_namespace_cannot_reach_the_supervisor(
    agent: AgentProcess, sandbox: str
) -> None:
    result = await agent.python(sandbox, _AS_NAMESPACE_ROOT, user="sandbox")
    assert result.stdout == b"tried\n"
    assert result.stderr == b""
    assert (await agent.run(sandbox, ["echo", "lives"])).stdout == b"lives\n"


@pytest.mark.parametrize("way", _SIGNALS)
async def test_root_cannot_end_or_stop_the_supervisor_with_a_signal(
    agent: AgentProcess, sandbox: str, way: str
) -> None:
    result = await agent.python(sandbox, _SEND_SIGNALS.format(send=_SIGNALS[way]), user="root")
    assert result.code == 0
    assert result.stderr == b""
    # The supervisor lives, and programs do not inherit its blocked signals.
    blocked = "import signal; print(signal.pthread_sigmask(signal.SIG_BLOCK, []))"
    assert (await agent.python(sandbox, blocked)).stdout == b"set()\n"


async def test_set_user_id_bits_in_mounts_have_no_effect(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    """The host mounts them with nosuid, which gVisor does not see."""
    for read_only in (False, True):
        name = "sb-reader" if read_only else "sb-writer"
        volume = sandbox_pb2.VolumeMount(
            path="/data", volume_id="vol-1", size_bytes=32 * MIB, read_only=read_only
        )
        await control_plane.create(name, spec=sandbox_pb2.SandboxSpec(volumes=[volume]))
        if not read_only:
            assert await agent.sh(name, "cp /usr/bin/id /data; chmod u+s /data/id") == ""
        assert (await agent.run(name, ["/data/id", "-u"], user="sandbox")).stdout == b"1000\n"
        # An old release ignores the bit anyway.
        flags = await agent.python(name, "import os; print(os.statvfs('/data').f_flag)")
        assert int(flags.stdout) & os.ST_NOSUID


async def test_only_an_old_release_has_a_warning_and_lacks_capabilities(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    (status,) = control_plane.registrations[-1].runtimes
    missing = {"setuid", "dev-tty", "file-attributes"} - set(status.capabilities)
    if find_runsc().is_current:
        assert status.message == ""
        assert missing == set()
    else:
        assert "this release is older" in status.message
        assert len(missing) == 3


async def test_execs_have_only_the_rights_of_their_user_and_standard_descriptors(
    agent: AgentProcess, sandbox: str
) -> None:
    program = (
        "import os\n"
        "for line in open('/proc/self/status'):\n"
        "    if line.startswith(('CapPrm', 'CapEff', 'CapBnd')): print(line.split()[1])\n"
        "print(os.getresuid(), os.getresgid(), os.getgroups(), sorted(os.environ))\n"
        "print(sorted(os.listdir('/proc/self/fd')))\n"
    )
    all_of_root = DOCKER_CAPABILITIES & ~(1 << 13)  # without CAP_NET_RAW
    for user, uid, expected in (("root", 0, all_of_root), ("sandbox", 1000, 0)):
        result = await agent.python(sandbox, program, user=user)
        *capabilities, users, descriptors = result.stdout.decode().splitlines()
        permitted, effective, bounding = (int(each, 16) for each in capabilities)
        assert permitted == expected
        assert effective == expected
        assert bounding == all_of_root
        ids = (uid,) * 3
        assert users == f"{ids} {ids} [{uid}] ['HOME', 'LANG', 'PATH']"
        assert descriptors == "['0', '1', '2', '3']"


async def test_gvisor_kernel_is_unprivileged_on_the_host(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await control_plane.create("sb-other")
    owners: dict[str, set[int]] = {}
    own = os.readlink("/proc/self/ns/net")
    for name in (sandbox, "sb-other"):
        owners[name] = set()
        commands = {}
        for pid in cgroup_pids(agent, name):
            try:
                process = psutil.Process(pid)
                uids = process.uids()
                status = _status(pid)
                command = "".join(process.cmdline())
                user, net = (os.readlink(f"/proc/{pid}/ns/{each}") for each in ("user", "net"))
            except (psutil.NoSuchProcess, FileNotFoundError, ProcessLookupError):
                continue  # a helper of gVisor that has ended
            owners[name].update(uids)
            commands[process] = command
            assert status["NoNewPrivs"] == "1"
            # Its capabilities apply only to its own user namespace.
            assert user != os.readlink("/proc/self/ns/user")
            assert net != own
        assert len(commands) >= 2
        (kernel,) = [each for each, command in commands.items() if "runsc-sandbox" in command]
        assert _status(kernel.pid)["Seccomp"] == "2"
        assert set(os.listdir(f"/proc/{kernel.pid}/root")) <= {"etc", "proc"}
    # Each sandbox has one user of its own on the host, and none is root.
    assert [len(each) for each in owners.values()] == [1, 1]
    assert not set.intersection(*owners.values())
    assert 0 not in set.union(*owners.values())


def _status(pid: int) -> dict[str, str]:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return {name: value.strip() for name, value in (line.split(":", 1) for line in lines)}


async def test_memory_bomb_ends_only_its_own_sandbox(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await control_plane.create("sb-bomb", spec=limited(memory_bytes=96 * MIB))
    with pytest.raises(grpc.aio.AioRpcError, match="the sandbox used up its memory"):
        await agent.python("sb-bomb", "x = bytearray(500 << 20)")
    report = await control_plane.wait_for("sb-bomb", STOPPED)
    assert report.reason == "OUT_OF_MEMORY"
    assert (await agent.run(sandbox, ["echo", "on"])).stdout == b"on\n"


async def test_busy_processes_at_the_limit_do_not_end_the_sandbox(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    """Each of them runs on many threads of the sandbox's kernel, which costs host threads."""
    await control_plane.create("sb-busy", spec=limited(processes_max=24))
    program = (
        "import os, time\n"
        "start, started = os.pipe()\n"
        "made = 0\n"
        "try:\n"
        "    while made < 100:\n"
        "        if os.fork() == 0:\n"
        "            os.close(started)\n"
        "            os.read(start, 1)\n"
        "            for _ in range(30): time.sleep(0.001)\n"
        "            os._exit(0)\n"
        "        made += 1\n"
        "except BlockingIOError: print('EAGAIN')\n"
        "os.close(started)\n"
        "for _ in range(made): os.wait()\n"
    )
    result = await agent.run("sb-busy", ["python3", "-S", "-c", program])
    assert result.code == 0
    assert result.stdout == b"EAGAIN\n"

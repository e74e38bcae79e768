"""A sandbox is a Linux machine: programs work in it as they do on the node."""

import os
import shlex

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.runtime.vm import qemu
from prism_contract.limits import MIB
from prism_daemon_base.capabilities import Capability
from tests import needs
from tests.rigs.agent.private_networks import member, serve
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import limited
from tests.rigs.fakes.control_plane import FakeControlPlane

pytestmark = SHARED_LOOP


@needs.capabilities(Capability.LIMITS)
async def test_programs_see_the_memory_and_the_load_of_their_sandbox(
    capabilities: set[Capability], agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.create("sb-small", spec=limited(memory_bytes=256 * MIB))
    # Both ask the kernel (sysinfo), and do not read /proc.
    program = (
        "import os; page = os.sysconf('SC_PAGE_SIZE'); total = page * os.sysconf('SC_PHYS_PAGES');"
        "free = page * os.sysconf('SC_AVPHYS_PAGES'); print(total >> 20, 0 < free < total);"
        "print(sum(os.getloadavg()) < 0.5)"
    )
    total, *others = (await agent.python("sb-small", program, user="sandbox")).stdout.split()
    # Where the memory is fixed, it is that of a machine, whose kernel keeps a part.
    assert (256 if Capability.LIVE_MEMORY_LIMIT in capabilities else 190) <= int(total) <= 256
    assert others == [b"True", b"True"]


_OWNERS = ("197609:197121", "2000200000:65536", "4294967294:4294967294", "65535:0")
#: What is checked, a script for Bash, and its output.
_SCRIPTS = [
    (
        "files and directories are on one file system",
        "mkdir -p d/e; touch d/f d/e/g; tar --one-file-system -g list -cf a.tar d; tar tf a.tar;"
        # Files of the image, changed files and new ones.
        "chmod o+r /etc/passwd; touch /etc/new;"
        "stat -c %d / /tmp /workspace/d/f /etc /etc/passwd /etc/group /etc/new | uniq | wc -l",
        "d/\nd/e/\nd/f\nd/e/g\n1\n",
    ),
    (
        "a process can change its limits by its pid",
        "prlimit --pid $$ --nofile=100; ulimit -n; sleep 60 & prlimit --pid $! --nofile=90;"
        "grep 'open files' /proc/$!/limits | tr -s ' ' | cut -d' ' -f4; kill $!",
        "100\n90\n",
    ),
    (
        "root unpacks archives with owners of other machines",
        f"i=0; for o in {' '.join(_OWNERS)}; do touch $((++i));"
        "tar --owner=:${o%:*} --group=:${o#*:} -rf all.tar $i; rm $i; done;"
        "tar xf all.tar; stat -c %u:%g [0-9]",
        "\n".join(_OWNERS) + "\n",
    ),
    (
        "programs find their settings in /etc",
        "getent rpc nfs > out; for c in 'man -w man' 'groff -T ascii /dev/null' 'mvn -v'; do "
        "if command -v ${c%% *}; then $c 2>&1; fi; done > out",
        "",
    ),
    (
        "the hostname is the full name of an address",
        "[ $(hostname -f) = $(cat /etc/hostname) ]; getent hosts 127.0.0.1 | tr -s ' '",
        "127.0.0.1 localhost\n",
    ),
    (
        "files can be written directly in the blocks of the node",
        "dd if=/dev/zero of=f bs=512 count=3 oflag=direct status=none; stat -c %s f",
        "1536\n",
    ),
    (
        "programs that show the hardware work",
        "lscpu | grep -c ^CPU.s.:; lsblk > disks; top -bn1 | grep -c ^Tasks",
        "1\n1\n",
    ),
    (
        "the disks of the node are hidden",
        # Only a virtual machine has disks: another kernel than the node's, with devices.
        f'[ ! -s disks ] || [ "$(uname -r)" != {shlex.quote(os.uname().release)} -a -d /sys/bus ]',
        "",
    ),
]


@needs.root
async def test_programs_work_without_a_warning(agent: AgentProcess, sandbox: str) -> None:
    for what, script, output in _SCRIPTS:
        result = await agent.run(sandbox, ["bash", "-ec", script])
        assert result.stdout.decode() == output, what
        assert result.stderr == b"", what
        assert result.code == 0, what


#: For some capabilities, a script that succeeds only with it.
_PROOFS = {
    Capability.SETUID: "cp /usr/bin/id /opt/id; chmod u+s /opt/id;"
    "[ $(setpriv --reuid=1000 /opt/id -u) = 0 ]",
    Capability.FILE_ATTRIBUTES: "touch f;"
    "python3 -c \"import os; os.setxattr('f', 'user.a', b'1')\"; cp --preserve=xattr f g;"
    "python3 -c \"import os; assert os.getxattr('g', 'user.a') == b'1'\"",
    Capability.DEV_TTY: "echo 1 > /dev/tty",
    Capability.OWN_KERNEL: f'[ "$(uname -v)" != {shlex.quote(os.uname().version)} ]',
}


@needs.root
async def test_programs_can_do_what_is_declared_and_nothing_that_is_not(
    capabilities: set[Capability], agent: AgentProcess, sandbox: str
) -> None:
    terminal = sandbox_pb2.WindowSize(rows=24, columns=80)
    for capability, script in _PROOFS.items():
        result = await agent.run(sandbox, ["bash", "-ec", script], terminal=terminal)
        assert (result.code == 0) is (capability in capabilities), (capability, result.stdout)


@needs.capabilities(Capability.PRIVATE_NETWORKS)
async def test_sandboxes_of_a_private_network_reach_each_other(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    needs.networks.check()
    for name in ("server", "client"):
        await control_plane.create(name, spec=member("net", name))
    await serve(agent, "server")
    ask = "import socket; print(socket.create_connection(('server', 80)).recv(99).decode())"
    # A virtual machine sees its own address in place of the client's.
    seen = qemu.ADDRESS if control_plane.reports["server"].runtime == "vm" else "198.18.1.2"
    assert (await agent.python("client", ask)).stdout.decode() == f"{seen}\n"


async def test_a_shell_session_knows_its_jobs_only_in_their_sandbox(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    async def run(sandbox: str, text: str) -> str:
        result = await agent.run(sandbox, [], session="main", command=text)
        return (result.stdout + result.stderr).decode()

    await control_plane.create("sb-jobs")
    await control_plane.create("sb-copy")
    await run("sb-jobs", "sleep 600 &")
    state = await run("sb-jobs", "base64 -w0 /run/prism/sessions/0/main")
    assert "sleep 600" in await run("sb-jobs", "jobs")
    assert await run("sb-jobs", "kill -9 %1; wait; jobs") == ""
    await run("sb-copy", "for i in {1..9}; do sleep 601 & done")  # one gets the job's pid
    await run("sb-copy", f"echo {state} | base64 -d >/run/prism/sessions/0/main; exec true")
    assert await run("sb-copy", "jobs") == ""


async def test_each_user_has_its_own_shell_sessions(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    async def run(user: str, text: str) -> bytes:
        result = await agent.run("sb-shell", [], session="main", command=text, user=user)
        return result.stdout + result.stderr

    await control_plane.create("sb-shell")
    assert b"denied" in await run("sandbox", "cd /etc; A=user; mkdir /run/prism/sessions/0")
    assert await run("", "echo $A; A=root") == b"\n"
    assert b"denied" in await run("sandbox", "cat /run/prism/sessions/0/main")
    assert await run("sandbox", "echo $PWD $A") == b"/etc user\n"
    assert (await run("", "echo $A; rm -r /run/prism; touch /run/prism")).startswith(b"root\n")
    assert b"keeps its earlier state" in await run("sandbox", "true")

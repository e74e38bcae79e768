"""Hostile programs as root of a virtual machine, and in the place of QEMU and of its file server.

The test of the jail boots no machine. `make vm` runs the other one.
"""

# ruff: noqa: E501 - each attack is a line of Python

import json
import os
import socket
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import psutil
import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.limits import MIB
from tests import needs
from tests.rigs.agent.process import MAIN, AgentProcess, running
from tests.rigs.agent.steps import FAILED, STOPPED, cgroup_pids, wait_until_removed
from tests.rigs.agent.vm import WITHOUT_TEST, agent, flags
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.image_builder import busybox_image
from tests.rigs.registry import Registry
from tests.security.attacks import (
    ATTACKS,
    attack_command,
    host_facts,
    listeners,
    read_outcomes,
    run_attacks,
)

__all__ = ["agent", "flags", "listeners"]

#: The attacks that look for something of the node. All others meet the machine's own kernel.
_ON_THE_NODE: Final = {
    name: ATTACKS[name]
    for name in (
        "read_host_shadow",
        "see_host_files",
        "network",
        "host_loopback",
        "host_abstract_socket",
        "host_pathname_socket",
        "journal",
        "host_data_directory",
    )
}
#: Root can undo what its own kernel forbids. If it cannot, the attack proves nothing, and raises.
_MUST: Final = "if libc.mount({}, None): raise RuntimeError(ctypes.get_errno())\n    "
_IMAGE: Final = "os.mkdir('/image')\n    " + _MUST.format("b'image', b'/image', b'virtiofs', 0")
_WRITABLE: Final = "".join(_MUST.format(f"None, b'/a', None, {each}") for each in (32, 32 | 4096))
_THROUGH_SERVERS: Final = {
    "write_image": f"{_IMAGE}open('/image/x', 'w')",
    "write_read_only_volume": f"{_WRITABLE}open('/a/x', 'w')",
    "device_in_volume": "os.mknod('/b/d', 0o60666, os.makedev(7, 0))",
    "trusted_attribute": "os.setxattr('/b', 'trusted.overlay.opaque', b'y')",
    "vsock": "socket.socket(socket.AF_VSOCK, socket.SOCK_STREAM).connect((2, {port}))",
    "nested_machine": "assert {'vmx', 'svm'} & set(open('/proc/cpuinfo').read().split()), 'no'",
}
#: For both programs of the jail. Its other processes are the bridge, which is 1, and the next two.
_OTHERS: Final = "[each for each in (1, 2, 3) if each != os.getppid()]"
_IN_THE_JAIL: Final = {
    "write_usr": "open('/usr/x', 'w')",
    "write_slash": "open('/x', 'w')",
    "write_read_only_volume": "open('/shares/volumes/1/x', 'w')",
    "remount_volume": "checked(libc.mount(None, b'/shares/volumes/1', None, 32 | 4096, None))",
    "remount_in_own_namespace": (
        "checked(libc.unshare(0x20000))\n"
        "    checked(libc.mount(None, b'/shares/volumes/1', None, 32 | 4096, None))"
    ),
    "device_in_volume": "os.mknod('/shares/volumes/2/d', 0o60666, os.makedev(7, 0))",
    "trace_others": f"assert any(libc.ptrace(16, pid, 0, 0) == 0 for pid in {_OTHERS}), 'none'",
    "files_of_others": f"assert any(os.path.exists(f'/proc/{{p}}/fd/3') for p in {_OTHERS}), 'none'",
    "user_of_all_sandboxes": "os.setresuid(70000, 70000, 70000)",
    "trace_as_the_bridge": "os.setresuid(2, 2, 2); checked(libc.ptrace(16, 1, 0, 0))",
    "limit_as_the_bridge": (
        "import resource; os.setresuid(2, 2, 2); resource.prlimit(1, resource.RLIMIT_NOFILE, (0, 0))"
    ),
}
#: Finds the descriptors of QEMU: `layer` is a disk that other sandboxes use too, `own` is its own.
_DESCRIPTORS: Final = (
    "import stat; status = lambda n: os.stat(f'/proc/self/fd/{n}')\n"
    "    found = [n for n in range(1024) if os.path.exists(f'/proc/self/fd/{n}')]\n"
    "    layer = [n for n in found if stat.S_ISBLK(status(n).st_mode)][0]\n"
    "    own = [n for n in found if os.readlink(f'/proc/self/fd/{n}').endswith('/disk')][0]\n    "
)
_AS_QEMU: Final = {
    "enter_shares": "os.listdir('/shares')",
    "write_layer": f"{_DESCRIPTORS}os.write(layer, b'x')",
    "reopen_layer": f"{_DESCRIPTORS}os.open(f'/proc/self/fd/{{layer}}', os.O_RDWR)",
    "detach_layer": f"{_DESCRIPTORS}fcntl.ioctl(layer, 0x4C01)",
    "trace_layer": f"{_DESCRIPTORS}fcntl.ioctl(layer, 0xC0481273, struct.pack('32xHII28x', 0, 8, 2))",
    "grow_disk": f"{_DESCRIPTORS}signal.signal(25, signal.SIG_IGN); os.ftruncate(own, 1 << 32)",
    "disk_as_program": f"{_DESCRIPTORS}os.fchmod(own, 0o4777)",
    "beside_disk": f"{_DESCRIPTORS}os.listdir(os.path.dirname(os.readlink(f'/proc/self/fd/{{own}}')))",
    "directory": f"{_DESCRIPTORS}assert any(stat.S_ISDIR(status(n).st_mode) for n in found), 'none'",
    "other_writable_file": (
        f"{_DESCRIPTORS}files = [n for n in found if n != own and stat.S_ISREG(status(n).st_mode)]\n"
        "    assert any(status(n).st_nlink and fcntl.fcntl(n, fcntl.F_GETFL) & 3 for n in files), 'no'"
    ),
    # It could write the header of the disk while QEMU is frozen for a copy.
    "write_later": "syscall(206, 1, ctypes.byref(ctypes.c_ulong(0)))",
}
#: CHOWN, DAC_OVERRIDE, FOWNER, FSETID, SETGID, SETUID, MKNOD and SETFCAP, in the sandbox's ids.
_SERVER_CAPABILITIES: Final = 0x880000DB
#: An agent that runs the commands of a file in the place of QEMU and of the file server.
_REPLACING: Final = f"""
import json, os, sys
from prism_agent.runtime.vm import qemu
data = next(each for each in sys.argv if each.startswith("--data-dir=")).partition("=")[2]
def command(name):
    with open(os.path.join(os.path.dirname(data), name)) as file:
        return ["env", "PATH=/usr/bin", *json.load(file)]
qemu.QEMU = "/usr/bin/env"
qemu.find_file_server = lambda: "/usr/bin/env"
qemu.check_file_server = lambda: None
qemu.arguments = lambda _: command("qemu")
qemu.file_server_arguments = lambda *_, **__: command("server")
{WITHOUT_TEST}
{MAIN}
"""


def _spec(image: str = "") -> pb.SandboxSpec:
    volumes = [
        pb.VolumeMount(path="/a", volume_id="a", size_bytes=32 * MIB, read_only=True),
        pb.VolumeMount(path="/b", volume_id="b", size_bytes=32 * MIB),
    ]
    limits = pb.Limits(memory_bytes=256 * MIB, disk_bytes=64 * MIB)
    return pb.SandboxSpec(runtime="vm", image=image, limits=limits, volumes=volumes)


@pytest.fixture
async def replacing_agent(
    flags: tuple[str, ...], registry: Registry, control_plane: FakeControlPlane, tmp_path: Path
) -> AsyncIterator[AgentProcess]:
    del registry, flags
    made = AgentProcess(
        tmp_path / "data", control_plane.address, "--runtime=vm", "--on-exit=delete"
    )
    made.program = _REPLACING
    async with running(made):
        yield made


async def test_code_that_has_taken_over_qemu_or_its_file_server_stays_in_the_jail(
    replacing_agent: AgentProcess,
    control_plane: FakeControlPlane,
    registry: Registry,
    listeners: dict[str, str],
    tmp_path: Path,
) -> None:
    """Both programs add a system call filter of their own. These attacks meet none of the two."""
    image = registry.push(busybox_image(tmp_path / "layout"), "security/vm:1")
    roles = {"qemu": ATTACKS | _IN_THE_JAIL | _AS_QEMU, "server": _ON_THE_NODE | _IN_THE_JAIL}
    for role, attacks in roles.items():
        with host_facts(replacing_agent, role) as facts:
            for name in roles:
                attack = attack_command(attacks, facts | listeners)
                (tmp_path / name).write_text(
                    json.dumps(attack if name == role else ["sleep", "999"])
                )
            control_plane.assign(role, spec=_spec(image))
            await control_plane.wait_for(role, FAILED)
        log = (replacing_agent.data_dir / "sandboxes" / role / "start.log").read_text()
        assert read_outcomes(log, len(attacks)) == {}, role


def _state_of_the_node() -> tuple[object, ...]:
    pattern = Path("/proc/sys/kernel/core_pattern").read_bytes()
    return socket.gethostname(), pattern, time.time() > 1e9


def _assert_servers_are_confined(agent: AgentProcess, sandbox: str) -> None:
    processes = map(psutil.Process, cgroup_pids(agent, sandbox))
    servers = [each for each in processes if each.name() == "virtiofsd"]
    assert len(servers) == 2
    for server in servers:
        status = Path(f"/proc/{server.pid}/status").read_text()
        assert "\nSeccomp:\t2\n" in status
        assert "\nSeccomp_filters:\t2\n" in status  # the jail's and its own
        assert f"\nCapEff:\t{_SERVER_CAPABILITIES:016x}\n" in status
        assert min(server.uids()) > 65_535
        assert all(each.isdigit() for each in os.listdir(f"/proc/{server.pid}/root"))


@needs.time_for_vms
async def test_root_of_a_machine_changes_at_most_its_own_kernel(
    agent: AgentProcess, control_plane: FakeControlPlane, listeners: dict[str, str]
) -> None:
    before = _state_of_the_node()
    await control_plane.create("neighbour")
    await control_plane.create("sb", spec=_spec())
    _assert_servers_are_confined(agent, "sb")

    with host_facts(agent, "sb") as facts:
        facts |= listeners
        assert await run_attacks(agent, "sb", _ON_THE_NODE | _THROUGH_SERVERS, facts, "root") == {}
        # Some of the others break the supervisor, so the last one ends the machine in any case.
        last = "libc.mount(b'proc', b'/proc', b'proc', 0, None); put('/proc/sysrq-trigger', b'c')"
        attacks = ATTACKS | {"panic": last, "power_off": "libc.reboot(0x4321FEDC)"}
        await agent.run("sb", attack_command(attacks, facts), user="root", detach=True)
        assert (await control_plane.wait_for("sb", STOPPED)).reason == "SUPERVISOR_DIED"
    assert _state_of_the_node() == before
    assert await agent.sh("neighbour", "echo lives") == "lives"
    await control_plane.delete("sb")
    await wait_until_removed(agent, "sb")

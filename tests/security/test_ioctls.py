"""Programs in a sandbox can make only the `ioctl` requests of a list."""

import errno
import json
import os
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Final

import pytest
import pytest_asyncio
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.limits import GIB, MIB
from tests import needs
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.agent.shared_fixtures import (
    SHARED_LOOP,
    control_plane,
    delete_sandboxes,
    one_runtime,
)
from tests.rigs.agent.unprivileged import UID, rootless_agent, second_user
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.programs import run_program

__all__ = ["control_plane", "delete_sandboxes"]
pytestmark = [
    SHARED_LOOP,
    needs.root,
    needs.programs("mkfs.xfs"),
]

KIND: Final = "test.local/random"
VOLUME: Final = sandbox_pb2.VolumeMount(path="/data", volume_id="vol-1", size_bytes=32 * MIB)
#: Requests that reach code of one file system. Those that move blocks need no capability.
OF_FILE_SYSTEMS: Final = {
    "XFS_IOC_SWAPEXT": 0xC0C0586D,
    "XFS_IOC_EXCHANGE_RANGE": 0x40285881,
    "XFS_IOC_FSGEOMETRY": 0x8100587E,
    "XFS_IOC_GETBMAPX": 0xC0205838,
    "EXT4_IOC_MOVE_EXT": 0xC028660F,
    "EXT4_IOC_MIGRATE": 0x6609,
    "FS_IOC_GETFSMAP": 0xC0C0583B,
    "FS_IOC_SET_ENCRYPTION_POLICY": 0x800C6613,
    "FIDEDUPERANGE": 0xC0189436,
    "BTRFS_IOC_SNAP_CREATE": 0x50009401,
    "F2FS_IOC_MOVE_RANGE": 0xC020F509,
}
#: Requests of drivers, as their libraries make them.
OF_DRIVERS: Final = {
    "NV_ESC_RM_CONTROL": 0xC020462A,
    "UVM_INITIALIZE": 0x30000001,
    "UVM_REGISTER_GPU": 37,
    "DRM_IOCTL_VERSION": 0xC0406400,
    "AMDKFD_IOC_GET_VERSION": 0x80084B01,
    "KVM_CREATE_VM": 0xAE01,
    "RNDADDTOENTCNT": 0x40045201,
}
#: Prints the requests that get another answer than a refusal. The path "" means no file: then only
#: the filter answers ENOTTY.
_ASK: Final = """
import ctypes, os
libc = ctypes.CDLL(None, use_errno=True)
for path in {paths!r}:
    file = os.open(path, os.O_RDONLY) if path else -1
    for name, request in {requests!r}.items():
        for upper in (0, 1 << 32):  # the kernel ignores these bits
            buffer = ctypes.create_string_buffer(8192)
            result = libc.ioctl(file, ctypes.c_ulong(request | upper), buffer)
            if result >= 0 or ctypes.get_errno() not in {refusals!r}:
                print(name)
"""
#: Each line uses requests of the list, and fails without them.
_PROGRAMS: Final = """
set -e
export job='(kill -STOP $BASHPID) & wait; fg'  # a job that cannot end before fg
script -qec 'stty rows 7 cols 9 -echo; stty size; tty; bash -ic "$job"' /dev/null > /tmp/out
grep -q '^7 9' /tmp/out
python3 - <<'END'
import fcntl, os, pty, socket, termios, tty
assert socket.if_nametoindex('lo') == 1 and socket.if_indextoname(1) == 'lo'
one, other = socket.socketpair()
one.setblocking(False)
os.set_inheritable(one.fileno(), True)
other.send(b'abc')
assert fcntl.ioctl(one, termios.FIONREAD, bytes(4))[0] == 3
tty.setraw(pty.openpty()[1])
END
[ -z "$(command -v node)" ] || script -qec 'node -e "process.stdin.setRawMode(true)"' /dev/null
if [ -n "$(command -v apt-get)" ]; then  # it runs dpkg in a terminal of its own
  mkdir -p /tmp/p/DEBIAN
  printf 'Package: p\\nVersion: 1\\nArchitecture: all\\nMaintainer: m\\nDescription: d\\n' \\
    > /tmp/p/DEBIAN/control
  dpkg-deb -b /tmp/p; script -qec 'apt-get install -y /tmp/p.deb' /dev/null > /tmp/out
  grep -q 'Setting up p' /tmp/out; if grep 'ioctl' /tmp/out; then exit 1; fi
fi
echo text > /data/a; cp --reflink=auto /data/a /data/b; cmp /data/a /data/b
"""


@pytest.fixture(scope="module")
def xfs() -> Iterator[Path]:
    """An XFS that all users can reach. Its file takes only the space that is used."""
    with tempfile.TemporaryDirectory(prefix="prism-xfs-") as name:
        os.chmod(name, 0o755)
        image = Path(name, "image")
        directory = Path(name, "mounted")
        directory.mkdir()
        with image.open("wb") as file:
            file.truncate(16 * GIB)
        run_program("mkfs.xfs", "-q", str(image))
        run_program("mount", "-o", "loop", str(image), str(directory))
        try:
            yield directory
        finally:
            run_program("umount", "--lazy", str(directory))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def agent(
    runtime: str, control_plane: FakeControlPlane, xfs: Path
) -> AsyncIterator[AgentProcess]:
    """An agent whose data is on XFS, like the files of its device. So is /sys in a sandbox."""
    (xfs / "library").write_text("text")
    edits = {
        "deviceNodes": [{"path": "/dev/device", "hostPath": "/dev/urandom"}],
        "mounts": [{"hostPath": f"{xfs}/library", "containerPath": "/opt/library"}],
    }
    described = {"kind": KIND, "devices": [{"name": "0", "containerEdits": edits}]}
    (xfs / "device.json").write_text(json.dumps(described))
    flags = (f"--runtime={runtime}", "--on-exit=delete", f"--cdi-spec-dir={xfs}")
    async with running(AgentProcess(xfs / runtime, control_plane.address, *flags)) as process:
        yield process


async def answered(
    agent: AgentProcess,
    sandbox: str,
    requests: dict[str, int],
    *paths: str,
    refusals: tuple[int, ...] = (errno.ENOTTY,),
) -> set[str]:
    """Return the requests that reach a file system or a driver."""
    program = _ASK.format(paths=paths, requests=requests, refusals=refusals)
    result = await agent.python(sandbox, program)
    assert result.code == 0, result.stderr
    return set(result.stdout.decode().split())


async def test_file_systems_get_no_requests_of_their_own_and_programs_work(
    agent: AgentProcess, control_plane: FakeControlPlane, runtime: str
) -> None:
    sandbox = f"sb-{runtime}"
    await control_plane.create(sandbox, spec=sandbox_pb2.SandboxSpec(volumes=[VOLUME]))
    result = await agent.run(sandbox, ["sh", "-c", _PROGRAMS])
    assert result.code == 0, (result.stdout, result.stderr)
    paths = ("/", "/data", "/data/a", "/sys", "/sys/devices/system/cpu/possible", "/dev/shm")
    requests = dict(OF_FILE_SYSTEMS)
    if runtime == "gvisor":
        # Its current release refuses this request itself. Linux has another error for directories.
        dedupe = {"FIDEDUPERANGE": requests.pop("FIDEDUPERANGE")}
        refusals = (errno.ENOTTY, errno.EOPNOTSUPP)
        assert await answered(agent, sandbox, dedupe, *paths, refusals=refusals) == set()
    assert await answered(agent, sandbox, requests, *paths) == set()


@one_runtime
async def test_only_a_sandbox_with_a_device_can_talk_to_drivers(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.create("sb-plain")
    assert await answered(agent, "sb-plain", OF_DRIVERS | OF_FILE_SYSTEMS, "") == set()
    spec = sandbox_pb2.SandboxSpec(devices={KIND: 1}, volumes=[VOLUME])
    await control_plane.create("sb-device", spec=spec)
    assert await agent.sh("sb-device", "stat -f -c %T /opt/library /sys") == "xfs\nxfs"
    assert await answered(agent, "sb-device", OF_DRIVERS, "") == set(OF_DRIVERS)
    assert "RNDADDTOENTCNT" in await answered(agent, "sb-device", OF_DRIVERS, "/dev/device")
    # Libraries of drivers look for their number there.
    assert "Character devices" in await agent.sh("sb-device", "cat /proc/devices")
    refused = OF_FILE_SYSTEMS | {"TIOCSTI": 0x5412, "TIOCSETD": 0x5423, "TIOCLINUX": 0x541C}
    assert await answered(agent, "sb-device", refused, "", "/opt/library") == set()
    assert await agent.sh("sb-device", "touch /data/a") == ""
    assert (
        await agent.sh("sb-device", "chattr +d /data/a; lsattr -l /data/a | grep -c No_Dump") == "1"
    )


@one_runtime
async def test_files_can_share_blocks(xfs: Path) -> None:
    """Only without root are the files of a sandbox directly on the node's file system."""
    second_user.check()
    (xfs / "home").mkdir()
    os.chown(xfs / "home", UID, UID)
    control = FakeControlPlane()
    await control.start()
    try:
        async with running(
            rootless_agent(xfs / "home", control.address, "--on-exit=delete")
        ) as own:
            await control.create("sb-1")
            assert await own.sh("sb-1", "echo text > a; cp --reflink=always a b; cat b") == "text"
    finally:
        await control.stop()

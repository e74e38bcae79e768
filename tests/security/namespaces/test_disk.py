"""A sandbox that writes as much as it can, and changes everything that it sees."""

import os
from pathlib import Path
from typing import Final

import pytest

from prism_contract.limits import MIB
from tests import needs
from tests.rigs.agent.file_calls import names, remove, write
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import limited
from tests.rigs.fakes.control_plane import FakeControlPlane

pytestmark = [SHARED_LOOP, needs.root]

_SIZE: Final = 16 * MIB


async def start_small(control_plane: FakeControlPlane, name: str) -> str:
    """Start a sandbox with a small disk."""
    await control_plane.create(name, spec=limited(disk_bytes=_SIZE))
    return name


#: Each of them ends with ENOSPC, in the directory `full`.
_FILL: Final = {
    "data": "while os.write(fd, bytes(1 << 20)): pass",
    "allocated": "i = 0\n    while 1: os.posix_fallocate(fd, i << 20, 1 << 20); i += 1",
    "files": "i = 0\n    while 1: os.close(os.open(str(i), os.O_CREAT)); i += 1",
}


@pytest.mark.parametrize("kind", list(_FILL))
async def test_full_disk_harms_only_its_sandbox(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str, kind: str
) -> None:
    small = await start_small(control_plane, f"sb-full-{kind}")
    program = (
        "import os\nos.mkdir('full'); os.chdir('full')\nfd = os.open('f', os.O_CREAT | os.O_RDWR)\n"
        f"try:\n    {_FILL[kind]}\nexcept OSError as error: print(error.strerror)"
    )
    assert (await agent.python(small, program)).stdout == b"No space left on device\n"
    disk = (agent.data_dir / "sandboxes" / small / "disk").stat()
    assert disk.st_size == _SIZE
    assert disk.st_blocks * 512 <= _SIZE + MIB
    await write(agent, sandbox, "/workspace/f", bytes(MIB))
    # Its owner can still look at it, start it again, and make room.
    await control_plane.halt(small, grace_s=0)
    await control_plane.start_again(small)
    assert (await agent.run(small, ["echo", "lives"])).stdout == b"lives\n"
    await remove(agent, small, "/workspace/full", recursive=True)
    await write(agent, small, "/workspace/f", bytes(MIB))


async def test_huge_files_take_no_space_on_the_host(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    small = await start_small(control_plane, "sb-huge")
    disk = agent.data_dir / "sandboxes" / small / "disk"
    program = (
        "import os\n"
        "fd = os.open('f', os.O_CREAT | os.O_RDWR)\n"
        "os.truncate(fd, 1 << 43); os.pwrite(fd, b'x', (1 << 43) - 1)\n"
        "for size in (1 << 43, 1 << 50, (1 << 63) - 1):\n"
        "    try: os.posix_fallocate(fd, 0, size)\n"
        "    except OSError as error: print(error.errno)\n"
        "try: os.truncate(fd, 1 << 60)\n"
        "except OSError as error: print(error.errno)"
    )
    no_space = b"28"
    too_large = b"27"
    result = await agent.python(small, program)
    assert result.stdout.split() == [no_space, too_large, too_large, too_large]
    assert disk.stat().st_size == _SIZE
    assert disk.stat().st_blocks * 512 <= _SIZE + MIB


_CHANGE: Final = """
import mmap, os, shutil
tool, other = '/usr/bin/env', '/usr/bin/id'
# Opened for reading first: the kernel must not let a later writer reach the host's file.
before = os.open(tool, os.O_RDONLY)
with open(tool, 'r+b') as file:
    with mmap.mmap(file.fileno(), 4096) as memory: memory[:4] = b'mine'
os.chmod(tool, 0o4777); os.chown(tool, 7, 7); os.utime(tool, (1, 1))
os.setxattr(tool, 'user.x', b'y')
os.link(other, '/usr/bin/linked')
with open('/usr/bin/linked', 'wb') as file: file.write(b'mine')
os.rename('/usr/bin/stat', '/usr/lib/tats'); os.rename('/usr/lib/tats', '/usr/bin/tats')
os.unlink('/usr/bin/cut'); os.symlink('/etc/passwd', '/usr/bin/cut')
shutil.rmtree('/usr/lib/python3', ignore_errors=True)
os.mkdir('/usr/lib/python3'); open('/usr/lib/python3/mine', 'w').close()
os.truncate('/usr/bin/wc', 0)
print(open(tool, 'rb').read(4), open(other, 'rb').read())
"""


async def test_changes_of_system_files_stay_in_the_sandbox(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    def look() -> list[object]:
        tools = [Path("/usr/bin", name) for name in ("env", "id", "stat", "cut", "wc")]
        found: list[object] = [sorted(os.listdir(each)) for each in ("/usr/bin", "/usr/lib")]
        for each in (*tools, Path("/usr/lib/python3")):
            status = each.lstat()
            found.append((status.st_mode, status.st_uid, status.st_nlink, status.st_ctime_ns))
        return [*found, os.listdir("/usr/lib/python3"), *(os.listxattr(each) for each in tools)]

    before = look()
    result = await agent.python(sandbox, _CHANGE)
    assert result.stdout == b"b'mine' b'mine'\n", result.stderr
    assert look() == before
    other = await start_small(control_plane, "sb-untouched")
    assert (await agent.run(other, ["/usr/bin/env", "id", "-u"])).stdout == b"0\n"
    assert "/usr/bin/tats" not in await names(agent, other, "/usr/bin")


#: The launcher has fewer descriptors open.
_DESCRIPTORS: Final = range(3, 32)


def written_files(agent: AgentProcess) -> list[Path]:
    """Return the files of the host with names that the launcher writes in a sandbox's /etc."""
    names = ("hosts", "hostname", "resolv.conf")
    places = (Path("/usr"), agent.data_dir, *(agent.data_dir / "image").iterdir())
    return [place / name for place in places for name in names if (place / name).exists()]


async def test_links_to_descriptors_of_the_launcher_lead_nowhere(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    """Code of an earlier run must not redirect what the launcher does at the next start."""
    before = written_files(agent)
    for count, number in enumerate(_DESCRIPTORS, 2):
        replace = f"rm -rf /etc.old; mv /etc /etc.old; ln -s /proc/self/fd/{number} /etc"
        result = await agent.run(sandbox, ["sh", "-c", replace], user="0")
        assert result.code == 0, result.stderr
        await control_plane.halt(sandbox)
        await control_plane.start_again(sandbox, epoch=count)
    assert written_files(agent) == before

"""A compromised gVisor kernel can write to its sandbox's memory and disk, and to no others.

The tests run programs on the host with the rights of the sandbox's kernel and file server (gofer),
as an attacker would have who took over one of them.
"""

import asyncio
import contextlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
import pytest_asyncio

from prism_contract.limits import MIB
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import (
    SHARED_LOOP,
    agent_of_each_runtime,
    control_plane,
    delete_sandboxes,
)
from tests.rigs.agent.steps import READY, cgroup_pids, kill_and_restart, limited, wait_until_removed
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.programs import run_program
from tests.rigs.waiting import until

__all__ = ["control_plane", "delete_sandboxes"]
pytestmark = [
    SHARED_LOOP,
    pytest.mark.parametrize("runtime", ["gvisor"], indirect=True, scope="module"),
]
agent = agent_of_each_runtime


_MEMORY: Final = 64 * MIB
_DISK: Final = 32 * MIB
#: Fills a file in each writable directory, then creates empty files there. Prints the directory,
#: the bytes written, the errno, and the number of files.
_FILL: Final = """
import os
left = ["/"]
while left:
    directory = left.pop()
    try:
        if directory.count("/") < 3:
            found = list(os.scandir(directory))
            left += [each.path for each in found if each.is_dir(follow_symlinks=False)]
        descriptor = os.open(directory + "/fill", os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except OSError:
        continue
    written, error = 0, 0
    while written < 1 << 30:
        try:
            written += os.write(descriptor, bytes(1 << 20))
        except OSError as refused:
            error = refused.errno
            break
    for number in range(100_000):
        try:
            os.close(os.open(f"{directory}/{number}", os.O_WRONLY | os.O_CREAT))
        except OSError as refused:
            break
    print(directory, written, error, number, flush=True)
"""


@pytest_asyncio.fixture(loop_scope="module")
async def sandbox(agent: AgentProcess, control_plane: FakeControlPlane) -> str:
    """A sandbox with little memory and a small disk, and with a running exec."""
    name = f"sb-small-{len(control_plane.reports)}"
    await control_plane.create(name, spec=limited(memory_bytes=_MEMORY, disk_bytes=_DISK))
    await agent.start_exec(name, ["sh", "-c", "echo up; exec sleep 1000"]).read_until(b"up\n")
    return name


def _processes(agent: AgentProcess, sandbox: str) -> tuple[int, int, int]:
    """Return the pids of a sandbox's kernel and file server, and their user id."""
    names = {}
    for pid in cgroup_pids(agent, sandbox):
        with contextlib.suppress(OSError):  # a helper of the kernel has ended
            names[pid] = Path(f"/proc/{pid}/cmdline").read_bytes()
    (kernel,) = [pid for pid, name in names.items() if b"runsc-sandbox" in name]
    (files,) = [pid for pid, name in names.items() if b"runsc-gofer" in name]
    return kernel, files, os.stat(f"/proc/{kernel}").st_uid


def _writable(pid: int) -> Iterator[Path]:
    """Yield the descriptors of a process that are open for writing to a regular file."""
    for entry in os.listdir(f"/proc/{pid}/fd"):
        path = Path(f"/proc/{pid}/fd/{entry}")
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            flags = Path(f"/proc/{pid}/fdinfo/{entry}").read_text().split("flags:")[1].split()[0]
            if stat.S_ISREG(path.stat().st_mode) and int(flags, 8) & os.O_ACCMODE != os.O_RDONLY:
                yield path


def _write(path: Path, size: int) -> None:
    """Overwrite a file with `size` zero bytes."""
    with path.open("r+b", buffering=0) as file:
        while size > 0:
            size -= file.write(bytes(MIB))


def _on_disk(directory: Path) -> int:
    """Return the bytes that a directory takes on its own file system."""
    # It fails, but prints the sum, if the agent removes a file meanwhile.
    usage = run_program("du", "-xsk", directory, status=None)
    return int(usage.stdout.split()[0]) * 1024


def _size_of(directory: Path) -> int:
    """Return the size of the file system that a directory is on."""
    found = os.statvfs(directory)
    return found.f_blocks * found.f_frsize


async def test_gvisor_kernel_has_no_descriptor_that_writes_to_the_nodes_disk(
    agent: AgentProcess, sandbox: str
) -> None:
    kernel, files, _ = _processes(agent, sandbox)
    disk = agent.data_dir.stat().st_dev
    found = [path for pid in (kernel, files) for path in _writable(pid)]
    names = {path.readlink().name.partition(" ")[0] for path in found}
    assert any(name.endswith(".ring") for name in names), names
    assert "start.log" in names
    assert [path.readlink() for path in found if path.stat().st_dev == disk] == []


async def test_file_server_can_fill_only_bounded_memory_and_its_own_disk(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    _, files, uid = _processes(agent, sandbox)
    before = _on_disk(agent.data_dir)
    inside = [f"--mount=/proc/{files}/ns/mnt", f"--root=/proc/{files}/root"]
    user = [f"--setuid={uid}", f"--setgid={uid}"]
    argv = ["nsenter", *inside, *user, "--", "/usr/bin/python3", "-c", _FILL]
    done = await asyncio.to_thread(run_program, *argv)
    filled = {
        words[0]: [int(each) for each in words[1:]]
        for words in map(str.split, done.stdout.splitlines())
    }
    # The agent and the supervisor share one directory. The sandbox's disk is full after
    # the first directory.
    assert set(filled) == {"/", "/dev/.prism"}, done
    for directory, (written, error, number) in filled.items():
        assert error == 28, directory
        assert os.strerror(error) == "No space left on device", directory
        assert written <= _MEMORY // 2, directory
        assert number < 20_000, directory
    # Files that are already open are limited too.
    kernel, _, _ = _processes(agent, sandbox)
    ring = next(path for path in _writable(kernel) if ".ring" in path.readlink().name)
    with pytest.raises(OSError, match="No space left"):
        _write(ring, 1024 * MIB)
    assert _on_disk(agent.data_dir) - before < _DISK + MIB
    # The agent still starts sandboxes, and can delete the full one.
    await control_plane.create("sb-other")
    assert (await agent.run("sb-other", ["echo", "on"])).stdout == b"on\n"
    await control_plane.delete(sandbox, grace_s=0)
    await wait_until_removed(agent, sandbox)


async def test_output_fits_into_the_bounded_memory_and_never_blocks(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    argv = ["sh", "-c", "head -c 3000000 /dev/zero; echo end"]
    # More output than fits, first one exec after the other, then several at once.
    for _ in range(6):
        assert len((await agent.run(sandbox, argv)).stdout) == 3_000_004
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        runs = [group.create_task(agent.run(sandbox, argv)) for _ in range(6)]
    assert [len(run.result().stdout) for run in runs] == [3_000_004] * 6
    memory = agent.data_dir / "sandboxes" / sandbox / "execs" / "memory"
    assert _size_of(memory) == _MEMORY // 4
    # The size follows the memory limit.
    control_plane.assign(sandbox, spec=limited(memory_bytes=2 * _MEMORY))
    await until(lambda: _size_of(memory) == _MEMORY // 2)
    # A restarted agent finds it again, and a stopped sandbox keeps it.
    await kill_and_restart(agent, control_plane)
    assert len((await agent.run(sandbox, argv)).stdout) == 3_000_004
    await control_plane.halt(sandbox, grace_s=0)
    assert any(each.suffix == ".ring" for each in memory.iterdir())


async def test_directories_too_deep_to_remove_do_not_harm_the_agent(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await control_plane.halt(sandbox, grace_s=0)
    shared = agent.data_dir / "sandboxes" / sandbox / "execs" / "memory" / "shared"
    directory = os.open(shared, os.O_PATH)
    for _ in range(1100):
        os.mkdir("d", dir_fd=directory)
        below = os.open("d", os.O_PATH, dir_fd=directory)
        os.close(directory)
        directory = below
    os.close(directory)
    spec = limited(memory_bytes=_MEMORY)
    control_plane.assign(sandbox, spec=spec, epoch=2)

    def has_ended() -> bool:
        # Newer versions of Python can remove such deep trees. Otherwise the sandbox stays stopped.
        report = control_plane.reports[sandbox]
        return report.state == READY or "recursion" in report.message

    await control_plane.wait(has_ended)
    await control_plane.create("sb-next")
    await control_plane.delete(sandbox, grace_s=0)
    # Its memory is free again.
    await wait_until_removed(agent, sandbox)


async def test_touch_reports_the_full_disk_that_gvisor_hides_from_chmod(
    agent: AgentProcess, sandbox: str
) -> None:
    """The workaround in docs/sandboxes/runtimes.md."""
    script = "cat /dev/zero > /full; sync; cat /dev/zero >> /full; touch -a $0 && chmod 700 $0"
    result = await agent.run(sandbox, ["sh", "-c", script, "/usr/bin/bash"])
    assert result.code == 1
    assert b"/usr/bin/bash': No space left" in result.stderr

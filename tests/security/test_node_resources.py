"""A sandbox pays for what it takes of its node, and leaves the others their part. Each runtime."""

import os

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_contract.limits import MIB
from prism_formats.archive.entry import END, Entry, Kind, encode
from tests import needs
from tests.rigs.agent import file_calls
from tests.rigs.agent.file_calls import write_archive
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import (
    SHARED_LOOP,
    agent_of_each_runtime,
    control_plane,
    delete_sandboxes,
    one_runtime,
    sandbox,
)
from tests.rigs.agent.steps import failure, limited
from tests.rigs.fakes.control_plane import FakeControlPlane

__all__ = ["control_plane", "delete_sandboxes", "sandbox"]
agent = agent_of_each_runtime
pytestmark = [SHARED_LOOP, needs.root]


@one_runtime
async def test_file_calls_create_nothing_in_memory(agent: AgentProcess, sandbox: str) -> None:
    """The kernel would charge it to the agent. With gVisor, they reach no such file system."""
    archive = [encode(Entry(b"new", Kind.FILE, 0o644)), END]
    for place in ("/dev", "/dev/shm"):
        await agent.sh(sandbox, f"touch {place}/old")
        before = await file_calls.names(agent, sandbox, place)
        for name in ("old", "new"):
            link = sandbox_pb2.MakeLinkRequest(sandbox=sandbox, path=name, target=f"{place}/{name}")
            await agent.stub.MakeLink(link)
        link = sandbox_pb2.MakeLinkRequest(sandbox=sandbox, path=f"{place}/new", target="x")
        for call in (
            lambda place=place: file_calls.write(agent, sandbox, f"{place}/new", b"data"),
            lambda: file_calls.write(agent, sandbox, "old", b"data"),
            lambda: file_calls.write(agent, sandbox, "new", b"data"),
            lambda place=place: file_calls.make_directory(agent, sandbox, f"{place}/a/b", True),
            lambda place=place: write_archive(agent, sandbox, place, archive),
            lambda link=link: agent.stub.MakeLink(link),
        ):
            assert (await failure(call())).reason == "FILE_IN_MEMORY"
        inside = encode(Entry(os.fsencode(f"{place[1:]}/new"), Kind.FILE, 0o644))
        assert (await write_archive(agent, sandbox, "/", [inside, END])).failures == 1
        assert await file_calls.names(agent, sandbox, place) == before


@one_runtime
@needs.cgroups
async def test_shared_memory_follows_the_memory_limit(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    async def wait_for_size(size_mib: int) -> None:
        script = f"until [ $(stat -fc %b /dev/shm) = {size_mib * 256} ]; do sleep 0.02; done"
        assert (await agent.run("box", ["timeout", "10", "sh", "-c", script])).code == 0

    await control_plane.create("box", spec=limited(memory_bytes=512 * MIB))
    await agent.run("box", ["sh", "-c", "cat > /dev/shm/kept"], stdin=b"x" * 500_000)
    for memory_mib in (32, 1024):
        control_plane.assign("box", spec=limited(memory_bytes=memory_mib * MIB))
        await wait_for_size(memory_mib // 2)
    assert await file_calls.read(agent, "box", "/dev/shm/kept") == b"x" * 500_000
    await file_calls.remove(agent, "box", "/dev/shm/kept")


@needs.cgroups
async def test_files_that_programs_write_to_shared_memory_count_for_the_sandbox(
    agent: AgentProcess, sandbox: str
) -> None:
    await agent.sh(sandbox, "head -c 100M /dev/zero > /dev/shm/f")
    request = sandbox_pb2.MeasureSandboxesRequest(sandbox_ids=[sandbox])
    (usage,) = (await agent.stub.MeasureSandboxes(request)).usages
    assert usage.memory_bytes > 100 * MIB


#: Takes things of one kind until the kernel refuses, prints their number, and holds them.
_TAKE = """
import ctypes, os, sys
libc = ctypes.CDLL(None)
take = {
    "inotify": lambda: libc.inotify_init(),
    "terminals": lambda: libc.open(b"/dev/ptmx", os.O_RDWR | os.O_NOCTTY),
    "timers": lambda: libc.timer_create(1, None, ctypes.byref(ctypes.c_void_p())),
}[sys.argv[1]]
count = 0
while count < int(sys.argv[2]) and take() >= 0:
    count += 1
print(count, "taken", flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("kind", ["inotify", "terminals", "timers"])
async def test_sandbox_that_takes_all_it_can_leaves_enough_for_others(
    kind: str, runtime: str, agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    """The kernel counts inotify queues, and signals such as those of timers, by user."""
    await control_plane.create("greedy")
    # gVisor's kernel has these things itself, and only the memory limits them.
    most = 4000 if runtime == "gvisor" else 300_000
    greedy = agent.start_exec("greedy", ["python3", "-c", _TAKE, kind, str(most)], stdin=True)
    await greedy.read_until(b"taken")
    other = await agent.run(sandbox, ["python3", "-c", _TAKE, kind, "10"])
    greedy.cancel()
    assert other.stdout == b"10 taken\n"


@one_runtime
async def test_watches_of_one_sandbox_leave_directories_for_others(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await control_plane.create("greedy")
    count = limits.WATCHED_DIRECTORIES_MAX - 1
    await agent.python("greedy", f"import os\nfor i in range({count}): os.mkdir(f'/dev/shm/{{i}}')")
    request = sandbox_pb2.WatchFilesRequest(sandbox="greedy", path="/dev/shm", recursive=True)
    watches = []
    for _ in range(limits.WATCHED_DIRECTORIES_SANDBOX_MAX // limits.WATCHED_DIRECTORIES_MAX):
        watches.append(agent.stub.WatchFiles(request))
        await watches[-1].read()
    assert "watched in this sandbox" in str(await failure(agent.stub.WatchFiles(request).read()))
    watches.append(agent.stub.WatchFiles(sandbox_pb2.WatchFilesRequest(sandbox=sandbox, path="/")))
    await watches[-1].read()
    for each in watches:
        each.cancel()

"""A node whose sandboxes want more memory than it has."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import grpc.aio
import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.linux.cgroup_mounts import read_mounts
from prism_common.limits import GIB, MIB
from tests.integration.agent.conftest import running
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.steps import STOPPED, pause

#: Takes memory in steps of 8 MiB, and holds it.
_PROGRAM: Final = """
import sys, time
held = []
while len(held) * 8 < int(sys.argv[1]):
    held.append(bytearray(b"x" * (8 << 20)))
    time.sleep(0.01)
print("full", flush=True)
time.sleep(1000)
"""


@pytest.fixture
def memory_bytes() -> int:
    """The memory of the node."""
    return GIB


@pytest.fixture
def small_machine(memory_bytes: int) -> Iterator[tuple[str, ...]]:
    """A command that runs another one as if this machine had only `memory_bytes`.

    It sees one cgroup as the root of the hierarchy, as in a container.
    """
    if os.geteuid() != 0:
        pytest.skip("needs root")
    mounts = read_mounts(Path("/proc/self/mountinfo").read_text(), "")
    root = mounts.v1.get("memory", mounts.v2)
    if root is None:
        pytest.skip("no memory controller")
    group = root / f"small-{os.getpid()}"
    group.mkdir()
    try:
        if "memory" in mounts.v1:
            (group / "memory.limit_in_bytes").write_text(str(memory_bytes))
        else:
            (root / "cgroup.subtree_control").write_text("+memory +pids +cpu")
            (group / "memory.max").write_text(str(memory_bytes))
        script = 'mount --bind "$0" "$1" && shift && exec "$@"'
        yield ("unshare", "--mount", "sh", "-c", script, str(group), str(root))
    finally:
        for path in (group / "prism", group):
            with suppress(FileNotFoundError):
                path.rmdir()


@pytest.fixture
async def small_agent(
    needs_sandboxes: None,
    small_machine: tuple[str, ...],
    control_plane: FakeControlPlane,
    tmp_path: Path,
) -> AsyncIterator[AgentProcess]:
    flags = ("--runtime=namespaces", "--on-exit=delete")
    process = AgentProcess(tmp_path / "data", control_plane.address, *flags, prefix=small_machine)
    async with running(process):
        await control_plane.wait_for_registrations(1)
        yield process


class Hog:
    """A sandbox with a program that takes memory, and holds it."""

    def __init__(self, agent: AgentProcess, name: str, size_mib: int) -> None:
        self._call = agent.start_exec(name, ["python3", "-c", _PROGRAM, str(size_mib)])

    @classmethod
    async def begin(
        cls,
        agent: AgentProcess,
        control_plane: FakeControlPlane,
        name: str,
        size_mib: int,
        priority: int = 0,
        reserved_mib: int = 32,
    ) -> "Hog":
        limits = sandbox_pb2.Limits(memory_bytes=2 * GIB, reserved_memory_bytes=reserved_mib * MIB)
        await control_plane.create(
            name, spec=sandbox_pb2.SandboxSpec(limits=limits, priority=priority)
        )
        assert (await agent.run(name, ["sh", "-c", "echo kept > file"])).code == 0
        return cls(agent, name, size_mib)

    async def fill(self) -> str:
        """Return why the program ended before it had all its memory; empty: it has all."""
        try:
            await self._call.read_until(b"full")
        except grpc.aio.AioRpcError as error:
            return str(error.details())
        return ""


async def test_one_sandbox_is_stopped_if_that_is_enough_and_keeps_its_files(
    small_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sizes = {
        "important": (200, 5, 32),
        "reserved": (200, 0, 256),
        "large": (180, 0, 32),
        "new": (250, 0, 32),
    }
    for name, (size_mib, priority, reserved_mib) in sizes.items():
        hog = await Hog.begin(small_agent, control_plane, name, size_mib, priority, reserved_mib)
        assert await hog.fill() == ""
    report = await control_plane.wait_for("large", STOPPED)
    assert report.reason == "NODE_MEMORY_PRESSURE"
    assert [name for name in sizes if control_plane.reports[name].reason] == ["large"]
    await control_plane.halt("new")
    await control_plane.start_again("large")
    assert (await small_agent.run("large", ["cat", "file"])).stdout == b"kept\n"


@pytest.mark.parametrize("memory_bytes", [2 * GIB])
async def test_agent_answers_while_twenty_sandboxes_want_1_gib_each_of_a_node_with_2_gib(
    small_agent: AgentProcess, control_plane: FakeControlPlane, slack: int
) -> None:
    hogs = {
        name: await Hog.begin(small_agent, control_plane, name, 1024, priority)
        for name, priority in [("important", 1), *((f"other-{i}", 0) for i in range(19))]
    }
    await control_plane.create("quiet")
    delays_s = []

    async def use_agent() -> None:
        while True:
            began_s = time.monotonic()
            assert (await small_agent.run("quiet", ["true"])).code == 0
            delays_s.append(time.monotonic() - began_s)

    async with asyncio.TaskGroup() as group:
        using = group.create_task(use_agent())
        ends = dict(
            zip(hogs, await asyncio.gather(*(each.fill() for each in hogs.values())), strict=True)
        )
        using.cancel()
    assert ends.pop("important") == ""
    # The node keeps 512 MiB for itself, so there is no room for a second one.
    assert [name for name, end in ends.items() if "its node ran out of memory" not in end] == []
    assert max(delays_s) < 2 * slack


async def test_paused_sandbox_can_be_stopped_for_its_memory(
    small_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    paused = await Hog.begin(small_agent, control_plane, "paused", 400, priority=-1)
    assert await paused.fill() == ""
    await pause(control_plane, "paused")
    running = await Hog.begin(small_agent, control_plane, "running", 480)
    assert await running.fill() == ""
    report = await control_plane.wait_for("paused", STOPPED)
    assert report.reason == "NODE_MEMORY_PRESSURE"


async def test_command_of_an_image_runs_again_after_its_sandbox_was_stopped(
    small_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    command = sandbox_pb2.MainProcess(args=["python3", "-c", _PROGRAM, "400"])
    await control_plane.create(
        "web", spec=sandbox_pb2.SandboxSpec(main_process=command, priority=-1)
    )
    await small_agent.attach("web", "main").read_until(b"full")
    other = await Hog.begin(small_agent, control_plane, "other", 480)
    assert await other.fill() == ""
    report = await control_plane.wait_for("web", STOPPED)
    assert report.reason == "NODE_MEMORY_PRESSURE"
    await control_plane.halt("other")
    await control_plane.start_again("web")
    await small_agent.attach("web", "main").read_until(b"full")

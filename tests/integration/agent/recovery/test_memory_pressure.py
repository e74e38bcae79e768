"""A node whose sandboxes want more memory than it has."""

import hashlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Final

import grpc.aio
import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.linux import zram
from prism_contract.limits import GIB, MIB
from tests import needs
from tests.integration.agent.recovery.small_machine import PROGRAM, memory_bytes, small_machine
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.agent.steps import STOPPED, limited
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until

__all__ = ["memory_bytes", "small_machine"]


@pytest.fixture
async def small_agent(
    small_machine: tuple[str, ...],
    control_plane: FakeControlPlane,
    tmp_path: Path,
    request: pytest.FixtureRequest,
) -> AsyncIterator[AgentProcess]:
    needs.sandboxes.check()
    flags = ("--runtime=namespaces", "--on-exit=delete", getattr(request, "param", "--zram=false"))
    process = AgentProcess(tmp_path / "data", control_plane.address, *flags, prefix=small_machine)
    async with running(process):
        await control_plane.wait_for_registrations(1)
        yield process


class Hog:
    """A sandbox with a program that takes memory, and holds it."""

    def __init__(self, agent: AgentProcess, name: str, size_mib: int) -> None:
        self._call = agent.start_exec(name, ["python3", "-c", PROGRAM, str(size_mib)])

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


@pytest.mark.parametrize("memory_bytes", [2 * GIB])
async def test_one_sandbox_is_stopped_if_that_is_enough_and_keeps_its_files(
    small_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    # With 50 MiB for the interpreters, the sum is between the agent's threshold (1,459 MiB) and the
    # kernel's limit (1,536 MiB). So the kernel kills nothing, however late the agent looks.
    sizes = {
        "important": (400, 5, 32),
        "reserved": (400, 0, 512),
        "large": (360, 0, 32),
        "new": (288, 1, 32),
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


async def test_sandbox_that_takes_the_memory_in_its_grace_period_is_the_one_that_ends(
    small_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    assert await (await Hog.begin(small_agent, control_plane, "other", 80)).fill() == ""
    await control_plane.create("greedy", project="greedy")
    script = """trap 'python3 -c "$0" 2000; sleep 300' TERM; echo up; sleep 300 & wait"""
    await small_agent.start_exec("greedy", ["sh", "-c", script, PROGRAM]).read_until(b"up")
    control_plane.set_desired("greedy", agent_pb2.DESIRED_STATE_STOPPED, grace_s=300)
    await control_plane.wait(
        lambda: any(e.state == STOPPED for e in control_plane.reports.values())
    )
    assert await small_agent.sh("other", "cat file") == "kept"


_SWAPS: Final = Path("/proc/swaps")
#: 300 MiB of text.
_TEXT: Final = "(b'%d ' % i * 500 for i in range(105_000))"
#: Holds the text in memory, and answers each line with its digest.
_HOLD_TEXT: Final = f"""
import hashlib, sys
held = list({_TEXT})
print("full", flush=True)
for line in sys.stdin:
    digest = hashlib.sha256()
    for each in held:
        digest.update(each)
    print(digest.hexdigest(), flush=True)
"""


@pytest.fixture
def free_device() -> Iterator[None]:
    """The machine has no swap space, and a zram device that is free before and after the test."""
    needs.root.check()
    device = Path("/sys/block/zram0")
    needs.Need(
        "a free zram device",
        lambda: device.exists() and (device / "disksize").read_text().strip() == "0",
        "sudo modprobe zram",
        is_optional=True,
    ).check()
    needs.Need(
        "a machine without swap space",
        lambda: len(_SWAPS.read_text().splitlines()) == 1,
        "sudo swapoff -a",
        is_optional=True,
    ).check()
    yield
    try:
        assert "zram0" not in _SWAPS.read_text()
        assert (device / "disksize").read_text().strip() == "0"
    finally:
        zram.remove_swap(of_all=True)


def swapped_mib() -> int:
    return int(_SWAPS.read_text().splitlines()[1].split()[3]) >> 10


@pytest.mark.parametrize("memory_bytes", [512 * MIB])
@pytest.mark.parametrize("small_agent", ["--zram"], indirect=True)
async def test_idle_sandbox_makes_room_and_loses_nothing(
    free_device: None, small_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    assert "zram0" in _SWAPS.read_text()
    # A program that reaches the limit of its own sandbox does not go on in swap space.
    await control_plane.create("small", spec=limited(memory_bytes=64 * MIB))
    assert (await small_agent.python("small", "b'x' * (100 << 20)")).exit.reason == "OUT_OF_MEMORY"
    await control_plane.delete("small", grace_s=0)

    await control_plane.create("idle")
    waiting = small_agent.start_exec("idle", ["python3", "-c", _HOLD_TEXT], stdin=True)
    await waiting.read_until(b"full")
    await until(lambda: swapped_mib() > 250)
    # Together they need more than the node has.
    assert await (await Hog.begin(small_agent, control_plane, "other", 300)).fill() == ""
    assert (await small_agent.run("idle", ["true"])).code == 0
    # The other one waits too now.
    await until(lambda: swapped_mib() > 550)
    await waiting.send(stdin=b"\n")
    digest = hashlib.sha256()
    for each in eval(_TEXT):
        digest.update(each)
    await waiting.read_until(digest.hexdigest().encode())
    assert [name for name, report in control_plane.reports.items() if report.reason] == []

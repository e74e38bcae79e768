"""The memory of sandboxes that wait is compressed while their node has little."""

import hashlib
import os
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Final

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.linux import zram
from prism_common.limits import MIB
from tests.integration.agent.conftest import running
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.recovery.test_memory_pressure import (
    Hog,
    memory_bytes,
    small_machine,
)
from tests.integration.agent.steps import wait_until

__all__ = ["memory_bytes", "small_machine"]

_SWAPS: Final = Path("/proc/swaps")
#: 300 MiB of text.
_TEXT: Final = "(b'%d ' % i * 500 for i in range(105_000))"
#: Holds the text in memory, and answers each line with its digest.
_PROGRAM: Final = f"""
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
    if os.geteuid() != 0:
        pytest.skip("needs root")
    device = Path("/sys/block/zram0")
    if not device.exists() or (device / "disksize").read_text().strip() != "0":
        pytest.skip("needs a free zram device: modprobe zram")
    if len(_SWAPS.read_text().splitlines()) > 1:
        pytest.skip("the machine has swap space")
    yield
    try:
        assert "zram0" not in _SWAPS.read_text()
        assert (device / "disksize").read_text().strip() == "0"
    finally:
        zram.remove_swap(of_all=True)


@pytest.fixture
async def small_agent(
    needs_sandboxes: None,
    free_device: None,
    small_machine: tuple[str, ...],
    control_plane: FakeControlPlane,
    tmp_path: Path,
) -> AsyncIterator[AgentProcess]:
    """An agent on a machine with 1 GiB of memory, which makes swap space."""
    flags = ("--runtime=namespaces", "--on-exit=delete", "--zram")
    process = AgentProcess(tmp_path / "data", control_plane.address, *flags, prefix=small_machine)
    async with running(process):
        await control_plane.wait_for_registrations(1)
        assert "zram0" in _SWAPS.read_text()
        yield process


def swapped_mib() -> int:
    return int(_SWAPS.read_text().splitlines()[1].split()[3]) >> 10


@pytest.mark.parametrize("memory_bytes", [512 * MIB])
async def test_idle_sandbox_makes_room_loses_nothing_and_answers_at_once(
    small_agent: AgentProcess, control_plane: FakeControlPlane, slack: int
) -> None:
    await control_plane.create("idle")
    waiting = small_agent.start_exec("idle", ["python3", "-c", _PROGRAM], stdin=True)
    await waiting.read_until(b"full")
    await wait_until(lambda: swapped_mib() > 250)
    # Together they need more than the node has.
    assert await (await Hog.begin(small_agent, control_plane, "other", 300)).fill() == ""
    began_s = time.monotonic()
    assert (await small_agent.run("idle", ["true"])).code == 0
    assert time.monotonic() - began_s < 0.5 * slack
    # The other one waits too now.
    await wait_until(lambda: swapped_mib() > 550)
    await waiting.send(stdin=b"\n")
    digest = hashlib.sha256()
    for each in eval(_TEXT):
        digest.update(each)
    await waiting.read_until(digest.hexdigest().encode())
    assert [name for name, report in control_plane.reports.items() if report.reason] == []


async def test_program_that_reaches_its_memory_limit_does_not_go_on_in_swap_space(
    small_agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    limits = sandbox_pb2.Limits(memory_bytes=64 * MIB)
    await control_plane.create("small", spec=sandbox_pb2.SandboxSpec(limits=limits))
    result = await small_agent.python("small", "held = b'x' * (100 << 20)")
    assert result.exit is not None
    assert result.exit.reason == "OUT_OF_MEMORY"

"""Machines of the last release under today's agent. Only `make vm` runs this."""

import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.runtime.vm.qemu import find_version
from prism_contract.limits import MIB
from tests import needs
from tests.compatibility import releases
from tests.integration.agent.snapshot_calls import save
from tests.rigs.agent.process import MAIN, AgentProcess, running
from tests.rigs.agent.steps import kill_and_restart
from tests.rigs.agent.vm import WITHOUT_TEST, add, find_qemu, pause_to_disk, wake
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.image_builder import busybox_image
from tests.rigs.registry import Registry

pytestmark = needs.time_for_vms

_ADDER = 'sum=0; echo up; while read n; do sum=$((sum + n)); echo "$sum kept"; done'
#: The release does not work with the programs of Debian 13.
_OLD_QEMU = needs.Need(
    "QEMU 7", lambda: find_version().startswith("7."), "make vm on Debian 12", is_optional=True
)
_PROGRAM = f"{WITHOUT_TEST}\n{MAIN}"


@pytest.fixture
async def agent(
    registry: Registry, control_plane: FakeControlPlane, tmp_path: Path
) -> AsyncIterator[AgentProcess]:
    """An agent of the release. It has today's code when it starts again."""
    del registry  # before the agent starts, which reads its settings
    needs.vm.check()
    _OLD_QEMU.check()
    root = releases.built(releases.RELEASED).root
    # With an option, it is a new interpreter, which has imported nothing of today's code.
    python = (sys.executable, "-u")
    flags = ("--runtime=vm", "--on-exit=delete")
    process = AgentProcess(tmp_path / "data", control_plane.address, *flags, python=python)
    process.program = f"import sys; sys.path[:0] = {[str(root), str(root / 'proto')]}\n{_PROGRAM}"
    async with running(process):
        process.program = _PROGRAM
        await control_plane.wait_for_registrations(1)
        yield process


async def test_saved_machines_of_the_release_resume_and_running_ones_can_be_saved(
    agent: AgentProcess, control_plane: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    image = registry.push(busybox_image(tmp_path / "layout"), "agent/upgrade:1")
    spec = pb.SandboxSpec(
        image=image, limits=pb.Limits(memory_bytes=256 * MIB, disk_bytes=64 * MIB)
    )
    await control_plane.create("runs", spec=spec)
    assert "memory-backend-memfd" in " ".join(find_qemu(agent, "runs").cmdline())
    command = agent.start_exec("runs", ["sh", "-c", _ADDER], stdin=True)
    adder = (await command.read_until(b"up")).exec_id
    await add(agent, "runs", adder, 5, 5)
    old = (await save(agent, "runs", "old")).spec
    await control_plane.create("sleeps", spec=old)
    await add(agent, "sleeps", adder, 10, 15)
    await pause_to_disk(control_plane, "sleeps")

    await kill_and_restart(agent, control_plane)
    await wake(control_plane, "sleeps", old)
    await add(agent, "sleeps", adder, 1, 16)
    await control_plane.create("old-copy", spec=old)
    await add(agent, "old-copy", adder, 2, 7)
    await add(agent, "runs", adder, 3, 8)
    await control_plane.create("new-copy", spec=(await save(agent, "runs", "new")).spec)
    await add(agent, "new-copy", adder, 1, 9)
    await pause_to_disk(control_plane, "runs")
    await wake(control_plane, "runs", spec)
    await add(agent, "runs", adder, 4, 12)

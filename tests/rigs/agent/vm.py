"""An agent that offers virtual machines, and their processes on the host."""

from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest

from prism_agent.runtime.vm.kernel import find_kernel
from tests import needs
from tests.rigs.agent.process import MAIN, AgentProcess, running
from tests.rigs.agent.steps import cgroup_pids
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.registry import Registry

#: Lets an agent skip its test of the runtime, which is one more boot. Its log says where it would.
WITHOUT_TEST = """
import sys
from prism_agent.runtime import cgroup_runtime
async def test(runtime, *more, real=cgroup_runtime.run_smoke_test):
    if runtime.name != "vm":
        return await real(runtime, *more)
    print('{"message": "skipped a boot"}', file=sys.stderr, flush=True)
cgroup_runtime.run_smoke_test = test
"""


@pytest.fixture
def flags() -> tuple[str, ...]:
    """Flags of an agent that offers `vm` beside the other runtimes."""
    needs.vm.check()
    return "--on-exit=delete", f"--vm-kernel={find_kernel()}"


@pytest.fixture
async def agent(
    flags: tuple[str, ...], registry: Registry, control_plane: FakeControlPlane, tmp_path: Path
) -> AsyncIterator[AgentProcess]:
    del registry  # before the agent starts, which reads its settings
    process = AgentProcess(tmp_path / "data", control_plane.address, *flags)
    process.program = f"{WITHOUT_TEST}\n{MAIN}"
    async with running(process):
        yield process


def find_qemu(agent: AgentProcess, sandbox: str) -> psutil.Process:
    processes = map(psutil.Process, cgroup_pids(agent, sandbox))
    (found,) = (each for each in processes if each.name().startswith("qemu"))
    return found

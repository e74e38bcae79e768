"""An agent that offers virtual machines, and their processes on the host."""

from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.runtime.vm.kernel import find_kernel
from tests import needs
from tests.rigs.agent.process import MAIN, AgentProcess, running
from tests.rigs.agent.steps import READY, cgroup_pids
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


async def add(agent: AgentProcess, sandbox: str, exec_id: str, number: int, total: int) -> bytes:
    """Give a number to a program that prints sums. Return its output up to the expected sum."""
    attached = agent.attach(sandbox, exec_id)
    await attached.send(stdin=b"%d\n" % number)
    output = (await attached.read_until(b"\n%d kept\n" % total)).stdout
    attached.cancel()
    return output


async def pause_to_disk(control_plane: FakeControlPlane, sandbox: str) -> None:
    control_plane.set_desired(sandbox, agent_pb2.DESIRED_STATE_SAVED)
    await control_plane.wait_for(sandbox, agent_pb2.OBSERVED_STATE_SAVED)


async def wake(control_plane: FakeControlPlane, sandbox: str, spec: pb.SandboxSpec) -> None:
    count = control_plane.assignments[sandbox].epoch + 1
    control_plane.assign(sandbox, spec=spec, epoch=count, resumes=True)
    await control_plane.wait_for(sandbox, READY)

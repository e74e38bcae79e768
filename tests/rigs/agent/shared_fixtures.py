"""Fixtures that share one agent between all tests of a file, since each start takes a second.

A folder uses them by importing them in its conftest.py. Its test files must set
`pytestmark = SHARED_LOOP`, because calls to the agent belong to the event loop of the fixtures.
Sandboxes of one file need different names.
"""

import itertools
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import pytest_asyncio
from prism.agent.v1 import agent_pb2, agent_pb2_grpc

from prism_contract.rpc.channels import CHANNEL_OPTIONS, open_channel
from tests import needs
from tests.rigs.agent.process import MAIN, AgentProcess, running
from tests.rigs.agent.steps import DELETED
from tests.rigs.fakes.control_plane import FakeControlPlane

SHARED_LOOP = pytest.mark.asyncio(loop_scope="module")
#: Marks a test of code that all runtimes share. At the end of its file, it needs no further agent.
one_runtime = pytest.mark.parametrize("runtime", ["namespaces"], indirect=True, scope="module")
#: The same for code that all but machines share. `make vm` runs the test with them.
one_runtime_or_vm = pytest.mark.parametrize(
    "runtime",
    ["vm" if os.environ.get("PRISM_TEST_VM") else "namespaces"],
    indirect=True,
    scope="module",
)
_numbers = itertools.count(1)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def control_plane() -> AsyncIterator[FakeControlPlane]:
    control_plane = FakeControlPlane()
    await control_plane.start()
    yield control_plane
    await control_plane.stop()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def agent(
    control_plane: FakeControlPlane, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[AgentProcess]:
    """An agent with the runtime `namespaces`. It deletes its sandboxes when it ends."""
    needs.sandboxes.check()
    directory = tmp_path_factory.mktemp("agent")
    flags = ("--runtime=namespaces", "--on-exit=delete")
    async with running(AgentProcess(directory / "data", control_plane.address, *flags)) as process:
        await control_plane.wait_for_registrations(1)
        yield process


@asynccontextmanager
async def agent_with(
    runtime: str, control_plane: FakeControlPlane, directory: Path, *flags: str, program: str = MAIN
) -> AsyncIterator[AgentProcess]:
    """Run an agent with one runtime, from its registration until the end of the block."""
    flags = (f"--runtime={runtime}", "--on-exit=delete", *flags)
    process = AgentProcess(directory / "data", control_plane.address, *flags)
    process.program = program
    count = len(control_plane.registrations)
    async with running(process):
        await control_plane.wait_for_registrations(count + 1)
        yield process


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def agent_of_each_runtime(
    runtime: str, control_plane: FakeControlPlane, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[AgentProcess]:
    """An agent with each runtime in turn. Assign it to `agent` in a test file to use it."""
    async with agent_with(runtime, control_plane, tmp_path_factory.mktemp(runtime)) as process:
        yield process


@pytest_asyncio.fixture(loop_scope="module")
async def sandbox(control_plane: FakeControlPlane, agent: AgentProcess) -> str:
    """A new READY sandbox with the default limits."""
    sandbox = f"sb-{next(_numbers)}"
    await control_plane.create(sandbox)
    return sandbox


@pytest_asyncio.fixture(loop_scope="module")
async def narrow_stub(agent: AgentProcess) -> AsyncIterator[agent_pb2_grpc.AgentServiceStub]:
    """A stub whose calls take little data that nobody reads.

    Usually gRPC widens its window by an amount that depends on the timing of the connection.
    """
    options = (*CHANNEL_OPTIONS, ("grpc.http2.bdp_probe", 0))
    async with open_channel(agent.address, options=options) as channel:
        yield agent_pb2_grpc.AgentServiceStub(channel)


@pytest_asyncio.fixture(autouse=True, loop_scope="module")
async def delete_sandboxes(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> AsyncIterator[None]:
    """Delete all sandboxes after each test, so that the next one finds none."""
    yield
    for sandbox in control_plane.assignments:
        control_plane.set_desired(sandbox, agent_pb2.DESIRED_STATE_DELETED, grace_s=0)
    for sandbox in control_plane.assignments:
        await control_plane.wait_for(sandbox, DELETED)
    control_plane.assignments.clear()

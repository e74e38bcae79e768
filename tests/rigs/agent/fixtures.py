"""Fixtures that give each test its own agent. A folder imports them in its conftest.py."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from prism_agent.runtime.registry import AUTO, candidates
from tests import needs
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.fakes.internet import PUBLIC, FakeInternet, InternetAgent


@pytest.fixture(scope="module", params=sorted(candidates(AUTO)))
def runtime(request: pytest.FixtureRequest) -> str:
    """The name of each runtime that runs programs, in turn."""
    return needs.runtime(request.param)


@pytest.fixture
async def control_plane() -> AsyncIterator[FakeControlPlane]:
    control_plane = FakeControlPlane()
    await control_plane.start()
    yield control_plane
    await control_plane.stop()


@pytest.fixture
async def agent(control_plane: FakeControlPlane, tmp_path: Path) -> AsyncIterator[AgentProcess]:
    """An agent with the runtime `namespaces`. It deletes its sandboxes when it ends."""
    needs.sandboxes.check()
    flags = ("--runtime=namespaces", "--on-exit=delete")
    async with running(AgentProcess(tmp_path / "data", control_plane.address, *flags)) as process:
        yield process


@pytest.fixture
async def internet(tmp_path: Path) -> AsyncIterator[FakeInternet]:
    needs.network_namespaces.check()
    made = FakeInternet()
    try:
        await made.start(tmp_path)
        yield made
    finally:
        await made.stop()


@pytest.fixture
async def internet_agent(
    internet: FakeInternet,
    control_plane: FakeControlPlane,
    tmp_path: Path,
) -> AsyncIterator[InternetAgent]:
    """An agent on the host of the fake internet, which also answers its DNS queries."""
    needs.sandboxes.check()
    control = await internet.bridge(False, control_plane.address)
    process = InternetAgent(
        internet,
        tmp_path / "data",
        control,
        "--on-exit=delete",
        "--egress",
        f"--dns-servers={PUBLIC}",
    )
    async with running(process):
        yield process


@pytest.fixture
async def sandbox(control_plane: FakeControlPlane, agent: AgentProcess) -> str:
    """A READY sandbox with the default limits."""
    await control_plane.create("sb-1")
    return "sb-1"

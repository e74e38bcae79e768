"""Fixtures of the agent tests: a fake control plane, real agent processes, a READY sandbox."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.rigs.agent.fixtures import (
    agent,
    control_plane,
    internet,
    internet_agent,
    runtime,
    sandbox,
)
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.fakes.control_plane import FakeControlPlane

__all__ = ["agent", "control_plane", "internet", "internet_agent", "runtime", "sandbox"]


@pytest.fixture
async def fake_agent(
    control_plane: FakeControlPlane, tmp_path: Path
) -> AsyncIterator[AgentProcess]:
    """An agent with the fake runtime, which runs no processes."""
    process = AgentProcess(tmp_path / "data", control_plane.address, "--runtime=fake")
    async with running(process):
        yield process

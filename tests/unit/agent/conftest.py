"""Fixtures for tests of execs, sandboxes and workers."""

import math
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from prism_agent.data.workers import shares
from prism_agent.linux import project_processes
from prism_agent.sandboxes.execs.manager import ExecManager
from tests.rigs.waiting import wait_for
from tests.unit.agent.fakes import Supervisor, make_execs


@pytest.fixture
async def supervisor(tmp_path: Path) -> AsyncIterator[Supervisor]:
    one = Supervisor(tmp_path / "control")
    yield one
    one.close()


@pytest.fixture
async def execs(tmp_path: Path) -> AsyncIterator[ExecManager]:
    some = make_execs(tmp_path)
    yield some
    some.detach()


@pytest.fixture
def child() -> Iterator[subprocess.Popen[bytes]]:
    """A process that stands for a sandbox."""
    with subprocess.Popen(["sleep", "1000"]) as process:
        yield process
        process.kill()


@pytest.fixture
def no_workers() -> None:
    """End the idle workers that earlier tests of this process have left."""
    for each in project_processes.running():
        each.kill()
    wait_for("no worker is left", lambda: not project_processes.running())


@pytest.fixture(autouse=True)
def unlimited_bursts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where a job runs must not depend on the CPU time of earlier tests."""
    monkeypatch.setattr(shares, "BURST_CPU_S", math.inf)

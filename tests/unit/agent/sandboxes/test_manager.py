"""Tests of SandboxManager with a runtime whose sandbox is one real process."""

import asyncio
import contextlib
import errno
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from prism_agent import limits
from prism_agent.linux.process import Process
from prism_agent.metrics import AgentMetrics
from prism_agent.purge import purge
from prism_agent.reconciler.core import Reconciler
from prism_agent.reconciler.model import Assignment, Desired, Phase
from prism_agent.runtime.base import RunningSandbox
from prism_agent.runtime.fake import FakeRuntime
from prism_agent.sandboxes.manager import SandboxManager
from prism_agent.sandboxes.reports import ReportQueue
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.journal import Journal
from prism_agent.storage.record import Record
from prism_common.errors import StartupError
from tests.integration.agent.steps import wait_until

SANDBOX = "sb-1"


class ProcessRuntime(FakeRuntime):
    """A runtime that adopts the process in the record, and can be told to fail.

    Args:
        control_socket: Where the supervisor of its sandbox listens; None: it has none.
    """

    name = "one-process"

    def __init__(self, control_socket: Path | None = None) -> None:
        self._control_socket = control_socket
        #: Number of the next calls of `kill` that fail.
        self.failures = 0
        self.was_thawed = False

    async def adopt(self, record: Record) -> RunningSandbox | None:
        try:
            return RunningSandbox(Process(record.pid), self._control_socket)
        except ProcessLookupError:
            return None

    async def resume(self, record: Record) -> None:
        self.was_thawed = True

    async def kill(self, record: Record) -> None:
        if self.failures:
            self.failures -= 1
            raise OSError(errno.EBUSY, "processes do not end")


def record_in(phase: Phase, runtime: str, pid: int) -> Record:
    desired = Desired.PAUSED if phase is Phase.PAUSING else Desired.RUNNING
    wanted = Assignment(
        SANDBOX, 1, desired, 1, SANDBOX, grace_s=0.0, reschedules=phase is Phase.PAUSING
    )
    return Record(wanted, phase, 1, runtime=runtime, pid=pid)


class Node:
    """The sandboxes of a node whose journal has one record."""

    def __init__(
        self,
        path: Path,
        child: subprocess.Popen[bytes],
        phase: Phase,
        runtime: ProcessRuntime | None = None,
        fenced: bool = False,
    ) -> None:
        path = path / "sandboxes"
        path.mkdir()
        journal = Journal(path)
        record = record_in(phase, ProcessRuntime.name, child.pid)
        journal.save(record)
        self.runtime = runtime or ProcessRuntime()
        self.reconciler = Reconciler(1, fenced=fenced)
        runtimes = {self.runtime.name: self.runtime}
        self.sandboxes = SandboxManager(
            journal,
            runtimes,
            runtimes,
            self.reconciler,
            ReportQueue(),
            AgentMetrics(CollectorRegistry()),
        )

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        await self.sandboxes.adopt()
        async with asyncio.TaskGroup() as group:
            group.create_task(self.sandboxes.run())
            await self.sandboxes.started.wait()
            yield
            self.sandboxes.close()

    async def wait_for(self, phase: Phase) -> None:
        await wait_until(lambda: self.reconciler.sandboxes[SANDBOX].phase is phase)


async def test_a_failed_kill_of_a_dead_sandbox_is_repeated(
    tmp_path: Path, child: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DELETE_RETRY_S", 0.01)
    node = Node(tmp_path, child, Phase.READY)
    async with node.running():
        node.runtime.failures = 3
        child.kill()
        await node.wait_for(Phase.STOPPED)
    assert node.runtime.failures == 0
    assert node.reconciler.sandboxes[SANDBOX].reason == "SUPERVISOR_DIED"


async def test_the_agent_starts_although_an_old_process_cannot_be_killed(
    tmp_path: Path, child: subprocess.Popen[bytes]
) -> None:
    node = Node(tmp_path, child, Phase.READY)
    child.kill()
    child.wait()
    node.runtime.failures = 1
    async with node.running():
        await node.wait_for(Phase.STOPPED)
    assert node.reconciler.sandboxes[SANDBOX].reason == "PROCESS_LOST"


async def test_a_half_paused_sandbox_is_not_thawed_after_its_lease(
    tmp_path: Path, child: subprocess.Popen[bytes]
) -> None:
    node = Node(tmp_path, child, Phase.PAUSING, fenced=True)
    async with node.running():
        await node.wait_for(Phase.STOPPED)
    assert not node.runtime.was_thawed


async def test_purge_fails_if_something_is_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An agent would only log this, but after a purge no later process tries again."""

    def remove(_journal: Journal, _name: str) -> None:
        raise OSError(errno.EBUSY, "busy")

    monkeypatch.setattr(Journal, "remove", remove)
    data = DataDirectory(tmp_path / "data")
    (data.sandboxes / "sb-unknown").mkdir()
    data.close()
    with pytest.raises(StartupError, match="could not be removed"):
        await purge(data.path)

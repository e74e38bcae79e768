"""Sandboxes whose supervisor cannot end an exec."""

import asyncio
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.runtime.fake import FakeGuest
from prism_agent.sandboxes.execs.manager import ExecManager
from tests.rigs.waiting import until
from tests.unit.agent.fakes import Supervisor
from tests.unit.agent.sandboxes.node import SANDBOX, Node, ProcessRuntime


@pytest.fixture
def kills(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr(limits, "END_GRACE_S", 0.01)
    monkeypatch.setattr(limits, "OVERDUE_INTERVAL_S", 0.01)
    made = AsyncMock()
    monkeypatch.setattr(FakeGuest, "kill_programs", made)
    return made


async def reach_time_limit(execs: ExecManager) -> None:
    start = sandbox_pb2.ExecStart(argv=["bomb"], detach=True)
    start.timeout.FromMilliseconds(10)
    await execs.start(start)


async def send_sigkill(execs: ExecManager) -> None:
    exec_ = await execs.start(sandbox_pb2.ExecStart(argv=["bomb"], detach=True))
    execs.signal(exec_, signal.SIGKILL)


@pytest.mark.parametrize("end", [reach_time_limit, send_sigkill])
async def test_programs_are_killed_if_the_supervisor_does_not_answer(
    tmp_path: Path,
    child: subprocess.Popen[bytes],
    supervisor: Supervisor,
    kills: Mock,
    monkeypatch: pytest.MonkeyPatch,
    end: Callable[[ExecManager], "asyncio.Future[None]"],
) -> None:
    node = Node(tmp_path, ProcessRuntime(supervisor.path)).add_record(child)
    async with node.running():
        execs = node.sandboxes.access.execs(SANDBOX)
        await execs.connect(supervisor.running, None)
        await end(execs)
        # While it answers, it may only need more time.
        await supervisor.until(lambda: supervisor.asked >= 3)
        assert not kills.called
        monkeypatch.setattr(limits, "SUPERVISOR_TIMEOUT_S", 0.01)
        supervisor.answers = False
        await until(lambda: kills.called)


async def test_supervisor_need_not_answer_while_its_disk_is_copied(
    tmp_path: Path,
    child: subprocess.Popen[bytes],
    supervisor: Supervisor,
    kills: Mock,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = Node(tmp_path, ProcessRuntime(supervisor.path)).add_record(child)
    async with node.running():
        execs = node.sandboxes.access.execs(SANDBOX)
        await execs.connect(supervisor.running, None)
        exec_ = await execs.start(sandbox_pb2.ExecStart(argv=["bomb"], detach=True))
        (tmp_path / "sandboxes" / SANDBOX / "disk").touch()
        async with node.sandboxes.access.hold_disk(SANDBOX):
            with monkeypatch.context() as short:
                short.setattr(limits, "SUPERVISOR_TIMEOUT_S", 0.01)
                supervisor.answers = False
                execs.signal(exec_, signal.SIGKILL)
                await asyncio.sleep(0.1)  # the length of the copy
            supervisor.answers = True
        await supervisor.until(lambda: supervisor.asked >= 3)
    assert not kills.called

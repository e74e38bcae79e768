"""Execs that are killed when they have had no client for some time."""

import asyncio
import math
from collections.abc import AsyncIterator
from pathlib import Path
from signal import SIGKILL
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.api.execs import AgentService
from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.protocol import Event, Message, State
from prism_agent.sandboxes.execs.manager import ExecManager
from tests.unit.agent.fakes import Supervisor, make_execs, set_state

GRACE_S = 0.05
KILL = sandbox_pb2.ExecStart(argv=["sleep"], on_disconnect=sandbox_pb2.ON_DISCONNECT_KILL)
KEEP = sandbox_pb2.ExecStart(argv=["sleep"], on_disconnect=sandbox_pb2.ON_DISCONNECT_KEEP)


@pytest.fixture
async def execs(tmp_path: Path, supervisor: Supervisor, slack: int) -> AsyncIterator[ExecManager]:
    some = make_execs(tmp_path, disconnect_grace_s=GRACE_S * slack**2)
    await some.connect(supervisor.running, None)
    yield some
    some.detach()


async def test_only_an_exec_without_a_client_is_killed(
    supervisor: Supervisor, execs: ExecManager, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "ATTACH_GRACE_S", GRACE_S)
    kept = await execs.start(KEEP)
    attached_again = await execs.start(KILL)
    execs.set_reader_offset(attached_again, "first", 0)
    execs.remove_reader(attached_again, "first")
    execs.set_reader_offset(attached_again, "second", 0)
    left = await execs.start(KILL)
    execs.set_reader_offset(left, "client", 0)
    execs.remove_reader(left, "client")
    never_followed = await execs.start(KILL)

    await supervisor.until(lambda: len(supervisor.signals) >= 2)
    assert supervisor.signals == [(each.record.number, SIGKILL) for each in (left, never_followed)]
    await supervisor.until(lambda: supervisor.windows.get(kept.record.number) == protocol.OVERWRITE)


async def test_no_exec_is_killed_while_an_outage_keeps_its_client_away(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    checks = asyncio.Semaphore(0)

    def in_an_outage() -> float:
        checks.release()
        return 0.0

    execs.since_outage_s = in_an_outage
    exec_ = await execs.start(KILL)
    async with asyncio.timeout(30):
        await checks.acquire()
        await checks.acquire()  # the grace has ended twice
    assert not exec_.record.disconnected

    execs.since_outage_s = lambda: math.inf
    await supervisor.until(lambda: supervisor.signals == [(exec_.record.number, SIGKILL)])


@pytest.mark.parametrize("agent_restarts", [False, True])
async def test_exec_is_killed_after_a_reconnect_if_its_time_ended_without_a_connection(
    supervisor: Supervisor, execs: ExecManager, tmp_path: Path, slack: int, agent_restarts: bool
) -> None:
    number = (await execs.start(KILL)).record.number
    supervisor.drop()
    await execs.link.disconnected.wait()
    await asyncio.sleep(GRACE_S * slack**2)  # the length of the fault
    if agent_restarts:
        execs.detach()
        execs = make_execs(tmp_path, disconnect_grace_s=GRACE_S)

    supervisor.unreported = 1
    async with asyncio.TaskGroup() as group:
        group.create_task(execs.connect(supervisor.running, None))
        await supervisor.until_accepted(2)
        supervisor.send(Message(Event.UPDATE, number, 0, State.RUNNING))
    await supervisor.until(lambda: supervisor.signals == [(number, SIGKILL)])
    execs.detach()


@pytest.mark.parametrize("report", [False, None])
async def test_client_that_stops_reading_does_not_hold_up_the_exec_if_it_wants_that(
    supervisor: Supervisor, execs: ExecManager, monkeypatch: pytest.MonkeyPatch, report: bool | None
) -> None:
    monkeypatch.setattr(limits, "UNREAD_GRACE_S", 0)
    monkeypatch.setattr(limits, "NOT_READING_GRACE_S", 0)
    exec_ = await execs.start(KEEP)
    number = exec_.record.number
    execs.set_reader_offset(exec_, "client", 0)
    reports = [report, *[True] * 100]
    with execs.sending(exec_, "client", reports.pop):
        await supervisor.until(lambda: supervisor.windows.get(number) == protocol.OVERWRITE)
    assert not reports, "the exec has not waited for a client that reads"
    execs.set_reader_offset(exec_, "client", 7)  # it reads again
    await supervisor.until(lambda: supervisor.windows.get(number) == 7 + exec_.ring_bytes)


async def test_exec_waits_for_a_second_client_that_is_behind_the_first(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    exec_ = await execs.start(KEEP)
    execs.set_reader_offset(exec_, "first", exec_.ring_bytes)
    execs.set_reader_offset(exec_, "second", 7)
    number = exec_.record.number
    await supervisor.until(lambda: supervisor.windows.get(number) == 7 + exec_.ring_bytes)


async def test_exec_keeps_its_output_for_as_long_as_its_client_may_return(
    execs: ExecManager, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "ATTACH_GRACE_S", GRACE_S / 10)
    windows_at_kill: asyncio.Queue[int] = asyncio.Queue()
    monkeypatch.setattr(execs, "signal", lambda it, _: windows_at_kill.put_nowait(it.window))
    exec_ = await execs.start(KILL)
    assert await asyncio.wait_for(windows_at_kill.get(), 30) == exec_.ring_bytes


async def test_quiet_exec_survives_a_pause_before_its_first_report(
    execs: ExecManager, monkeypatch: pytest.MonkeyPatch, slack: int
) -> None:
    monkeypatch.setattr(limits, "SUPERVISOR_TIMEOUT_S", GRACE_S * slack**2)
    assert (await execs.start(sandbox_pb2.ExecStart(argv=["sleep"], inline_result=True))).running


@pytest.mark.parametrize("leaves", [False, True])
async def test_exec_continues_for_a_fast_client_when_a_slow_one_leaves_or_stops_reading(
    supervisor: Supervisor, execs: ExecManager, monkeypatch: pytest.MonkeyPatch, leaves: bool
) -> None:
    monkeypatch.setattr(limits, "NOT_READING_GRACE_S", 0)
    exec_ = await execs.start(KEEP)
    execs.set_reader_offset(exec_, "slow", 0)
    execs.set_reader_offset(exec_, "fast", exec_.ring_bytes)
    if leaves:
        execs.remove_reader(exec_, "slow")
    with execs.sending(exec_, "slow", lambda: leaves):
        await supervisor.until(lambda: 2 * exec_.ring_bytes in supervisor.windows.values())


async def test_last_output_of_an_ended_exec_does_not_wait_for_a_client_that_has_left(
    supervisor: Supervisor, execs: ExecManager, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the supervisor keeps the exec forever, and its background processes block."""
    monkeypatch.setattr(limits, "ATTACH_GRACE_S", 0)
    exec_ = await execs.start(KEEP)
    execs.set_reader_offset(exec_, "client", 0)
    set_state(exec_, State.EXITED)
    exec_.refresh()
    execs.remove_reader(exec_, "client")
    await supervisor.until(lambda: protocol.OVERWRITE in supervisor.windows.values())


@pytest.mark.parametrize("has_client", [False, True])
async def test_background_processes_continue_when_nobody_waits_for_the_output_of_their_exec(
    supervisor: Supervisor, execs: ExecManager, monkeypatch: pytest.MonkeyPatch, has_client: bool
) -> None:
    monkeypatch.setattr(limits, "ATTACH_GRACE_S", 3600 if has_client else 0.01)
    exec_ = await execs.start(KEEP)
    set_state(exec_, State.DRAINED)
    exec_.refresh()
    if has_client:
        execs.set_reader_offset(exec_, "client", 0)
        execs.remove_reader(exec_, "client")
    number = exec_.record.number
    await supervisor.until(lambda: supervisor.windows.get(number) == protocol.OVERWRITE)


@pytest.mark.parametrize("is_restorable", [False, True])
async def test_background_processes_continue_after_a_result_in_the_first_response(
    supervisor: Supervisor, execs: ExecManager, monkeypatch: pytest.MonkeyPatch, is_restorable: bool
) -> None:
    monkeypatch.setattr(limits, "ATTACH_GRACE_S", 3600)
    start = sandbox_pb2.ExecStart(argv=["sleep"], request_id="rq-1")
    exec_ = await execs.start(start)
    set_state(exec_, State.DRAINED)
    exec_.refresh()
    execs.settle(exec_)
    monkeypatch.setattr(execs, "start", AsyncMock(return_value=exec_))
    start.inline_result = True

    async def requests() -> AsyncIterator[sandbox_pb2.ExecRequest]:
        yield sandbox_pb2.ExecRequest(start=start)

    gate = Mock() if is_restorable else None
    command = AsyncMock(execs=execs, start=execs.start, describe=Mock(), close=Mock())
    monkeypatch.setattr(f"{AgentService.__module__}.GatedCommand", Mock(return_value=command))
    sandboxes = AsyncMock(execs=lambda _: execs, histories=AsyncMock(gate=lambda _: gate))
    sandboxes.keep_awake = MagicMock()
    (only,) = [it async for it in AgentService(sandboxes, Mock()).Exec(requests(), Mock())]
    assert only.started.HasField("exit")
    number = exec_.record.number
    await supervisor.until(lambda: supervisor.windows.get(number) == protocol.OVERWRITE)

"""Execs that are killed when they have had no client for some time."""

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from signal import SIGKILL

import pytest
from prism.sandbox.v1 import sandbox_pb2
from prometheus_client import CollectorRegistry

from prism_agent import limits
from prism_agent.execs.manager import ExecManager
from prism_agent.metrics import AgentMetrics
from prism_agent.runtime.base import RunningSandbox
from prism_agent.supervisor import protocol
from prism_agent.supervisor.protocol import Event, Message, State
from tests.unit.agent.execs.test_reconnect import Supervisor, supervisor

__all__ = ["supervisor"]

GRACE_S = 0.05
KILL = sandbox_pb2.ExecStart(argv=["sleep"], on_disconnect=sandbox_pb2.ON_DISCONNECT_KILL)
KEEP = sandbox_pb2.ExecStart(argv=["sleep"], on_disconnect=sandbox_pb2.ON_DISCONNECT_KEEP)


@pytest.fixture
async def make_execs(tmp_path: Path, slack: int) -> AsyncIterator[Callable[[], ExecManager]]:
    """Return a function that makes the execs of the sandbox, as each agent process does."""
    made: list[ExecManager] = []

    def make() -> ExecManager:
        execs = ExecManager(
            tmp_path, sandbox_pb2.SandboxSpec(), lambda: 0, lambda: None,
            AgentMetrics(CollectorRegistry()), disconnect_grace_s=GRACE_S * slack**2,
        )  # fmt: skip
        made.append(execs)
        return execs

    yield make
    for each in made:
        each.detach()


async def test_only_an_exec_without_a_client_is_killed(
    supervisor: Supervisor, make_execs: Callable[[], ExecManager]
) -> None:
    execs = make_execs()
    await execs.connect(RunningSandbox(None, supervisor.path), None)
    execs.set_reader_offset(await execs.start(KILL), "client", 0)
    await execs.start(KEEP)
    left = await execs.start(KILL)
    execs.set_reader_offset(left, "client", 0)
    execs.remove_reader(left, "client")
    await supervisor.until_signaled()
    assert supervisor.signals == [(left.record.number, SIGKILL)]


async def test_exec_is_killed_if_its_client_left_before_it_followed_the_exec(
    supervisor: Supervisor, make_execs: Callable[[], ExecManager]
) -> None:
    execs = make_execs()
    await execs.connect(RunningSandbox(None, supervisor.path), None)
    started = await execs.start(KILL)
    await supervisor.until_signaled()
    assert supervisor.signals == [(started.record.number, SIGKILL)]


async def test_exec_may_write_on_if_its_client_left_before_it_followed_the_exec(
    supervisor: Supervisor,
    make_execs: Callable[[], ExecManager],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "ATTACH_GRACE_S", GRACE_S)
    execs = make_execs()
    await execs.connect(RunningSandbox(None, supervisor.path), None)
    number = (await execs.start(KEEP)).record.number
    await supervisor.until(lambda: supervisor.windows.get(number) == protocol.OVERWRITE)
    assert supervisor.signals == []


async def test_client_that_attaches_again_in_time_keeps_the_exec_alive(
    supervisor: Supervisor, make_execs: Callable[[], ExecManager]
) -> None:
    execs = make_execs()
    await execs.connect(RunningSandbox(None, supervisor.path), None)
    attached = await execs.start(KILL)
    execs.set_reader_offset(attached, "first", 0)
    execs.remove_reader(attached, "first")
    execs.set_reader_offset(attached, "second", 0)
    # Its time would end later than that of the first exec.
    left = await execs.start(KILL)
    await supervisor.until_signaled()
    assert supervisor.signals == [(left.record.number, SIGKILL)]


async def test_time_without_a_client_begins_again_after_a_restart_of_the_agent(
    supervisor: Supervisor, make_execs: Callable[[], ExecManager]
) -> None:
    running = RunningSandbox(None, supervisor.path)
    before = make_execs()
    await before.connect(running, None)
    number = (await before.start(KILL)).record.number
    before.detach()
    assert supervisor.signals == []

    after = make_execs()
    supervisor.unreported = 1
    accepted = supervisor.accepted

    async def report() -> None:
        await supervisor.until_accepted(accepted + 1)
        supervisor.send(Message(Event.UPDATE, number, 0, State.RUNNING))

    async with asyncio.TaskGroup() as group:
        group.create_task(after.connect(running, None))
        group.create_task(report())
    await supervisor.until_signaled()
    assert supervisor.signals == [(number, SIGKILL)]


async def test_exec_is_killed_after_a_reconnect_if_its_time_ended_without_a_connection(
    supervisor: Supervisor, make_execs: Callable[[], ExecManager], slack: int
) -> None:
    running = RunningSandbox(None, supervisor.path)
    execs = make_execs()
    await execs.connect(running, None)
    started = await execs.start(KILL)
    supervisor.drop()
    await execs.link.disconnected.wait()
    # The time of the exec began earlier, so it has ended after this.
    await asyncio.sleep(GRACE_S * slack**2)
    assert started.kill_timer is None
    supervisor.unreported = 1
    async with asyncio.TaskGroup() as group:
        group.create_task(execs.connect(running, None))
        await supervisor.until_accepted(2)
        supervisor.send(Message(Event.UPDATE, started.record.number, 0, State.RUNNING))
    await supervisor.until_signaled()
    assert supervisor.signals == [(started.record.number, SIGKILL)]


async def test_client_that_stops_reading_does_not_hold_up_the_exec_if_it_wants_that(
    supervisor: Supervisor,
    make_execs: Callable[[], ExecManager],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "UNREAD_GRACE_S", GRACE_S)
    execs = make_execs()
    await execs.connect(RunningSandbox(None, supervisor.path), None)
    exec_ = await execs.start(KEEP)
    number = exec_.record.number
    execs.set_reader_offset(exec_, "client", 0)
    with execs.sending(exec_, "client"):
        await supervisor.until(lambda: supervisor.windows.get(number) == protocol.OVERWRITE)
    execs.set_reader_offset(exec_, "client", 7)  # it reads again
    await supervisor.until(lambda: supervisor.windows.get(number) == 7 + exec_.ring_bytes)

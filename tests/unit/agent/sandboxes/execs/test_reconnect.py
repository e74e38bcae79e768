"""Reconnecting to a supervisor while clients start execs."""

import asyncio
import errno
import os
import socket
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2
from prometheus_client import CollectorRegistry

from prism_agent import limits
from prism_agent.guest.supervisor.protocol import Event, Message, Request, State
from prism_agent.metrics import AgentMetrics
from prism_agent.sandboxes.execs.manager import ExecManager
from prism_contract.errors import QueueFullError, SandboxGoneError
from tests.unit.agent.fakes import Supervisor, make_execs, set_state
from tests.unit.agent.sandboxes.node import SANDBOX, Node, ProcessRuntime

#: Number of an exec that an earlier agent started.
OLD = 99


async def test_exec_requested_during_a_reconnect_runs_once(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    start = sandbox_pb2.ExecStart(request_id="rq-1", argv=["pay"], detach=True)
    supervisor.unreported = 1
    async with asyncio.TaskGroup() as group:
        group.create_task(execs.connect(supervisor.running, 0.0))
        await supervisor.until_accepted(1)
        first = group.create_task(execs.start(start))
        for _ in range(10):  # it would be sent now, if it did not wait for the report
            await asyncio.sleep(0)
        supervisor.send(Message(Event.UPDATE, OLD, 0, State.RUNNING))
    assert await execs.start(start) is first.result()
    assert supervisor.started == [first.result().record.number]


async def test_connect_fails_at_once_if_the_supervisor_disconnects_before_reporting_its_execs(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    supervisor.unreported = 2
    supervisor.closes_after_hello = True
    with pytest.raises(SandboxGoneError):
        async with asyncio.timeout(30):
            await execs.connect(supervisor.running, None)
    assert execs.link.disconnected.is_set()


async def test_agent_retries_until_the_supervisor_answers(
    tmp_path: Path, child: subprocess.Popen[bytes], supervisor: Supervisor
) -> None:
    node = Node(tmp_path, ProcessRuntime(supervisor.path)).add_record(child)
    async with node.running():
        supervisor.refusals = 2
        supervisor.drop()
        await supervisor.until_accepted(4)
        execs = node.sandboxes.access.execs(SANDBOX)
        await execs.connect(supervisor.running, None)
        start = sandbox_pb2.ExecStart(argv=["true"], detach=True)
        assert (await execs.start(start)).running
    assert supervisor.accepted == 4


async def test_exec_request_that_was_not_received_is_sent_again(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    await execs.connect(supervisor.running, None)
    supervisor.ignores_execs = True
    start = sandbox_pb2.ExecStart(request_id="rq-1", argv=["true"], detach=True)
    starting = asyncio.get_running_loop().create_task(execs.start(start))
    await asyncio.sleep(0)
    assert supervisor.started == []
    supervisor.drop()
    await execs.link.disconnected.wait()
    supervisor.ignores_execs = False
    await execs.connect(supervisor.running, None)
    assert (await starting).running
    assert len(supervisor.started) == 1


async def test_exec_is_not_sent_if_a_descriptor_cannot_be_created(
    supervisor: Supervisor, execs: ExecManager, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise it would run twice if the request is repeated."""
    await execs.connect(supervisor.running, None)
    start = sandbox_pb2.ExecStart(request_id="rq-1", argv=["cat"], stdin=True)
    with monkeypatch.context() as patch:
        patch.setattr(os, "dup", Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
        with pytest.raises(OSError, match="Too many open files"):
            await execs.start(start)
    assert [(await execs.start(start)).record.number] == supervisor.started


async def test_a_silent_supervisor_does_not_hold_up_the_start_of_the_agent(
    tmp_path: Path,
    child: subprocess.Popen[bytes],
    supervisor: Supervisor,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "ADOPT_WAIT_S", 0.01)
    supervisor.is_silent = True
    async with Node(tmp_path, ProcessRuntime(supervisor.path)).add_record(child).running() as node:
        supervisor.is_silent = False
        supervisor.drop()
        start = sandbox_pb2.ExecStart(argv=["true"], detach=True)
        assert (await node.sandboxes.access.execs(SANDBOX).start(start)).running


async def test_an_agent_without_a_free_descriptor_does_not_kill_the_sandbox_that_it_adopts(
    tmp_path: Path,
    child: subprocess.Popen[bytes],
    supervisor: Supervisor,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    errors = [OSError(errno.EMFILE, "Too many open files")]
    connect = socket.socket.connect

    def fail_once(connection: socket.socket, address: str) -> None:
        if errors:
            raise errors.pop()
        connect(connection, address)

    monkeypatch.setattr(socket.socket, "connect", fail_once)
    async with Node(tmp_path, ProcessRuntime(supervisor.path)).add_record(child).running() as node:
        start = sandbox_pb2.ExecStart(argv=["true"], detach=True)
        assert (await node.sandboxes.access.execs(SANDBOX).start(start)).running
    assert not errors


async def test_a_silent_supervisor_gets_its_lease(tmp_path: Path, supervisor: Supervisor) -> None:
    """The bridge of a machine keeps the lease, but only its guest can answer."""
    supervisor.is_silent = True
    execs = ExecManager(tmp_path, sandbox_pb2.SandboxSpec(), lambda: 7.0, Mock())
    async with asyncio.TaskGroup() as group:
        connecting = group.create_task(execs.connect(supervisor.running, 0.0))
        await supervisor.until(lambda: supervisor.leases == [7 * 10**9])
        connecting.cancel()


async def test_a_supervisor_that_breaks_its_connection_does_not_escape_the_rate_limit(
    supervisor: Supervisor, execs: ExecManager, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SUPERVISOR_MESSAGES_PER_S", 0)
    monkeypatch.setattr(limits, "SUPERVISOR_MESSAGES_BURST", 600)
    for _ in range(3):
        await execs.connect(supervisor.running, None)
        supervisor.drop()
        await execs.link.disconnected.wait()
    monkeypatch.setattr(limits, "START_TIMEOUT_S", 0.1)
    with pytest.raises(SandboxGoneError, match="does not answer"):
        await execs.connect(supervisor.running, None)


@pytest.mark.parametrize("data", [b"", b"input"])
async def test_input_and_its_end_wait_for_the_connection_of_a_restarted_agent(
    supervisor: Supervisor, execs: ExecManager, tmp_path: Path, data: bytes
) -> None:
    await execs.connect(supervisor.running, None)
    record = (await execs.start(sandbox_pb2.ExecStart(argv=["cat"], stdin=True))).record
    execs.detach()
    restarted = make_execs(tmp_path)
    reader, supervisor.inputs[record.number] = os.pipe()
    supervisor.unreported = 1

    async def send_input() -> None:
        await restarted.write_stdin(restarted.get(record.exec_id), data, len(data))
        await restarted.close_stdin(restarted.get(record.exec_id))

    async with asyncio.TaskGroup() as group:
        group.create_task(send_input())
        group.create_task(restarted.connect(supervisor.running, None))
        await supervisor.until_accepted(2)
        supervisor.send(Message(Event.UPDATE, record.number, 0, State.RUNNING))
    await supervisor.until(lambda: not supervisor.inputs)
    restarted.detach()
    assert os.read(reader, 100) == data
    os.close(reader)


async def test_clients_learn_of_an_exec_that_was_removed_while_the_connection_broke(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    await execs.connect(supervisor.running, None)
    exec_ = await execs.start(sandbox_pb2.ExecStart(argv=["true"]))
    supervisor.drop()
    await execs.link.disconnected.wait()
    changed = exec_.changed
    set_state(exec_, State.DRAINED)
    await execs.connect(supervisor.running, None)
    assert changed.is_set()


@pytest.mark.parametrize("callers", [0, 2])
async def test_exec_that_cannot_start_is_dropped_once_however_many_callers_wait(
    supervisor: Supervisor, execs: ExecManager, callers: int
) -> None:
    await execs.connect(supervisor.running, None)
    supervisor.ignores_execs = True
    execs.on_drop = on_drop = Mock()
    start = sandbox_pb2.ExecStart(request_id="rq-1", argv=["true"])
    begun = asyncio.Event()
    execs.on_begin = lambda _: begun.set()

    async def call() -> None:
        with pytest.raises(QueueFullError):
            await execs.start(start)

    async with asyncio.TaskGroup() as group:
        calls = [group.create_task(call()) for _ in range(2)]
        await begun.wait()
        exec_ = execs.get("rq-1")
        for each in calls[callers:]:
            each.cancel()
        supervisor.send(Message(Event.ERROR, exec_.record.number, errno.EAGAIN, Request.EXEC))
        await exec_.wait()
    on_drop.assert_called_once_with(exec_)
    assert not execs.listed(with_helpers=True)


async def test_the_reason_of_an_earlier_stop_does_not_explain_a_later_end(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    await execs.connect(supervisor.running, None)
    execs.begin_stop("its node had no memory left")
    execs.mark_ended()
    assert execs.stop_reason == "its node had no memory left"
    await execs.connect(supervisor.running, 0.0)
    execs.mark_ended()
    assert not execs.stop_reason


async def test_a_signal_and_a_resize_arrive_after_a_reconnect(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    await execs.connect(supervisor.running, None)
    start = sandbox_pb2.ExecStart(argv=["sh"], terminal={"rows": 24, "columns": 80})
    exec_ = await execs.start(start)
    supervisor.drop()
    await execs.link.disconnected.wait()
    execs.resize(exec_, 30, 90)
    execs.resize(exec_, 40, 100)
    supervisor.unreported = 1
    async with asyncio.TaskGroup() as group:
        group.create_task(execs.signal_when_connected(exec_, 2))
        group.create_task(execs.connect(supervisor.running, None))
        await supervisor.until_accepted(2)
        supervisor.send(Message(Event.UPDATE, exec_.record.number, 0, State.RUNNING))
    await supervisor.until(lambda: supervisor.signals == [(exec_.record.number, 2)])
    assert supervisor.sizes == [(40, 100)]


async def test_a_signal_fails_if_the_supervisor_does_not_return(
    supervisor: Supervisor, execs: ExecManager, monkeypatch: pytest.MonkeyPatch
) -> None:
    await execs.connect(supervisor.running, None)
    exec_ = await execs.start(sandbox_pb2.ExecStart(argv=["sh"]))
    supervisor.drop()
    await execs.link.disconnected.wait()
    monkeypatch.setattr(limits, "SUPERVISOR_TIMEOUT_S", 0)
    with pytest.raises(SandboxGoneError, match="does not answer"):
        await execs.signal_when_connected(exec_, 2)


@pytest.mark.parametrize("end", ["mark_ended", "mark_saved"])
async def test_a_waiting_signal_does_not_take_the_end_of_the_sandbox_for_that_of_its_exec(
    supervisor: Supervisor, execs: ExecManager, end: str
) -> None:
    await execs.connect(supervisor.running, None)
    exec_ = await execs.start(sandbox_pb2.ExecStart(argv=["sh"]))
    supervisor.drop()
    await execs.link.disconnected.wait()
    asyncio.get_running_loop().call_soon(getattr(execs, end))
    with pytest.raises(SandboxGoneError, match="the sandbox ended"):
        await execs.signal_when_connected(exec_, 2)


@pytest.mark.parametrize(("end", "lost"), [("mark_ended", 1), ("mark_saved", None)])
async def test_an_exec_that_is_saved_does_not_count_as_lost(
    supervisor: Supervisor, tmp_path: Path, end: str, lost: int | None
) -> None:
    registry = CollectorRegistry()
    execs = ExecManager(tmp_path, sandbox_pb2.SandboxSpec(), lambda: None, AgentMetrics(registry))
    await execs.connect(supervisor.running, None)
    await execs.start(sandbox_pb2.ExecStart(argv=["sh"]))
    getattr(execs, end)()
    assert registry.get_sample_value("prism_agent_exec_total", {"result": "lost"}) == lost


async def test_an_exec_has_one_place_while_it_runs_also_for_a_restarted_agent(
    supervisor: Supervisor, execs: ExecManager, tmp_path: Path
) -> None:
    changes: list[bool] = []
    execs.on_place = changes.append
    await execs.connect(supervisor.running, None)
    with execs.starting(start := sandbox_pb2.ExecStart(argv=["sh"])):
        record = (await execs.start(start)).record
        assert changes == []
    assert changes == [True]
    execs.detach()
    assert changes == [True, False]

    changes.clear()
    restarted = make_execs(tmp_path)
    restarted.on_place = changes.append
    supervisor.unreported = 1
    async with asyncio.TaskGroup() as group:
        group.create_task(restarted.connect(supervisor.running, None))
        await supervisor.until_accepted(2)
        supervisor.send(Message(Event.UPDATE, record.number, 0, State.RUNNING))
    assert changes == [True]
    restarted.discard(restarted.get(record.exec_id))
    assert changes == [True, False]
    restarted.detach()

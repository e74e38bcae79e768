"""Reconnecting to a supervisor while clients start execs."""

import asyncio
import os
import socket
import subprocess
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2
from prometheus_client import CollectorRegistry

from prism_agent.execs.manager import ExecManager
from prism_agent.linux.process import Process
from prism_agent.metrics import AgentMetrics
from prism_agent.reconciler.model import Phase
from prism_agent.runtime.base import RunningSandbox
from prism_agent.storage.record import Record
from prism_agent.supervisor import protocol
from prism_agent.supervisor.protocol import Event, Message, Request, State
from prism_common.errors import SandboxGoneError
from tests.unit.agent.sandboxes.test_manager import SANDBOX, Node, ProcessRuntime, child

__all__ = ["child"]

#: Number of an exec that an earlier agent started.
OLD = 99


class Supervisor:
    """A fake supervisor. Like the real one, it serves only the newest connection."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.accepted = 0
        #: How many of the next connections are closed at once.
        self.refusals = 0
        #: Number of execs in its HELLO. It sends no UPDATE for them by itself.
        self.unreported = 0
        #: Close each connection after the HELLO.
        self.closes_after_hello = False
        #: Ignore EXEC requests.
        self.ignores_execs = False
        #: Number of PORTS requests, and whether to answer them.
        self.asked = 0
        self.answers = True
        self.started: list[int] = []
        #: Exec number and signal of each SIGNAL request.
        self.signals: list[tuple[int, int]] = []
        #: The last window of each exec.
        self.windows: dict[int, int] = {}
        self.changed = asyncio.Event()
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(str(path))
        self._listener.listen(4)
        self._connection: socket.socket | None = None
        asyncio.get_running_loop().add_reader(self._listener, self._accept)

    def drop(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            asyncio.get_running_loop().remove_reader(connection)
            connection.close()

    def close(self) -> None:
        self.drop()
        asyncio.get_running_loop().remove_reader(self._listener)
        self._listener.close()

    def send(self, message: Message) -> None:
        assert self._connection is not None
        self._connection.send(message.encode())

    async def until_accepted(self, count: int) -> None:
        await self.until(lambda: self.accepted >= count)

    async def until_signaled(self) -> None:
        await self.until(lambda: bool(self.signals))

    async def until(self, is_true: Callable[[], bool]) -> None:
        async with asyncio.timeout(10):
            while not is_true():
                self.changed.clear()
                await self.changed.wait()

    def _accept(self) -> None:
        self.drop()
        self._connection, _ = self._listener.accept()
        self.accepted += 1
        self.changed.set()
        if self.refusals:
            self.refusals -= 1
            self.drop()
        else:
            asyncio.get_running_loop().add_reader(self._connection, self._read)

    def _read(self) -> None:
        assert self._connection is not None
        packet, descriptors, _, _ = socket.recv_fds(self._connection, protocol.MESSAGE_BYTES, 4)
        if not packet:
            self.drop()
            return
        message = protocol.decode_message(packet)
        if message.kind == Request.HELLO:
            self.send(Message(Event.HELLO, 0, protocol.VERSION, self.unreported))
            if self.closes_after_hello:
                self.drop()
        elif message.kind == Request.EXEC and not self.ignores_execs:
            self.started.append(message.exec_number)
            numbers = (2, protocol.MAGIC, State.RUNNING, 1 << 20, *[0] * 12, 2)
            os.pwrite(descriptors[1], protocol._RING.pack(*numbers), 0)
            self.send(Message(Event.UPDATE, message.exec_number, 0, State.RUNNING))
        elif message.kind == Request.SIGNAL:
            self.signals.append((message.exec_number, message.a))
            self.changed.set()
        elif message.kind == Request.PORTS:
            self.asked += 1
            self.changed.set()
            if self.answers:
                self.send(Message(Event.PORTS))
        elif message.kind == Request.WINDOW:
            self.windows[message.exec_number] = message.a
            self.changed.set()
        for each in descriptors:
            os.close(each)


@pytest.fixture
async def supervisor(tmp_path: Path) -> AsyncIterator[Supervisor]:
    one = Supervisor(tmp_path / "control")
    yield one
    one.close()


@pytest.fixture
async def execs(tmp_path: Path) -> AsyncIterator[ExecManager]:
    some = ExecManager(
        tmp_path, sandbox_pb2.SandboxSpec(), lambda: 0, lambda: None,
        AgentMetrics(CollectorRegistry()),
    )  # fmt: skip
    yield some
    some.detach()


async def test_exec_requested_during_a_reconnect_runs_once(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    running = RunningSandbox(None, supervisor.path)
    start = sandbox_pb2.ExecStart(request_id="rq-1", argv=["pay"], detach=True)
    supervisor.unreported = 1
    async with asyncio.TaskGroup() as group:
        group.create_task(execs.connect(running, 0.0))
        await supervisor.until_accepted(1)
        first = group.create_task(execs.start(start))
        # By then the request would have been sent, if it did not wait for the report.
        asyncio.get_running_loop().call_later(
            0.05, supervisor.send, Message(Event.UPDATE, OLD, 0, State.RUNNING)
        )
    assert await execs.start(start) is first.result()
    assert supervisor.started == [first.result().record.number]


async def test_concurrent_connects_share_one_connection(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    running = RunningSandbox(None, supervisor.path)
    await asyncio.gather(*(execs.connect(running, None) for _ in range(3)))
    assert execs.link.connected
    assert not execs.link.disconnected.is_set()
    assert supervisor.accepted == 1


async def test_connect_fails_at_once_if_the_supervisor_disconnects_before_reporting_its_execs(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    supervisor.unreported, supervisor.closes_after_hello = 2, True
    with pytest.raises(SandboxGoneError):
        async with asyncio.timeout(30):
            await execs.connect(RunningSandbox(None, supervisor.path), None)
    assert execs.link.disconnected.is_set()


class Connected(ProcessRuntime):
    """A runtime that adopts a sandbox whose supervisor listens at a path."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path

    async def adopt(self, record: Record) -> RunningSandbox | None:
        return RunningSandbox(Process(record.pid), self._path)


async def test_agent_retries_until_the_supervisor_answers(
    tmp_path: Path, child: subprocess.Popen[bytes], supervisor: Supervisor
) -> None:
    node = Node(tmp_path / "sandboxes", child, Phase.READY, Connected(supervisor.path))
    async with node.running():
        await node.sandboxes.started.wait()
        supervisor.refusals = 2
        supervisor.drop()
        await supervisor.until_accepted(4)
        execs = node.sandboxes.execs(SANDBOX)
        await execs.connect(RunningSandbox(None, supervisor.path), None)
        start = sandbox_pb2.ExecStart(argv=["true"], detach=True)
        assert (await execs.start(start)).running
    assert supervisor.accepted == 4


async def test_exec_start_waits_for_the_reconnect(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    running = RunningSandbox(None, supervisor.path)
    await execs.connect(running, None)
    supervisor.drop()
    await execs.link.disconnected.wait()
    start = sandbox_pb2.ExecStart(request_id="rq-1", argv=["true"], detach=True)
    starting = asyncio.get_running_loop().create_task(execs.start(start))
    await asyncio.sleep(0)
    supervisor.refusals = 1
    with pytest.raises(SandboxGoneError):
        await execs.connect(running, None)
    await execs.connect(running, None)
    assert (await starting).running
    execs.mark_ended()
    with pytest.raises(SandboxGoneError):
        await execs.start(sandbox_pb2.ExecStart(argv=["true"]))


async def test_exec_request_that_was_not_received_is_sent_again(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    running = RunningSandbox(None, supervisor.path)
    await execs.connect(running, None)
    supervisor.ignores_execs = True
    start = sandbox_pb2.ExecStart(request_id="rq-1", argv=["true"], detach=True)
    starting = asyncio.get_running_loop().create_task(execs.start(start))
    await asyncio.sleep(0)
    assert supervisor.started == []
    supervisor.drop()
    await execs.link.disconnected.wait()
    supervisor.ignores_execs = False
    await execs.connect(running, None)
    assert (await starting).running
    assert len(supervisor.started) == 1

"""Tests of the leases of paused sandboxes, with a supervisor that reads nothing while frozen."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from prism.agent.v1 import agent_pb2

from prism_agent.cluster.session import Session
from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.protocol import Event, Message, Request
from prism_agent.reconciler.model import Desired, Phase, WantedSandbox
from prism_agent.runtime.guest import Guest
from prism_agent.runtime.runtime_state import RuntimeState
from prism_agent.sandboxes.manager import SandboxManager
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.record import Record
from tests.unit.agent.sandboxes.node import SANDBOX, Node, ProcessRuntime


class FreezableRuntime(ProcessRuntime):
    """A runtime with one sandbox, which an earlier agent has frozen, and its supervisor."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory / "control")
        #: What happened to the supervisor, and the messages that it read, in this order.
        self.log: list[str] = []
        self._frozen = True
        self._pid = 0
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(str(directory / "control"))
        self._listener.listen(1)
        self._connection: socket.socket | None = None

    def close_sockets(self) -> None:
        """Close all sockets. Call it on the event loop that watches them."""
        self._watch(on=False)
        self._listener.close()
        if self._connection is not None:
            self._connection.close()

    async def adopt(self, record: Record) -> Guest | None:
        self._pid = RuntimeState(record).pid
        return await super().adopt(record)

    async def freeze(self) -> None:
        self._frozen = True
        self._watch(on=False)
        self.log.append("freeze")

    async def thaw(self) -> None:
        if not self._frozen:
            return
        self._frozen = False
        self.log.append("thaw")
        while self._read():
            """A real supervisor also reads all messages before it checks its clock."""
        self.log.append("run")
        self._watch(on=True)

    def _watch(self, *, on: bool) -> None:
        loop = asyncio.get_running_loop()
        for each, act in ((self._listener, self._accept), (self._connection, self._read)):
            if each is not None and on:
                loop.add_reader(each, act)
            elif each is not None:
                loop.remove_reader(each)

    def _accept(self) -> None:
        self._connection, _ = self._listener.accept()
        self._connection.setblocking(False)
        self._watch(on=True)

    def _read(self) -> bool:
        if self._connection is None:
            return False
        try:
            packet = self._connection.recv(protocol.MESSAGE_BYTES)
        except BlockingIOError:
            return False
        if not packet:
            self._watch(on=False)
            return False
        message = protocol.decode_message(packet)
        if message.kind == Request.HELLO:
            self._connection.send(Message(Event.HELLO, 0, protocol.VERSION).encode())
        elif message.kind == Request.LEASE:
            self.log.append("lease" if message.a else "no lease")
        elif message.kind == Request.TERMINATE:
            os.kill(self._pid, signal.SIGTERM)
        return True


@pytest.fixture
async def runtime(tmp_path: Path) -> AsyncIterator[FreezableRuntime]:
    made = FreezableRuntime(tmp_path)
    yield made
    made.close_sockets()


@pytest.mark.parametrize(
    ("desired", "phase", "give_lease"),
    [
        (Desired.RUNNING, Phase.READY, SandboxManager.restore_lease),
        (Desired.STOPPED, Phase.STOPPED, SandboxManager.renew_lease),
    ],
)
async def test_a_supervisor_gets_the_renewed_or_restored_lease_before_it_runs_again(
    tmp_path: Path,
    child: subprocess.Popen[bytes],
    runtime: FreezableRuntime,
    desired: Desired,
    phase: Phase,
    give_lease: Callable[[SandboxManager, float], None],
) -> None:
    node = Node(tmp_path, runtime).add_record(child, Phase.PAUSING)
    async with node.running():
        await node.wait_for(Phase.PAUSED)
        give_lease(node.sandboxes, time.monotonic() + 1000)
        wanted = WantedSandbox(SANDBOX, 1, desired, grace_s=10.0, reschedules=True)
        node.sandboxes.assign(1, [wanted], complete=False)
        await node.wait_for(phase)
    # The adopting agent thaws the sandbox once, to connect to the supervisor.
    assert runtime.log == ["thaw", "run", "freeze", "thaw", "no lease", "lease", "run"]


async def test_a_new_agent_process_restores_the_lease_before_it_reaches_a_leader(
    tmp_path: Path,
) -> None:
    sandboxes = Mock(started=AsyncMock())
    sandboxes.restore_lease.side_effect = InterruptedError  # ends the session before it connects
    with contextlib.closing(DataDirectory(tmp_path)) as data:
        data.state.lease_until_s = time.time() + 1000
        session = Session(["127.0.0.1:9"], data, sandboxes, *(Mock() for _ in range(6)))
        with pytest.raises(InterruptedError):
            await asyncio.wait_for(session.run(agent_pb2.Register()), 20)
    (until_s,) = sandboxes.restore_lease.call_args.args
    assert 900 < until_s - time.monotonic() < 1001

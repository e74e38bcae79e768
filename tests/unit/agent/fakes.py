"""A fake supervisor, and parts of an agent that tests of several folders need."""

import asyncio
import os
import socket
from collections.abc import Callable
from pathlib import Path

from prism.sandbox.v1 import sandbox_pb2
from prometheus_client import CollectorRegistry

from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.output_store import RingStore
from prism_agent.guest.supervisor.protocol import Event, Message, Request, State
from prism_agent.metrics import AgentMetrics
from prism_agent.runtime.fake import FakeGuest
from prism_agent.runtime.namespaces.guest import DescriptorChannel
from prism_agent.sandboxes.execs.context import RunningSandbox
from prism_agent.sandboxes.execs.exec import Exec, ExecRecord
from prism_agent.sandboxes.execs.manager import ExecManager

_RING_HEADER = protocol.RING_HEADER
#: The header of a piece of output in a ring: size, stream, sequence number and time.
RECORD = protocol.RECORD_HEADER


def ring_header(
    state: State = State.RUNNING,
    capacity: int = 1 << 20,
    head: int = 0,
    tail: int = 0,
    exit_ns: int = 0,
) -> bytes:
    """Return the header of a ring, as a supervisor writes it."""
    numbers = (capacity, head, tail, 0, 0, 0, exit_ns, 0, 0, 0, 0, 0, 0, 0)
    return _RING_HEADER.pack(2, protocol.MAGIC, state, *numbers, 2, 0)


def set_state(exec_: Exec, state: State) -> None:
    """Write the state of an exec into its ring, without a report to the agent."""
    with open(exec_.ring_path, "r+b") as ring:
        ring.write(ring_header(state))


def make_exec(directory: Path, number: int = 1, digest: str = "") -> Exec:
    """Return an exec that has no files yet."""
    record = ExecRecord(
        exec_id=f"ex-{number}",
        number=number,
        request_id=f"rq-{number}",
        digest=digest,
        argv=["true"],
        start_time_s=1.0,
        oom_kills=0,
        stdin=False,
    )
    return Exec(RingStore(directory), record)


def make_execs(directory: Path, **options: float) -> ExecManager:
    """Return the execs of a sandbox, as each agent process makes them."""
    metrics = AgentMetrics(CollectorRegistry())
    return ExecManager(directory, sandbox_pb2.SandboxSpec(), lambda: None, metrics, **options)


def running_at(path: Path) -> RunningSandbox:
    """Return a sandbox of which only the socket of the supervisor exists."""
    guest = FakeGuest()
    guest.execs = DescriptorChannel(path)
    return RunningSandbox(guest)


class Supervisor:
    """A fake supervisor. Like the real one, it serves only the newest connection."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.running = running_at(path)
        self.accepted = 0
        #: How many of the next connections are closed at once.
        self.refusals = 0
        #: Number of execs in its HELLO. It sends no UPDATE for them by itself.
        self.unreported = 0
        #: Close each connection after the HELLO.
        self.closes_after_hello = False
        #: Answer no HELLO.
        self.is_silent = False
        #: Nanoseconds of each LEASE request.
        self.leases: list[int] = []
        #: Ignore EXEC requests.
        self.ignores_execs = False
        #: Number of PORTS requests, and whether to answer them.
        self.asked = 0
        self.answers = True
        self.started: list[int] = []
        #: Exec number and signal of each SIGNAL request.
        self.signals: list[tuple[int, int]] = []
        #: Rows and columns of each RESIZE request.
        self.sizes: list[tuple[int, int]] = []
        #: The last window of each exec.
        self.windows: dict[int, int] = {}
        #: The descriptors with which it answers STDIN requests, by exec. CLOSE_STDIN closes them.
        self.inputs: dict[int, int] = {}
        self.changed = asyncio.Event()
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(str(path))
        self._listener.listen(4)
        self._connection: socket.socket | None = None
        asyncio.get_running_loop().add_reader(self._listener, self._accept)

    def drop(self) -> None:
        connection = self._connection
        self._connection = None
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
        if message.kind == Request.HELLO and not self.is_silent:
            self.send(Message(Event.HELLO, 0, protocol.VERSION, self.unreported))
            if self.closes_after_hello:
                self.drop()
        elif message.kind == Request.EXEC and not self.ignores_execs:
            self.started.append(message.exec_number)
            os.pwrite(descriptors[1], ring_header(), 0)
            if not message.b & protocol.EXEC_QUIET:  # as if it were frozen meanwhile
                self.send(Message(Event.UPDATE, message.exec_number, 0, State.RUNNING))
        elif message.kind == Request.SIGNAL:
            self.signals.append((message.exec_number, message.a))
            self.changed.set()
        elif message.kind == Request.RESIZE:
            self.sizes.append((message.a, message.b))
            self.changed.set()
        elif message.kind == Request.LEASE:
            self.leases.append(message.a)
            self.changed.set()
        elif message.kind == Request.PORTS:
            self.asked += 1
            self.changed.set()
            if self.answers:
                self.send(Message(Event.PORTS))
        elif message.kind == Request.WINDOW:
            self.windows[message.exec_number] = message.a
            self.changed.set()
        elif message.kind == Request.STDIN:
            answer = Message(Event.STDIN, message.exec_number).encode()
            socket.send_fds(self._connection, [answer], [self.inputs[message.exec_number]])
        elif message.kind == Request.CLOSE_STDIN and message.exec_number in self.inputs:
            os.close(self.inputs.pop(message.exec_number))
            self.changed.set()
        for each in descriptors:
            os.close(each)

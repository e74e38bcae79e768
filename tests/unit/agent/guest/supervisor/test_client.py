"""The agent's client with hostile supervisors, as after a takeover of a sandbox's own kernel."""

import asyncio
import contextlib
import gc
import logging
import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from prism_agent import limits
from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.client import SupervisorClient
from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.protocol import Event, Message, Request, State
from prism_contract.errors import SandboxGoneError
from tests.unit.agent.fakes import make_exec, make_execs, ring_header, running_at


class _HostileSupervisor:
    """A fake supervisor that answers HELLO, and then sends what a test tells it to."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(str(path))
        self._listener.listen(1)
        self._listener.setblocking(False)
        self._connection: socket.socket | None = None

    async def hello(self, execs: int = 0) -> None:
        loop = asyncio.get_running_loop()
        if self._connection is not None:
            self._connection.close()
        self._connection, _ = await loop.sock_accept(self._listener)
        self._connection.setblocking(False)
        await self.send(Message(Event.HELLO, 0, protocol.VERSION, execs).encode())

    async def send(self, packet: bytes) -> None:
        assert self._connection is not None
        await asyncio.get_running_loop().sock_sendall(self._connection, packet)

    def send_with_descriptor(self, packet: bytes) -> None:
        assert self._connection is not None
        socket.send_fds(self._connection, [packet], [self._connection.fileno()])

    async def wait_for_request(self, kind: Request) -> None:
        assert self._connection is not None
        async with asyncio.timeout(10):
            while True:
                packet = await asyncio.get_running_loop().sock_recv(self._connection, 64)
                if protocol.decode_message(packet).kind == kind:
                    return

    def close(self) -> None:
        for each in (self._connection, self._listener):
            if each is not None:
                each.close()


@pytest.fixture
def hostile(tmp_path: Path) -> Iterator[_HostileSupervisor]:
    other = _HostileSupervisor(tmp_path / "control")
    yield other
    other.close()


async def test_unsent_requests_to_a_supervisor_that_does_not_read_are_limited(
    hostile: _HostileSupervisor,
) -> None:
    lost: list[bool] = []
    client = SupervisorClient(lambda _: None, lambda: lost.append(True))
    await asyncio.gather(client.connect(hostile.path), hostile.hello())
    sent = 0
    while client.connected and sent < 10 * limits.SUPERVISOR_UNSENT_MAX:
        with contextlib.suppress(SandboxGoneError):
            client.send(Message(Request.FORGET, sent))
        sent += 1
    assert limits.SUPERVISOR_UNSENT_MAX <= sent < 10 * limits.SUPERVISOR_UNSENT_MAX
    assert lost == [True]
    assert not client.connected


async def test_unsent_requests_arrive_when_the_supervisor_reads_again(
    hostile: _HostileSupervisor,
) -> None:
    client = SupervisorClient(lambda _: None, lambda: None)
    await asyncio.gather(client.connect(hostile.path), hostile.hello())
    for number in range(limits.SUPERVISOR_UNSENT_MAX):
        client.send(Message(Request.FORGET, number))
    for _ in range(limits.SUPERVISOR_UNSENT_MAX):
        await hostile.wait_for_request(Request.FORGET)
    client.close()


async def test_false_reports_about_ended_execs_do_not_count_as_use(
    hostile: _HostileSupervisor, tmp_path: Path
) -> None:
    (tmp_path / "execs").mkdir()
    each = make_exec(tmp_path / "execs")
    each.save()
    Ring.create(each.ring_path).close()
    _write_state(Path(each.ring_path), State.EXITED, 1 << 62)
    execs = make_execs(tmp_path)
    running = running_at(hostile.path)
    await asyncio.gather(execs.connect(running, 0.0), hostile.hello())
    # The exit time is in the future, so it counts as the time of the connection.
    connected_s = time.monotonic()
    assert execs.activity.last_s <= connected_s
    assert not execs.busy
    for state in (State.RUNNING, State.EXITED):
        _write_state(Path(each.ring_path), state, 1 << 62)
        await hostile.send(Message(Event.UPDATE, 1, 0, state).encode())
        await hostile.send(Message(Event.UPDATE, 2, 0, State.DRAINED).encode())
        await hostile.wait_for_request(Request.FORGET)
        # An ended exec does not run again, and a reconnect does not count as use.
        assert not execs.busy
        execs.detach()
        await asyncio.gather(execs.connect(running, None), hostile.hello())
        assert not execs.busy
        assert execs.activity.last_s <= connected_s
    execs.detach()


def _write_state(ring: Path, state: State, exit_ns: int) -> None:
    with ring.open("r+b") as file:
        file.write(ring_header(state, exit_ns=exit_ns))


async def test_invalid_messages_are_logged_once_and_leak_no_descriptor(
    hostile: _HostileSupervisor, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[State] = []
    done = asyncio.Event()

    def on_event(message: Message) -> None:
        seen.append(protocol.decode_update(message.b)[0])
        done.set()

    client = SupervisorClient(on_event, lambda: None)
    await asyncio.gather(client.connect(hostile.path), hostile.hello())
    gc.collect()  # garbage of earlier tests may have descriptors
    descriptors = len(os.listdir("/proc/self/fd"))
    with caplog.at_level(logging.WARNING):
        for packet in (b"nonsense", Message(Event.UPDATE, 7, 0, 200).encode()):
            for _ in range(5):
                hostile.send_with_descriptor(packet)
        hostile.send_with_descriptor(Message(Event.UPDATE, 7, 0, State.RUNNING).encode())
        async with asyncio.timeout(10):
            await done.wait()
    assert seen == [State.RUNNING]
    assert caplog.messages.count("a supervisor sent an invalid message") == 1
    assert len(os.listdir("/proc/self/fd")) <= descriptors
    client.close()


async def test_flood_of_messages_is_read_at_a_limited_rate_without_loss(
    hostile: _HostileSupervisor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SUPERVISOR_MESSAGES_BURST", 64)
    monkeypatch.setattr(limits, "SUPERVISOR_MESSAGES_PER_S", 100)
    received: list[int] = []
    last = asyncio.Event()

    def on_event(message: Message) -> None:
        received.append(message.exec_number)
        if message.exec_number == 100:
            last.set()
        # A reply to an event must not raise the limit for further events.
        client.send(Message(Request.FORGET, message.exec_number))

    client = SupervisorClient(on_event, lambda: None)
    began_s = asyncio.get_running_loop().time()
    await asyncio.gather(client.connect(hostile.path), hostile.hello())
    for number in range(101):
        await hostile.send(Message(Event.UPDATE, number, 0, State.DRAINED).encode())
    async with asyncio.timeout(20):
        await last.wait()
    assert received == list(range(101))
    # 64 messages are read at once, including HELLO, and the others at the limited rate.
    assert asyncio.get_running_loop().time() - began_s >= (102 - 64) / 100
    client.close()


async def test_the_agent_remembers_no_more_execs_than_a_supervisor_can_have(
    hostile: _HostileSupervisor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slack: float
) -> None:
    async def report(count: int) -> None:
        await hostile.hello(count)
        for number in range(count):
            await hostile.send(Message(Event.UPDATE, number, 0, State.RUNNING).encode())

    monkeypatch.setattr(protocol, "EXECS_MAX", 3)
    monkeypatch.setattr(limits, "SUPERVISOR_TIMEOUT_S", 0.3 * slack)
    connecting = make_execs(tmp_path).connect(running_at(hostile.path), 0.0)
    with pytest.raises(SandboxGoneError, match="does not report its execs"):
        await asyncio.gather(connecting, report(4))

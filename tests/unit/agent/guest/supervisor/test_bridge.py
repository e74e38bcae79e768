"""The bridge of a virtual machine, with the test as its agent and as a hostile guest."""

import asyncio
import contextlib
import errno
import os
import random
import socket
import struct
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from prism_agent.guest.supervisor import protocol, wire
from prism_agent.guest.supervisor.client import SupervisorClient
from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.protocol import Event, Message, Request, State
from prism_agent.runtime.namespaces.sandbox_directory import listen
from prism_agent.runtime.vm.guest import STREAMS_SOCKET, open_stream
from prism_agent.runtime.vm.monitor import connect
from tests.rigs.waiting import until
from tests.unit.agent.guest.supervisor.supervised import ISOLATED, RING_BYTES, output_of

#: `struct frame` and `enum frame_kind` in src/vm/channel.h.
FRAME = struct.Struct("=IIQ")
MESSAGE = 1
END = 2
DATA = 3
TAKEN = 4
CLOSE = 5
OPEN = 6
EXEC = 9
CLOCK = 10
OVERDUE = 11
STDOUT = 12
HEADER = 14
STATUS = 15
HOLD = 16
HELD = 17
RESUME = 19
#: `enum saving_kind` and `struct saving_request` in src/vm/agent.h, up to the header of the exec.
SAVING_HOLD = 1
SAVING_ADOPT = 3
SAVING_RESUME = 4
SAVING_REQUEST = struct.Struct("=QQQI4x")


class Bridge:
    def __init__(self, program: Path, directory: Path) -> None:
        self.directory = directory
        self.channel, other = socket.socketpair()
        console, self.console = os.pipe()
        passed = [
            listen(directory / "control"),
            listen(directory / STREAMS_SOCKET, socket.SOCK_STREAM),
            other.detach(),
            os.open(directory / "status", os.O_WRONLY | os.O_CREAT),
            listen(directory / "saving"),
            console,
        ]
        peers = socket.create_server(("127.0.0.1", 0))
        self.peers_address: tuple[str, int] = peers.getsockname()
        numbers = f"{peers.fileno()}:{','.join(map(str, passed))}"
        passed.append(peers.detach())
        command = [str(program), "supervise", "bridge", numbers, "-", "tag"]
        with (directory / "log").open("wb") as log:
            self.process = subprocess.Popen(
                [*ISOLATED, *command],
                pass_fds=passed,
                stderr=log,
                env={**os.environ, "ASAN_OPTIONS": "detect_leaks=0"},
            )
        for each in passed:
            os.close(each)
        self.events: list[Message] = []
        self.received_kinds: list[int] = []
        self.client = SupervisorClient(self.events.append, lambda: None)
        self.ring = Ring.create(directory / "1.ring", RING_BYTES)

    async def connect(self) -> None:
        """Answer the greeting, and let the agent request exec 1."""
        self.reader, self.writer = await asyncio.open_connection(sock=self.channel)
        async with asyncio.TaskGroup() as group:
            group.create_task(self.client.connect(self.directory / "control"))
            await self.receive(MESSAGE)
            await self.send(MESSAGE, 0, Message(Event.HELLO).encode())
        spec = os.memfd_create("spec")
        os.write(spec, protocol.encode_spec("/", ["true"], {}))
        self.client.send(Message(Request.EXEC, 1), [spec, self.ring.fileno()])
        os.close(spec)
        await self.receive(EXEC)

    async def send(self, kind: int, number: int, data: bytes = b"") -> None:
        self.writer.write(FRAME.pack(kind, len(data), number) + data)
        await self.writer.drain()

    async def receive(self, wanted: int) -> tuple[int, bytes]:
        while True:
            kind, size, number = FRAME.unpack(await self.reader.readexactly(FRAME.size))
            data = await self.reader.readexactly(size)
            self.received_kinds.append(kind)
            if kind == wanted:
                return number, data

    async def send_header(self, **fields: int) -> None:
        header = dict.fromkeys(wire.RingHeaderFields._fields, 0) | fields
        await self.send(HEADER, 1, wire.RING_HEADER.pack(*header.values()))

    async def end(self, **fields: int) -> None:
        """Say that exec 1 has ended, and wait until its ring does."""
        await self.send_header(**fields, state=State.DRAINED)
        await until(lambda: self.ring.header().state is State.DRAINED)

    async def wait(self) -> int:
        await until(lambda: self.process.poll() is not None)
        return self.process.returncode


@pytest.fixture
async def bridge(program: Path, tmp_path: Path) -> AsyncIterator[Bridge]:
    made = Bridge(program, tmp_path)
    try:
        await made.connect()
        yield made
        made.writer.transport.abort()
    finally:
        made.client.close()
        made.ring.close()
        os.close(made.console)
        made.process.kill()
        made.process.wait()
    assert b"Sanitizer" not in (tmp_path / "log").read_bytes()


async def test_a_guest_cannot_forge_a_ring_or_fill_the_disk(bridge: Bridge) -> None:
    for _ in range(40):
        await bridge.send(STDOUT, 1, bytes(65_536))
        await asyncio.to_thread(os.write, bridge.console, bytes(65_536))
    await bridge.send(STDOUT, 1, b"last")
    await bridge.end(capacity=2**40, head=2**63, tail=2**62, exit_ns=2**64 - 1, exit_code=3)
    header = bridge.ring.header()
    assert header.capacity == RING_BYTES
    assert header.exit_code == 3
    assert header.sequence == 40 * 65_536 + 4
    assert output_of(bridge.ring).endswith(b"\0last")
    assert os.fstat(bridge.ring.fileno()).st_size == wire.RING_HEADER_BYTES + RING_BYTES
    assert (bridge.directory / "log").stat().st_size < 300_000


async def test_a_guest_cannot_change_the_result_of_an_exec_or_say_that_it_never_ran(
    bridge: Bridge,
) -> None:
    await bridge.send_header(state=State.EXITED, exit_code=3)
    await bridge.send(MESSAGE, 0, Message(Event.ERROR, 1, 1, Request.EXEC).encode())
    await bridge.end(exit_code=0)
    assert bridge.ring.header().exit_code == 3


async def test_the_agent_gets_no_answer_to_what_it_has_not_asked(bridge: Bridge) -> None:
    """A flood of them would break its connection."""
    await bridge.send(MESSAGE, 0, Message(Event.ERROR, 2, 1, Request.EXEC).encode())
    await bridge.send(MESSAGE, 0, Message(Event.PORTS, 80).encode())
    await bridge.send(MESSAGE, 0, Message(Event.UPDATE, 1).encode())
    await until(lambda: bool(bridge.events))
    assert [each.kind for each in bridge.events] == [Event.UPDATE]
    assert await bridge.client.find_ports() == []


async def test_the_lease_ends_a_machine_whose_guest_ignores_it(bridge: Bridge) -> None:
    bridge.client.send(Message(Request.LEASE, 0, 1_000_000))
    assert await bridge.wait() == 0


async def test_a_stream_that_is_not_read_holds_up_nothing_else(bridge: Bridge) -> None:
    with open_stream(bridge.directory) as stream:
        stream.send(bytes(4))
        number, _ = await bridge.receive(OPEN)
        for _ in range(100):  # without a wait for TAKEN, and nobody reads them
            await bridge.send(DATA, number, bytes(65_536))
        assert await bridge.receive(CLOSE) == (number, b"")
        await bridge.end()


async def test_a_peer_waits_until_the_guest_has_booted_or_resumed(bridge: Bridge) -> None:
    """An earlier frame would thaw the programs of a saved machine before it has a new seed."""
    with socket.create_connection(bridge.peers_address), open_stream(bridge.directory) as stream:
        stream.send(bytes(4))
        assert await bridge.receive(OPEN) == (0, bytes(4))
        await bridge.send(STATUS, 0, bytes(24))
        _, purpose = await bridge.receive(OPEN)
    assert int.from_bytes(purpose[:2], "little") == bridge.peers_address[1]


async def test_a_saved_exec_that_times_out_does_not_thaw_the_programs_before_the_resume(
    bridge: Bridge,
) -> None:
    """The guest reports the killed process. CLOCK would let the others run with the old seed."""
    header = dict.fromkeys(wire.RingHeaderFields._fields, 0)
    header |= {"state": State.RUNNING, "capacity": RING_BYTES}
    overdue = SAVING_REQUEST.pack(SAVING_ADOPT, 2, 1, 0) + wire.RING_HEADER.pack(*header.values())
    with (
        contextlib.closing(Ring.create(bridge.directory / "2.ring", RING_BYTES)) as ring,
        connect(bridge.directory / "saving", socket.SOCK_SEQPACKET) as saving,
        open(os.devnull, "rb") as settings,  # noqa: ASYNC230
    ):
        socket.send_fds(saving, [overdue], [ring.fileno()])
        assert await asyncio.to_thread(saving.recv, 8) == bytes(8)
        await bridge.receive(OVERDUE)
        await bridge.send(STATUS, 0, bytes(24))
        await bridge.end()  # so the bridge has handled the status
        socket.send_fds(saving, [SAVING_REQUEST.pack(SAVING_RESUME, 0, 0, 0)], [settings.fileno()])
        await bridge.receive(RESUME)
    assert CLOCK not in bridge.received_kinds
    await bridge.send(STATUS, 0, bytes(24))
    await bridge.receive(CLOCK)


@pytest.mark.parametrize("moment", ["before", "during the freeze", "after it", "never"])
async def test_a_save_is_told_of_input_that_the_guest_does_not_have(
    bridge: Bridge, moment: str
) -> None:
    def write_at(now: str) -> None:
        if now == moment:
            os.write(writing, b"waits")

    async def read_error() -> int:
        return int.from_bytes(await asyncio.to_thread(saving.recv, 8), "little")

    with contextlib.ExitStack() as stack:
        ring = Ring.create(bridge.directory / "2.ring", RING_BYTES)
        stack.callback(ring.close)
        spec = os.memfd_create("spec")
        reading, writing = os.pipe()
        for each in (spec, reading, writing):
            stack.callback(os.close, each)
        request = Message(Request.EXEC, 2, 0, wire.EXEC_STDIN)
        bridge.client.send(request, [spec, ring.fileno(), reading, writing])
        os.write(writing, b"first")
        await bridge.receive(DATA)  # without TAKEN, the bridge sends no more
        saving = stack.enter_context(connect(bridge.directory / "saving", socket.SOCK_SEQPACKET))
        write_at("before")
        saving.send(SAVING_REQUEST.pack(SAVING_HOLD, 0, 0, 0))
        if moment != "before":
            number, _ = await bridge.receive(HOLD)
            write_at("during the freeze")
            await bridge.send(HELD, number, b"\0")
        if moment in ("after it", "never"):
            assert await read_error() == 0
            write_at("after it")
            saving.shutdown(socket.SHUT_WR)
        assert await read_error() == (0 if moment == "never" else errno.EINPROGRESS)


async def test_random_frames_do_no_harm_and_one_that_is_too_large_ends_the_machine(
    bridge: Bridge,
) -> None:
    chance = random.Random(1)
    sizes = (0, 4, 24, wire.MESSAGE.size, wire.RING_HEADER.size, 65_536)
    with open_stream(bridge.directory) as stream:
        stream.send(bytes(4))
        for _ in range(1000):
            kind = chance.choice([each for each in range(17) if each != END])
            number = chance.choice((0, 1, 1023, 1024, 2**32, 2**64 - 1))
            data = chance.randbytes(chance.choice(sizes))
            if kind == MESSAGE:
                fields = (chance.randrange(7), number, chance.randrange(-1, 300), -1)
                data = wire.MESSAGE.pack(wire.MAGIC, *fields)
            await bridge.send(kind, number, data)
    assert bridge.process.poll() is None
    assert bridge.ring.header().capacity == RING_BYTES
    with contextlib.suppress(ConnectionError):
        await bridge.send(STDOUT, 1, bytes(65_537))
    assert await bridge.wait() == 0

"""The supervisor with a shared directory, which passes execs as files instead of descriptors.

It is used in gVisor, but the tests need no gVisor: they run the supervisor as root in a PID
namespace, with the mounts that it has in gVisor.
"""

import asyncio
import contextlib
import errno
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import pytest

from prism_agent.execs.shared_files import SharedFiles
from prism_agent.ports.supervised import SupervisedForward
from prism_agent.runtime.base import SharedDirectory
from prism_agent.runtime.gvisor.bundle import SHARED, SUPERVISOR_INSIDE
from prism_agent.storage.directory import write_all
from prism_agent.supervisor import protocol
from prism_agent.supervisor.output_ring import Ring
from prism_agent.supervisor.protocol import Message, Request, State
from prism_common.errors import WrongStateError
from tests.integration.agent.port_connection import ECHO_SERVER
from tests.integration.agent.steps import wait_until
from tests.unit.agent.supervisor.supervised import RING_BYTES, Supervised, output_of

#: Capabilities of `linux/capability.h` that no program gets.
_CAP_SYS_PTRACE: Final = 19
_CAP_SYS_ADMIN: Final = 21
#: A server that prints how each connection ended: "end", or the name of an exception.
PRINT_ENDS = """
import socket, sys, time
listener = socket.create_server((sys.argv[1], int(sys.argv[2])))
print("up", flush=True)
while True:
    connection = listener.accept()[0]
    try:
        while connection.recv(65536):
            pass
        print("end", flush=True)
    except OSError as error:
        print(type(error).__name__, flush=True)
"""


class SharedSupervisor:
    """A supervisor with a shared directory, and the directory of its execs."""

    def __init__(self, directory: Path, program: Path) -> None:
        self.execs = directory / "execs"
        self.shared = directory / "shared"
        for each in (self.execs, self.shared):
            each.mkdir(mode=0o700)
        self.files = SharedFiles(SharedDirectory(self.shared, 0), self.execs)
        self.supervised = Supervised(directory, program, listen_in=self.shared)

    async def connect(self) -> None:
        await wait_until((self.shared / "control").exists)
        await self.supervised.client.connect(self.shared / "control")

    def start(self, number: int, argv: list[str], flags: int = 0, user: str = "") -> Ring:
        ring = Ring.create(self.execs / f"{number}.ring", RING_BYTES)
        self.supervised.rings[number] = ring
        spec = protocol.encode_spec("/", argv, {"PATH": "/usr/bin:/bin"}, user)
        flags |= protocol.EXEC_USER if user else 0
        self.files.put(number, spec, with_input=bool(flags & protocol.EXEC_STDIN))
        self.supervised.client.send(Message(Request.EXEC, number, 0, flags))
        return ring

    def names(self) -> list[str]:
        return sorted(entry.name for entry in self.shared.iterdir())


@pytest.fixture
async def supervisor(tmp_path: Path, program: Path) -> AsyncIterator[SharedSupervisor]:
    if os.geteuid() != 0:
        pytest.skip("needs root: the supervisor becomes another user for each exec")
    running = SharedSupervisor(tmp_path, program)
    await running.connect()
    yield running
    assert running.supervised.end() == ""


async def _capabilities(supervisor: SharedSupervisor, user: str) -> tuple[str, dict[str, int]]:
    """Run a program as a user. Return its user and groups, and its capabilities by their set."""
    script = "echo $(id -u) $(id -G); grep Cap /proc/self/status; exit 7"
    number = len(supervisor.supervised.rings) + 1
    ring = supervisor.start(number, ["sh", "-c", script], user=user)
    header = await supervisor.supervised.wait(number, State.DRAINED)
    assert header.exit_code == 7
    ids, *lines = output_of(ring).decode().splitlines()
    return ids, {name: int(value, 16) for name, value in (line.split(":") for line in lines)}


async def test_exec_runs_as_its_user_without_capabilities(supervisor: SharedSupervisor) -> None:
    ids, capabilities = await _capabilities(supervisor, "1000 1000 1000")
    assert ids == "1000 1000"
    never = 1 << _CAP_SYS_ADMIN | 1 << _CAP_SYS_PTRACE
    assert capabilities.pop("CapBnd") & never == 0
    assert set(capabilities.values()) == {0}
    ids, capabilities = await _capabilities(supervisor, "0 0 0")
    assert ids == "0 0"
    assert {value & never for value in capabilities.values()} == {0}
    assert supervisor.names() == ["control"]


async def test_root_reaches_neither_the_shared_directory_nor_the_supervisor(
    supervisor: SharedSupervisor,
) -> None:
    script = f"""
ls -d {SHARED} {SUPERVISOR_INSIDE} /proc/1/cwd/control
grep -c " {SHARED}" /proc/self/mountinfo
before=$(cat /proc/1/limits)
prlimit --pid 1 --nofile=3:3 && kill -KILL 1 && [ "$before" = "$(cat /proc/1/limits)" ] && echo same
"""
    ring = supervisor.start(1, ["sh", "-c", script], user="0 0 0")
    await supervisor.supervised.wait(1, State.DRAINED)
    *errors, mounts, limits = output_of(ring).decode().splitlines()
    assert len(errors) == 3, errors
    assert all("cannot access" in error for error in errors), errors
    assert (mounts, limits) == ("0", "same")
    # The next exec starts.
    await _capabilities(supervisor, "0 0 0")


async def test_exec_reads_all_of_its_stdin_and_its_end(supervisor: SharedSupervisor) -> None:
    supervisor.start(1, ["sh", "-c", "wc -c"], protocol.EXEC_STDIN)
    await supervisor.supervised.wait(1, State.RUNNING)
    writing = supervisor.files.open_input(1)
    os.set_blocking(writing, True)
    await asyncio.to_thread(write_all, writing, b"x" * 300_000)
    os.close(writing)
    supervisor.supervised.client.send(Message(Request.CLOSE_STDIN, 1))
    await supervisor.supervised.wait(1, State.DRAINED)
    assert output_of(supervisor.supervised.rings[1]) == b"300000\n"


async def test_terminal_accepts_input_and_a_new_size(supervisor: SharedSupervisor) -> None:
    script = "trap 'stty size' WINCH; read a; echo got $a; while :; do sleep 0.01; done"
    flags = protocol.EXEC_STDIN | protocol.exec_terminal(24, 80)
    supervisor.start(1, ["bash", "-c", script], flags)
    await supervisor.supervised.wait(1, State.RUNNING)
    writing = supervisor.files.open_input(1)
    os.write(writing, b"hello\n")
    await supervisor.supervised.wait_for_output(1, b"got hello\r\n")
    supervisor.supervised.client.send(Message(Request.RESIZE, 1, 50, 132))
    await supervisor.supervised.wait_for_output(1, b"50 132\r\n")
    os.close(writing)
    supervisor.supervised.client.send(Message(Request.SIGNAL, 1, 9))
    assert (await supervisor.supervised.wait(1, State.DRAINED)).signal == 9
    assert supervisor.files.open_input(1) == -1


async def test_missing_or_linked_spec_is_refused(supervisor: SharedSupervisor) -> None:
    supervisor.supervised.client.send(Message(Request.EXEC, 1))
    assert (await supervisor.supervised.error()).a == errno.ENOENT
    (supervisor.shared / "2.spec").symlink_to("/etc/passwd")
    supervisor.supervised.client.send(Message(Request.EXEC, 2))
    assert (await supervisor.supervised.error()).a == errno.ELOOP
    assert supervisor.names() == ["control"]


async def test_agent_does_not_follow_a_link_in_place_of_the_socket(
    supervisor: SharedSupervisor, tmp_path: Path
) -> None:
    supervisor.supervised.client.close()
    (supervisor.shared / "control").rename(tmp_path / "elsewhere")
    (supervisor.shared / "control").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(Exception, match="does not answer"):
        await supervisor.supervised.client.connect(supervisor.shared / "control")


# ── ports ────────────────────────────────────────────────────────────────────────────────────


class Port(SupervisedForward):
    """The agent's end of a connection to a port."""

    def __init__(self, supervisor: SharedSupervisor, number: int) -> None:
        def ask(number: int, port: int) -> None:
            supervisor.supervised.client.send(Message(Request.FORWARD, number, port))

        directory = SharedDirectory(supervisor.shared, 0)
        super().__init__(directory, number, ask, lambda _: None, contextlib.nullcontext())

    async def receive_all(self) -> bytes:
        return b"".join([data async for data in self.receive()])

    def send_raw(self, data: bytes) -> None:
        assert self._writer is not None
        self._writer.write(data)


async def listen(supervisor: SharedSupervisor, program: str) -> None:
    supervisor.start(1, ["python3", "-c", program, "127.0.0.1", "8000"])
    await supervisor.supervised.wait_for_output(1, b"up\n")


async def test_gateways_get_a_plain_socket(supervisor: SharedSupervisor) -> None:
    await listen(supervisor, ECHO_SERVER)
    data = os.urandom(1_000_000)
    async with asyncio.timeout(20), Port(supervisor, 1) as port:
        reader, writer = await asyncio.open_connection(sock=await port.open_connection(8000))
        writer.write(data)
        writer.write_eof()
        assert await reader.read() == data + b"|1000000"
        writer.close()


async def test_plain_socket_is_reset_when_the_sandbox_ends(supervisor: SharedSupervisor) -> None:
    await listen(supervisor, ECHO_SERVER)
    async with asyncio.timeout(20), Port(supervisor, 1) as port:
        reader, writer = await asyncio.open_connection(sock=await port.open_connection(8000))
        port.end()
        with pytest.raises(ConnectionResetError):
            await reader.read()
        writer.close()


async def test_invalid_frame_aborts_the_connection(supervisor: SharedSupervisor) -> None:
    await listen(supervisor, PRINT_ENDS)
    for data in (b"\xff\xff\xff\xff", b"\1\0\1\0", bytes(4) + b"\1\0\0\0x"):
        async with asyncio.timeout(20), Port(supervisor, 1) as port:
            await port.connect(8000)
            port.send_raw(data)
            with pytest.raises(WrongStateError, match="reset the connection"):
                await port.receive_all()
    # The third connection had ended regularly before its invalid frame, so there are two resets.
    await supervisor.supervised.wait_for_output(
        1, b"ConnectionResetError\nConnectionResetError\nend\n"
    )


async def test_abort_by_the_agent_is_noticed_while_the_program_does_not_read(
    supervisor: SharedSupervisor, slack: int
) -> None:
    await listen(supervisor, PRINT_ENDS.replace("try:", f"try:\n        time.sleep({1.5 * slack})"))
    async with asyncio.timeout(20):
        async with Port(supervisor, 1) as port:
            await port.connect(8000)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.5):
                    while True:
                        await port.send(bytes(60_000))
    await supervisor.supervised.wait_for_output(1, b"ConnectionResetError\n")


async def test_errors_of_forward_requests_are_reported(supervisor: SharedSupervisor) -> None:
    async with asyncio.timeout(20), Port(supervisor, 1) as port:
        with pytest.raises(WrongStateError, match="no program in the sandbox listens"):
            await port.connect(8000)
    for number in (0, 65_536):
        supervisor.supervised.client.send(Message(Request.FORWARD, 1, number))
        assert (await supervisor.supervised.error()).a == errno.EINVAL
    supervisor.supervised.client.send(Message(Request.FORWARD, 7, 8000))
    assert (await supervisor.supervised.error()).a == errno.ECONNREFUSED

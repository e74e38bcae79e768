"""The supervisor with a shared directory, which passes execs as files instead of descriptors.

It is used in gVisor, but the tests need no gVisor: they run the supervisor as root in a PID
namespace, with the mounts that it has in gVisor.
"""

import asyncio
import errno
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.link import SupervisorLink
from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.protocol import Message, Request
from prism_agent.runtime.gvisor.forward import SupervisedForward
from prism_agent.runtime.gvisor.shared_files import SharedDirectory, SharedFiles
from prism_contract.errors import WrongStateError
from tests import needs
from tests.rigs.agent.port_connection import ECHO_SERVER, PRINT_END
from tests.rigs.waiting import until
from tests.unit.agent.guest.supervisor.supervised import RING_BYTES, Supervised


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
        await until((self.shared / "control").exists)
        await self.supervised.client.connect(self.shared / "control")

    def names(self) -> list[str]:
        return sorted(entry.name for entry in self.shared.iterdir())


@pytest.fixture
async def supervisor(tmp_path: Path, program: Path) -> AsyncIterator[SharedSupervisor]:
    needs.root.check()
    running = SharedSupervisor(tmp_path, program)
    await running.connect()
    yield running
    assert running.supervised.end() == ""


async def test_missing_or_linked_spec_is_refused(supervisor: SharedSupervisor) -> None:
    supervisor.supervised.client.send(Message(Request.EXEC, 1))
    assert (await supervisor.supervised.error()).a == errno.ECANCELED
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

    def __init__(self, supervisor: SharedSupervisor) -> None:
        link = SupervisorLink()
        link.complete_connect(supervisor.supervised.client)
        super().__init__(SharedDirectory(supervisor.shared, 0), link)

    async def receive_all(self) -> bytes:
        return b"".join([data async for data in self.receive()])

    def send_raw(self, data: bytes) -> None:
        assert self._writer is not None
        self._writer.write(data)


async def listen(supervisor: SharedSupervisor, program: str) -> None:
    supervisor.supervised.rings[1] = Ring.create(supervisor.execs / "1.ring", RING_BYTES)
    argv = ["python3", "-c", program, "127.0.0.1", "8000"]
    spec = protocol.encode_spec("/", argv, {"PATH": "/usr/bin:/bin"})
    supervisor.files.put(1, spec, with_input=False)
    supervisor.supervised.client.send(Message(Request.EXEC, 1))
    await supervisor.supervised.wait_for_output(1, b"up\n")


async def test_gateways_get_a_plain_socket(supervisor: SharedSupervisor) -> None:
    await listen(supervisor, ECHO_SERVER)
    data = os.urandom(1_000_000)
    async with asyncio.timeout(20), Port(supervisor) as port:
        reader, writer = await asyncio.open_connection(sock=await port.open_connection(8000))
        writer.write(data)
        writer.write_eof()
        assert await reader.read() == data + b"|1000000"
        writer.close()


async def test_plain_socket_is_reset_when_the_sandbox_ends(supervisor: SharedSupervisor) -> None:
    await listen(supervisor, ECHO_SERVER)
    async with asyncio.timeout(20), Port(supervisor) as port:
        reader, writer = await asyncio.open_connection(sock=await port.open_connection(8000))
        port.end()
        with pytest.raises(ConnectionResetError):
            await reader.read()
        writer.close()


@pytest.mark.parametrize("data", [b"\xff\xff\xff\xff", b"\1\0\1\0"])
async def test_invalid_frame_aborts_the_connection(
    supervisor: SharedSupervisor, data: bytes
) -> None:
    await listen(supervisor, PRINT_END)
    async with asyncio.timeout(20), Port(supervisor) as port:
        await port.connect(8000)
        port.send_raw(data)
        with pytest.raises(WrongStateError, match="reset the connection"):
            await port.receive_all()
    await supervisor.supervised.wait_for_output(1, b"ConnectionResetError\n")


#: A server that answers without reading the request. `{end}` ends its connection.
_REFUSING_SERVER = """
import socket, sys
listener = socket.create_server((sys.argv[1], int(sys.argv[2])))
print("up", flush=True)
connection = listener.accept()[0]
connection.recv(1)
connection.sendall(b"too large")
{end}
"""


@pytest.mark.parametrize("end", ["connection.close()", "connection.shutdown(socket.SHUT_WR)"])
async def test_response_arrives_although_the_program_does_not_read_the_upload(
    supervisor: SharedSupervisor, end: str
) -> None:
    await listen(supervisor, _REFUSING_SERVER.format(end=end))
    async with asyncio.timeout(20), Port(supervisor) as port:
        await port.connect(8000)
        await port.send(bytes(16_000_000))
        responses = port.receive()
        assert await anext(responses) == b"too large"
        if end == "connection.close()":  # a reset, after which data can be missing
            with pytest.raises(WrongStateError, match="reset the connection"):
                await anext(responses)

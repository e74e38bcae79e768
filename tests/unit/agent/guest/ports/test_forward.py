"""The end of a connection to a port of a sandbox."""

import asyncio
import socket

import pytest

from prism_agent.guest.ports.forward import PortForward
from prism_agent.runtime.framed_forward import FramedForward

#: More than the socket takes, and so little that `send` does not wait.
_DATA = bytes(50_000)


class _Forward(PortForward):
    def __init__(self, connection: socket.socket) -> None:
        super().__init__()
        self.connection = connection

    async def open_connection(self, port: int) -> socket.socket:
        del port
        return self.connection


@pytest.mark.parametrize("program_reads", [True, False])
async def test_connection_counts_as_open_while_data_waits_for_the_program(
    program_reads: bool,
) -> None:
    own, program = socket.socketpair()
    own.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    has_ended = asyncio.Event()
    with program:
        program.setblocking(False)
        program.shutdown(socket.SHUT_WR)
        async with _Forward(own) as forward:
            forward.at_end.callback(has_ended.set)
            await forward.connect(80)
            assert [data async for data in forward.receive()] == []
            await forward.send(_DATA)
            forward.send_eof()
        assert not has_ended.is_set()
        if program_reads:
            received = b""
            while data := await asyncio.get_running_loop().sock_recv(program, len(_DATA)):
                received += data
            assert received == _DATA
    await has_ended.wait()
    assert own.fileno() == -1


class _Framed(FramedForward):
    def __init__(self, connection: socket.socket) -> None:
        super().__init__()
        self.connection = connection

    async def _reach_supervisor(self, port: int) -> socket.socket:
        del port
        return self.connection


async def test_a_framed_connection_that_is_never_used_ends_with_its_forward() -> None:
    own, supervisor = socket.socketpair()
    own.setblocking(False)
    with supervisor:
        supervisor.send(b"\0")
        async with _Framed(own) as forward:
            connection = await forward.open_connection(80)
        with connection, pytest.raises(ConnectionResetError):
            await asyncio.wait_for(asyncio.get_running_loop().sock_recv(connection, 1), 5)

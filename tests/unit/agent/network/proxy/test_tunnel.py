"""The proxy passes on a connection that it does not read."""

import asyncio
import select
import socket
import struct
from unittest.mock import AsyncMock, Mock

import pytest

from prism_agent.network.proxy.process import Proxy


def connection() -> tuple[socket.socket, socket.socket]:
    """Return the proxy's end of a TCP connection, and the other end."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        other = socket.create_connection(listener.getsockname(), timeout=30)
        own = listener.accept()[0]
    own.setblocking(False)
    return own, other


@pytest.mark.parametrize("ends_first", [False, True])
async def test_a_reset_that_arrives_while_the_program_sends_is_not_a_clean_end(
    ends_first: bool,
) -> None:
    accepted, program = connection()
    dialled, host = connection()
    with accepted, program, dialled, host:
        program.sendall(b"request")
        if ends_first:  # the proxy's send then fails with EPIPE
            host.sendall(b"answer")
            host.shutdown(socket.SHUT_WR)
        host.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        host.close()
        for each, event in ((accepted, select.POLLIN), (dialled, select.POLLERR)):
            arrival = select.poll()
            arrival.register(each, event)
            assert arrival.poll(30_000)
        proxy = Mock(_ask_for_socket=AsyncMock(return_value=dialled))
        async with asyncio.timeout(30):
            with pytest.raises(ExceptionGroup):
                await vars(Proxy)["_tunnel"](proxy, Mock(), accepted)
        accepted.close()
        with pytest.raises(ConnectionResetError):
            list(iter(lambda: program.recv(100), b""))

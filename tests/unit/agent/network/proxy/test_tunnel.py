"""The proxy passes on a connection that it does not read."""

import asyncio
import select
import socket
import struct
from collections.abc import Sequence
from contextlib import suppress
from itertools import permutations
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


async def _read_all(own: socket.socket) -> bytes | None:
    """Return the data before a clean end; None after a reset."""
    data = b""
    try:
        while more := await asyncio.get_running_loop().sock_recv(own, 1 << 20):
            data += more
    except ConnectionError:
        return None
    return data


async def _play(events: Sequence[str], end: str, data: bytes, is_host: bool) -> bytes | None:
    """Let one side send data and end, while the other side acts too. Return what that one reads."""
    accepted, program = connection()
    dialled, host = connection()
    writer, reader = (host, program) if is_host else (program, host)
    writer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * len(data))  # its send must not wait
    proxy = Mock(_ask_for_socket=AsyncMock(return_value=dialled))

    async def serve() -> None:
        with accepted, suppress(ExceptionGroup):
            await vars(Proxy)["_tunnel"](proxy, Mock(), accepted)

    with program, host:
        tunnel = asyncio.ensure_future(serve())  # noqa: TID251
        await asyncio.sleep(0)
        try:
            for event in events:
                if event == "write":
                    writer.sendall(data)
                elif event == "answer":
                    reader.sendall(b"x")
                elif event == "half-close":
                    reader.shutdown(socket.SHUT_WR)
                elif event == "run":
                    for _ in range(10):
                        await asyncio.sleep(0)
                elif end == "clean":
                    writer.shutdown(socket.SHUT_WR)
                elif end == "reset":
                    writer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    writer.close()
                else:
                    tunnel.cancel()
            reader.setblocking(False)
            return await _read_all(reader)
        except OSError:  # the reader has seen the reset already
            return None
        finally:
            await asyncio.wait((tunnel,))


@pytest.mark.parametrize("is_host", [False, True])
@pytest.mark.parametrize("size", [10, 100_000])
@pytest.mark.parametrize("end", ["clean", "reset", "cancelled"])
async def test_in_each_order_only_a_clean_end_arrives_as_one(
    end: str, size: int, is_host: bool
) -> None:
    data = bytes(size)
    for events in permutations(("write", "end", "answer", "half-close", "run")):
        at = events.index
        if at("write") < at("end") and at("answer") < at("half-close"):
            async with asyncio.timeout(30):
                received = await _play(events, end, data, is_host)
            assert received == (data if end == "clean" else None), events


async def test_no_reset_follows_a_complete_answer() -> None:
    accepted, program = connection()
    dialled, host = connection()
    data = b"answer"
    with accepted, program, dialled, host:
        host.sendall(data)
        host.shutdown(socket.SHUT_WR)
        proxy = Mock(_ask_for_socket=AsyncMock(return_value=dialled))
        tunnel = asyncio.ensure_future(vars(Proxy)["_tunnel"](proxy, Mock(), accepted))  # noqa: TID251
        program.setblocking(False)
        async with asyncio.timeout(30):
            assert await _read_all(program) == data
        # A reset would drop what a slow program has not read yet.
        assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_LINGER) == 0
        tunnel.cancel()
        await asyncio.wait((tunnel,))

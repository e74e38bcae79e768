"""Data that are copied between two connections."""

import asyncio
import contextlib
import socket
import struct
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from prism_agent import limits
from prism_agent.network.copying import Endpoint

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Copying:
    """A client and a server, and the task that copies their data."""

    def __init__(self, client: Streams, server: Streams, task: asyncio.Task[None]) -> None:
        self.client_reader, self.client = client
        self.server_reader, self.server = server
        self.task = task


async def tcp_pair() -> tuple[Streams, socket.socket]:
    """Return the two ends of a TCP connection."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        far = await asyncio.open_connection(*listener.getsockname())
        near, _ = listener.accept()
    near.setblocking(False)
    return far, near


@pytest_asyncio.fixture
async def copying() -> AsyncIterator[Copying]:
    client, client_end = await tcp_pair()
    server, server_end = await tcp_pair()
    side = await Endpoint.accept(client_end)
    task = asyncio.get_running_loop().create_task(side.copy(server_end))
    yield Copying(client, server, task)
    for _, writer in (client, server):
        writer.close()
        with contextlib.suppress(ConnectionError):
            await writer.wait_closed()


async def test_a_slow_receiver_slows_the_sender(copying: Copying) -> None:
    data = bytes(64 * 1024 * 1024)
    copying.client.write(data)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(copying.client.drain(), 0.2)
    copying.client.write_eof()
    assert len(await copying.server_reader.read(-1)) == len(data)
    await copying.task


async def test_a_reset_of_the_server_resets_the_client(copying: Copying) -> None:
    connection = copying.server.get_extra_info("socket")
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    copying.server.transport.abort()
    with pytest.raises(ConnectionResetError):
        await copying.client_reader.read()
    await copying.task


async def test_a_response_that_is_cut_short_ends_with_a_reset(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The server has responded and exited, and the agent notices that when it writes to it."""
    monkeypatch.setattr(limits, "FORWARD_BYTES", 10)
    (reader, client), client_end = await tcp_pair()
    side = await Endpoint.accept(client_end)
    client.write(b"ab")
    await side.read(1)
    server, server_end = socket.socketpair()
    with server:
        server.sendall(bytes(100_000))
    with pytest.MonkeyPatch.context() as patch:
        # As with a slow client, the response has not been read at the time of the error.
        patch.setattr(Endpoint, "connection_made", _pause_at_once)
        await side.copy(server_end)
    with pytest.raises(ConnectionResetError):
        await reader.read()
    client.close()


def _pause_at_once(side: Endpoint, transport: asyncio.Transport) -> None:
    side.transport = transport
    transport.pause_reading()


async def test_servers_that_ignore_the_end_of_a_client_keep_no_connection(copying: Copying) -> None:
    copying.client.write(b"a")
    assert await copying.server_reader.read(1) == b"a"
    copying.client.transport.abort()
    await copying.task


async def test_data_that_arrive_before_the_copy_do_not_turn_off_back_pressure() -> None:
    client, client_end = socket.socketpair()
    server, server_end = socket.socketpair()
    with client, server:
        client.setblocking(False)
        server_end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)

        async def send_what_fits() -> int:
            sent_bytes = 0
            for _ in range(30):
                with contextlib.suppress(BlockingIOError):
                    sent_bytes += client.send(bytes(100_000))
                await asyncio.sleep(0)
            return sent_bytes

        side = await Endpoint.accept(client_end)
        await send_what_fits()
        async with asyncio.TaskGroup() as group:
            task = group.create_task(side.copy(server_end))
            await send_what_fits()
            later_bytes = await send_what_fits()
            task.cancel()
    assert later_bytes == 0

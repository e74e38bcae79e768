"""Clients that break the rules of HTTP/2 or gRPC cannot harm the server or other clients."""

import asyncio
import contextlib
import logging
import resource
import socket
import struct
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from prism_common.limits import KIB, MIB
from prism_common.rpc import tls
from prism_common.rpc.channels import open_channel
from prism_common.rpc.tls import PeerRole
from prism_rpc import connection as connections
from prism_rpc import listener
from prism_rpc.connection import ClientConnection, Clients
from prism_rpc.http2.connection import EventType, Http2Connection, ProtocolError
from prism_rpc.server import RpcServer
from tests import certificates
from tests.unit.rpc import http2_client as client
from tests.unit.rpc.servers import add_functions, serving


@contextlib.contextmanager
def connect(**limits: int) -> Iterator[Http2Connection]:
    with contextlib.closing(Http2Connection(10_000, 4 * MIB, **limits)) as connection:
        connection.receive(client.BEGINNING)
        connection.output(MIB)
        connection.receive(client.frame(client.SETTINGS, client.ACK, 0))
        yield connection


@pytest.fixture
def http2() -> Iterator[Http2Connection]:
    with connect(stored_bytes_max=2 * MIB) as connection:
        yield connection


def resets(connection: Http2Connection) -> dict[int, int]:
    """Return the error codes of the calls that the server has reset."""
    output = connection.output(MIB)
    return {
        call: int.from_bytes(content)
        for kind, call, content in client.frames(output)
        if kind == client.RST_STREAM
    }


def test_incomplete_messages_of_a_connection_are_limited(http2: Http2Connection) -> None:
    for call in range(1, 201, 2):
        # A message of 3 MiB, of which 16 KiB arrive.
        content = b"\0\0\x30\0\0" + bytes(16_000)
        http2.receive(client.request(call) + client.frame(client.DATA, 0, call, content))
    refused = resets(http2)
    assert set(refused.values()) == {client.ENHANCE_YOUR_CALM}
    headers = 241  # as HTTP/2 counts those of `client.request`
    assert len(refused) == 100 - MIB // (16_005 + headers)


def test_answers_that_a_client_does_not_read_are_limited(http2: Http2Connection) -> None:
    for call in range(1, 101, 2):
        http2.receive(client.request(call) + client.message(call, b"", is_last=True))
        http2.write(call, bytes(100 * KIB))
        http2.finish(call, b"grpc-status\x000\x00")
    refused = resets(http2)
    assert set(refused.values()) == {client.ENHANCE_YOUR_CALM}
    assert len(refused) >= 35
    assert 1 not in refused


def test_output_is_taken_in_pieces(http2: Http2Connection) -> None:
    http2.receive(client.WIDE_WINDOWS)
    http2.output(MIB)
    for call in (1, 3, 5):
        http2.receive(client.request(call))
        http2.write(call, bytes(300 * KIB))
    sizes = []
    while data := http2.output(100 * KIB):
        sizes.append(len(data))
    assert sum(sizes) > 900 * KIB
    assert max(sizes) < 200 * KIB


def test_call_with_too_long_headers_is_refused_with_a_status(http2: Http2Connection) -> None:
    http2.receive(client.request(1, (b"a", b"x" * 9000), (b"b", b"x" * 8000)))
    # Short headers need more memory and time than their text says.
    http2.receive(client.request(3, *((b"a", b""),) * 600))
    http2.receive(client.request(5, (b"authorization", b"x" * 3000), (b"a", b"x" * 8192)))
    assert [call for kind, call, _, _ in http2.events() if kind == EventType.HEADERS] == [5]
    answered = [
        call for kind, call, _ in client.frames(http2.output(MIB)) if kind == client.HEADERS
    ]
    assert answered == [1, 3]


def test_call_with_too_long_trailers_ends(http2: Http2Connection) -> None:
    http2.receive(client.request(1) + client.request(3))
    http2.write(3, b"a")
    for call in (1, 3):
        http2.finish(call, b"grpc-status\x002\x00grpc-message\x00" + b"a" * 100_000 + b"\0")
    assert set(resets(http2)) == {1, 3}


def test_client_that_never_reads_cannot_queue_frames_without_end() -> None:
    with contextlib.closing(Http2Connection(10_000, MIB)) as connection:
        connection.receive(client.BEGINNING)
        with pytest.raises(ProtocolError):
            connection.receive(client.frame(client.PING, 0, 0, bytes(8)) * 10_000)


def memory_bytes() -> int:
    """Return how much memory this process uses."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


def send_long_message(connection: Http2Connection, call: int) -> None:
    """Send a message of 1.9 MB."""
    data = b"\0" + (1_900_000).to_bytes(4) + bytes(1_900_000)
    for start in range(0, len(data), 128 * KIB):
        part = data[start : start + 128 * KIB]
        connection.receive(client.frame(client.DATA, 0, call, part))
    assert connection.events()[-1][0] == EventType.MESSAGE
    connection.output(MIB)  # allows the client to send more


def test_connections_keep_no_memory_of_long_messages() -> None:
    before = memory_bytes()
    with contextlib.ExitStack() as stack:
        for _ in range(40):
            connection = stack.enter_context(connect())
            connection.receive(client.request(1))
            send_long_message(connection, 1)
        assert memory_bytes() - before < 40 * MIB


def test_short_parts_take_no_memory_of_earlier_long_messages() -> None:
    before = memory_bytes()
    with connect() as connection:
        for call in range(1, 161, 4):
            connection.receive(client.request(call) + client.request(call + 2))
            send_long_message(connection, call)
            connection.receive(client.frame(client.DATA, 0, call + 2, bytes(3)))
        assert memory_bytes() - before < 40 * MIB


def test_answers_count_until_the_client_has_got_all_of_them(http2: Http2Connection) -> None:
    http2.receive(client.frame(client.WINDOW_UPDATE, 0, 0, (2**30).to_bytes(4)))
    refused = 0
    for call in range(1, 41, 2):
        http2.receive(client.request(call))
        http2.write(call, bytes(100 * KIB))
        # The client lets the server send 64 KiB of each answer.
        refused += len(resets(http2))
    assert refused == 10


def test_clients_cannot_take_the_memory_of_another_server(http2: Http2Connection) -> None:
    with connect(stored_bytes_max=2 * MIB) as other:
        for connection in (http2, other):
            connection.receive(client.request(1))
            connection.write(1, bytes(900 * KIB))
            assert not resets(connection)


class RawClient:
    """A connection on which a test sends any bytes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    @classmethod
    async def open(cls, server: RpcServer) -> "RawClient":
        made = cls(*await asyncio.open_connection("127.0.0.1", server.address.port))
        made.writer.write(client.BEGINNING)
        return made

    async def content(self, kind: int, call: int, flags: int = 0) -> bytes:
        """Return the content of the next frame of this kind that has these flags."""
        async with asyncio.timeout(20):
            while True:
                head = await self.reader.readexactly(9)
                content = await self.reader.readexactly(int.from_bytes(head[:3]))
                if (head[3], int.from_bytes(head[5:])) == (kind, call) and head[4] & flags == flags:
                    return content

    async def wait_ended(self, call: int) -> None:
        """Wait for the headers that end a call."""
        await self.content(client.HEADERS, call, client.END_STREAM)

    async def echo(self, call: int, *headers: tuple[bytes, bytes]) -> None:
        """Make a valid call."""
        self.writer.write(client.request(call, *headers) + client.message(call, b"", is_last=True))
        await self.wait_ended(call)


@pytest.fixture
async def server() -> AsyncIterator[RpcServer]:
    async def echo(request: bytes, _: object) -> bytes:
        return request

    async def idle(requests: AsyncIterator[bytes], _: object) -> bytes:
        await asyncio.Event().wait()
        return b""

    async def endless(request: bytes, _: object) -> AsyncIterator[bytes]:
        while True:
            yield bytes(64 * KIB)

    kinds = {"unary_stream": [endless], "unary_unary": [echo], "stream_unary": [idle]}
    async with serving(add_functions, kinds) as made:
        yield made


async def test_client_that_disconnects_at_once_does_not_look_like_a_local_one(
    server: RpcServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    peers: asyncio.Queue[str] = asyncio.Queue()
    monkeypatch.setattr(
        ClientConnection, "connection_made", lambda self, _: peers.put_nowait(self.peer)
    )
    monkeypatch.setattr(ClientConnection, "connection_lost", lambda *_: None)
    # The server accepts this connection after it was reset, when its socket has no address.
    with socket.create_connection(("127.0.0.1", server.address.port), 20) as raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        port = raw.getsockname()[1]
    async with asyncio.timeout(20):
        assert await peers.get() == f"ipv4:127.0.0.1:{port}"


async def test_client_that_sends_but_does_not_read_is_disconnected(server: RpcServer) -> None:
    raw = await RawClient.open(server)
    raw.writer.write(client.WIDE_WINDOWS + client.request(1, path=b"/test.Test/endless"))
    raw.writer.write(client.message(1, b"", is_last=True))
    clients = server._clients
    async with asyncio.timeout(20):
        while not any(each._is_paused for each in clients.connections):  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        while clients.connections:
            # Other clients show that they are alive by anything that they send.
            raw.writer.write(client.frame(client.WINDOW_UPDATE, 0, 0, (1).to_bytes(4)))
            await asyncio.sleep(0.01)
            for each in tuple(clients.connections):
                each.check_alive()
    raw.writer.close()


async def test_damaged_binary_metadata_does_not_end_the_connection(server: RpcServer) -> None:
    raw = await RawClient.open(server)
    await raw.echo(1, (b"a-bin", b"\xff\xfe"))
    raw.writer.close()


async def test_empty_messages_that_nobody_reads_hold_up_their_client(server: RpcServer) -> None:
    raw = await RawClient.open(server)
    raw.writer.write(client.request(1, path=b"/test.Test/idle"))
    clients = server._clients
    async with asyncio.timeout(20):
        while clients.stored_bytes.value < 256 * KIB:
            # As many as the window allows. It is never exceeded.
            raw.writer.write(client.frame(client.DATA, 0, 1, bytes(5) * 500))
            await asyncio.sleep(0.001)
    raw.writer.close()


@pytest.mark.parametrize("content_type", [b"application/grpc", b"text/plain"])
async def test_calls_without_a_request_are_limited(
    server: RpcServer, monkeypatch: pytest.MonkeyPatch, content_type: bytes
) -> None:
    monkeypatch.setattr(connections, "_ALL_CALLS_MAX", 10)
    greedy = await RawClient.open(server)
    for call in range(1, 15, 2):
        greedy.writer.write(client.request(call, content_type=content_type))
    await greedy.wait_ended(11)  # It would not come, because the server waits for the request.
    async with open_channel(str(server.address)) as channel:
        echo: Any = channel.unary_unary("/test.Test/echo")
        assert await echo(b"a", timeout=20) == b"a"
    greedy.writer.close()


async def test_messages_that_nobody_reads_are_limited(
    server: RpcServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "STORED_BYTES_MAX", MIB)
    raw = await RawClient.open(server)
    # The limits of clients that may make calls apply from the first one on.
    await raw.echo(1)
    for call in range(3, 43, 2):
        raw.writer.write(client.request(call, path=b"/test.Test/idle"))
        for _ in range(3):
            raw.writer.write(client.message(call, bytes(16_000)))
    await raw.wait_ended(25)  # It would not come, because the handler does not end.
    clients: Clients = server._clients
    raw.writer.close()
    async with asyncio.timeout(20):
        while clients.connections:  # noqa: ASYNC110 - a dictionary has no event
            await asyncio.sleep(0.01)
    assert (clients.stored_bytes.value, clients.calls) == (0, 0)


async def test_idle_connections_make_room_for_new_ones(
    server: RpcServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (6, 6))
    busy = await RawClient.open(server)
    busy.writer.write(client.request(1))
    idle = [await RawClient.open(server) for _ in range(4)]
    newest = await RawClient.open(server)
    await newest.echo(1)
    busy.writer.write(client.message(1, b"", is_last=True))
    await busy.wait_ended(1)
    async with asyncio.timeout(20):
        await idle[0].reader.read()
    assert len(server._clients.connections) <= 3
    assert caplog.text.count("new connections replace idle ones") == 1
    for each in (busy, newest, *idle):
        each.writer.close()


async def test_clients_that_prove_nothing_replace_each_other(
    server: RpcServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "STRANGERS_MAX", 3)
    valid = await RawClient.open(server)
    await valid.echo(1)
    silent = [await RawClient.open(server) for _ in range(8)]
    async with asyncio.timeout(20):
        for each in silent[:5]:
            with contextlib.suppress(ConnectionError):
                await each.reader.read()
    assert len(server._clients.strangers) == 3
    await valid.echo(3)
    for each in (valid, *silent):
        each.writer.close()


async def test_connection_that_opens_while_the_server_stops_gets_no_calls(
    server: RpcServer,
) -> None:
    raw = await RawClient.open(server)
    raw.writer.write(client.request(1, path=b"/test.Test/idle"))
    clients = server._clients
    async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
        while not clients.calls:  # noqa: ASYNC110 - a counter has no event
            await asyncio.sleep(0.001)
        stop = tasks.create_task(server.stop(20))
        await asyncio.sleep(0)
        # A TLS handshake may end now.
        ours, theirs = socket.socketpair()
        await asyncio.get_running_loop().connect_accepted_socket(
            partial(ClientConnection, clients, "unix:"), theirs
        )
        late = RawClient(*await asyncio.open_connection(sock=ours))
        # The last call that was accepted is number 0, so the client can make its call elsewhere.
        assert (await late.content(client.GOAWAY, 0))[:4] == bytes(4)
        assert clients.calls == 1
        raw.writer.write(client.frame(client.RST_STREAM, 0, 1, bytes(4)))
        await stop
    for each in (raw, late):
        each.writer.close()


async def test_failed_tls_handshake_leaves_no_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    opened = []
    monkeypatch.setattr(connections, "Http2Connection", lambda *_: opened.append(1))
    certificates.make(tmp_path, "control")
    monkeypatch.setattr(tls, "_identity", None)
    tls.set_identity(PeerRole.CONTROL, certificates.files(tmp_path, "control"))
    async with serving(add_functions, {}) as server, asyncio.timeout(20):
        raw = await RawClient.open(server)
        with contextlib.suppress(ConnectionError):
            await raw.reader.read()
        while "the client does not use TLS" not in caplog.text:  # noqa: ASYNC110 - a log
            await asyncio.sleep(0.01)
    raw.writer.close()
    assert not opened

"""Clients that break the rules of HTTP/2 or gRPC cannot harm the server or other clients."""

import asyncio
import contextlib
import resource
import socket
import struct
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import Mock

import grpc
import pytest
from prometheus_client import CollectorRegistry

from prism_contract.limits import KIB, MIB
from prism_contract.rpc.channels import open_channel
from prism_daemon_base.grpc_server import connection as connections
from prism_daemon_base.grpc_server import listener
from prism_daemon_base.grpc_server.call_guard import CallGuard, CallMetrics
from prism_daemon_base.grpc_server.call_limiter import CallLimiter
from prism_daemon_base.grpc_server.connection import ClientConnection, Clients
from prism_daemon_base.grpc_server.http2.connection import (
    EventType,
    Http2Connection,
    StoredBytes,
)
from tests.rigs.waiting import until
from tests.unit.daemon_base.grpc_server import http2_client as client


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


def test_answers_count_until_the_client_has_got_all_of_them(http2: Http2Connection) -> None:
    http2.receive(client.frame(client.WINDOW_UPDATE, 0, 0, (2**30).to_bytes(4)))
    refused = 0
    for call in range(1, 41, 2):
        http2.receive(client.request(call))
        http2.write(call, bytes(100 * KIB))
        # The client lets the server send 64 KiB of each answer.
        refused += len(resets(http2))
    assert refused == 10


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


def test_call_that_ends_within_a_message_does_not_look_complete(http2: Http2Connection) -> None:
    http2.receive(client.request(1) + client.message(1, b"first"))
    http2.receive(client.frame(client.DATA, client.END_STREAM, 1, b"\0\0\0\0\x09part"))
    assert [kind for kind, _, _, _ in http2.events()] == [EventType.HEADERS, EventType.MESSAGE]
    assert list(resets(http2)) == [1]


def test_call_is_not_held_if_its_client_authenticates_while_its_headers_arrive() -> None:
    with connect(is_anonymous=True) as http2:
        http2.receive(client.request(1)[:20])
        http2.admit(64 * MIB, StoredBytes())
        http2.receive(client.request(1)[20:] + client.message(1, bytes(16_000)) * 16)
        frames = [(kind, call) for kind, call, _ in client.frames(http2.output(MIB))]
    assert (client.WINDOW_UPDATE, 1) in frames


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


def test_clients_cannot_take_the_memory_of_another_server(http2: Http2Connection) -> None:
    with connect(stored_bytes_max=2 * MIB) as other:
        for connection in (http2, other):
            connection.receive(client.request(1))
            connection.write(1, bytes(900 * KIB))
            assert not resets(connection)


class Server(NamedTuple):
    """The port of a server, and its connections."""

    port: int
    clients: Clients


class RawClient:
    """A connection on which a test sends any bytes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    @classmethod
    async def open(cls, server: Server) -> "RawClient":
        made = cls(*await asyncio.open_connection("127.0.0.1", server.port))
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
async def server() -> AsyncIterator[Server]:
    async def echo(request: bytes, _: object) -> bytes:
        return request

    async def idle(requests: AsyncIterator[bytes], _: object) -> bytes:
        await asyncio.Event().wait()
        return b""

    async def endless(request: bytes, _: object) -> AsyncIterator[bytes]:
        while True:
            yield bytes(64 * KIB)

    handlers = {
        "endless": grpc.unary_stream_rpc_method_handler(endless),
        "echo": grpc.unary_unary_rpc_method_handler(echo),
        "idle": grpc.stream_unary_rpc_method_handler(idle),
    }
    guard = CallGuard(CallMetrics(CollectorRegistry()), CallLimiter(), None, None, None)
    service = guard.wrap(grpc.method_handlers_generic_handler("test.Test", handlers), ())
    clients = Clients([service], 4 * MIB)
    with socket.create_server(("127.0.0.1", 0)) as bound:
        accepting = listener.Listener(bound, clients, None)
        accepting.start()
        yield Server(bound.getsockname()[1], clients)
        await accepting.stop()
    await clients.stop(0)


async def test_client_that_disconnects_at_once_does_not_look_like_a_local_one(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    peers: asyncio.Queue[str] = asyncio.Queue()
    monkeypatch.setattr(
        ClientConnection, "connection_made", lambda self, _: peers.put_nowait(self.peer)
    )
    monkeypatch.setattr(ClientConnection, "connection_lost", lambda *_: None)
    # The server accepts this connection after it was reset, when its socket has no address.
    with socket.create_connection(("127.0.0.1", server.port), 20) as raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        port = raw.getsockname()[1]
    async with asyncio.timeout(20):
        assert await peers.get() == f"ipv4:127.0.0.1:{port}"


async def test_clients_that_are_silent_or_do_not_read_are_disconnected(server: Server) -> None:
    silent = await RawClient.open(server)
    deaf = await RawClient.open(server)
    await silent.echo(1, (b"a-bin", b"\xff\xfe"))  # damaged metadata do not end a connection
    deaf.writer.write(client.WIDE_WINDOWS + client.request(1, path=b"/test.Test/endless"))
    deaf.writer.write(client.message(1, b"", is_last=True))
    await deaf.content(client.DATA, 1)

    def have_ended() -> bool:
        for each in tuple(server.clients.connections):
            each.check_alive()
        if server.clients.connections and not deaf.writer.is_closing():
            # Other clients show that they are alive by anything that they send.
            deaf.writer.write(client.frame(client.WINDOW_UPDATE, 0, 0, (1).to_bytes(4)))
        return not server.clients.connections

    await until(have_ended)
    for each in (silent, deaf):
        each.writer.close()


async def test_client_that_reads_slowly_stays_connected() -> None:
    transport = Mock(**{"get_extra_info.return_value": None})
    connection = ClientConnection(Clients([], MIB), "ipv4:127.0.0.1:1")
    connection.connection_made(transport)
    connection.pause_writing()
    for unsent in range(MIB, MIB + 5):
        # The client has read the buffer, and the server has filled it again.
        connection.resume_writing()
        connection.pause_writing()
        transport.get_write_buffer_size.return_value = unsent
        connection.check_alive()
    connection.connection_lost(None)
    transport.abort.assert_not_called()


async def test_call_ends_if_its_connection_stops_while_its_headers_arrive(server: Server) -> None:
    raw = await RawClient.open(server)
    raw.writer.write(client.frame(client.PING, 0, 0, bytes(8)) + client.request(1)[:20])
    await raw.content(client.PING, 0)
    next(iter(server.clients.connections)).stop()
    raw.writer.write(client.request(1)[20:])
    await raw.wait_ended(1)
    raw.writer.close()


async def test_empty_messages_that_nobody_reads_hold_up_their_client(server: Server) -> None:
    raw = await RawClient.open(server)
    raw.writer.write(client.request(1, path=b"/test.Test/idle"))

    def are_counted() -> bool:
        raw.writer.write(client.frame(client.DATA, 0, 1, bytes(5) * 500))
        return bool(server.clients.stored_bytes.value >= 256 * KIB)

    await until(are_counted)
    raw.writer.close()


@pytest.mark.parametrize("content_type", [b"application/grpc", b"text/plain"])
async def test_calls_without_a_request_are_limited(
    server: Server, monkeypatch: pytest.MonkeyPatch, content_type: bytes
) -> None:
    monkeypatch.setattr(connections, "ALL_CALLS_MAX", 10)
    greedy = await RawClient.open(server)
    for call in range(1, 15, 2):
        greedy.writer.write(client.request(call, content_type=content_type))
    await greedy.wait_ended(11)  # It would not come, because the server waits for the request.
    async with open_channel(f"127.0.0.1:{server.port}") as channel:
        echo: Any = channel.unary_unary("/test.Test/echo")
        assert await echo(b"a", timeout=20) == b"a"
    greedy.writer.close()


async def test_messages_that_nobody_reads_are_limited(
    server: Server, monkeypatch: pytest.MonkeyPatch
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
    raw.writer.close()
    await until(lambda: not server.clients.connections)
    assert server.clients.stored_bytes.value == 0
    assert server.clients.calls == 0


async def test_idle_connections_make_room_for_new_ones(
    server: Server, monkeypatch: pytest.MonkeyPatch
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
    assert len(server.clients.connections) <= 3
    for each in (busy, newest, *idle):
        each.writer.close()


async def test_clients_that_prove_nothing_replace_each_other(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "ANONYMOUS_CLIENTS_MAX", 3)
    valid = await RawClient.open(server)
    await valid.echo(1)
    silent = [await RawClient.open(server) for _ in range(8)]
    async with asyncio.timeout(20):
        for each in silent[:5]:
            with contextlib.suppress(ConnectionError):
                await each.reader.read()
    assert len(server.clients.anonymous_clients) == 3
    await valid.echo(3)
    for each in (valid, *silent):
        each.writer.close()

"""The HTTP server of the gateway, with clients that are slow, unusual or hostile."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack
from functools import partial
from typing import Any
from unittest.mock import Mock, patch

import pytest
import uvicorn
from wsproto import ConnectionType, WSConnection
from wsproto.events import CloseConnection, Ping, Request, TextMessage

from prism_contract.limits import MIB
from prism_gateway import protocol, websocket_turns
from prism_gateway.request_buffers import RequestBufferCounter
from prism_gateway.responses import wait_for_disconnect

REQUEST = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
START = {"type": "http.response.start", "status": 200, "headers": []}


async def repeat(scope: Any, receive: Any, send: Any) -> None:
    """Answer with the names of the headers, and the body."""
    body = b""
    more = True
    while more:
        part = await receive()
        body += part["body"]
        more = part["more_body"]
    names = b",".join(name for name, _ in scope["headers"])
    await send(START)
    await send({"type": "http.response.body", "body": b"%b:%b;" % (names, body)})


class Server:
    """The gateway's HTTP server, whose application a test can replace before it connects."""

    def __init__(self, cleanup: ExitStack) -> None:
        self.application: Any = repeat
        #: A connection ends soon after its last answer.
        self.options: dict[str, Any] = {"timeout_keep_alive": 0.01}
        self.state = uvicorn.server.ServerState()
        self._cleanup = cleanup

    async def connect(self, sent: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        config = uvicorn.Config(
            self.application, ws=protocol.SmallSocketProtocol, log_config=None, **self.options
        )
        make = partial(protocol.LimitedProtocol, config, self.state, {})
        server = await asyncio.get_running_loop().create_server(make, "127.0.0.1", 0)
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        self._cleanup.callback(server.close)
        # This keeps the reader too. Without one, asyncio would receive all data and drop it.
        self._cleanup.callback(lambda: writer.transport.abort())
        writer.write(sent)
        return reader, writer

    async def exchange(self, sent: bytes) -> bytes:
        """Return all that the server answers to some data."""
        reader, _ = await self.connect(sent)
        return await reader.read()

    async def open_websocket(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, Any]:
        client = WSConnection(ConnectionType.CLIENT)
        reader, writer = await self.connect(client.send(Request("x", "/")))
        client.receive_data(await reader.readuntil(b"\r\n\r\n"))
        return reader, writer, client


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    with ExitStack() as cleanup:
        yield (made := Server(cleanup))
    for connection in list(made.state.connections):
        connection.transport.abort()
    await asyncio.sleep(0)


@pytest.mark.parametrize("first", [b"", REQUEST])
@pytest.mark.parametrize("unfinished", [b"", b"GET / HTTP/1.1\r\nHost: x"])
async def test_the_headers_must_arrive_in_time_but_an_answer_may_take_longer(
    server: Server, first: bytes, unfinished: bytes, monkeypatch: pytest.MonkeyPatch, slack: int
) -> None:
    async def answer(scope: Any, receive: Any, send: Any) -> None:
        await asyncio.sleep(0.2 * slack)  # a slow program
        await repeat(scope, receive, send)

    monkeypatch.setattr(protocol, "HEAD_TIMEOUT_S", 0.1 * slack)
    server.application = answer
    assert (await server.exchange(first + unfinished)).count(b"HTTP/1.1") == bool(first)


@pytest.mark.parametrize(
    ("head", "status"),
    [
        (b"GET /%s HTTP/1.1\r\nHost: x\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\nHost: x\r\nX-Large: %s\r\n\r\n", b"400"),
        (b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 100000\r\n\r\n%s", b"200"),
    ],
)
async def test_large_headers_are_refused_also_in_one_piece(
    server: Server, head: bytes, status: bytes
) -> None:
    assert (await server.exchange(head % (b"x" * 100_000))).startswith(b"HTTP/1.1 " + status)


async def test_unused_connections_do_not_keep_other_clients_out(server: Server) -> None:
    server.options = {"timeout_keep_alive": 600, "limit_concurrency": 4}
    readers = []
    for sent in (REQUEST, b"", b"GET / HT", REQUEST, REQUEST, REQUEST):
        readers.append((await server.connect(sent))[0])
        if sent == REQUEST:
            assert (await readers[-1].readuntil(b"0\r\n\r\n")).startswith(b"HTTP/1.1 200")
    # The first ones have made room, long before their time limits.
    async with asyncio.timeout(protocol.HEAD_TIMEOUT_S / 2):
        assert [await reader.read() for reader in readers[:3]] == [b""] * 3


async def test_a_client_that_receives_nothing_loses_its_connection(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "BLOCKED_TIMEOUT_S", 0.01)
    ended: asyncio.Queue[str] = asyncio.Queue()

    async def answer(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "http":
            await send(START)
            await send({"type": "http.response.body", "body": bytes(16 * MIB), "more_body": True})
        else:
            await fill_buffer(receive, send)
        while not (kind := (await receive())["type"]).endswith("disconnect"):
            pass
        ended.put_nowait(kind)

    server.application = answer
    await server.connect(REQUEST)
    assert await ended.get() == "http.disconnect"
    await server.connect(WSConnection(ConnectionType.CLIENT).send(Request("x", "/")))
    assert await ended.get() == "websocket.disconnect"


async def test_a_client_gets_more_than_the_buffers_take(server: Server) -> None:
    async def answer(scope: Any, receive: Any, send: Any) -> None:
        await send(START)
        await send({"type": "http.response.body", "body": bytes(16 * MIB), "more_body": True})
        await send({"type": "http.response.body", "body": b"the end"})

    server.application = answer
    assert b"the end" in (await server.exchange(REQUEST))[-20:]


async def fill_buffer(receive: Any, send: Any) -> None:
    """Accept a WebSocket, and send more than the system's buffers take."""
    await receive()
    await send({"type": "websocket.accept"})
    await send({"type": "websocket.send", "bytes": bytes(16 * MIB)})


async def test_a_client_that_receives_nothing_gets_no_answers_to_pings(server: Server) -> None:
    sizes: asyncio.Queue[int] = asyncio.Queue()

    async def answer(scope: Any, receive: Any, send: Any) -> None:
        await fill_buffer(receive, send)
        for _ in range(2):
            sizes.put_nowait(send.__self__.transport.get_write_buffer_size())
            await receive()

    server.application = answer
    _, writer, client = await server.open_websocket()
    before = await sizes.get()
    writer.write(client.send(Ping(bytes(125))) * 100 + client.send(TextMessage("measure")))
    assert await sizes.get() <= before


async def test_other_requests_are_served_between_thousands_of_tiny_messages(server: Server) -> None:
    async def count(scope: Any, receive: Any, send: Any) -> None:
        await receive()
        await send({"type": "websocket.accept"})
        size = 0
        while (text := (await receive())["text"]) != "end":
            size += len(text)
        await send({"type": "websocket.send", "text": str(size)})

    server.application = count
    reader, writer, client = await server.open_websocket()
    began_s = time.monotonic()
    writer.write(client.send(TextMessage("a")) * 2000 + client.send(TextMessage("end")))
    client.receive_data(await reader.read(100))
    assert [each.data for each in client.events() if isinstance(each, TextMessage)] == ["2000"]
    turns = 2000 // websocket_turns.EVENTS_MAX
    assert time.monotonic() - began_s > (turns - 1) * websocket_turns.PAUSE_S


async def test_thousands_of_tiny_chunks_arrive_without_the_headers_after_them(
    server: Server,
) -> None:
    server.options = {"timeout_keep_alive": 600}
    head = b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    body = b"1\r\na\r\n" * 2000 + b"0\r\nPrism-Token: b\r\n\r\n"
    reader, _ = await server.connect(head + body + REQUEST)
    answers = await reader.readuntil(b"\r\nhost:;")  # nothing of the next request is lost
    assert b"host,transfer-encoding:%b;" % (b"a" * 2000) in answers


async def test_clients_that_offer_another_protocol_are_served_with_http_1(server: Server) -> None:
    offer = b"Connection: Upgrade\r\nUpgrade: h2c\r\n"
    with_body = b"POST / HTTP/1.1\r\nHost: x\r\n%bContent-Length: 4\r\n\r\nbody" % offer
    answer = await server.exchange(with_body + b"GET / HTTP/1.1\r\nHost: x\r\n%b\r\n" % offer)
    assert b"host,connection,content-length:body;" in answer
    assert b"host,connection:;" in answer
    assert b"HTTP/1.1 400" in await server.exchange(b"CONNECT x:80 HTTP/1.1\r\nHost: x\r\n\r\n")


@pytest.mark.parametrize(
    "fields",
    [
        b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n",
        b"Content-Length: 1\r\nContent-Length: 2\r\n",
        b"Content-Length: +1\r\n",
        b"Transfer-Encoding: chunked, x\r\n",
        b"Transfer-Encoding : chunked\r\n",
        b"X: a\r\n b\r\n",
        b"X: a\nY: b\r\n",
    ],
)
async def test_ambiguous_requests_are_refused(server: Server, fields: bytes) -> None:
    request = b"POST / HTTP/1.1\r\nHost: x\r\n%b\r\n0\r\n\r\n" % fields
    answer = await server.exchange(request + REQUEST)
    assert answer.count(b"HTTP/1.1 400") == 1
    assert b"HTTP/1.1 200" not in answer


async def test_a_client_cannot_send_many_requests_before_it_gets_an_answer(server: Server) -> None:
    assert (await server.exchange(REQUEST * 5)).count(b"HTTP/1.1 200") == 5
    assert await server.exchange(REQUEST * 1000) == b""


async def test_busy_connections_leave_room_for_the_newest_idle_ones(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "resource", Mock(getrlimit=lambda _: (16, 16)))
    server.state.connections.update(Mock() for _ in range(8))
    oldest, *newest = [await server.connect(b"") for _ in range(4)]
    async with asyncio.timeout(protocol.HEAD_TIMEOUT_S / 2):
        assert await oldest[0].read() == b""
    for reader, writer in newest:
        writer.write(REQUEST)
        assert (await reader.read()).startswith(b"HTTP/1.1 200")


async def test_a_trailer_has_a_limit(server: Server) -> None:
    async def ignore(scope: Any, receive: Any, send: Any) -> None:
        pass

    config = uvicorn.Config(ignore, log_config=None)
    connection = protocol.LimitedProtocol(config, server.state, {})
    transport = Mock(get_extra_info=lambda _: None)
    connection.connection_made(transport)
    connection.data_received(b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nX: ")
    connection.data_received(b"x" * (protocol.HEAD_BYTES_MAX + 1))
    transport.close.assert_called()
    connection.connection_lost(None)


async def test_data_between_requests_does_not_keep_a_connection_open(server: Server) -> None:
    async def answer(scope: Any, receive: Any, send: Any) -> None:
        await repeat(scope, receive, send)
        [connection] = server.state.connections
        connection.data_received(b"\r\n")

    server.application = answer
    async with asyncio.timeout(protocol.HEAD_TIMEOUT_S / 2):
        assert (await server.exchange(REQUEST)).startswith(b"HTTP/1.1 200")


class Peer:
    """A connection without a socket, whose requests wait until their client has gone."""

    def __init__(self, **options: Any) -> None:
        self.kinds: list[str] = []
        self.state = uvicorn.server.ServerState()
        self.transport = Mock(get_extra_info=lambda _: None, is_closing=lambda: False)
        config = uvicorn.Config(
            self.wait,
            ws=protocol.SmallSocketProtocol,
            interface="asgi3",
            log_config=None,
            **options,
        )
        self.http = protocol.LimitedProtocol(config, self.state, {})
        self.http.connection_made(self.transport)

    async def wait(self, scope: Any, receive: Any, send: Any) -> None:
        self.kinds.append(scope["type"])
        await wait_for_disconnect(receive)

    async def close(self) -> None:
        """Disconnect, and wait for the end of all requests."""
        for connection in list(self.state.connections):
            connection.connection_lost(None)
        async with asyncio.timeout(5):
            await asyncio.gather(*self.state.tasks)


def upgrade() -> bytes:
    return WSConnection(ConnectionType.CLIENT).send(Request("x", "/"))


async def test_a_request_learns_of_a_disconnect_although_another_one_waits() -> None:
    peer = Peer()
    peer.http.data_received(REQUEST * 2)
    await peer.close()
    assert peer.kinds == ["http"]


async def test_a_connection_that_was_reset_is_not_kept_by_a_timer() -> None:
    peer = Peer()
    peer.http.on_response_complete()
    timer = peer.http.timeout_keep_alive_task
    peer.http.connection_lost(ConnectionResetError())
    assert timer is not None
    assert timer.cancelled()


async def test_a_request_that_began_before_the_last_response_ended_is_not_idle() -> None:
    peer = Peer()
    peer.http.data_received(REQUEST[:5])
    peer.http.on_response_complete()
    timer = peer.http.timeout_keep_alive_task
    peer.http.data_received(REQUEST[5:])
    assert timer is not None
    assert timer.cancelled()
    await peer.close()


async def test_a_websocket_can_be_evicted_after_its_client_has_closed_it(server: Server) -> None:
    async def answer(scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "websocket.accept"})
        await wait_for_disconnect(receive)

    server.application = answer
    _, _, client = await server.open_websocket()
    [socket] = server.state.connections
    socket.data_received(client.send(TextMessage("a", message_finished=False)))
    socket.data_received(client.send(CloseConnection(1000)))
    other = RequestBufferCounter(lambda: None)
    with patch("prism_gateway.request_buffers._HIGH_WATERMARK_BYTES", 0):
        assert not other.set(0)


async def test_a_websocket_cannot_take_the_connection_of_a_response_in_progress() -> None:
    peer = Peer()
    peer.http.data_received(REQUEST + upgrade())
    await peer.close()
    assert peer.kinds == ["http"]


async def test_a_websocket_cannot_begin_while_its_client_reads_nothing() -> None:
    peer = Peer()
    peer.http.pause_writing()
    peer.http.data_received(upgrade())
    await peer.close()
    assert peer.kinds == ["http"]


async def test_the_limit_of_connections_applies_to_websockets() -> None:
    peer = Peer(limit_concurrency=2)
    peer.state.connections.update([Mock(), Mock()])
    peer.http.data_received(upgrade())
    await asyncio.sleep(0)
    await peer.close()
    assert peer.transport.write.call_args_list[0].args[0].startswith(b"HTTP/1.1 503")


async def test_data_before_a_websocket_is_accepted_has_a_limit() -> None:
    peer = Peer()
    peer.http.data_received(upgrade())
    [socket] = peer.state.connections
    socket.data_received(bytes(100))
    peer.transport.abort.assert_not_called()
    socket.data_received(bytes(MIB))
    peer.transport.abort.assert_called()
    await peer.close()


@pytest.mark.parametrize("sent", [REQUEST, REQUEST * 3, REQUEST.replace(b"1.1", b"1.0")])
@pytest.mark.parametrize("is_stalled", [True, False])
async def test_a_client_that_has_long_read_nothing_does_not_keep_others_out(
    server: Server, monkeypatch: pytest.MonkeyPatch, sent: bytes, is_stalled: bool
) -> None:
    async def answer(scope: Any, receive: Any, send: Any) -> None:
        await send(START)
        await send({"type": "http.response.body", "body": bytes(8 * MIB)})

    monkeypatch.setattr(protocol, "STALLED_S", 0.0 if is_stalled else 600.0)
    server.options = {"timeout_keep_alive": 600, "limit_concurrency": 2}
    server.application = answer
    slow, _ = await server.connect(sent)
    await slow.readuntil(b"200 OK")
    other, _ = await server.connect(REQUEST)
    assert (b"200" if is_stalled else b"503") in await other.readline()


async def test_an_application_that_does_not_see_the_loss_of_its_websocket_is_cancelled(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_ended = asyncio.Event()

    async def wait_for_program(_scope: Any, receive: Any, send: Any) -> None:
        await receive()
        await send({"type": "websocket.accept"})
        try:
            await asyncio.Event().wait()
        finally:
            has_ended.set()

    monkeypatch.setattr(protocol, "_LOST_SOCKET_TIMEOUT_S", 0.0)
    server.application = wait_for_program
    _, writer, _ = await server.open_websocket()
    assert not has_ended.is_set()
    writer.transport.abort()
    await asyncio.wait_for(has_ended.wait(), 20)

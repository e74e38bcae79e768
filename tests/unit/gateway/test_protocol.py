"""Clients that do not send a request lose their connection."""

import asyncio
from typing import Any

import pytest

pytest.importorskip("wsproto", reason="run `make install`, which adds the gateway's packages")

import uvicorn
from wsproto import ConnectionType, WSConnection
from wsproto.connection import Connection
from wsproto.events import Ping, Request, TextMessage

from prism_common.limits import MIB
from prism_gateway import protocol, websocket_turns

REQUEST = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"


async def _answer(scope: Any, receive: Any, send: Any) -> None:
    await asyncio.sleep(0.4)  # longer than the limit
    await send({"type": "http.response.start", "status": 204, "headers": []})
    await send({"type": "http.response.body"})


@pytest.mark.parametrize(
    ("sent", "received"),
    [
        (b"", b""),
        (b"GET / HTTP/1.1\r\nHost: x", b""),
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", b"HTTP/1.1 204"),
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\nGET / HT", b"HTTP/1.1 204"),
    ],
)
async def test_the_headers_must_arrive_in_time(
    sent: bytes, received: bytes, monkeypatch: pytest.MonkeyPatch, slack: int
) -> None:
    monkeypatch.setattr(protocol, "HEAD_TIMEOUT_S", 0.2 * slack)
    answer = await _exchange(sent)
    assert answer.startswith(received) if received else answer == b""


@pytest.mark.parametrize(
    ("head", "status"),
    [
        (b"GET /%s HTTP/1.1\r\nHost: x\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\nHost: x\r\nX-Large: %s\r\n\r\n", b"400"),
        (b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 100000\r\n\r\n%s", b"204"),
    ],
)
async def test_large_headers_are_refused_also_in_one_piece(head: bytes, status: bytes) -> None:
    assert (await _exchange(head % (b"x" * 100_000))).startswith(b"HTTP/1.1 " + status)


async def test_unused_connections_do_not_keep_other_clients_out() -> None:
    server = await _serve(timeout_keep_alive=60, limit_concurrency=4)
    address = server.sockets[0].getsockname()
    streams = []
    for sent in (REQUEST, b"", b"GET / HT", REQUEST, REQUEST, REQUEST):
        reader, writer = await asyncio.open_connection(*address)
        streams.append((reader, writer))
        writer.write(sent)
        if sent == REQUEST:
            answer = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 10)
            assert answer.startswith(b"HTTP/1.1 204")
    # The first ones made room.
    for reader, _ in streams[:3]:
        assert await asyncio.wait_for(reader.read(), 10) == b""
    for _, writer in streams:
        writer.close()
    server.close()


async def test_a_part_of_a_request_does_not_keep_a_connection_open() -> None:
    server = await _serve(timeout_keep_alive=60, limit_concurrency=4)
    address = server.sockets[0].getsockname()
    first, second, third = [await asyncio.open_connection(*address) for _ in range(3)]
    first[1].write(b"GET / HT")
    third[1].write(REQUEST)  # its answer shows that the server has received the part
    await asyncio.wait_for(third[0].readuntil(b"\r\n\r\n"), 10)
    fourth = await asyncio.open_connection(*address)
    assert await asyncio.wait_for(first[0].read(), 10) == b""
    for _, writer in (first, second, third, fourth):
        writer.close()
    server.close()


async def test_a_client_that_receives_nothing_loses_its_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(protocol, "BLOCKED_TIMEOUT_S", 0.01)
    ended = asyncio.Event()

    async def send_forever(scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        sending = asyncio.get_running_loop().create_task(_send_all(send))
        while (await receive())["type"] != "http.disconnect":
            pass
        sending.cancel()
        ended.set()

    server = await _serve(application=send_forever)
    _, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    writer.write(REQUEST)
    await asyncio.wait_for(ended.wait(), 20)
    writer.close()
    server.close()


async def _send_all(send: Any) -> None:
    while True:
        await send({"type": "http.response.body", "body": bytes(65536), "more_body": True})


async def _serve(application: Any = _answer, **options: Any) -> asyncio.Server:
    config = uvicorn.Config(
        application, http=protocol.LimitedProtocol, lifespan="off", log_config=None, **options
    )
    config.load()
    state = uvicorn.server.ServerState()
    return await asyncio.get_running_loop().create_server(
        lambda: protocol.LimitedProtocol(config, state, {}), "127.0.0.1", 0
    )


async def _exchange(sent: bytes, application: Any = _answer) -> bytes:
    """Return all that the server answers to some data."""
    server = await _serve(application, timeout_keep_alive=1)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    writer.write(sent)
    answer = await asyncio.wait_for(reader.read(), 10)
    writer.close()
    server.close()
    return answer


async def test_an_open_websocket_keeps_nothing_of_its_handshake() -> None:
    sockets = []

    async def answer(scope: Any, receive: Any, send: Any) -> None:
        await receive()
        await send({"type": "websocket.accept"})
        sockets.append(send.__self__.conn)
        await send({"type": "websocket.send", "text": (await receive())["text"] + "!"})

    server = await _serve(application=answer, ws=protocol.SmallSocketProtocol)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    client = WSConnection(ConnectionType.CLIENT)
    writer.write(client.send(Request("x", "/")))
    client.receive_data(await reader.readuntil(b"\r\n\r\n"))
    writer.write(client.send(TextMessage("hi")))
    client.receive_data(await asyncio.wait_for(reader.read(), 10))
    received = [each.data for each in client.events() if isinstance(each, TextMessage)]
    assert received == ["hi!"]
    assert isinstance(sockets[0], Connection)
    writer.close()
    server.close()


async def test_a_websocket_whose_client_receives_nothing_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(protocol, "BLOCKED_TIMEOUT_S", 0.01)
    ended = asyncio.Event()

    async def answer(scope: Any, receive: Any, send: Any) -> None:
        await _fill_buffer(receive, send)
        while (await receive())["type"] != "websocket.disconnect":
            pass
        ended.set()

    server = await _serve(application=answer, ws=protocol.SmallSocketProtocol)
    _, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    writer.write(WSConnection(ConnectionType.CLIENT).send(Request("x", "/")))
    await asyncio.wait_for(ended.wait(), 20)
    writer.close()
    server.close()


async def test_a_client_that_receives_nothing_gets_no_answers_to_pings() -> None:
    sizes: asyncio.Queue[int] = asyncio.Queue()

    async def answer(scope: Any, receive: Any, send: Any) -> None:
        await _fill_buffer(receive, send)
        for _ in range(2):
            sizes.put_nowait(send.__self__.transport.get_write_buffer_size())
            await receive()

    server = await _serve(application=answer, ws=protocol.SmallSocketProtocol)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    client = WSConnection(ConnectionType.CLIENT)
    writer.write(client.send(Request("x", "/")))
    client.receive_data(await reader.readuntil(b"\r\n\r\n"))
    before = await asyncio.wait_for(sizes.get(), 20)
    writer.write(client.send(Ping(bytes(125))) * 100 + client.send(TextMessage("measure")))
    assert await asyncio.wait_for(sizes.get(), 20) <= before
    writer.transport.abort()
    server.close()


async def _fill_buffer(receive: Any, send: Any) -> None:
    """Accept a WebSocket, and send more than the system's buffers take."""
    await receive()
    await send({"type": "websocket.accept"})
    await send({"type": "websocket.send", "bytes": bytes(16 * MIB)})


async def test_thousands_of_tiny_chunks_and_the_next_request_arrive() -> None:
    async def count(scope: Any, receive: Any, send: Any) -> None:
        size, more = 0, True
        while more:
            part = await receive()
            size, more = size + len(part["body"]), part["more_body"]
        await send(
            {"type": "http.response.start", "status": 200, "headers": [(b"x-size", b"%d" % size)]}
        )
        await send({"type": "http.response.body"})

    server = await _serve(application=count)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    writer.write(b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
    writer.write(b"1\r\na\r\n" * 2000 + b"0\r\n\r\n" + REQUEST)
    answer = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 20)
    assert b"x-size: 2000\r\n" in answer
    # Nothing of the next request is lost.
    await asyncio.wait_for(reader.readuntil(b"0\r\n\r\n"), 20)
    assert b"x-size: 0\r\n" in await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 20)
    writer.close()
    server.close()


async def test_other_requests_are_served_between_thousands_of_tiny_messages() -> None:
    async def count(scope: Any, receive: Any, send: Any) -> None:
        await receive()
        await send({"type": "websocket.accept"})
        size = 0
        while (text := (await receive())["text"]) != "end":
            size += len(text)
        await send({"type": "websocket.send", "text": str(size)})

    server = await _serve(application=count, ws=protocol.SmallSocketProtocol)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    client = WSConnection(ConnectionType.CLIENT)
    writer.write(client.send(Request(host="x", target="/")))
    client.receive_data(await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 10))
    assert list(client.events())
    began_s = asyncio.get_running_loop().time()
    messages = [client.send(TextMessage("a")) for _ in range(2000)]
    writer.write(b"".join(messages) + client.send(TextMessage("end")))
    client.receive_data(await asyncio.wait_for(reader.read(100), 20))
    assert [each.data for each in client.events() if isinstance(each, TextMessage)] == ["2000"]
    turns = 2000 // websocket_turns.EVENTS_MAX
    assert asyncio.get_running_loop().time() - began_s > (turns - 1) * websocket_turns.PAUSE_S
    writer.close()
    server.close()


async def _repeat(scope: Any, receive: Any, send: Any) -> None:
    """Answer with the names of the headers, and the body."""
    body, more = b"", True
    while more:
        part = await receive()
        body, more = body + part["body"], part["more_body"]
    names = b",".join(name for name, _ in scope["headers"])
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b"%b:%b;" % (names, body)})


async def test_clients_that_offer_another_protocol_are_served_with_http_1() -> None:
    offer = b"Connection: Upgrade\r\nUpgrade: h2c\r\n"
    with_body = b"POST / HTTP/1.1\r\nHost: x\r\n%bContent-Length: 4\r\n\r\nbody" % offer
    answer = await _exchange(with_body + b"GET / HTTP/1.1\r\nHost: x\r\n%b\r\n" % offer, _repeat)
    assert b"host,connection,content-length:body;" in answer
    assert b"host,connection:;" in answer
    assert (await _exchange(b"CONNECT x:80 HTTP/1.1\r\nHost: x\r\n\r\n")).startswith(
        b"HTTP/1.1 400"
    )


async def test_headers_after_a_body_do_not_count() -> None:
    request = b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n"
    answer = await _exchange(request + b"Prism-Token: b\r\n\r\n" + REQUEST, _repeat)
    assert b"host,transfer-encoding:a;" in answer
    assert b"\r\nhost:;" in answer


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
async def test_ambiguous_requests_are_refused(fields: bytes) -> None:
    answer = await _exchange(b"POST / HTTP/1.1\r\nHost: x\r\n%b\r\n0\r\n\r\n" % fields, _repeat)
    assert answer.count(b"HTTP/1.1 400") == 1
    assert b"HTTP/1.1 200" not in answer


async def test_a_client_cannot_send_many_requests_before_it_gets_an_answer() -> None:
    assert (await _exchange(REQUEST * 5)).count(b"HTTP/1.1 204") == 5
    assert await _exchange(REQUEST * 1000) == b""


async def test_headers_of_an_answer_do_not_wait_for_its_body() -> None:
    has_head = asyncio.Event()

    async def answer(scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await has_head.wait()
        await send({"type": "http.response.body", "body": b"later"})

    server = await _serve(answer)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    writer.write(REQUEST)
    async with asyncio.timeout(10):
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
        has_head.set()
        assert await reader.readuntil(b"0\r\n\r\n") == b"5\r\nlater\r\n0\r\n\r\n"
    writer.close()
    server.close()

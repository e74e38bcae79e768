"""The proxy for ports, between a fake client and a fake program."""

import asyncio
from contextlib import nullcontext
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection, CloseConnection, Event, Ping, Request, TextMessage

from prism_contract.errors import PrismError, SandboxGoneError, WrongStateError
from prism_gateway.hosts import SandboxPort
from prism_gateway.ports import proxy, websocket
from prism_gateway.ports.credentials import Access
from prism_gateway.responses import DisconnectedError, Message, Scope

TARGET = SandboxPort("sb-0123456789abcdef0123", 8000)


def request(accept: bytes = b"*/*") -> Scope:
    return {
        "type": "http",
        "method": "GET",
        "scheme": "http",
        "raw_path": b"/",
        "query_string": b"prism-ticket=secret",
        "headers": [(b"host", b"app"), (b"accept", accept)],
    }


async def test_a_browser_gets_its_cookie_although_a_connection_is_idle(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    tunnel = AsyncMock(is_readable=False, close=Mock(), read_ahead=Mock())
    tunnel.read.return_value = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
    monkeypatch.setattr(proxy, "Tunnel", lambda *_: tunnel)
    cluster = MagicMock(find=lambda name: (None, name))
    ports = proxy.PortProxy(cluster, Mock(), AsyncMock(return_value=Access(is_open=False)), {}, 60)
    for accept, status in ((b"*/*", 200), (b"text/html", 303)):
        send = AsyncMock()
        await ports.app_for(TARGET)(request(accept), AsyncMock(), send)
        assert send.call_args_list[0].args[0]["status"] == status


class EchoTunnel:
    """A tunnel to a WebSocket server that lags behind: it handles one write for each read."""

    def __init__(self, *, confirms_close: bool) -> None:
        self.confirms_close = confirms_close
        self.server = WSConnection(ConnectionType.SERVER)
        self.in_transit: asyncio.Queue[bytes] = asyncio.Queue()
        self.write = self.in_transit.put
        self.events: list[Event] = []

    async def read(self) -> bytes:
        self.server.receive_data(await self.in_transit.get())
        [event] = self.server.events()
        if isinstance(event, Request):
            return self.server.send(AcceptConnection())
        self.events.append(event)
        if isinstance(event, TextMessage):
            return self.server.send(event) + self.server.send(Ping())
        if not self.confirms_close:
            await asyncio.Event().wait()
        return self.server.send(event)


@pytest.mark.parametrize("confirms_close", [True, False])
async def test_the_last_messages_before_a_close_reach_the_program(
    monkeypatch: pytest.MonkeyPatch, confirms_close: bool
) -> None:
    async def send(message: Message) -> None:
        if message["type"] != "websocket.accept":
            raise DisconnectedError

    limit_s = 600 if confirms_close else 0.001
    monkeypatch.setattr("prism_gateway.ports.websocket._CLOSE_TIMEOUT_S", limit_s)
    messages = [
        {"type": "websocket.connect"},
        *({"type": "websocket.receive", "text": text} for text in "ab"),
        {"type": "websocket.disconnect", "code": 4000, "reason": "done"},
    ]
    tunnel: Any = EchoTunnel(confirms_close=confirms_close)
    await websocket.forward_websocket(tunnel, request(), AsyncMock(side_effect=messages), send)
    assert tunnel.events == [TextMessage("a"), TextMessage("b"), CloseConnection(4000, "done")]


async def test_the_limit_for_a_text_message_counts_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(websocket, "MESSAGE_BYTES_MAX", 4)
    messages: asyncio.Queue[Message] = asyncio.Queue()
    messages.put_nowait({"type": "websocket.connect"})
    for text in ("éé", "ééé"):
        messages.put_nowait({"type": "websocket.receive", "text": text})
    sent = []

    async def send(message: Message) -> None:
        sent.append(message.get("text") or message.get("code"))
        if len(sent) == 3:
            messages.put_nowait({"type": "websocket.disconnect"})

    tunnel: Any = EchoTunnel(confirms_close=True)
    await websocket.forward_websocket(tunnel, request(), messages.get, send)
    assert sent[1:3] == ["éé", 1009]


async def test_a_request_that_wakes_a_sandbox_starts_the_program_of_its_port(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    closed = PrismError("no program listens")
    closed.reason = "PORT_CLOSED"
    tunnel = AsyncMock(close=Mock(), read_ahead=Mock())
    tunnel.open.side_effect = [WrongStateError("it is stopped"), closed, None]
    tunnel.read.return_value = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
    monkeypatch.setattr(proxy, "Tunnel", lambda *_: tunnel)
    monkeypatch.setattr(proxy, "get_sandbox", AsyncMock())
    monkeypatch.setattr(proxy, "wake", AsyncMock(return_value=True))
    cluster = MagicMock(find=lambda name: (None, name))
    check = AsyncMock(return_value=Access(is_open=True))
    starter = AsyncMock()
    ports = proxy.PortProxy(cluster, Mock(), check, {TARGET.port: starter}, 60)
    await ports.app_for(TARGET)(request(), AsyncMock(), AsyncMock())
    starter.assert_awaited_once()


@pytest.mark.parametrize("cookie", [b"prism-port=earlier", b"prism-port=not valid"])
async def test_a_public_port_ignores_the_cookie_of_an_earlier_link(
    monkeypatch: pytest.MonkeyPatch, cookie: bytes
) -> None:
    tunnel = AsyncMock(close=Mock(), read_ahead=Mock())
    tunnel.read.return_value = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
    monkeypatch.setattr(proxy, "Tunnel", lambda *_: tunnel)
    cluster = MagicMock(find=lambda name: (None, name))
    ports = proxy.PortProxy(cluster, Mock(), AsyncMock(return_value=Access(is_open=True)), {}, 60)
    headers = [(b"cookie", cookie), (b"sec-fetch-site", b"same-site")]
    for query in (b"", b"prism-ticket=secret"):
        tunnel.is_readable = True
        scope = {**request(), "query_string": query, "headers": headers}
        await ports.app_for(TARGET)(scope, AsyncMock(), AsyncMock())
        assert tunnel.write.call_args.args[0].startswith(b"GET / HTTP/1.1")


async def test_no_second_response_follows_one_that_has_begun_on_a_reused_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answer = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
    tunnel = AsyncMock(is_readable=False, close=Mock(), read_ahead=Mock())
    tunnel.read.side_effect = [answer, answer[:-1], SandboxGoneError("it was deleted")]
    monkeypatch.setattr(proxy, "Tunnel", lambda *_: tunnel)
    cluster = MagicMock(find=lambda name: (None, name))
    cluster.charge.return_value = nullcontext()
    ports = proxy.PortProxy(cluster, Mock(), AsyncMock(return_value=Access(is_open=True)), {}, 60)
    await ports.app_for(TARGET)(request(), AsyncMock(), AsyncMock())
    with pytest.raises(SandboxGoneError):
        await ports.app_for(TARGET)(request(), AsyncMock(), AsyncMock())


async def test_a_handshake_that_is_not_ascii_is_an_error_of_the_program() -> None:
    tunnel = AsyncMock()
    tunnel.read.return_value = b"HTTP/1.1 101 Yes\r\nSec-WebSocket-Protocol: \xff\r\n\r\n"
    with pytest.raises(PrismError, match="sent no WebSocket"):
        await websocket.forward_websocket(tunnel, request(), AsyncMock(), AsyncMock())


async def test_a_request_succeeds_if_another_one_has_just_woken_the_sandbox(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    tunnel = AsyncMock(close=Mock(), read_ahead=Mock())
    tunnel.open.side_effect = [WrongStateError("it is saved"), None]
    tunnel.read.return_value = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
    monkeypatch.setattr(proxy, "Tunnel", lambda *_: tunnel)
    running = pb.Sandbox(state=pb.SANDBOX_STATE_READY)
    monkeypatch.setattr(proxy, "get_sandbox", AsyncMock(return_value=running))
    cluster = MagicMock(find=lambda name: (None, name))
    ports = proxy.PortProxy(cluster, Mock(), AsyncMock(return_value=Access(is_open=True)), {}, 60)
    send = AsyncMock()
    await ports.app_for(TARGET)(request(), AsyncMock(), send)
    assert send.call_args_list[0].args[0]["status"] == 200

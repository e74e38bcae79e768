"""What the gateway does with requests that end early, or that it cannot answer."""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from prism_client.config import ClientConfig
from prism_gateway.answers import Message, Receive, Scope, Send
from prism_gateway.app import GatewayApp
from prism_gateway.cluster import Cluster
from prism_gateway.e2b.access import Access
from prism_gateway.e2b.keys import Keys
from prism_gateway.e2b.settings import Settings


@asynccontextmanager
async def gateway() -> AsyncIterator[GatewayApp]:
    cluster = Cluster(ClientConfig())
    settings = Settings(Access(b""), Keys(cluster), "host", "localhost", has_internet=False)
    yield GatewayApp(cluster, "localhost", settings, 3600, 8)
    await cluster.close()


async def receive() -> Message:
    return {"type": "websocket.connect"}


def socket_scope(path: str) -> Scope:
    return {
        "type": "websocket",
        "path": path,
        "raw_path": path.encode(),
        "query_string": b"",
        "headers": [],
        "client": ("127.0.0.1", 1),
    }


@pytest.mark.parametrize("error", [ConnectionError(), RuntimeError("after websocket.close")])
async def test_browser_that_closes_a_websocket_causes_no_error(
    error: Exception, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "websocket.accept"})
        await send({"type": "websocket.send", "text": "late"})

    async def send(message: Message) -> None:
        if message["type"] == "websocket.send":
            raise error

    async with gateway() as app:
        monkeypatch.setattr(app, "_find_service", lambda scope: ("rest", serve))
        with caplog.at_level(logging.INFO):
            await app(socket_scope("/v1/x"), receive, send)
    assert {each.name for each in caplog.records} <= {"asyncio"}  # about garbage of other tests


@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("/session", 400),
        ("/session/login", 400),
        ("/openapi.json", 400),
        ("/ports/sb-00000000000000000000/80", 308),
        ("/", 404),
        ("/metrics", 404),
        ("/mcp", 404),
        ("/e2b/sandboxes", 404),
    ],
)
async def test_websocket_to_a_path_for_requests_gets_an_answer(
    path: str, status: int, caplog: pytest.LogCaptureFixture
) -> None:
    sent: list[Message] = []

    async def send(message: Message) -> None:
        sent.append(message)

    async with gateway() as app:
        await app(socket_scope(path), receive, send)
    kinds = [each["type"] for each in sent]
    assert kinds == ["websocket.http.response.start", "websocket.http.response.body"]
    assert sent[0]["status"] == status
    assert {each.name for each in caplog.records} <= {"asyncio"}  # about garbage of other tests


@pytest.mark.parametrize("accept", [b"text/html,*/*", b"application/json"])
async def test_browser_gets_a_page_if_a_port_cannot_be_opened(accept: bytes) -> None:
    sent: list[Message] = []

    async def send(message: Message) -> None:
        sent.append(message)

    path = "/ports/<b>/80/"
    scope = socket_scope(path) | {"type": "http", "method": "GET", "headers": [(b"accept", accept)]}
    async with gateway() as app:
        await app(scope, receive, send)
    assert sent[0]["status"] == 404
    is_page = dict(sent[0]["headers"])[b"content-type"].startswith(b"text/html")
    assert is_page == (accept != b"application/json")
    assert b"ports are at /ports/SANDBOX_ID/PORT/" in sent[1]["body"]

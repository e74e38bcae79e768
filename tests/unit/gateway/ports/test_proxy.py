"""Requests of several visitors of a public port."""

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from prism_common.errors import UnauthenticatedError
from prism_daemon.direct_ports import GREETING_BYTES, new_secret, prove
from prism_gateway.answers import RefusedError, Scope
from prism_gateway.hosts import SandboxPort
from prism_gateway.metrics import GatewayMetrics
from prism_gateway.ports.direct import DirectStream
from prism_gateway.ports.entry import Access
from prism_gateway.ports.programs import Program, Programs
from prism_gateway.ports.proxy import PortProxy
from prism_gateway.ports.requests import forward_request
from prism_gateway.ports.tunnel import Tunnel
from tests.unit.gateway.ports import hostile_answers

TARGET = SandboxPort("sb-0123456789abcdef0123", 8000)
SECRET = new_secret()


class Cluster:
    def find(self, sandbox: str) -> tuple[None, str]:
        return None, sandbox


async def send(
    proxy: PortProxy, method: str, path: bytes, body: bytes = b"", query: bytes = b""
) -> bytes:
    """Return the body of the answer to a request."""
    headers = [(b"host", b"app")]
    if body:
        headers.append((b"content-length", b"%d" % len(body)))
    scope: Scope = {
        "type": "http", "method": method, "scheme": "http", "path": path.decode(),
        "raw_path": path, "query_string": query, "headers": headers,
    }  # fmt: skip
    messages = [{"type": "http.request", "body": body, "more_body": False}]
    answer = b""

    async def receive() -> Any:
        if messages:
            return messages.pop()
        return await asyncio.Event().wait()

    async def take(message: Any) -> None:
        nonlocal answer
        answer += message.get("body", b"")

    await asyncio.wait_for(proxy.to(TARGET)(scope, receive, take), 10)
    return answer


async def test_a_body_that_the_program_ignores_is_no_request_before_that_of_another_visitor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    streams, writers = [], []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        await reader.readexactly(GREETING_BYTES)
        writer.write(prove(SECRET))
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:  # reads no bodies
                path = (await reader.readuntil(b"\r\n\r\n")).split()[1]
                if path == b"/slow":
                    await reader.read(1)  # until the next request comes
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(path) + path)

    server = await asyncio.start_server(serve, "127.0.0.1", 0)

    async def connect(_: Any, __: Any, target: SandboxPort, ___: str) -> Tunnel:
        stream = DirectStream(SECRET, lambda _: None)
        address = server.sockets[0].getsockname()
        await asyncio.get_running_loop().create_connection(lambda: stream, *address)
        assert await stream.wait_open()
        streams.append(stream)
        tunnel = Tunnel(None, target)  # type: ignore[arg-type]
        tunnel.direct = stream
        return tunnel

    async def allow(*_: Any) -> Access:
        return Access(is_open=True)

    monkeypatch.setattr(PortProxy, "_open", connect)
    cluster: Any = Cluster()
    proxy = PortProxy(cluster, GatewayMetrics(), allow, {}, 3600)
    hidden = b"GET /slow HTTP/1.1\r\nHost: app\r\n\r\n"
    assert await send(proxy, "POST", b"/first", hidden) == b"/first"
    assert await send(proxy, "GET", b"/second") == b"/second"
    assert await send(proxy, "GET", b"/third") == b"/third"
    assert len(streams) == 2  # the last two requests used the same connection
    for stream in streams:
        stream.close()
    server.close()
    for writer in writers:
        writer.close()
        with contextlib.suppress(ConnectionError):
            await writer.wait_closed()


async def test_a_visitor_with_a_bad_link_needs_a_new_link_and_no_token(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def refuse(*_: Any) -> Tunnel:
        raise UnauthenticatedError("the token is misspelled; run `prismctl login`")

    async def ask(*_: Any) -> Access:
        return Access(is_open=False)

    monkeypatch.setattr(PortProxy, "_open", refuse)
    cluster: Any = Cluster()
    proxy = PortProxy(cluster, GatewayMetrics(), ask, {}, 3600)
    for ticket in (b"bad", b"port_bad", b"b\xc3\xa4d"):
        with pytest.raises(RefusedError, match="link is damaged, has expired") as refused:
            await send(proxy, "GET", b"/", query=b"prism-ticket=" + ticket)
        command = f"prismctl sandbox url {TARGET.sandbox} {TARGET.port}"
        assert command in refused.value.message
        assert "login" not in refused.value.message


@pytest.mark.parametrize("form", hostile_answers.ANSWERS)
async def test_headers_of_a_page_act_only_on_its_own_host(form: str) -> None:
    parts = [hostile_answers.ANSWERS[form]]
    tunnel: Any = SimpleNamespace(write=AsyncMock(), read=AsyncMock(side_effect=parts))
    scope: Scope = {
        "type": "http", "method": "GET", "scheme": "http", "raw_path": b"/", "query_string": b"",
        "headers": [(b"host", b"app")],
    }  # fmt: skip
    received = []

    async def take(message: Any) -> None:
        received.extend(message.get("headers", ()))

    program = Program(tunnel, Programs().pool("app"))
    await forward_request(program, scope, asyncio.Event().wait, take)
    hostile_answers.check(b"".join(b"%b: %b\r\n" % pair for pair in received))

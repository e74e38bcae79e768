"""Answers of programs in sandboxes."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from prism_gateway.ports.programs import Pool, ProgramConnection
from prism_gateway.ports.requests import forward_request
from prism_gateway.responses import DisconnectedError, RefusedError, Scope


class Tunnel:
    """A connection to a program that sends these parts, and then ends or does nothing more."""

    key = "app"
    is_readable = False

    def __init__(self, *parts: bytes, ends: bool = False) -> None:
        self.parts = list(parts)
        self.ends = ends
        self.sent = b""
        self.closed = asyncio.Event()

    async def read(self) -> bytes:
        if self.parts:
            return self.parts.pop(0)
        if not self.ends:
            await self.closed.wait()
            raise RefusedError(502, "the connection was closed")
        return b""

    async def write(self, data: bytes) -> None:
        self.sent += data

    async def is_running(self) -> bool:
        return True

    def read_ahead(self) -> None: ...

    def close(self) -> None:
        self.closed.set()


async def forward(
    tunnel: Tunnel,
    method: str = "GET",
    fields: tuple[tuple[bytes, bytes], ...] = (),
    body: bytes = b"",
    receive: Any = None,
) -> tuple[int, bytes, bool]:
    """Return the status and the body of an answer, and whether the connection is used again."""
    scope: Scope = {
        "type": "http",
        "method": method,
        "scheme": "http",
        "raw_path": b"/",
        "query_string": b"",
        "headers": [(b"host", b"app"), *fields],
    }
    received = SimpleNamespace(status=0, body=b"")
    messages = [{"type": "http.request", "body": body, "more_body": False}]

    async def send(message: Any) -> None:
        received.status = message.get("status", received.status)
        received.body += message.get("body", b"")

    async def wait() -> Any:
        return messages.pop() if messages else await asyncio.Event().wait()

    pool = Pool()
    program = ProgramConnection(tunnel)  # type: ignore[arg-type]
    await asyncio.wait_for(forward_request(program, scope, receive or wait, send), 10)
    pool.release(program)
    return received.status, received.body, pool.take(tunnel.key) is program


OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


@pytest.mark.parametrize(
    ("parts", "method", "expected"),
    [
        ([OK[:9], OK[9:30], OK[30:-1], b"k"], "GET", (200, b"ok", True)),
        ([b"HTTP/1.1 100 Continue\r\n\r\n" + OK], "GET", (200, b"ok", True)),
        ([OK.replace(b"1.1", b"1.0")], "GET", (200, b"ok", False)),
        ([OK.replace(b"OK\r\n", b"OK\r\nConnection: close\r\n")], "GET", (200, b"ok", False)),
        ([b"HTTP/1.1 204 No\r\n\r\n"], "GET", (204, b"", True)),
        ([b"HTTP/1.1 304 No\r\nContent-Length: 9\r\n\r\n"], "GET", (304, b"", True)),
        ([OK[:-2]], "HEAD", (200, b"", False)),
        ([CHUNKED + b"1\r\no\r\n", b"1\r\nk\r\n0\r\n\r\n"], "GET", (200, b"ok", True)),
        # Nobody has asked for the second answer, and another client must not get it.
        ([OK + OK], "GET", (200, b"ok", False)),
        ([OK + b"x"], "GET", (200, b"ok", False)),
    ],
)
async def test_answers_end_where_their_headers_say(
    parts: list[bytes], method: str, expected: tuple[int, bytes, bool]
) -> None:
    assert await forward(Tunnel(*parts), method) == expected


async def test_an_answer_without_a_length_ends_with_the_connection() -> None:
    tunnel = Tunnel(b"HTTP/1.1 200 OK\r\n\r\no", b"k", ends=True)
    assert await forward(tunnel) == (200, b"ok", False)


@pytest.mark.parametrize(
    "parts",
    [
        [],
        [b"HTTP/1.1 200 OK\r\nX: "],
        [OK[:-1]],
        [CHUNKED + b"1\r\no\r\n"],
        [b"220 smtp.example.org\r\n"],
        [b"HTTP/1.1 101 Yes\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n"],
        [b"HTTP/1.1 700 No\r\nContent-Length: 0\r\n\r\n"],
        [OK.replace(b"\r\n\r\n", b"\r\nContent-Length: 1\r\n\r\n")],
        [OK.replace(b"\r\n\r\n", b"\r\nTransfer-Encoding: chunked\r\n\r\n")],
        [b"HTTP/1.1 200 OK\r\nX: " + b"x" * 100_000 + b"\r\nContent-Length: 0\r\n\r\n"],
        [b"HTTP/1.1 200 OK\r\n", *[b"X: y\r\n" * 1000] * 100],
        [b"HTTP/1.1 100 Continue\r\n\r\n" * 1000] * 100,
    ],
)
async def test_incomplete_and_invalid_answers_are_errors(parts: list[bytes]) -> None:
    tunnel = Tunnel(*parts, ends=True)
    with pytest.raises(RefusedError) as refused:
        await forward(tunnel)
    assert refused.value.status == 502


async def test_programs_always_know_where_a_body_ends() -> None:
    # The header `Connection` names headers that concern only the connection of the client.
    fields = ((b"content-length", b"4"), (b"connection", b"content-length"))
    tunnel = Tunnel()

    async def write(data: bytes) -> None:
        tunnel.sent += data
        if data == b"0\r\n\r\n":
            tunnel.close()

    tunnel.write = write  # type: ignore[method-assign]
    with pytest.raises(RefusedError):
        await forward(tunnel, "POST", fields, b"body")
    head, _, body = tunnel.sent.partition(b"\r\n\r\n")
    assert b"Transfer-Encoding: chunked" in head
    assert b"Content-Length" not in head
    assert body == b"4\r\nbody\r\n0\r\n\r\n"


async def test_the_connection_ends_if_the_client_has_gone() -> None:
    tunnel = Tunnel()

    async def receive() -> Any:
        return {"type": "http.disconnect"}

    with pytest.raises(DisconnectedError):
        await forward(tunnel, receive=receive)
    assert tunnel.closed.is_set()


async def test_endless_trailers_are_not_kept_in_memory() -> None:
    tunnel = Tunnel(CHUNKED + b"1\r\no\r\n0\r\nX: ", *[b"x" * 10_000] * 100, b"\r\n\r\n")
    with pytest.raises(RefusedError, match="too large"):
        await forward(tunnel)
    assert len(tunnel.parts) > 90


async def test_small_chunks_do_not_count_as_headers() -> None:
    chunk = (b"1;" + b"x" * 10_000 + b"\r\n", b"o\r\n")
    tunnel = Tunnel(CHUNKED, *chunk * 10, b"0\r\nX: y\r\n", b"\r\n")
    assert await forward(tunnel) == (200, b"o" * 10, True)

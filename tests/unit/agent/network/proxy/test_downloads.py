"""The proxy for downloads, between a program and a host whose responses are not stored."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import h11
import pytest

from prism_agent.network.proxy.downloads import DownloadExchange, Site
from prism_agent.network.proxy.exchange import HttpStream
from prism_agent.network.proxy.store_link import Bypass, Download
from prism_contract.downloads import Mode

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@contextlib.asynccontextmanager
async def connection(role: Any) -> AsyncIterator[tuple[HttpStream, Streams]]:
    """Return the proxy's end of a TCP connection, and the other end."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        other = await asyncio.open_connection(*listener.getsockname())
        own = await asyncio.open_connection(sock=listener.accept()[0])
    with contextlib.closing(own[1]), contextlib.closing(other[1]):
        yield HttpStream(role, *own), other


@contextlib.asynccontextmanager
async def serving(*later: HttpStream) -> AsyncIterator[tuple[Streams, Streams]]:
    """Return the ends of a program and of its host. Retries use the `later` connections."""
    answers = [Download([]), Bypass()] * (1 + len(later))
    link = MagicMock(send=AsyncMock(), receive=AsyncMock(side_effect=answers))
    link.__enter__.return_value = link
    link.__exit__.return_value = False
    async with (
        connection(h11.SERVER) as (accepted, program),
        connection(h11.CLIENT) as (dialled, host),
        asyncio.timeout(5),
        asyncio.TaskGroup() as tasks,
    ):
        connect = AsyncMock(side_effect=[dialled, *later])
        site = Site(
            host="a.org",
            port=80,
            mode=Mode.CACHE,
            connect=connect,
            connect_shared=connect,
            open_link=AsyncMock(return_value=link),
            log_not_recorded=AsyncMock(),
        )
        running = tasks.create_task(DownloadExchange(accepted, site).run())
        yield program, host
        running.cancel()


async def test_the_head_of_a_stream_arrives_before_its_first_event() -> None:
    async with serving() as (program, host):
        program[1].write(b"GET / HTTP/1.1\r\nHost: a.org\r\n\r\n")
        host[1].write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n")
        assert b"text/event-stream" in await program[0].readuntil(b"\r\n\r\n")


@pytest.mark.parametrize(
    ("header", "is_same"),
    [(b"Age: 1", True), (b"ETag: b", False), (b"Content-Encoding: br", False)],
)
async def test_a_retry_sends_no_body_under_the_head_of_another(
    header: bytes, is_same: bool
) -> None:
    head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n"
    async with connection(h11.CLIENT) as (dialled, second), serving(dialled) as (program, first):
        program[1].write(b"GET / HTTP/1.1\r\nHost: a.org\r\nConnection: close\r\n\r\n")
        first[1].write(head + b"\r\n")
        await program[0].readuntil(b"\r\n\r\n")
        first[1].write_eof()
        second[1].write(head + header + b"\r\n\r\n4\r\nbody\r\n0\r\n\r\n")
        assert await program[0].read() == (b"4\r\nbody\r\n0\r\n\r\n" if is_same else b"")

"""One HTTP connection of the proxy for secrets, and how it hides them in answers."""

import asyncio
import itertools
from unittest.mock import AsyncMock, Mock

import h11
import pytest

from prism_agent.network.proxy import exchange
from prism_agent.network.proxy.exchange import Exchange, HttpStream
from prism_agent.network.proxy.headers import HeaderSecret
from prism_agent.network.proxy.redaction import Redaction

CHUNKS = 1000
SECRET = b"sk-sk-1234"


async def test_tiny_chunks_do_not_hold_up_other_connections() -> None:
    reader = asyncio.StreamReader()
    reader.feed_data(b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n")
    reader.feed_data(b"1\r\na\r\n" * CHUNKS)
    stream = HttpStream(h11.SERVER, reader, Mock())
    turns = 0

    async def other_connection() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    async with asyncio.TaskGroup() as tasks:
        other = tasks.create_task(other_connection())
        for _ in range(CHUNKS):
            await stream.receive()
        other.cancel()
    assert turns >= CHUNKS / 2


def test_secrets_are_hidden_however_the_stream_is_divided() -> None:
    data = b"sk-" + SECRET + SECRET + b"s token\n" + SECRET[3:] + SECRET[:-1]
    expected = data.replace(SECRET, b"*" * len(SECRET)).replace(b"token", b"*****")
    for first, second in itertools.combinations_with_replacement(range(len(data)), 2):
        redaction = Redaction([SECRET, b"token"])
        other = Redaction([b"?" * len(SECRET)])
        parts = (data[:first], data[first:second], data[second:])
        passed = [redaction.feed(part) for part in parts]
        assert b"".join(passed) + redaction.flush() == expected
        # If the sizes depended on the secret, a program could let a host return its guesses.
        assert [len(each) for each in passed] == [len(other.feed(part)) for part in parts]
    assert Redaction([b"abc", b"abcdef"]).hide(b"abcdef") == b"***def"


def test_a_pause_releases_whole_lines_and_no_beginning_of_a_secret() -> None:
    redaction = Redaction([SECRET])
    assert redaction.feed(b"a\n\n" + SECRET[:3]) == b""
    assert redaction.release() == b"a\n\n"
    assert redaction.feed(SECRET[3:] + b"\n") + redaction.release() == b"*" * len(SECRET) + b"\n"


async def test_a_connection_is_idle_only_if_no_data_flows_in_either_direction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A host is silent during a long upload, and so is a program that listens to a WebSocket."""
    loop = asyncio.get_running_loop()
    now_s = loop.time()
    monkeypatch.setattr(loop, "time", lambda: now_s)
    stream = HttpStream(h11.CLIENT, asyncio.StreamReader(), Mock(drain=AsyncMock()))
    async with asyncio.TaskGroup() as tasks:

        async def wait_for_timeout() -> None:
            with pytest.raises(TimeoutError):
                await stream.read()

        reading = tasks.create_task(wait_for_timeout())
        for minute in range(80):
            if minute < 60:
                await stream.write(b"a")
            now_s += 60
            await asyncio.sleep(0)
            if minute < 70:
                assert not reading.done()
        assert reading.done()


@pytest.mark.parametrize(
    ("framing", "between", "end"),
    [
        (b"Content-Length: 10\r\n\r\n", b"", b""),
        (b"Transfer-Encoding: chunked\r\n\r\na\r\n", b"", b"\r\n0\r\n\r\n"),
        (b"Transfer-Encoding: chunked\r\n\r\n5\r\n", b"\r\n", b"\r\n0\r\n\r\n"),
        (b"\r\n", b"", b""),
    ],
)
async def test_a_delay_within_a_secret_does_not_reveal_it(
    framing: bytes, between: bytes, end: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exchange, "_PAUSE_S", 0)
    program = asyncio.StreamReader()
    program.feed_data(b"GET / HTTP/1.1\r\nHost: a.org\r\nConnection: close\r\n\r\n")
    host = asyncio.StreamReader()
    host.feed_data(b"HTTP/1.1 200 OK\r\n" + framing + SECRET[:5] + between)
    received = bytearray()
    forwarding = Exchange(
        HttpStream(h11.SERVER, program, Mock(write=received.extend, drain=AsyncMock())),
        "a.org",
        lambda: [HeaderSecret("placeholder", SECRET.decode())],
        AsyncMock(return_value=HttpStream(h11.CLIENT, host, Mock(drain=AsyncMock()))),
    )
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(forwarding.run())
        for _ in range(100):
            await asyncio.sleep(0)
        host.feed_data((b"5\r\n" if between else b"") + SECRET[5:] + end)
        host.feed_eof()
    assert received.count(b"*") == len(SECRET)

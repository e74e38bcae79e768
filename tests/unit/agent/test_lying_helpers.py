"""The agent refuses invalid messages of parsers, proxies and the chunk server."""

import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from msgspec.msgpack import encode

from prism_agent.data.chunks import server
from prism_agent.data.chunks.fetcher import Fetcher
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.network.dns_server import answer_questions
from prism_agent.network.parsers.dns_queries import IDLE, Question
from prism_agent.network.proxy.control_channel import Channel, Forget
from prism_agent.sandboxes.history.marks import read_result


@contextlib.contextmanager
def having_sent(*messages: bytes) -> Iterator[socket.socket]:
    own, helper = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with own:
        with helper:
            for each in messages:
                socket.send_fds(helper, [each], [own.fileno()])
        own.setblocking(False)
        yield own


@pytest.mark.parametrize("lie", [7, Question("a\nb", 1, True), Question("a" * 2000, 1, True)])
async def test_an_invalid_question_is_not_looked_up(lie: object) -> None:
    answer = AsyncMock(return_value=None)
    with having_sent(encode((b"", Question("a", 1, True))), IDLE) as link:
        await answer_questions(link, answer)
    with having_sent(encode((b"", lie)), IDLE) as link, pytest.raises(ExceptionGroup):
        await answer_questions(link, answer)
    assert answer.call_count == 1


@pytest.mark.parametrize("lie", [[], [7], ["a"] * 100])
async def test_an_invalid_claim_is_no_mark(lie: object) -> None:
    with having_sent(encode(lie)) as link, pytest.raises(OSError, match="has failed"):
        await read_result(link)


async def test_a_proxy_cannot_send_descriptors() -> None:
    with having_sent(encode(Forget("a"))) as link:
        assert await Channel(link, sockets_max=0).receive() == (Forget("a"), None)


def test_the_chunk_server_cannot_make_the_agent_write_outside_of_the_store(tmp_path: Path) -> None:
    with (
        Fetcher(ChunkStore(tmp_path / "store"), lambda _: []),
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as link,
        contextlib.chdir(tmp_path / "store"),
    ):
        link.connect(server.SOCKET)
        link.send(server.MESSAGE.pack(b"../..".ljust(64, b"/"), 0, False))
        assert link.recv(4096) == b""
    assert [it.name for it in tmp_path.iterdir()] == ["store"]

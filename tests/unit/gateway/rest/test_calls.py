"""Streaming calls of the REST API, against fake streams."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.streams.requests import RequestStream
from prism_contract.errors import InvalidArgumentError, PrismError
from prism_gateway.rest.commands import run_command
from prism_gateway.rest.raw_bodies import download


class Cat:
    """The stream of a command that copies its input. It blocks while its output is unread."""

    def __init__(self) -> None:
        self.responses: asyncio.Queue[pb.ExecResponse] = asyncio.Queue(1)
        self.responses.put_nowait(pb.ExecResponse(started=pb.ExecStarted()))
        self.read = self.responses.get

    async def write(self, request: pb.ExecRequest) -> None:
        await self.responses.put(pb.ExecResponse(output=pb.ExecOutput(data=request.stdin)))

    async def end(self) -> None:
        await self.responses.put(pb.ExecResponse(exit=pb.ExecExit()))

    def cancel(self) -> None: ...


async def run_cat(monkeypatch: pytest.MonkeyPatch, start: pb.ExecStart) -> bytes:
    monkeypatch.setattr(RequestStream, "open", AsyncMock(return_value=Cat()))
    requests = [pb.ExecRequest(start=start), *[pb.ExecRequest(stdin=b"a")] * 3]
    connection = Mock(timeout_s=60, sandbox_timeout_s=60)
    async with asyncio.timeout(60):
        return b"".join([each.output.data async for each in run_command(connection, requests)])


async def test_output_is_read_while_input_is_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await run_cat(monkeypatch, pb.ExecStart()) == b"aaa"


async def test_input_for_a_detached_command_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(InvalidArgumentError, match="detach"):
        await run_cat(monkeypatch, pb.ExecStart(detach=True))


async def test_a_problem_at_the_start_of_an_archive_gets_an_http_status() -> None:
    async def responses() -> AsyncIterator[pb.ReadArchiveResponse]:
        response = pb.ReadArchiveResponse()
        response.problems.add(path=b"secret", message="Permission denied")
        yield response

    receive: Any = asyncio.Event().wait
    send = AsyncMock()
    with pytest.raises(PrismError, match="Permission denied"):
        await download(Mock(responses=responses), receive, send)
    assert not send.called

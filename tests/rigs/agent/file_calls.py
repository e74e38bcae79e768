"""Short forms of the agent's calls for files, watches and archives."""

import os
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from itertools import groupby
from typing import Any

import grpc
import grpc.aio
from prism.sandbox.v1 import sandbox_pb2

from tests.rigs.agent.process import AgentProcess
from tests.rigs.calls import response_of


async def write(
    agent: AgentProcess, sandbox: str, path: str, pieces: bytes | Iterable[bytes], mode: int = 0
) -> sandbox_pb2.FileInfo:
    async def requests() -> AsyncIterator[sandbox_pb2.WriteFileRequest]:
        yield sandbox_pb2.WriteFileRequest(sandbox=sandbox, path=path, mode=mode)
        for piece in [pieces] if isinstance(pieces, bytes) else pieces:
            yield sandbox_pb2.WriteFileRequest(data=piece)

    info: sandbox_pb2.FileInfo = await response_of(agent.stub.WriteFile(requests()))
    return info


async def read(agent: AgentProcess, sandbox: str, path: str) -> bytes:
    request = sandbox_pb2.ReadFileRequest(sandbox=sandbox, path=path)
    return b"".join([each.data async for each in agent.stub.ReadFile(request)])


async def names(agent: AgentProcess, sandbox: str, path: str) -> list[str]:
    request = sandbox_pb2.ListFilesRequest(sandbox=sandbox, path=path)
    return [each.path for each in (await agent.stub.ListFiles(request)).files]


async def describe(agent: AgentProcess, sandbox: str, path: str) -> sandbox_pb2.FileInfo:
    return await agent.stub.StatFile(sandbox_pb2.StatFileRequest(sandbox=sandbox, path=path))


async def make_directory(
    agent: AgentProcess, sandbox: str, path: str, parents: bool = False
) -> sandbox_pb2.FileInfo:
    request = sandbox_pb2.MakeDirectoryRequest(sandbox=sandbox, path=path, parents=parents)
    return await agent.stub.MakeDirectory(request)


async def move(agent: AgentProcess, sandbox: str, source: str, target: str) -> sandbox_pb2.FileInfo:
    request = sandbox_pb2.MoveFileRequest(sandbox=sandbox, source_path=source, target_path=target)
    return await agent.stub.MoveFile(request)


async def remove(agent: AgentProcess, sandbox: str, path: str, recursive: bool = False) -> None:
    request = sandbox_pb2.RemoveFileRequest(sandbox=sandbox, path=path, recursive=recursive)
    await agent.stub.RemoveFile(request)


class Watch:
    """An active watch."""

    def __init__(self, call: Any) -> None:
        self._call = call

    async def until(self, path: str) -> list[tuple[int, str]]:
        """Return events, as type and path, until one is about a path."""
        events: list[tuple[int, str]] = []
        while path not in [each[1] for each in events]:
            response = await self._call.read()
            assert response is not grpc.aio.EOF, events
            events += [(each.type, each.path) for each in response.events]
        # A slow program changes a file in two batches of events. Each reports that.
        return [each for each, _ in groupby(events)]

    async def end(self) -> None:
        """Wait until the call ends. Raises its error."""
        while await self._call.read() is not grpc.aio.EOF:
            pass
        if await self._call.code() is not grpc.StatusCode.OK:
            await self._call


@asynccontextmanager
async def watching(
    agent: AgentProcess, sandbox: str, path: str, recursive: bool = True
) -> AsyncIterator[Watch]:
    request = sandbox_pb2.WatchFilesRequest(sandbox=sandbox, path=path, recursive=recursive)
    call: Any = agent.stub.WatchFiles(request, timeout=60)
    try:
        first = await call.read()
        if first is grpc.aio.EOF:
            await call
        assert first == sandbox_pb2.WatchFilesResponse()
        yield Watch(call)
    finally:
        call.cancel()


async def write_archive(
    agent: AgentProcess, sandbox: str, path: str, data: Iterable[bytes], **fields: Any
) -> sandbox_pb2.WriteArchiveResponse:
    async def requests() -> AsyncIterator[sandbox_pb2.WriteArchiveRequest]:
        yield sandbox_pb2.WriteArchiveRequest(sandbox=sandbox, path=os.fsencode(path), **fields)
        for piece in data:
            yield sandbox_pb2.WriteArchiveRequest(data=piece)

    done: sandbox_pb2.WriteArchiveResponse = await response_of(agent.stub.WriteArchive(requests()))
    return done


async def read_archive(
    agent: AgentProcess, sandbox: str, path: str, name: bytes = b"tree"
) -> tuple[list[bytes], list[sandbox_pb2.CopyProblem]]:
    request = sandbox_pb2.ReadArchiveRequest(sandbox=sandbox, path=os.fsencode(path), name=name)
    request.with_privileges = True
    responses = [each async for each in agent.stub.ReadArchive(request)]
    return [each.data for each in responses], [one for each in responses for one in each.problems]

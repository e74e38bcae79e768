"""The end of a watch of a directory."""

import asyncio
from unittest.mock import AsyncMock, Mock

import grpc.aio
import pytest
from google.rpc import status_pb2
from grpc.aio import Metadata
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import AsyncFiles
from prism_client.aio.connection import Reconnection
from prism_client.aio.operations.reference import SandboxRef
from prism_client.errors import UnreachableError
from prism_contract.rpc.status import RemoteError


def files_with(call: Mock) -> AsyncFiles:
    link = Mock()
    link.stubs.sandboxes.WatchFiles.return_value = call
    connection = Mock(route=AsyncMock(return_value=link), sandbox_timeout_s=60)
    return AsyncFiles(SandboxRef(connection, "web"))


async def test_a_cancelled_start_ends_the_call() -> None:
    call = Mock(read=asyncio.Event().wait)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await files_with(call).watch("/a")
    call.cancel.assert_called()


async def test_close_ends_the_iteration_of_another_task() -> None:
    responses = asyncio.Queue[pb.WatchFilesResponse]()
    responses.put_nowait(pb.WatchFilesResponse())
    watch = await files_with(Mock(read=responses.get)).watch("/a")
    reading = anext(aiter(watch), None)
    assert [*await asyncio.gather(reading, watch.close(), return_exceptions=True)] == [None, None]


async def test_close_ends_the_iteration_of_a_task_that_waits_for_a_connection() -> None:
    refused = grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, Metadata(), Metadata())
    link = Mock()
    link.stubs.sandboxes.WatchFiles.return_value.read = AsyncMock(
        side_effect=[pb.WatchFilesResponse(), refused]
    )

    async def route(_request: object) -> Mock:
        if not link.refused.called:
            return link
        await watch.close()
        raise UnreachableError("no control node answers")

    connection = Mock(route=route, find_cause=AsyncMock(), sandbox_timeout_s=0)
    watch = await AsyncFiles(SandboxRef(connection, "web")).watch("/a")
    assert [change async for change in watch] == []


@pytest.mark.parametrize("step", ["backoff", "connecting"])
async def test_close_does_not_wait_for_a_reconnection(
    step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused = grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, Metadata(), Metadata())
    link = Mock(refused=lambda _: step == "connecting")
    link.stubs.sandboxes.WatchFiles.return_value.read = AsyncMock(
        side_effect=[pb.WatchFilesResponse(), refused]
    )
    hangs = asyncio.Event()

    async def hang(*_: object) -> None:
        hangs.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(Reconnection, "wait", hang)
    connection = Mock(route=AsyncMock(return_value=link), sandbox_timeout_s=60)
    connection.find_cause = AsyncMock(return_value=RemoteError(status_pb2.Status(code=14)))
    watch = await AsyncFiles(SandboxRef(connection, "web")).watch("/a")
    connection.route = hang
    reading = asyncio.gather(anext(aiter(watch), None))
    await hangs.wait()
    await watch.close()
    assert await asyncio.wait_for(reading, 30) == [None]

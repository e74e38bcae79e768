"""A cleanup that fails replaces neither a cancellation nor the error of its block."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from prism.region.v1.region_pb2 import Region
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import AsyncPrism, PermissionDeniedError, Prism
from prism_client.aio.cleanup import CleanupStack, complete
from prism_client.aio.connection import Connection
from prism_client.aio.operations import regions
from prism_contract.errors import NodeUnreachableError

Work = Callable[[Any], Awaitable[float]]


@pytest.fixture
def delete(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> AsyncMock:
    """Replace the cluster by one that creates sandboxes, and refuses to delete them."""
    delete = AsyncMock(side_effect=PermissionDeniedError("no"))
    sandbox = pb.Sandbox(id="sb-1", state=pb.SANDBOX_STATE_READY)

    async def call(_self: Connection, _method: object, request: object, *_: object) -> object:
        return sandbox if isinstance(request, pb.CreateSandboxRequest) else await delete()

    monkeypatch.setattr(Connection, "call", call)
    monkeypatch.setattr(AsyncPrism, "delete_many", delete)
    monkeypatch.setattr("prism_client.aio.prism.start_project", AsyncMock(return_value={}))
    (tmp_path / "compose.yaml").write_text("{name: app, services: {web: {image: web}}}")
    monkeypatch.chdir(tmp_path)
    return delete


async def use(form: str, work: Work, delete: AsyncMock) -> None:
    async with AsyncPrism("127.0.0.1:1") as prism:
        if form in ("rollout", "grade"):
            await getattr(prism, form)(work)
        elif form in ("create", "compose"):
            async with getattr(prism, form)() as created:
                await work(created)
        elif form == "stack":
            async with CleanupStack() as stack:
                stack.push_async_callback(delete)
                await work(None)
        else:
            try:
                await work(None)
            finally:
                await complete(delete)


@pytest.mark.parametrize("during", ["work", "cleanup"])
@pytest.mark.parametrize("form", ["rollout", "grade", "create", "compose", "stack", "finally"])
async def test_a_cancellation_is_never_lost(delete: AsyncMock, form: str, during: str) -> None:
    async def step(name: str) -> float:
        if name == during:
            task.cancel()
        for _ in range(5):
            await asyncio.sleep(0)  # lets the cancellation arrive
        return 1.0

    async def refuse(*_: object) -> None:
        await step("cleanup")
        raise PermissionDeniedError("no")

    delete.side_effect = refuse
    task = asyncio.get_running_loop().create_task(use(form, lambda _: step("work"), delete))
    with pytest.raises(asyncio.CancelledError):
        await task
    delete.assert_awaited_once()


@pytest.mark.parametrize("form", ["create", "compose"])
async def test_a_block_raises_its_first_error(delete: AsyncMock, form: str) -> None:
    with pytest.raises(KeyError):
        await use(form, AsyncMock(side_effect=KeyError), delete)
    with pytest.raises(PermissionDeniedError):
        await use(form, AsyncMock(), delete)


def test_an_interrupt_of_a_synchronous_block_is_not_lost(delete: AsyncMock) -> None:
    with Prism("127.0.0.1:1") as prism, pytest.raises(KeyboardInterrupt), prism.create():
        raise KeyboardInterrupt
    delete.assert_awaited_once()


async def test_a_cancelled_export_leaves_no_file(tmp_path: Path) -> None:
    async with AsyncPrism("127.0.0.1:1") as prism:
        task = asyncio.get_running_loop().create_task(prism.recordings.export("a", tmp_path / "a"))
        await asyncio.sleep(0)  # lets the export reach its first wait
        task.cancel()
        await asyncio.wait([task])
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize("make", [os.mkfifo, lambda path: os.symlink("target", path)])
async def test_an_export_replaces_only_a_regular_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, make: Callable[[Path], None]
) -> None:
    async def archive(*_: object) -> AsyncIterator[bytes]:
        yield b"data"

    monkeypatch.setattr("prism_client.aio.recordings.export_recording", archive)
    make(tmp_path / "special")
    recordings = AsyncPrism("127.0.0.1:1").recordings
    with pytest.raises(OSError, match=r"is not a regular file|is a symbolic link"):
        await recordings.export("a", tmp_path / "special")
    await recordings.export("a", longest := tmp_path / ("a" * 255))
    assert longest.read_bytes() == b"data"


async def test_no_region_is_asked_after_the_local_one_has_failed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    local = Mock(timeout_s=1)
    local.config.region = ""
    answer = asyncio.get_running_loop().create_future()

    async def ask(connection: Connection, _timeout_s: float) -> None:
        if connection is local:
            raise PermissionDeniedError("no")
        await answer

    known = [Region(name="west"), Region(name="east", is_here=True)]
    monkeypatch.setattr(regions, "list_regions", AsyncMock(return_value=known))
    with pytest.raises(PermissionDeniedError):
        await regions.ask_regions(local, ask)
    assert answer.cancelled()


@pytest.mark.parametrize("form", ["rollout", "grade"])
async def test_another_attempt_does_not_need_the_name_of_a_sandbox_that_is_being_deleted(
    monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    names: list[str] = []

    async def call(_self: Connection, _method: object, request: object, *_: object) -> object:
        if isinstance(request, pb.CreateSandboxRequest):
            names.append(request.name)
        return pb.Sandbox(id="sb-1", state=pb.SANDBOX_STATE_READY)

    monkeypatch.setattr(Connection, "call", call)
    work = AsyncMock(side_effect=[NodeUnreachableError("lost"), 1.0])
    async with AsyncPrism("127.0.0.1:1") as prism:
        assert await getattr(prism, form)(work, name="task") == 1.0
    assert names == ["task", ""]

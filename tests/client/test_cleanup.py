"""A cleanup that fails replaces neither a cancellation nor the error of its block."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import AsyncPrism, PermissionDeniedError, Prism
from prism_client.aio.connection import CleanupStack, Connection, complete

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

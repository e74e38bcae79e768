"""A file call always closes its files. An open one would block the deletion of its sandbox."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.api.files import FileService
from prism_agent.runtime.node_files.call import FileCall
from prism_contract.errors import AlreadyExistsError, NotFoundError
from tests.rigs.waiting import WAIT_S, until


@pytest.mark.parametrize("fault", ["cancelled wait", "failed cleanup"])
async def test_the_root_is_closed_after(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FileCall, "_become_user", Mock())
    observer, root = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    call = FileCall(root, 0, Mock())
    has_begun = threading.Event()
    may_end = threading.Event()

    async def work() -> None:
        if fault == "failed cleanup":
            await call.run(lambda tree: tree.on_close(Mock(side_effect=OSError)))
        await call.run(lambda _: (has_begun.set(), may_end.wait(WAIT_S)))

    with open(observer, "rb", buffering=0) as pipe:  # noqa: ASYNC230
        async with asyncio.TaskGroup() as group:
            group.create_task(work())
            await until(has_begun.is_set)
            if fault == "cancelled wait":
                call.end().cancel()  # as the cancellation of a task that awaits it does
                await asyncio.sleep(0)
            may_end.set()
        await asyncio.wait([call.end()])
        await until(lambda: pipe.read(1) == b"")


async def test_a_hang_up_after_the_last_data_lets_the_write_finish() -> None:
    finished = asyncio.Event()

    async def requests() -> AsyncIterator[sandbox_pb2.WriteFileRequest]:
        yield sandbox_pb2.WriteFileRequest(sandbox="sb", path="/f")

    async def finish(*_: object) -> None:
        writing.cancel()
        await asyncio.sleep(0)  # the cancellation would arrive here
        finished.set()

    sandboxes = MagicMock(histories=Mock(gate=lambda _: None, find=lambda _: None))
    call = sandboxes.open_files.return_value.__aenter__.return_value
    call.create.return_value = AsyncMock(finish=finish)
    service = Mock(wraps=FileService)(sandboxes)  # for mypy, the class is abstract
    writing = asyncio.get_running_loop().create_task(service.WriteFile(requests(), Mock()))
    with pytest.raises(asyncio.CancelledError):
        await writing
    assert finished.is_set()


async def test_a_conditional_write_does_not_conflict_with_its_own_lost_attempt() -> None:
    info = sandbox_pb2.FileInfo(path="/f")

    async def requests(request_id: str) -> AsyncIterator[sandbox_pb2.WriteFileRequest]:
        yield sandbox_pb2.WriteFileRequest(
            sandbox="sb", path="/f", if_missing=True, request_id=request_id
        )

    async def finish(*_: object) -> sandbox_pb2.FileInfo:
        writing.cancel()
        await asyncio.sleep(0)
        return info

    sandboxes = MagicMock(histories=Mock(gate=lambda _: None, find=lambda _: None))
    sandboxes.open_files.return_value.__aexit__.return_value = False
    call = sandboxes.open_files.return_value.__aenter__.return_value
    call.create.return_value = AsyncMock(finish=finish)
    call.describe.side_effect = [NotFoundError(""), info, info]
    service = Mock(wraps=FileService)(sandboxes)
    writing = asyncio.get_running_loop().create_task(service.WriteFile(requests("one"), Mock()))
    with pytest.raises(asyncio.CancelledError):
        await writing
    assert await service.WriteFile(requests("one"), AsyncMock()) == info
    with pytest.raises(AlreadyExistsError):
        await service.WriteFile(requests("two"), AsyncMock())

"""A chunk is written while the next one arrives, so its error comes later."""

import os
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_agent.guest.files.base import FileAccess
from prism_agent.runtime.node_files.call import FileCall
from prism_agent.runtime.node_files.files import NodeFiles
from prism_agent.runtime.node_files.writing import PendingFile
from prism_contract.errors import DiskFullError
from tests.rigs.waiting import WAIT_S


@pytest.fixture
async def call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[NodeFiles]:
    monkeypatch.setattr(FileCall, "_become_user", Mock())
    (tmp_path / "f").write_bytes(b"old")
    files = NodeFiles(os.open(tmp_path, os.O_RDONLY | os.O_DIRECTORY), 0, FileAccess())
    yield files
    await files.end()


async def test_a_write_returns_before_its_data_is_in_the_file(
    call: NodeFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_returned = threading.Event()
    write = PendingFile.write

    def write_late(file: PendingFile, data: bytes) -> None:
        assert has_returned.wait(WAIT_S)
        write(file, data)

    monkeypatch.setattr(PendingFile, "write", write_late)
    file = await call.create("/f")
    await file.write(b"one ")
    has_returned.set()
    await file.write(memoryview(b"two"))
    await file.finish(0, None, {})
    assert (tmp_path / "f").read_bytes() == b"one two"


@pytest.mark.parametrize("is_last", [True, False])
async def test_a_file_with_a_failed_write_never_replaces_the_old_one(
    is_last: bool, call: NodeFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PendingFile, "write", Mock(side_effect=[DiskFullError("full"), None]))
    file = await call.create("/f")
    await file.write(b"lost")
    if not is_last:
        with pytest.raises(DiskFullError):
            await file.write(b"written")
    with pytest.raises(DiskFullError):
        await file.finish(0, None, {})
    assert (tmp_path / "f").read_bytes() == b"old"

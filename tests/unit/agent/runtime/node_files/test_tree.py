"""Writes to files that code in the sandbox changes meanwhile."""

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from prism_agent.runtime.node_files.ids import SandboxIds
from prism_agent.runtime.node_files.tree import SandboxFiles
from prism_agent.runtime.node_files.writing import PendingFile
from prism_agent.turns import ProjectWork
from prism_contract.errors import WrongStateError
from prism_formats.checkpoints import StoppedError


@pytest.fixture
def without_unnamed_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the file system have no files without names, like overlays before Linux 6.6."""
    open_file = os.open

    def refuse(path: Any, flags: int, *arguments: Any, **options: Any) -> int:
        if flags & os.O_TMPFILE == os.O_TMPFILE:
            raise OSError(errno.EOPNOTSUPP, "")
        return open_file(path, flags, *arguments, **options)

    monkeypatch.setattr(os, "open", refuse)


@pytest.mark.timeout(20)
@pytest.mark.usefixtures("without_unnamed_files")
def test_a_shortened_new_file_does_not_keep_the_thread_busy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = tmp_path / "old"
    old.write_text("old")
    (tmp_path / "link").hardlink_to(old)  # so the content is copied into the old file
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
    pending = PendingFile(files, "/old")
    pending.write(b"x" * 100)
    (new,) = tmp_path.glob(".prism-*")
    send = os.sendfile

    def shorten(*arguments: Any) -> int:
        os.truncate(new, 10)
        return send(*arguments)

    monkeypatch.setattr(os, "sendfile", shorten)
    with pytest.raises(WrongStateError):
        pending.finish(0, None, {})
    files.close()
    assert not new.exists()


def test_a_copy_into_an_old_file_ends_with_the_sandbox(tmp_path: Path) -> None:
    old = tmp_path / "old"
    old.write_text("old")
    (tmp_path / "link").hardlink_to(old)
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
    pending = PendingFile(files, "/old")
    pending.write(b"x" * 100)
    work = ProjectWork("")
    work.stop()
    with pytest.raises(StoppedError):
        work.run(lambda: pending.finish(0, None, {}))
    files.close()

"""Writes to files that code in the sandbox changes meanwhile."""

import contextlib
import errno
import os
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from prism_agent.runtime.node_files.ids import SandboxIds
from prism_agent.runtime.node_files.tree import SandboxFiles
from prism_agent.runtime.node_files.writing import PendingFile
from prism_agent.turns import ProjectWork
from prism_contract.errors import DiskFullError, WrongStateError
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


def test_a_copy_into_an_old_file_does_not_begin_after_the_call_ended(tmp_path: Path) -> None:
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


@pytest.mark.parametrize(
    ("fault", "new", "result"),
    [("stop", "1234567", "1234567"), ("stop", "12", "12"), ("full disk", "1234567", "old")],
)
def test_an_overwrite_in_place_leaves_the_old_or_the_new_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, new: str, result: str
) -> None:
    (tmp_path / "old").write_text("old")
    (tmp_path / "link").symlink_to("old")
    work = ProjectWork("")
    send = os.sendfile

    def send_one_byte(target: int, source: int, offset: int, _size: int) -> int:
        if fault == "stop":
            work.stop()
        elif offset > 4:
            raise OSError(errno.ENOSPC, "")
        return send(target, source, offset, 1)

    monkeypatch.setattr(os, "sendfile", send_one_byte)
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
    pending = PendingFile(files, "/link")
    pending.write(new.encode())
    with contextlib.closing(files), contextlib.suppress(StoppedError, DiskFullError):
        work.run(lambda: pending.finish(0, None, {}))
    assert (tmp_path / "old").read_text() == result


def test_a_moved_link_is_described_with_its_target(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("target")
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
    with contextlib.closing(files):
        assert files.move("/link", "/moved").link_target == "target"


def test_a_replaced_file_without_any_permission_gets_none(tmp_path: Path) -> None:
    """Some distributions give /etc/shadow the mode 0."""
    (tmp_path / "shadow").touch(mode=0)
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
    with contextlib.closing(files):
        assert PendingFile(files, "/shadow").finish(0, None, {}).mode == 0
        assert PendingFile(files, "/new").finish(0, None, {}).mode == 0o644


@pytest.mark.parametrize(
    ("code", "path"), [(errno.ENOENT, "/a"), (errno.EMFILE, "/work/a"), (errno.EIO, "/work/a")]
)
def test_a_fault_of_the_node_does_not_change_what_a_relative_path_means(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, path: str
) -> None:
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()), "/work")
    monkeypatch.setattr(files.rights, "find", Mock(side_effect=OSError(code, "")))
    with contextlib.closing(files):
        assert files.absolute("a") == path

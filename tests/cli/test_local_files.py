"""Files that `prismctl` replaces atomically, such as backups and exports."""

import os
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_client.aio import recordings
from prism_client.atomic_files import write_atomically


@pytest.mark.parametrize("name", ["backup", "x" * 255], ids=["short", "longest"])
def test_the_old_file_stays_until_the_new_one_is_on_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    path = tmp_path / name
    path.write_text("old")
    synced: list[tuple[int, str]] = []
    monkeypatch.setattr(
        os, "fsync", lambda fd: synced.append((os.fstat(fd).st_size, path.read_text()))
    )
    with write_atomically(path) as file:
        file.write(b"newer")
    assert (5, "old") in synced
    assert path.read_text() == "newer"


def test_a_link_such_as_dev_stdout_is_not_replaced(tmp_path: Path) -> None:
    (tmp_path / "output").touch()
    link = tmp_path / "stdout"
    link.symlink_to("output")
    with pytest.raises(OSError, match="symbolic link"), write_atomically(link):
        pass
    assert link.is_symlink()


@pytest.mark.parametrize("name", ["missing/backup", "directory", "link"])
def test_an_error_names_the_file_that_the_caller_has_given(tmp_path: Path, name: str) -> None:
    (tmp_path / "directory").mkdir()
    (tmp_path / "link").symlink_to("other")
    with pytest.raises(OSError, match=f"/{name}'"), write_atomically(tmp_path / name):
        pass


async def test_an_export_syncs_its_file_and_then_its_directory_outside_of_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "export"
    synced: list[tuple[int, bool]] = []

    def fsync(descriptor: int) -> None:
        assert threading.current_thread() is not threading.main_thread()
        synced.append((os.fstat(descriptor).st_ino, path.exists()))

    async def parts(*_: object) -> AsyncIterator[bytes]:
        yield b"data"

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(recordings, "export_recording", parts)
    await recordings.AsyncRecordings(Mock()).export("name", path)
    assert synced == [(path.stat().st_ino, False), (path.parent.stat().st_ino, True)]

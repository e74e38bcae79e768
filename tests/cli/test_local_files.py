"""Files that `prismctl` replaces atomically, such as backups and exports."""

import os
from pathlib import Path

import pytest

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

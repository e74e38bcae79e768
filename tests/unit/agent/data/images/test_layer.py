"""Which changes of a sandbox become a layer."""

import io
import os
import tarfile
from pathlib import Path

import pytest

from tests.rigs.agent.steps import open_files
from tests.unit.agent.data.images.small_images import read_changes


def test_files_that_each_sandbox_gets_anew_are_left_out(tmp_path: Path) -> None:
    etc = tmp_path / "0/upper/etc"
    etc.mkdir(parents=True)
    for name in ("hosts", "hostname", "resolv.conf", "excluded", "motd"):
        (etc / name).write_text("changed")
    data = b"".join(read_changes(tmp_path, (), ["/etc/excluded"]))
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        assert archive.getnames() == ["etc", "etc/motd"]


def test_a_file_that_cannot_be_read_fails_the_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    upper = tmp_path / "0/upper"
    open_file = os.open
    upper.mkdir(parents=True)
    for number in range(300):
        (upper / str(number)).write_text(str(number))
    os.truncate(upper / "250", 20_000)  # `PlainFiles` gives up at a hole, as at an error

    def refuse(path: bytes, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        if path == b"250":
            raise OSError(5, "Input/output error")
        return open_file(path, flags, mode, dir_fd=dir_fd)

    monkeypatch.setattr(os, "open", refuse)
    with pytest.raises(OSError, match="Input/output error"):
        list(read_changes(tmp_path, ()))
    assert not [each for each in open_files() if each.startswith(f"{upper}/")], (
        "files are still open"
    )

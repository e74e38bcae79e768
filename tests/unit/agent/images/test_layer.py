"""Which changes of a sandbox become a layer."""

import os
from pathlib import Path

import pytest

from prism_agent.images.commits.layer import write_layer
from prism_agent.images.errors import ImageError


def test_files_that_each_sandbox_gets_anew_are_left_out(tmp_path: Path) -> None:
    etc = tmp_path / "upper/etc"
    etc.mkdir(parents=True)
    for name in ("hosts", "hostname", "resolv.conf", "excluded", "motd"):
        (etc / name).write_text("changed")
    write_layer(etc.parent, tmp_path / "layer", lambda _: None, ["/etc/excluded"])
    assert [each.name for each in (tmp_path / "layer/diff/etc").iterdir()] == ["motd"]


def test_error_names_the_file_that_cannot_be_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    upper, open_file = tmp_path / "upper", os.open
    upper.mkdir()
    for number in range(300):
        (upper / str(number)).write_text(str(number))

    def refuse(path: str, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        if path == "250":
            raise OSError(5, "Input/output error")
        return open_file(path, flags, mode, dir_fd=dir_fd)

    monkeypatch.setattr(os, "open", refuse)
    with pytest.raises(ImageError, match="file '/250' cannot be copied: Input/output error"):
        write_layer(upper, tmp_path / "layer", lambda _: None)
    targets = (os.readlink(each.path) for each in os.scandir("/proc/self/fd") if each.is_symlink())
    assert not [each for each in targets if each.startswith(f"{upper}/")], "files are still open"

"""Which changes of a sandbox become a layer."""

import io
import os
import tarfile
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from unittest.mock import Mock

import pytest
from blake3 import blake3

from prism_agent.api.commits import _read_layers
from prism_agent.data.images.image import Image
from prism_agent.data.snapshots.saving import DiskAccess, DiskReader
from prism_agent.data.snapshots.snapshot import SourceDisk
from tests.integration.agent.steps import open_files


def read_changes(
    disk: Path, layers: Sequence[Path], exclude: Sequence[str] = ()
) -> Iterator[bytes]:
    """Return the layer that a commit makes of a directory, on top of other directories."""

    def store(data: bytes) -> bytes:
        chunks[digest := blake3(data).digest()] = data
        return digest

    source = SourceDisk(disk, None, threading.Event())
    chunks = dict[bytes, bytes]()
    with DiskReader("", {}).reading(source, DiskAccess(source, disk), store) as tree:
        levels = Mock(tree=lambda _: tree)
    levels.read = lambda _, it: chunks[it.chunk][it.start : it.start + it.size]
    return _read_layers(levels, (), source, Image("", "", tuple(layers)), exclude)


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

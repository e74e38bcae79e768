"""Tar archives: read in one piece or in many, and written into a directory with hostile links."""

import contextlib
import os
import stat
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from prism_formats.archive import local, portable
from prism_formats.archive.entry import BLOCK, Entry
from prism_formats.archive.reader import ArchiveError, ArchiveReader

#: An archive that arrives in pieces of this size must mean the same.
_PIECE_BYTES = 100


class _Recorder:
    """Collects what a reader finds in an archive."""

    def __init__(self) -> None:
        self.found: list[Entry | bytes] = []

    def begin(self, entry: Entry) -> None:
        assert min(entry.size, entry.uid, entry.gid, *entry.device) >= 0, entry
        self.found += [entry, b""]

    def write(self, data: memoryview) -> None:
        self.found[-1] += data  # type: ignore[operator]

    def end(self) -> None:
        self.found.append(b"end")


def _read(data: bytes, piece_bytes: int) -> tuple[list[Entry | bytes], bool]:
    recorder = _Recorder()
    reader = ArchiveReader(recorder)
    try:
        for at in range(0, len(data), piece_bytes):
            reader.feed(data[at : at + piece_bytes])
    except ArchiveError:
        return recorder.found, False
    return recorder.found, reader.is_complete


def _with_checksums(data: bytes) -> bytes:
    """Correct the checksum of each header. Otherwise, hardly any change would get past it."""
    blocks = [data[at : at + BLOCK] for at in range(0, len(data), BLOCK)]
    return b"".join(
        block[:148] + b"%07o\0" % (sum(block[:148] + b" " * 8 + block[156:])) + block[156:]
        if len(block) == BLOCK and block[257:262] == b"ustar"
        else block
        for block in blocks
    )


def run(data: bytes) -> None:
    data = _with_checksums(data)
    found = _read(data, max(1, len(data)))
    assert _read(data, _PIECE_BYTES) == found
    for module in (local, portable):
        _unpack(data, module.open_unpacker)


def _unpack(data: bytes, open_unpacker: Callable[..., Any]) -> None:
    """Write an archive into a directory with links to another one, which must not change."""
    with tempfile.TemporaryDirectory() as directory:
        outside = Path(directory, "outside")
        inside = Path(directory, "inside")
        outside.mkdir()
        inside.mkdir()
        (outside / "file").write_bytes(b"outside")
        (inside / "a").symlink_to(outside)
        (inside / "b").symlink_to(outside / "file")
        before = _state(outside)
        with (
            contextlib.suppress(ArchiveError),
            open_unpacker(str(inside), b"", lambda _entry: None) as unpacker,
        ):
            unpacker.feed(data)
        assert sorted(os.listdir(directory)) == ["inside", "outside"]
        assert _state(outside) == before
        _check(inside)


def _state(directory: Path) -> list[tuple[str, int, int, int]]:
    """Return what changes if anything is done to a directory or its files."""
    found = [(path.name, path.lstat()) for path in (directory, *directory.iterdir())]
    return [(name, each.st_mode, each.st_nlink, each.st_ctime_ns) for name, each in found]


def _check(directory: Path) -> None:
    """Check that there are only files, directories and links, without special rights."""
    for path, directories, files in os.walk(directory):
        for name in directories + files:
            mode = os.lstat(os.path.join(path, name)).st_mode
            assert stat.S_ISREG(mode) or stat.S_ISDIR(mode) or stat.S_ISLNK(mode)
            assert not (stat.S_ISREG(mode) and mode & (stat.S_ISUID | stat.S_ISGID))
            assert not name.startswith(".prism-")

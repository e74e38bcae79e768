"""Copies on macOS and Windows. `test_hostile` tests both kinds of unpackers."""

import os
from pathlib import Path

import pytest

from prism_contract.limits import CHUNK_BYTES_MAX
from prism_formats.archive import portable
from prism_formats.archive.problems import EntryError
from tests.rigs.file_trees import pack, shape, unpack, unpack_portably


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    root = tmp_path / "tree"
    (root / "a" / "b").mkdir(parents=True)
    (root / "empty").mkdir(mode=0o711)
    (root / "a" / "run").write_bytes(b"#!/bin/sh\n")
    (root / "a" / "run").chmod(0o750)
    (root / "a" / "b" / "zero").write_bytes(b"")
    (root / "big").write_bytes(os.urandom(2 * CHUNK_BYTES_MAX + 77))
    (root / "up").symlink_to("../../elsewhere")
    os.utime(root / "big", ns=(0, 1_500_000_000_123_456_789))
    return root


def without_times_of_directories(root: Path) -> dict[bytes, tuple[object, ...]]:
    return {
        path: attributes if len(attributes) > 2 else attributes[:1]
        for path, attributes in shape(root).items()
        if path != b"/up"  # nor do links get the times of the originals
    }


def test_a_copy_is_like_the_original_in_both_directions(tree: Path, tmp_path: Path) -> None:
    uploaded = [part.data for part in portable.pack(str(tree), b"tree")]
    assert unpack(tmp_path, uploaded, b"up").problems == []
    downloaded = unpack_portably(tmp_path, [part.data for part in pack(tree)], b"down")
    assert downloaded.files == 4
    assert downloaded.problems == []
    assert portable.data_bytes((tree / "big").stat()) == 2 * CHUNK_BYTES_MAX + 77
    expected = without_times_of_directories(tree)
    assert without_times_of_directories(tmp_path / "up") == expected
    assert without_times_of_directories(tmp_path / "down") == expected
    assert os.readlink(tmp_path / "down" / "up") == os.readlink(tmp_path / "up" / "up")


def test_names_that_mean_something_else_on_windows_are_refused() -> None:
    assert portable.windows_name("common été.tar.gz".encode()) == "common été.tar.gz"
    for name in (b"C:x", b"..\\x", b"a/b", b"nul", b"COM1.txt", b"con .x", b"dot.", b" ", b"\xff"):
        with pytest.raises(EntryError):
            portable.windows_name(name)

"""The shortcuts for small files give the same result as the general path."""

import os
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_contract.limits import CHUNK_BYTES_MAX
from prism_formats.archive.entry import BLOCK, END, Entry, Kind, encode, padding
from prism_formats.archive.reader import ArchiveError, ArchiveReader
from prism_formats.archive.unpack import Unpacker
from prism_formats.checkpoints import StoppedError, at_checkpoints
from tests.rigs.file_trees import opened, pack
from tests.rigs.tar_headers import header, pax

TIME_NS = 1_700_000_000_123_456_789


def file(path: bytes, data: bytes = b"new", time_ns: int = TIME_NS) -> bytes:
    entry = Entry(path, Kind.FILE, 0o4755, 7, 8, time_ns, len(data))
    return encode(entry) + data + padding(len(data))


def read(archive: bytes, piece_bytes: int) -> list[object]:
    """Return each entry with its position and data, and the error if there is one."""
    found: list[object] = []
    handler = Mock(
        begin=lambda entry: found.append((entry, reader.position)),
        write=found.extend,
        end=lambda: found.append("end"),
    )
    reader = ArchiveReader(handler)
    try:
        for at in range(0, len(archive), piece_bytes):
            reader.feed(archive[at : at + piece_bytes])
    except ArchiveError as error:
        found.append(error.message)
    return [*found, reader.is_complete]


ENTRIES = {
    "exact time": file(b"a"),
    "whole seconds": file(b"a", time_ns=5 * 10**9),
    "far future": file(b"a", time_ns=9_999_999_999 * 10**9 + 1),
    "empty": file(b"a", b""),
    "longest name": file(b"\xff" * 100),
    "long name": file(b"a" * 101),
    "old directory": file(b"a/"),
    "NUL": file(b"a\0b"),
    "damaged": file(b"abc").replace(b"abc", b"abd"),
    "records": pax(b"path=other") + file(b"a"),
    "empty long name": header(b"0", b"L") + file(b"a"),
    "global records": pax(b"uid=3", kind=b"g") + file(b"a") + file(b"b"),
    "many": file(b"a") * 600,
}


@pytest.mark.parametrize("name", ENTRIES)
def test_an_archive_means_the_same_in_pieces_of_any_size(name: str) -> None:
    archive = file(b"first") + ENTRIES[name] + file(b"last") + END
    expected = read(archive, BLOCK - 1)
    assert read(archive, len(archive)) == expected
    assert read(archive, 9 * BLOCK + 1) == expected


def test_a_copy_stops_between_files_that_are_parsed_already() -> None:
    handler = Mock()

    def stop_after_one() -> None:
        if handler.end.called:
            raise StoppedError

    reader = ArchiveReader(handler)
    with at_checkpoints(stop_after_one), pytest.raises(StoppedError):
        reader.feed(file(b"a") * 10 + END)
    assert handler.begin.call_count == 1
    assert not reader.is_complete


def test_names_that_are_taken_in_a_new_directory_are_checked(tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(b"secret")
    made = tmp_path / "d"
    with opened(tmp_path) as root, closing(Unpacker(root)) as unpacker:
        unpacker.feed(file(b"d/twice", b"old"))
        (made / "link").symlink_to(tmp_path / "secret")
        (made / "directory").mkdir()
        os.mkfifo(made / "pipe")
        for name in (b"twice", b"link", b"directory", b"pipe"):
            unpacker.feed(file(b"d/" + name))
    assert [each.path for each in unpacker.problems] == [b"d/directory", b"d/pipe"]
    assert sorted(os.listdir(made)) == ["directory", "link", "pipe", "twice"]
    assert (made / "twice").read_bytes() == b"new"
    assert (made / "link").read_bytes() == b"new"
    assert (tmp_path / "secret").read_bytes() == b"secret"


def test_an_incomplete_file_does_not_appear_in_a_new_directory(tmp_path: Path) -> None:
    with opened(tmp_path) as root, closing(Unpacker(root)) as unpacker:
        unpacker.feed(file(b"d/a", bytes(5000))[:3000])
        assert not (tmp_path / "d/a").exists()
    assert os.listdir(tmp_path / "d") == []


def test_small_files_cause_no_small_parts(tmp_path: Path) -> None:
    for number in range(100):
        (tmp_path / str(number)).write_bytes(bytes(30_000))
    *sizes, _ = (len(part.data) for part in pack(tmp_path))
    assert all(CHUNK_BYTES_MAX / 2 < size <= CHUNK_BYTES_MAX for size in sizes)

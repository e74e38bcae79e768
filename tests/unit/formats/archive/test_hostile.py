"""A hostile archive writes nothing outside of the destination, and costs little memory."""

import gc
import os
import tracemalloc
from array import array
from collections.abc import Callable, Sequence
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_contract.errors import WrongStateError
from prism_contract.limits import MIB
from prism_formats.archive.entry import BLOCK, END, Entry, Kind, encode, padding
from prism_formats.archive.local import open_unpacker
from prism_formats.archive.reader import ArchiveError
from prism_formats.archive.unpack import Owners
from prism_formats.archive.writer import ArchiveWriter
from tests.rigs import file_trees as trees

Unpack = Callable[..., ArchiveWriter]


@pytest.fixture(params=["linux", "portable"])
def unpack(request: pytest.FixtureRequest) -> Unpack:
    return trees.unpack if request.param == "linux" else trees.unpack_portably


def file(path: bytes, data: bytes = b"new", mode: int = 0o644) -> bytes:
    return encode(Entry(path, Kind.FILE, mode, size=len(data))) + data + padding(len(data))


def directory(path: bytes, mode: int = 0o755) -> bytes:
    return encode(Entry(path, Kind.DIRECTORY, mode))


def symlink(path: bytes, target: bytes) -> bytes:
    return encode(Entry(path, Kind.SYMLINK, target=target))


def hard_link(path: bytes, target: bytes) -> bytes:
    return encode(Entry(path, Kind.HARD_LINK, target=target))


@pytest.fixture
def outside(tmp_path: Path) -> Path:
    made = tmp_path / "outside"
    made.mkdir()
    (made / "secret").write_bytes(b"secret")
    (made / "secret").chmod(0o600)
    (tmp_path / "here").mkdir()
    return made


@pytest.mark.parametrize(
    "entries",
    [
        [file(b"../outside/new")],
        [file(b"a/../../outside/new")],
        [directory(b"..", 0o777)],
        [symlink(b"link", b"../outside"), file(b"link/new")],
        [symlink(b"link", b"../outside"), directory(b"link", 0o777), file(b"link/new")],
        [symlink(b"link", b"../outside/secret"), file(b"link"), file(b"link", mode=0o777)],
        [symlink(b"link", b"../outside"), hard_link(b"got", b"link/secret")],
        [hard_link(b"got", b"../outside/secret"), file(b"got", mode=0o777)],
        [symlink(b"link", b"../outside/secret"), hard_link(b"got", b"link"), file(b"got")],
        [directory(b"d"), symlink(b"d", b"../outside"), file(b"d/new")],
        [hard_link(b"got", b"/outside/secret")],
    ],
)
@pytest.mark.parametrize("name", [b"", b"copy"])
def test_nothing_is_written_or_linked_outside_of_the_destination(
    unpack: Unpack, tmp_path: Path, outside: Path, entries: Sequence[bytes], name: bytes
) -> None:
    if name:
        entries = [directory(b"."), *entries]
    before = outside.stat().st_mode
    unpack(tmp_path / "here", [*entries, END], name)
    assert os.listdir(outside) == ["secret"]
    secret = (outside / "secret").stat()
    assert secret.st_nlink == 1
    assert secret.st_mode & 0o777 == 0o600
    assert outside.stat().st_mode == before
    assert (outside / "secret").read_bytes() == b"secret"
    assert sorted(os.listdir(tmp_path)) == ["here", "outside"]


def test_links_in_the_destination_are_not_followed(
    unpack: Unpack, tmp_path: Path, outside: Path
) -> None:
    here = tmp_path / "here"
    (here / "d").symlink_to(outside)
    (here / "f").symlink_to(outside / "secret")
    entries = [directory(b"d"), file(b"d/secret"), file(b"d/x/y"), file(b"f"), file(b"last")]
    result = unpack(here, [*entries, END])
    assert [each.path for each in result.problems] == [b"d"]  # and not each file in it
    assert (outside / "secret").read_bytes() == b"secret"
    assert os.listdir(outside) == ["secret"]
    assert (here / "f").read_bytes() == b"new"
    assert not (here / "f").is_symlink()
    assert (here / "last").exists()


def test_an_archive_of_one_file_cannot_write_other_files(unpack: Unpack, tmp_path: Path) -> None:
    entries = [file(b"wanted"), file(b".bashrc"), file(b"wanted/../.profile"), directory(b"bin")]
    result = unpack(tmp_path, [*entries, END], b"copy")
    assert os.listdir(tmp_path) == ["copy"]
    assert result.failures == 3


def test_only_files_are_replaced(unpack: Unpack, tmp_path: Path) -> None:
    (tmp_path / "d").mkdir()
    os.mkfifo(tmp_path / "pipe")
    entries = [file(b"d"), file(b"pipe"), symlink(b"d", b"x"), symlink(b"pipe", b"x")]
    device = bytearray(file(b"null", b""))
    device[156] = ord("3")
    device[148:156] = b"        "
    device[148:156] = b"%06o\0 " % sum(device[:512])
    result = unpack(tmp_path, [*entries, bytes(device), END])
    assert sorted(os.listdir(tmp_path)) == ["d", "pipe"]
    assert [each.path for each in result.problems] == [b"d", b"pipe", b"d", b"pipe", b"null"]


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b"\x1f\x8b" + bytes(600), "not a tar archive"),
        (encode(Entry(b"x" * 2_000_000, Kind.FILE)), "of headers"),
        (encode(Entry(b"x\0y" + b"z" * 100, Kind.FILE)), "NUL"),
        (encode(Entry(b"x", Kind.FILE, size=100, extents=array("q", (0, 10, 5, 10)))), "overlap"),
        (encode(Entry(b"x", Kind.FILE, size=100, extents=array("q", (50, 2**62)))), "outside"),
        (encode(Entry(b"x", Kind.FILE, modified_ns=1)).replace(b"21 mtime", b"00 mtime"), "pax"),
    ],
    ids=["gzip", "long name", "NUL", "extents overlap", "extent outside", "record without length"],
)
def test_an_invalid_archive_is_refused(
    unpack: Unpack, tmp_path: Path, data: bytes, words: str
) -> None:
    with pytest.raises(ArchiveError, match=words):
        unpack(tmp_path, [data])
    assert os.listdir(tmp_path) == []


def test_an_interrupted_archive_leaves_no_incomplete_file(unpack: Unpack, tmp_path: Path) -> None:
    (tmp_path / "old").write_bytes(b"old")
    result = unpack(tmp_path, [file(b"first"), file(b"old", bytes(5000))[:3000]])
    assert not result.is_complete
    assert sorted(os.listdir(tmp_path)) == ["first", "old"]
    assert (tmp_path / "old").read_bytes() == b"old"


def headers_only(size: int) -> bytes:
    """Return pax headers of an entry, without the entry."""
    entry = Entry(b"x", Kind.FILE, attributes={b"user.%d" % size: b"a" * size})
    return encode(entry)[:-BLOCK]


def test_the_headers_of_an_entry_take_little_memory_together(
    unpack: Unpack, tmp_path: Path
) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(ArchiveError, match="of headers"):
            unpack(tmp_path, (headers_only(1_000_000 + number) for number in range(50)))
        assert tracemalloc.get_traced_memory()[1] < 10 * MIB
    finally:
        tracemalloc.stop()


def test_an_interrupted_archive_leaves_nothing_in_memory(unpack: Unpack, tmp_path: Path) -> None:
    gc.disable()
    tracemalloc.start()
    try:
        for _ in range(5):
            unpack(tmp_path, [headers_only(1_000_000)])
        assert tracemalloc.get_traced_memory()[0] < 1 * MIB
    finally:
        tracemalloc.stop()
        gc.enable()


def test_attributes_of_directories_in_each_other_are_limited(tmp_path: Path) -> None:
    path = b""
    entries = []
    for number in range(40):
        path += b"%d/" % number
        attributes = {b"user.%d" % each: b"a" * 60_000 for each in range(16)}
        entries.append(
            encode(Entry(path.rstrip(b"/"), Kind.DIRECTORY, 0o755, attributes=attributes))
        )
    result = trees.unpack(tmp_path, [*entries, END])
    messages = {each.message for each in result.problems}
    assert "its extended attributes were left out: too many" in messages


def test_names_of_waiting_directories_use_little_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A sandbox can have millions of directories next to each other."""
    monkeypatch.setattr("prism_formats.archive.pack._WAITING_BYTES_MAX", 100 * 50)
    for parent in ("a", "b", "c"):
        for number in range(90):
            (tmp_path / parent / str(number)).mkdir(parents=True)
    assert trees.pack(tmp_path)  # there are many, but few wait at the same time
    for number in range(90, 110):
        (tmp_path / "b" / str(number)).mkdir()
    with pytest.raises(WrongStateError, match="with tar"):
        trees.pack(tmp_path)


def test_the_problems_that_are_kept_are_limited(unpack: Unpack, tmp_path: Path) -> None:
    result = unpack(tmp_path, [*[file(b"../x")] * 1500, END])
    assert result.failures == 1500
    assert len(result.problems) == 1000
    result = unpack(tmp_path, [*[file(b"../" + b"x" * 200_000)] * 20, END])
    assert result.failures == 20
    assert 0 < len(result.problems) < 11


def test_a_directory_with_an_invalid_owner_is_skipped(tmp_path: Path) -> None:
    def owner_of(entry: Entry) -> None:
        if entry.kind is Kind.DIRECTORY:
            raise WrongStateError("no such user")

    data = [directory(b"a"), file(b"a/x"), directory(b"b"), file(b"c"), END]
    trees.unpack(tmp_path, data, owners=Owners(owner_of))
    assert (tmp_path / "c").exists()
    assert not (tmp_path / "a/x").exists()


def test_no_name_links_to_an_unreadable_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "name1").touch()
    (tmp_path / "name2").hardlink_to(tmp_path / "name1")
    monkeypatch.setattr("prism_formats.archive.pack._read_all", Mock(side_effect=OSError(13, "no")))
    assert b"tree/name" not in b"".join(part.data for part in trees.pack(tmp_path))


@pytest.mark.parametrize("kind", [Kind.DIRECTORY, Kind.SYMLINK])
def test_an_owner_that_cannot_be_set_harms_no_other_entry(tmp_path: Path, kind: Kind) -> None:
    bad = [encode(Entry(name, kind, uid=2**32, target=b"/etc")) for name in (b"a", b"b")]
    good = encode(Entry(b"good", Kind.FILE, 0o644, os.getuid(), os.getgid()))
    with open_unpacker(str(tmp_path), b"", Mock(), keep_owners=True) as unpacker:
        unpacker.marks_links = True
        unpacker.feed(b"".join([*bad, good, END]))
    assert [each.path for each in unpacker.problems] == [b"a", b"b"]
    assert [each.name for each in tmp_path.iterdir() if not each.is_dir()] == ["good"]
    assert not any(each.is_symlink() for each in tmp_path.iterdir())


def test_a_directory_after_its_files_gets_its_permissions(tmp_path: Path) -> None:
    archive = file(b"a/b/key") + directory(b"a/b", 0o700) + directory(b"a", 0o750) + END
    with open_unpacker(str(tmp_path), b"", Mock()) as unpacker:
        unpacker.feed(archive)
    assert [(tmp_path / name).stat().st_mode & 0o777 for name in ("a", "a/b")] == [0o750, 0o700]


def test_a_problem_names_its_own_entry(tmp_path: Path) -> None:
    with open_unpacker(str(tmp_path), b"", Mock()) as unpacker:
        unpacker.feed(file(b"a") + directory(b"a") + file(b"../b") + END)
    assert [each.path for each in unpacker.problems] == [b"a", b"../b"]

"""The archive of a data set, and what its sources refuse."""

import io
import os
import tarfile
from pathlib import Path

import pytest

from prism_client import ClientError, InvalidArgumentError
from prism_client.data_sets.archive import Archive, Read, find_parts
from prism_client.data_sets.sources import File, open_source
from prism_contract.limits import GIB, MIB
from prism_formats.archive import links
from prism_formats.archive.entry import END, Kind


def files(*paths: str, size: int = 1) -> list[File]:
    return [File(path.encode(), Kind.FILE, size) for path in paths]


def keys(archive: Archive) -> set[bytes]:
    return {each.key for each in archive.parts}


def test_layout_is_that_of_the_tar_file_with_the_table_at_its_beginning(tmp_path: Path) -> None:
    sizes = {"a": 0, "b" * 99: 511, "c" * 100: 512, "d" * 101: 4 * MIB + 1, "é": 8 * MIB}
    (directory := tmp_path / ("e" * 100)).mkdir()
    for name, size in sizes.items():
        (tmp_path / name).write_bytes(os.urandom(size))
    (directory / "link").symlink_to("t" * 300)
    source = open_source(str(tmp_path))
    archive = Archive(source.list())
    parts = [
        b"".join(source.read(*it) if isinstance(it, Read) else it for it in each.pieces(MIB))
        for each in archive.parts
    ]
    data = b"".join((archive.beginning, *parts, END))
    assert len(data) == archive.size_bytes
    found = find_parts(data[:MIB], len(data))
    assert [data[at : at + size] for (_, size), at in found.items()] == parts
    assert len(find_parts(data[:MIB], len(data) - len(END) - 1)) == len(parts) - 1
    assert find_parts(data[512:], len(data)) == find_parts(data[:520], 520) == {}
    with tarfile.open(fileobj=io.BytesIO(data)) as opened:
        assert {it.name: it.size for it in opened if it.name in sizes} == sizes
        assert opened.getmember(f"{directory.name}/link").linkname == "t" * 300


def test_new_file_changes_only_the_part_that_it_is_in() -> None:
    before = files(*(f"{number:05}.jpg" for number in range(5000)), size=30_000)
    old = keys(Archive(before))
    new = keys(Archive([*before, *files("00017a.jpg")]))
    assert 15 < len(old) < 80
    assert len(old - new) == 1


def test_changed_file_is_noticed_also_with_its_old_size_and_time(tmp_path: Path) -> None:
    (path := tmp_path / "file").write_text("old")
    source = open_source(str(tmp_path))
    status = path.stat()
    (listed,) = source.list()
    while path.stat().st_ctime_ns == status.st_ctime_ns:  # the kernel's clock has ticks
        path.write_text("new")
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert keys(Archive([listed])).isdisjoint(keys(Archive(source.list())))
    with pytest.raises(ClientError, match="has changed during the import"):
        source.read(listed, 0, 3)


@pytest.mark.parametrize("path", ["../a", "a//b", "/a", "a/", "a/./b", "a/.wh.b", "x" * 256])
def test_name_that_would_mean_something_else_is_refused(path: str) -> None:
    with pytest.raises(ClientError, match="no file of a data set can have this name"):
        Archive(files(path))


@pytest.mark.parametrize(
    ("listed", "message"),
    [
        ([], "has no files"),
        (files("a", "a/b"), "a is a file and a directory"),
        (files("a/b", "a"), "a is a file and a directory"),
        (files("a", size=501 * GIB), "more than 500 GiB"),
    ],
)
def test_what_no_node_could_store_is_refused_before_it_is_sent(
    listed: list[File], message: str
) -> None:
    with pytest.raises(ClientError, match=message):
        Archive(listed)


def test_pipes_and_links_from_sandboxes_are_not_read(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(ClientError, match="is a pipe"):
        Archive(open_source(str(tmp_path)).list())
    (tmp_path / "new").symlink_to("/etc")
    links.place_marked(str(tmp_path / "new"), str(tmp_path / "link"))
    with pytest.raises(ClientError, match="cannot be read"):
        open_source(str(tmp_path / "link"))
    (tmp_path / "pipe").unlink()
    with pytest.raises(ClientError, match="that a sandbox has made"):
        Archive(open_source(str(tmp_path), "follow").list())


def test_versions_that_were_written_at_the_same_time_get_different_times() -> None:
    def time_s(version: bytes) -> float:
        archive = Archive([File(b"a", Kind.FILE, 1, version, changed_ns=2 * 10**18)])
        with tarfile.open(fileobj=io.BytesIO(archive.beginning + END)) as opened:
            return opened.getmember(".wh..wh.prism-time").mtime

    assert 2e9 < time_s(b"1") == time_s(b"1") != time_s(b"2") < 2e9 + 1


@pytest.mark.parametrize("target", ["../blob", "../set/own", "{}/set/own", "d/up/../../blob"])
def test_link_that_would_dangle_is_refused_unless_it_is_followed(
    tmp_path: Path, target: str
) -> None:
    ((top := tmp_path / "set") / "d").mkdir(parents=True)
    (top / "e").mkdir()
    for name in ("blob", "set/own"):
        (tmp_path / name).write_text("data")
    (top / "d/up").symlink_to("../e")
    Archive(open_source(str(top)).list())
    (top / "link").symlink_to(target.format(tmp_path))
    with pytest.raises(InvalidArgumentError, match="would lead out of the data set"):
        Archive(open_source(str(top)).list())
    source = open_source(str(top), "follow")
    assert [source.read(it, 0, 4) for it in source.list() if it.path == b"link"] == [b"data"]
    (top / "loop").symlink_to(".")
    with pytest.raises(ClientError, match="levels of symbolic links"):
        Archive(source.list())

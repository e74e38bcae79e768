"""Copies are like the original, and tar understands the archives."""

import gzip
import io
import lzma
import os
import random
import subprocess
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_contract.errors import SandboxGoneError
from prism_contract.limits import CHUNK_BYTES_MAX, MIB
from prism_formats.archive.entry import Entry, Kind, encode
from prism_formats.archive.members import check_archive
from prism_formats.archive.pack import Packer
from prism_formats.archive.reader import PATH_BYTES_MAX
from prism_formats.archive.system import redirected
from prism_formats.archive.unpack import Owners, Unpacker
from tests.rigs.file_trees import copy, opened, pack, shape, unpack, unpack_portably

ODD_NAME = b"line\nbreak \xff\xfe"


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    root = tmp_path / "tree"
    (root / "a" / "read-only").mkdir(parents=True)
    (root / "empty").mkdir(mode=0o711)
    (root / "a" / "run").write_bytes(b"#!/bin/sh\n")
    (root / "a" / "run").chmod(0o750)
    (root / "a" / "read-only" / "file").write_bytes(b"x")
    (root / "zero").write_bytes(b"")
    (root / "big").write_bytes(os.urandom(2 * CHUNK_BYTES_MAX + 77))
    (root / ("long" * 60)).write_bytes(b"long")
    (root / os.fsdecode(ODD_NAME)).write_bytes(b"odd")
    os.link(root / "a" / "run", root / "other-name")
    (root / "absolute").symlink_to("/usr/bin/python3")
    (root / "dangling").symlink_to("no/such/" + "file" * 50)
    (root / "up").symlink_to("../../elsewhere")
    os.symlink(ODD_NAME, bytes(root) + b"/to-odd")
    os.utime(root / "zero", ns=(0, 1_500_000_000_123_456_789))
    os.utime(root / "a" / "run", ns=(0, -1_500_000_001))
    os.utime(root / "absolute", ns=(0, 7), follow_symlinks=False)
    (root / "a" / "read-only").chmod(0o555)
    os.utime(root / "a", ns=(0, 1_000_000_000))
    return root


def test_a_copy_has_the_same_names_modes_times_links_and_contents(
    tree: Path, tmp_path: Path
) -> None:
    result = copy(tree, tmp_path)
    assert result.problems == []
    assert result.files == 11
    assert shape(tmp_path / "copy") == shape(tree)
    # A second copy replaces all files, also in a read-only directory.
    assert copy(tree, tmp_path).problems == []
    assert shape(tmp_path / "copy") == shape(tree)


def test_set_id_bits_are_kept_only_with_the_owners(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    (tmp_path / "file").chmod(0o6755)
    data = [part.data for part in pack(tmp_path / "file")]
    unpack(tmp_path, data, b"plain")
    assert (tmp_path / "plain").stat().st_mode & 0o7777 == 0o755

    unpack(tmp_path, data, b"exact", Owners(are_kept=True))
    assert (tmp_path / "exact").stat().st_mode & 0o7777 == 0o6755


def test_an_existing_directory_keeps_its_permissions(tmp_path: Path) -> None:
    (tmp_path / "tree" / "tmp").mkdir(parents=True)
    (tmp_path / "copy" / "tmp").mkdir(parents=True)
    (tmp_path / "copy" / "tmp").chmod(0o1777)
    copy(tmp_path / "tree", tmp_path)
    assert (tmp_path / "copy" / "tmp").stat().st_mode & 0o7777 == 0o1777


@pytest.mark.parametrize("unpack", [unpack, unpack_portably])
def test_holes_are_kept(tmp_path: Path, unpack: Callable[..., object]) -> None:
    size = 10 << 30
    (tmp_path / "tree").mkdir()
    with (tmp_path / "tree" / "sparse").open("wb") as file:
        file.truncate(size)
        file.seek(5 << 30)
        file.write(b"middle")
    with (tmp_path / "tree" / "hole").open("wb") as file:
        file.truncate(MIB)
    parts = pack(tmp_path / "tree")
    assert sum(len(part.data) for part in parts) < MIB
    unpack(tmp_path, [part.data for part in parts], b"copy")
    status = (tmp_path / "copy" / "sparse").stat()
    assert status.st_size == size
    assert status.st_blocks * 512 < MIB
    with (tmp_path / "copy" / "sparse").open("rb") as file:
        file.seek((5 << 30) - 1)
        assert file.read(8) == b"\0middle\0"
    assert (tmp_path / "copy" / "hole").read_bytes() == bytes(MIB)


def test_a_tree_can_be_deeper_than_the_longest_path(tmp_path: Path) -> None:
    depth = 1400  # 4,200 bytes; more than the 1,024 descriptors of a process
    (tmp_path / "tree").mkdir()
    directory = os.open(tmp_path / "tree", os.O_PATH)
    for _ in range(depth):
        os.mkdir("dd", dir_fd=directory)
        child = os.open("dd", os.O_PATH, dir_fd=directory)
        os.close(directory)
        directory = child
    os.close(os.open("file", os.O_CREAT | os.O_WRONLY, dir_fd=directory))
    os.close(directory)
    result = copy(tmp_path / "tree", tmp_path)
    assert result.files == 1
    assert result.problems == []
    found = subprocess.run(
        ["find", tmp_path / "copy", "-name", "file", "-printf", "%d"],
        stdout=subprocess.PIPE,
        check=True,
    )
    assert found.stdout == b"%d" % (depth + 1)
    subprocess.run(["rm", "-rf", tmp_path / "tree", tmp_path / "copy"], check=True)


def test_pipes_and_sockets_are_left_out_with_a_warning(tmp_path: Path) -> None:
    (tmp_path / "tree").mkdir()
    os.mkfifo(tmp_path / "tree" / "pipe")
    (problem,) = [each for part in pack(tmp_path / "tree") for each in part.problems]
    assert problem.path == b"pipe"
    assert problem.is_warning
    assert copy(tmp_path / "tree", tmp_path).files == 0


@pytest.mark.parametrize("format_name", ["gnu", "pax"])
def test_archives_of_tar_are_read(tree: Path, tmp_path: Path, format_name: str) -> None:
    with (tree / "sparse").open("wb") as file:
        for at in range(0, 40 * MIB, MIB):  # more extents than fit in one header
            file.seek(at)
            file.write(b"x")
    command = ["tar", f"--format={format_name}", "-c", "--sparse", "-C", str(tree), "."]
    data = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
    (tmp_path / "copy").mkdir()
    pieces = [data[at : at + 100_001] for at in range(0, len(data), 100_001)]
    assert unpack(tmp_path / "copy", pieces).problems == []
    original = shape(tree)
    copied = shape(tmp_path / "copy")
    assert original.keys() == copied.keys()
    for path, (mode, _, *rest) in copied.items():
        if path:  # an existing directory keeps its attributes
            assert (mode, *rest) == (original[path][0], *original[path][2:]), path
    assert (tmp_path / "copy" / "sparse").stat().st_blocks * 512 < 40 * MIB


def test_tar_reads_the_archives(tree: Path, tmp_path: Path) -> None:
    data = b"".join(part.data for part in pack(tree, b"copy"))
    subprocess.run(["tar", "-xp", "-C", tmp_path], input=data, check=True)
    assert shape(tmp_path / "copy") == shape(tree)


def test_a_file_that_becomes_shorter_is_reported_and_not_kept(tmp_path: Path) -> None:
    (tmp_path / "tree").mkdir()
    (tmp_path / "tree" / "log").write_bytes(bytes(3 * CHUNK_BYTES_MAX))
    with opened(tmp_path / "tree") as root:
        parts = Packer(root, b"tree").parts()
        seen = [next(parts), next(parts)]
        (tmp_path / "tree" / "log").write_bytes(b"short")
        seen += parts
    assert [each.path for part in seen for each in part.problems] == [b"log"]
    with opened(tmp_path) as root:
        unpacker = Unpacker(root, b"copy")
        for part in seen:
            if part.is_damaged:
                unpacker.discard_file()
            unpacker.feed(part.data)
        unpacker.close()
    assert unpacker.is_complete
    assert os.listdir(tmp_path / "copy") == []


def test_a_copy_fails_if_its_virtual_machine_ends_between_two_directories(tmp_path: Path) -> None:
    def open_root_only(path: str | bytes, flags: int, dir_fd: int | None = None) -> int:
        if dir_fd is not None:
            raise SandboxGoneError("the sandbox ended")
        return os.open(path, flags)

    (tmp_path / "directory").mkdir()
    guest = Mock(wraps=os, open=open_root_only)
    with opened(tmp_path) as root, redirected(guest), pytest.raises(SandboxGoneError):
        list(Packer(root, b".").parts())


def test_a_path_that_is_too_long_does_not_spoil_the_archive(tmp_path: Path) -> None:
    (tmp_path / "tree" / "deep").mkdir(parents=True)
    (tmp_path / "tree" / "deep" / ("f" * 255)).touch()
    (tmp_path / "tree" / "file").touch()
    with opened(tmp_path / "tree") as root:
        parts = list(Packer(root, b"n" * (PATH_BYTES_MAX - 256)).parts())
    assert unpack(tmp_path, [part.data for part in parts], b"copy").files == 1
    assert [problem.path for part in parts for problem in part.problems] == [b"deep"]


def test_damaged_data_in_a_gzip_archive_is_noticed(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"original")
    data = gzip.compress(b"".join(part.data for part in pack(tmp_path / "file")), compresslevel=0)
    check_archive(io.BytesIO(data + b"a signature"), MIB)
    with pytest.raises(ValueError, match="CRC"):
        check_archive(io.BytesIO(data.replace(b"original", b"replaced")), MIB)


def test_damaged_data_in_an_xz_archive_is_noticed(tmp_path: Path) -> None:
    # xz stores random data as it is, so only the checksum at the end shows the change.
    noise = random.Random(0).randbytes(400_000)
    (tmp_path / "file").write_bytes(noise[:200_000] + b"original" + noise[200_000:])
    data = lzma.compress(b"".join(part.data for part in pack(tmp_path / "file")))
    check_archive(io.BytesIO(data + b"a long signature"), MIB)
    with pytest.raises(ValueError, match="Corrupt"):
        check_archive(io.BytesIO(data.replace(b"original", b"replaced")), MIB)


@pytest.mark.parametrize("umask", [0o022, 0o077])
@pytest.mark.parametrize("mode", [0o644, 0o755, 0o640, 0o666])
def test_an_incomplete_file_allows_others_only_what_all_may_read(
    tmp_path: Path, umask: int, mode: int
) -> None:
    def create(path: bytes, flags: int, mode: int, dir_fd: int) -> int:
        return os.open(path, flags, mode & ~umask, dir_fd=dir_fd)

    calls = Mock(wraps=os, open=create)
    with opened(tmp_path) as root, redirected(calls), closing(Unpacker(root)) as unpacker:
        unpacker.feed(encode(Entry(b"file", Kind.FILE, mode, size=2)) + b"a")
        (incomplete,) = tmp_path.iterdir()
        allowed = mode & 0o055 if mode & 0o004 else 0
        assert not incomplete.stat().st_mode & 0o077 & ~allowed
        unpacker.feed(b"b")
    assert (tmp_path / "file").stat().st_mode & 0o7777 == mode

"""Extended attributes, ACLs and file capabilities in archives."""

import os
import struct
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_formats.archive.entry import END, Entry, Kind, encode
from prism_formats.archive.local import open_unpacker
from prism_formats.archive.system import redirected
from prism_formats.archive.unpack import Owners, Unpacker
from tests import needs
from tests.rigs.file_trees import (
    ACCESS,
    CAPABILITIES,
    CAPABILITY,
    acl,
    copy,
    pack,
    unpack,
)

DEFAULT = "system.posix_acl_default"


def attributes_of(path: Path) -> dict[str, bytes]:
    return {name: os.getxattr(path, name) for name in os.listxattr(path)}


def _has_attributes(path: Path) -> bool:
    try:
        os.setxattr(path, "user.probe", b"")
    except OSError:
        return False
    os.removexattr(path, "user.probe")
    return True


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A directory with a file. Both have attributes, and the file is executable."""
    tree = tmp_path / "tree"
    tree.mkdir()
    (tree / "file").write_bytes(b"x")
    needs.Need(
        "extended attributes", lambda: _has_attributes(tmp_path), "TMPDIR=/var/tmp make test"
    ).check()
    os.setxattr(tree, "user.directory", b"1")
    os.setxattr(tree / "file", "user.odd=%é\n", b"\0\xff=\n")
    os.setxattr(tree, DEFAULT, acl(1000))
    os.setxattr(tree / "file", ACCESS, acl(1000))
    return tree


def test_a_copy_has_the_attributes_of_users_but_no_further_rights(
    tree: Path, tmp_path: Path
) -> None:
    assert copy(tree, tmp_path).problems == []
    assert attributes_of(tmp_path / "copy") == {"user.directory": b"1"}
    assert attributes_of(tmp_path / "copy" / "file") == {"user.odd=%é\n": b"\0\xff=\n"}


@needs.root
def test_rights_in_a_sandbox_are_not_valid_outside_of_it(tree: Path, tmp_path: Path) -> None:
    os.setxattr(tree / "file", CAPABILITY, CAPABILITIES)
    owners = Owners(are_kept=True, id_of=lambda number: 70_000 + number)
    data = [part.data for part in pack(tree)]
    assert unpack(tmp_path, data, b"copy", owners).problems == []
    copied = attributes_of(tmp_path / "copy" / "file")
    assert copied[ACCESS] == acl(71_000)
    version, *masks, root = struct.unpack("<6I", copied[CAPABILITY])
    assert version == 0x0300_0001
    assert masks == [1 << 10, 0, 0, 0]
    assert root == 70_000


def write(directory: Path, attributes: dict[bytes, bytes]) -> Unpacker:
    entry = Entry(b"file", Kind.FILE, 0o644, attributes=attributes)
    return unpack(directory, [encode(entry), END], owners=Owners(are_kept=True))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        (CAPABILITY, CAPABILITIES[:-1]),
        (CAPABILITY, struct.pack("<6I", 0x0300_0001, 1, 0, 0, 0, 5)),
        (ACCESS, acl(1000)[:-1]),
    ],
)
def test_invalid_rights_in_an_archive_are_left_out(tmp_path: Path, name: str, value: bytes) -> None:
    (problem,) = write(tmp_path, {name.encode(): value}).problems
    assert problem.path == b"file"
    assert problem.is_warning
    assert attributes_of(tmp_path / "file") == {}


def test_attributes_of_the_system_are_ignored(tmp_path: Path) -> None:
    names = (b"trusted.overlay.opaque", b"user.overlay.opaque", b"security.selinux", b"system.x")
    assert write(tmp_path, dict.fromkeys(names, b"y")).problems == []
    assert attributes_of(tmp_path / "file") == {}


def test_gnu_tar_understands_the_attributes(tree: Path, tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    archive.write_bytes(b"".join(part.data for part in pack(tree)))
    (tmp_path / "out").mkdir()
    options = ["--xattrs", "--xattrs-include=user.*"]
    subprocess.run(["tar", "-C", tmp_path / "out", *options, "-xf", archive], check=True)
    copied = attributes_of(tmp_path / "out" / "tree" / "file")
    assert copied == {"user.odd=%é\n": b"\0\xff=\n"}
    subprocess.run(["tar", "-C", tmp_path, *options, "-cf", archive, "tree"], check=True)
    unpack(tmp_path, [archive.read_bytes()], b"back")
    assert attributes_of(tmp_path / "back" / "file") == copied


@pytest.mark.parametrize("kind", [Kind.FILE, Kind.DIRECTORY])
def test_attributes_are_set_while_the_owner_can_still_write(tmp_path: Path, kind: Kind) -> None:
    modes = []
    calls = Mock(wraps=os)
    calls.setxattr = lambda file, _name, _value: modes.append(os.stat(file).st_mode)
    with redirected(calls), open_unpacker(str(tmp_path), b"", Mock()) as unpacker:
        unpacker.feed(encode(Entry(b"a", kind, 0o555, attributes={b"user.a": b"1"})) + END)
    assert [mode & 0o200 for mode in modes] == [0o200]  # only root could do without this bit
    assert (tmp_path / "a").stat().st_mode & 0o777 == 0o555


def test_an_acl_with_an_id_that_does_not_fit_here_is_refused(tmp_path: Path) -> None:
    owners = Owners(are_kept=True, id_of=lambda number: number + 1)
    value = struct.pack("<IHHI", 2, 0x02, 7, 2**32 - 1)
    problem = owners.write_attributes(str(tmp_path), {b"system.posix_acl_access": value})
    assert problem == "its ACL has an id that is not valid here"

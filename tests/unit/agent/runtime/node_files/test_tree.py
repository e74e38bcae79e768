"""Writes to files that code in the sandbox changes meanwhile."""

import contextlib
import errno
import os
import struct
import subprocess
from collections.abc import Container
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from prism_agent import limits
from prism_agent.guest.files.errors import translate_os_errors
from prism_agent.runtime.node_files import archives
from prism_agent.runtime.node_files.ids import SandboxIds
from prism_agent.runtime.node_files.tree import SandboxFiles
from prism_agent.runtime.node_files.writing import PendingFile
from prism_agent.turns import ProjectWork
from prism_contract.errors import (
    DiskFullError,
    InvalidArgumentError,
    NotFoundError,
    WrongStateError,
)
from prism_formats.archive.entry import END, Entry, Kind, encode
from prism_formats.archive.system import redirected
from prism_formats.checkpoints import StoppedError
from tests import needs


@pytest.fixture
def without_unnamed_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the file system have no files without names, like overlays before Linux 6.6."""
    open_file = os.open

    def refuse(path: Any, flags: int, *arguments: Any, **options: Any) -> int:
        if flags & os.O_TMPFILE == os.O_TMPFILE:
            raise OSError(errno.EOPNOTSUPP, "")
        return open_file(path, flags, *arguments, **options)

    monkeypatch.setattr(os, "open", refuse)


@pytest.mark.timeout(20)
@pytest.mark.usefixtures("without_unnamed_files")
def test_a_shortened_new_file_does_not_keep_the_thread_busy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = tmp_path / "old"
    old.write_text("old")
    (tmp_path / "link").hardlink_to(old)  # so the content is copied into the old file
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
    pending = PendingFile(files, "/old")
    pending.write(b"x" * 100)
    (new,) = tmp_path.glob(".prism-*")
    send = os.sendfile

    def shorten(*arguments: Any) -> int:
        os.truncate(new, 10)
        return send(*arguments)

    monkeypatch.setattr(os, "sendfile", shorten)
    with pytest.raises(WrongStateError) as raised:
        pending.finish(0, None, {})
    assert raised.value.origin == "sandbox"
    files.close()
    assert not new.exists()


def test_a_write_succeeds_if_the_sandbox_removes_an_attribute_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = tmp_path / "old"
    old.write_text("old")
    (tmp_path / "link").hardlink_to(old)
    os.setxattr(old, "user.a", b"1")
    remove = os.removexattr

    def remove_twice(*arguments: Any) -> None:
        remove(*arguments)
        remove(*arguments)

    monkeypatch.setattr(os, "removexattr", remove_twice)
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
    with contextlib.closing(files):
        pending = PendingFile(files, "/old")
        pending.write(b"new")
        pending.finish(0, None, {})
    assert old.read_text() == "new"


def test_a_path_through_a_process_that_has_ended_is_missing() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        directory = os.open(f"/proc/{process.pid}", os.O_PATH)
    with pytest.raises(NotFoundError) as raised, translate_os_errors("/link"):
        os.stat("cwd", dir_fd=directory)
    os.close(directory)
    assert raised.value.origin == "sandbox"


def test_a_copy_into_an_old_file_does_not_begin_after_the_call_ended(tmp_path: Path) -> None:
    old = tmp_path / "old"
    old.write_text("old")
    (tmp_path / "link").hardlink_to(old)
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
    pending = PendingFile(files, "/old")
    pending.write(b"x" * 100)
    work = ProjectWork("")
    work.stop()
    with pytest.raises(StoppedError):
        work.run(lambda: pending.finish(0, None, {}))
    files.close()


@pytest.mark.parametrize(
    ("fault", "new", "result"),
    [("stop", "1234567", "1234567"), ("stop", "12", "12"), ("full disk", "1234567", "old")],
)
def test_an_overwrite_in_place_leaves_the_old_or_the_new_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, new: str, result: str
) -> None:
    (tmp_path / "old").write_text("old")
    (tmp_path / "link").symlink_to("old")
    work = ProjectWork("")
    send = os.sendfile

    def send_one_byte(target: int, source: int, offset: int, _size: int) -> int:
        if fault == "stop":
            work.stop()
        elif offset > 4:
            raise OSError(errno.ENOSPC, "")
        return send(target, source, offset, 1)

    monkeypatch.setattr(os, "sendfile", send_one_byte)
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
    pending = PendingFile(files, "/link")
    pending.write(new.encode())
    with contextlib.closing(files), contextlib.suppress(StoppedError, DiskFullError):
        work.run(lambda: pending.finish(0, None, {}))
    assert (tmp_path / "old").read_text() == result


def test_a_moved_link_is_described_with_its_target(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("target")
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
    with contextlib.closing(files):
        assert files.move("/link", "/moved").link_target == "target"


def test_a_replaced_file_without_any_permission_gets_none(tmp_path: Path) -> None:
    """Some distributions give /etc/shadow the mode 0."""
    (tmp_path / "shadow").touch(mode=0)
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
    with contextlib.closing(files):
        assert PendingFile(files, "/shadow").finish(0, None, {}).mode == 0
        assert PendingFile(files, "/new").finish(0, None, {}).mode == 0o644


@pytest.mark.parametrize(
    ("code", "path"), [(errno.ENOENT, "/a"), (errno.EMFILE, "/work/a"), (errno.EIO, "/work/a")]
)
def test_a_fault_of_the_node_does_not_change_what_a_relative_path_means(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, path: str
) -> None:
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()), "/work")
    monkeypatch.setattr(files.rights, "find", Mock(side_effect=OSError(code, "")))
    with contextlib.closing(files):
        assert files.absolute("a") == path


def test_a_moved_working_directory_is_described_with_its_new_path(tmp_path: Path) -> None:
    (tmp_path / "a/b").mkdir(parents=True)
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()), "/a/b")
    with contextlib.closing(files):
        assert files.move("/a/b", "../c").path.startswith("/a/")


def test_a_link_that_becomes_the_working_directory_is_described_with_its_path(
    tmp_path: Path,
) -> None:
    (tmp_path / "data").mkdir()
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()), "/work")
    with contextlib.closing(files):
        assert files.make_link("work", "/data").path == "/work"


def test_all_descriptors_are_closed_although_one_close_fails(tmp_path: Path) -> None:
    """NFS reports a failed write when the file is closed."""
    root = os.open(tmp_path, os.O_PATH)
    files = SandboxFiles(root, SandboxIds(os.geteuid()))
    file = files.create_temporary(files.find("/"))
    closed = []

    def close(descriptor: int) -> None:
        os.close(descriptor)
        closed.append(descriptor)
        if descriptor == file:
            raise OSError(errno.EIO, "the write has failed")

    with redirected(Mock(wraps=os, close=close)), pytest.raises(OSError, match="has failed"):
        files.close()
    assert root in closed


@pytest.mark.parametrize("others", [{"st_mode": 0o40700}, {"st_uid": 7}, {"st_gid": 7}])
def test_a_description_does_not_depend_on_earlier_ones(
    others: dict[str, int], tmp_path: Path
) -> None:
    times = {"st_mtime_ns": -(10**30), "st_atime_ns": -1, "st_ctime_ns": 10**30}
    values = {"st_mode": 0o100644, "st_uid": 0, "st_gid": 0, "st_size": 1, **times}
    first: Any = SimpleNamespace(**values)
    second: Any = SimpleNamespace(**values | others)
    used, new = (SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(0)) for _ in range(2))
    with contextlib.closing(used), contextlib.closing(new):
        info = used.info("/\udcff", first)
        assert used.info("/b", second) == new.info("/b", second)
    assert info.path == "/\ufffd"
    assert info.modify_time.ToJsonString() == "0001-01-01T00:00:00Z"
    assert info.access_time.ToNanoseconds() == -1
    assert info.change_time.ToJsonString() == "9999-12-31T23:59:59Z"


def test_a_list_that_is_too_large_does_not_blame_the_number_of_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "other").touch()
    monkeypatch.setattr(limits, "LIST_BYTES_MAX", 10)
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
    with contextlib.closing(files), pytest.raises(WrongStateError, match="10 bytes at most"):
        files.list_directory("/", False)


@pytest.mark.parametrize(("limit", "value"), [("LIST_ENTRIES_MAX", 2), ("LIST_BYTES_MAX", 10)])
def test_pages_have_each_lasting_file_once_while_the_directory_changes(
    limit: str, value: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "edcba":
        (tmp_path / name).touch()
    monkeypatch.setattr(limits, limit, value)
    with contextlib.closing(
        SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
    ) as files:
        pages = [files.list_directory("/", False, 100)]
        while token := pages[-1].next_page_token:
            (tmp_path / pages[-1].files[-1].path[1:]).unlink()
            pages.append(files.list_directory("/", False, 100, token))
        assert len(pages) > 2
        assert [it.path for page in pages for it in page.files] == ["/a", "/b", "/c", "/d", "/e"]
        monkeypatch.setattr(limits, "DIRECTORY_ENTRIES_MAX", 0)
        with pytest.raises(WrongStateError, match=r"to list \(0 at most"):
            files.list_directory("/", False, 100)
        with pytest.raises(InvalidArgumentError, match="page_token"):
            files.list_directory("/", False, 100, "é")


@pytest.mark.parametrize(("memory_bytes", "reads"), [(10**6, {1}), (3000, range(2, 8))])
def test_pages_do_not_read_the_names_again_while_they_fit_into_memory(
    memory_bytes: int, reads: Container[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths = [f"/{number:03}" for number in range(200)]
    for path in paths:
        (tmp_path / path[1:]).touch()
    monkeypatch.setattr(limits, "LIST_NAMES_BYTES_MAX", memory_bytes)
    scandir = Mock(wraps=os.scandir)
    with (
        contextlib.closing(
            SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
        ) as files,
        redirected(SimpleNamespace(**vars(os) | {"scandir": scandir})),
    ):
        pages = [files.list_directory("/", False, 7)]
        while token := pages[-1].next_page_token:
            pages.append(files.list_directory("/", False, 7, token))
        assert [it.path for page in pages for it in page.files] == paths
        assert scandir.call_count in reads
        repeated = files.list_directory("/", False, 7, pages[0].next_page_token)
        assert repeated.files == pages[1].files
        (tmp_path / "other").mkdir()
        (tmp_path / "other/new").touch()
        other = files.list_directory("/other", False, 7, repeated.next_page_token)
        assert [it.path for it in other.files] == ["/other/new"]


def _unpack(root: Path, path: Path, *entries: Entry, as_edits: bool) -> list[str]:
    """Write entries into a directory, and return the problems."""
    ids = SandboxIds(0)
    owners = ids.owners((os.geteuid(), os.getegid()), keep=False)
    make = partial(archives.Editor, ids) if as_edits else archives.SandboxUnpacker
    with contextlib.closing(SandboxFiles(os.open(root, os.O_PATH), ids)) as files:
        unpacker = archives.start_writing(files, bytes(path), b"", owners, make)
        unpacker.feed(b"".join(map(encode, entries)) + END)
    return [problem.message for problem in unpacker.problems]


@needs.root
@pytest.mark.parametrize("as_edits", [False, True])
@pytest.mark.parametrize("seems_new", [False, True])
def test_an_archive_does_not_replace_a_mounted_file(
    tmp_path: Path, as_edits: bool, seems_new: bool
) -> None:
    """A sandbox can put another directory in the place of one that the copy has just created."""
    (tmp_path / "source").write_text("mounted")
    (tmp_path / "file").touch()
    command = ["unshare", "-m", "sh", "-c", "mount --bind source file; echo; read _; cat file"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=tmp_path, stdin=pipe, stdout=pipe) as sandbox:
        assert sandbox.stdout is not None
        sandbox.stdout.readline()
        path = os.fsencode(f"{tmp_path.name}/file")
        entries = [Entry(path, Kind.FILE), Entry(path, Kind.SYMLINK, target=b"other")]
        root = Path(f"/proc/{sandbox.pid}/root")
        with redirected(Mock(wraps=os, mkdir=Mock()) if seems_new else os):
            problems = _unpack(root, tmp_path.parent, *entries, as_edits=as_edits)
        assert sandbox.communicate(b"\n")[0] == b"mounted"
    assert problems == ["a file system is mounted there"] * 2


def test_an_edit_gives_its_mode_to_a_directory_that_follows_its_contents(tmp_path: Path) -> None:
    entries = [Entry(b"a/file", Kind.FILE), Entry(b"a", Kind.DIRECTORY, mode=0o700)]
    assert not _unpack(tmp_path, Path("/"), *entries, as_edits=True)
    assert (tmp_path / "a").stat().st_mode & 0o777 == 0o700


def test_an_edit_of_a_time_creates_nothing(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a/file").touch()
    entries = [Entry(it, Kind.HARD_LINK, modified_ns=0, target=it) for it in (b"a/file", b"b/file")]
    assert not _unpack(tmp_path, Path("/"), *entries, as_edits=True)
    assert (tmp_path / "a/file").stat().st_mtime_ns == 0
    assert not (tmp_path / "b").exists()


@needs.root
def test_a_replaced_file_does_not_get_the_default_acl_of_its_directory(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    rules = [(1, 7, -1), (2, 7, 1234), (4, 5, -1), (16, 7, -1), (32, 0, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *rule) for rule in rules)
    os.setxattr(tmp_path, "system.posix_acl_default", acl)
    with contextlib.closing(SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(0))) as files:
        PendingFile(files, "/file").finish(0, None, {})
    assert "system.posix_acl_access" not in os.listxattr(tmp_path / "file")


def test_attributes_that_cannot_be_stored_leave_the_old_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "old").write_text("old")
    (tmp_path / "link").symlink_to("old")
    monkeypatch.setattr(os, "setxattr", Mock(side_effect=OSError(errno.ENOSPC, "")))
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(0))
    with contextlib.closing(files), pytest.raises(WrongStateError, match="cannot store"):
        PendingFile(files, "/link").finish(0, None, {"a": "b"})
    assert (tmp_path / "old").read_text() == "old"


def test_the_target_of_a_dangling_link_may_appear_during_a_write(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("target")
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
    parent_of_file = files.parent_of_file

    def create_first(path: str) -> tuple[int, str]:
        (tmp_path / "target").touch()
        return parent_of_file(path)

    vars(files)["parent_of_file"] = create_first
    with contextlib.closing(files):
        os.write(files.open_old("/link"), b"data")
    assert (tmp_path / "target").read_text() == "data"


@pytest.mark.parametrize(
    ("code", "field", "text"),
    [
        (errno.ENOENT, "source_path", "'/old': no such file"),
        (errno.EACCES, "", "cannot move '/old' to '/new': permission denied"),
        (errno.ENOTEMPTY, "target_path", "'/new': the directory is not empty"),
    ],
)
def test_a_failed_move_blames_the_target_only_if_that_is_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, field: str, text: str
) -> None:
    (tmp_path / "old").touch()

    def fail(*_: object, **_options: object) -> None:
        if code == errno.ENOENT:
            (tmp_path / "old").unlink()
        raise OSError(code, "")

    monkeypatch.setattr(os, "rename", fail)
    files = SandboxFiles(os.open(tmp_path, os.O_PATH), SandboxIds(os.geteuid()))
    with contextlib.closing(files), pytest.raises((NotFoundError, WrongStateError)) as raised:
        files.move("/old", "/new")
    assert raised.value.field == field
    assert raised.value.message.startswith(text)

"""Watches of directories, on files of the test."""

import contextlib
import ctypes
import errno
import os
import random
import select
import shutil
import struct
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.guest.ports.open_limits import WATCHED_DIRECTORIES, DirectoryCounts
from prism_agent.linux import inotify
from prism_agent.linux.libc import libc
from prism_agent.runtime.node_files import watch
from prism_agent.runtime.node_files.ids import SandboxIds
from prism_agent.runtime.node_files.tree import SandboxFiles
from prism_agent.runtime.node_files.watch import DirectoryWatch
from prism_agent.runtime.node_files.writing import PendingFile
from prism_contract.errors import QueueFullError, WrongStateError
from tests.rigs.seeds import seeds

CREATED = sandbox_pb2.FILE_EVENT_TYPE_CREATED
MODIFIED = sandbox_pb2.FILE_EVENT_TYPE_MODIFIED
REMOVED = sandbox_pb2.FILE_EVENT_TYPE_REMOVED
MOVED = sandbox_pb2.FILE_EVENT_TYPE_MOVED
OVERFLOW = sandbox_pb2.FILE_EVENT_TYPE_OVERFLOW


class Watched:
    """A directory of the test as `/w` of a sandbox, and its watch."""

    def __init__(self, root: Path, is_recursive: bool, count: DirectoryCounts) -> None:
        self.path = root / "w"
        self.path.mkdir(exist_ok=True)
        self.files = SandboxFiles(os.open(root, os.O_PATH), SandboxIds(os.geteuid()))
        self.watch = DirectoryWatch(self.files, "/w", is_recursive, partial(count.add, "", "sb"))

    def events(self) -> list[sandbox_pb2.FileEvent]:
        """Return all events so far."""
        events: list[sandbox_pb2.FileEvent] = []
        while not self.watch.is_over and select.select([self.watch.descriptor], [], [], 0)[0]:
            events += self.watch.read()
        return events

    def short(self) -> list[tuple[int, str]]:
        """Return all events so far, each as its type and its path below /w."""
        return [(each.type, each.path.removeprefix("/w/")) for each in self.events()]


@pytest.fixture
def count() -> DirectoryCounts:
    return DirectoryCounts()


@pytest.fixture
def watched(tmp_path: Path, count: DirectoryCounts) -> Iterator[Watched]:
    found = Watched(tmp_path, True, count)
    yield found
    found.files.close()
    assert count.total == 0


def test_without_recursive_only_the_directory_itself_is_watched(
    tmp_path: Path, count: DirectoryCounts
) -> None:
    (tmp_path / "w/old").mkdir(parents=True)
    watched = Watched(tmp_path, False, count)
    assert count.total == 1
    (watched.path / "old/f").touch()
    (watched.path / "new").mkdir()
    (watched.path / "new/f").touch()
    assert watched.short() == [(CREATED, "new")]
    watched.files.close()


def test_links_are_not_followed(watched: Watched, tmp_path: Path) -> None:
    (tmp_path / "out").mkdir()
    (watched.path / "link").symlink_to(tmp_path / "out")
    assert watched.short() == [(CREATED, "link")]
    (tmp_path / "out/f").touch()
    assert watched.short() == []


def test_temporary_files_of_the_agent_are_not_reported(watched: Watched) -> None:
    (watched.path / "f").touch()
    watched.events()
    pending = PendingFile(watched.files, "/w/f")
    pending.write(b"1")
    pending.finish(0o600, None, {})
    watched.files.make_link("/w/l", "f")
    assert watched.short() == [(CREATED, "f"), (CREATED, "l")]


def test_watch_continues_after_an_overflow(watched: Watched) -> None:
    queued_max = int(Path("/proc/sys/fs/inotify/max_queued_events").read_text())
    (watched.path / "a").mkdir()
    for _ in range(queued_max // 2):
        (watched.path / "f").touch()
        (watched.path / "f").unlink()
    (watched.path / "lost").mkdir()
    events = watched.short()
    assert events[-1] == (OVERFLOW, "/w")
    (watched.path / "lost/f").touch()
    assert watched.short() == [(CREATED, "lost/f"), (MODIFIED, "lost/f")]


def test_exchanged_directories_are_listed_again(watched: Watched) -> None:
    for name in "ab":
        (watched.path / name / name).mkdir(parents=True)
    watched.events()
    a, b = (os.fsencode(watched.path / name) for name in "ab")
    exchange = 2
    assert libc.renameat2(-100, a, -100, b, ctypes.c_uint(exchange)) == 0
    assert watched.short() == [(OVERFLOW, "/w")]
    (watched.path / "a/b/f").touch()
    assert watched.short() == [(CREATED, "a/b/f"), (MODIFIED, "a/b/f")]


@pytest.mark.parametrize(
    ("limit", "error", "text"),
    [
        ("WATCHED_DIRECTORIES_NODE_MAX", QueueFullError, "directories are watched on this node"),
        ("WATCHED_DIRECTORIES_MAX", WrongStateError, "more than 3 directories"),
        ("WATCH_DEPTH_MAX", WrongStateError, "nested deeper than 3"),
    ],
)
def test_limits_are_errors(
    watched: Watched,
    count: DirectoryCounts,
    monkeypatch: pytest.MonkeyPatch,
    limit: str,
    error: type,
    text: str,
) -> None:
    monkeypatch.setattr(limits, limit, 3)
    count.limit = WATCHED_DIRECTORIES._replace(node_max=limits.WATCHED_DIRECTORIES_NODE_MAX)
    (watched.path / "a/b/c/d/e").mkdir(parents=True)
    with pytest.raises(error, match=text):
        watched.events()


def _below(path: str, top: str) -> bool:
    return path == top or path.startswith(f"{top}/")


def _apply(paths: set[str], event: sandbox_pb2.FileEvent, directory: Path) -> set[str]:
    """Return what a client knows after an event."""
    if event.type == OVERFLOW:
        return _list(directory)
    if event.type == CREATED:
        return paths | {event.path}
    if event.type == REMOVED:
        return {each for each in paths if not _below(each, event.path)}
    if event.type == MOVED:
        moved = {each for each in paths if _below(each, event.old_path)}
        if not moved:
            # A listing already had the new path.
            return paths | {event.path}
        rest = {each for each in paths - moved if not _below(each, event.path)}
        return rest | {event.path + each.removeprefix(event.old_path) for each in moved}
    return paths


def _list(directory: Path) -> set[str]:
    return {f"/w/{each.relative_to(directory)}" for each in directory.rglob("*")}


def _change(path: Path, outside: Path, numbers: random.Random) -> None:
    """Change something below a directory, if that is possible."""

    def place() -> Path:
        return path.joinpath(*numbers.choices("abc", k=numbers.randint(1, 3)))

    one = place()
    other = place()
    with contextlib.suppress(OSError):
        match numbers.randint(0, 7):
            case 0 | 1 | 2:
                one.mkdir(parents=True)
            case 3:
                one.touch()
            case 4:
                one.rename(other)
            case 5:
                one.rename(outside / numbers.choice("xy"))
            case 6:
                (outside / numbers.choice("xy")).rename(one)
            case 7:
                shutil.rmtree(one) if one.is_dir() else one.unlink()


@pytest.mark.parametrize("seed", seeds(range(2)))
def test_client_knows_all_files_after_any_changes(
    watched: Watched, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(watch, "_MOVE_WAIT_S", 0)
    numbers = random.Random(seed)
    outside = tmp_path / "outside"
    outside.mkdir()
    known: set[str] = set()
    for _ in range(150):
        for _ in range(numbers.randint(1, 12)):
            _change(watched.path, outside, numbers)
        # Sometimes the files change again before all events are read.
        events = watched.watch.read() if numbers.random() < 0.5 else watched.events()
        for event in events:
            known = _apply(known, event, watched.path)
        if not select.select([watched.watch.descriptor], [], [], 0)[0]:
            assert known == _list(watched.path)


def test_one_project_leaves_directories_for_others(count: DirectoryCounts) -> None:
    for number in range(5):
        count.add("greedy", f"sb-{number}", WATCHED_DIRECTORIES.project_max // 5)
    with pytest.raises(QueueFullError, match="sandboxes of the project"):
        count.add("greedy", "sb-new", 1)
    count.add("other", "sb-other", WATCHED_DIRECTORIES.sandbox_max)
    count.add("greedy", "sb-0", -1)
    count.add("greedy", "sb-new", 1)


# ── what only the kernel of a virtual machine can do ──


def test_a_queue_that_fails_to_close_gives_its_directories_back_to_the_node(
    watched: Watched, count: DirectoryCounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    def close(queue: inotify.Inotify) -> None:
        os.close(queue.descriptor)
        raise OSError(errno.EIO, "no")

    monkeypatch.setattr(inotify.Inotify, "close", close)
    with pytest.raises(OSError, match="no"):
        watched.files.close()
    assert count.total == 0


def test_an_event_has_only_the_name_of_a_file() -> None:
    names = (b"..", b"../../etc", b"x" * 256, b"x" * 255, b"")
    data = b"".join(struct.pack("iIII", 1, inotify.CREATE, 0, len(it)) + it for it in names)
    assert [each.name for each in inotify.decode(data)] == ["x" * 255, ""]


def test_directories_that_cannot_be_watched_count_for_the_limit(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    add = inotify.Inotify.add

    def add_only_top(queue: inotify.Inotify, directory: int, mask: int) -> int:
        if not os.path.samefile(f"/proc/self/fd/{directory}", watched.path):
            raise PermissionError(errno.EACCES, "no")
        return add(queue, directory, mask)

    monkeypatch.setattr(inotify.Inotify, "add", add_only_top)
    monkeypatch.setattr(limits, "WATCHED_DIRECTORIES_MAX", 3)
    for name in "ab":
        (watched.path / name).mkdir()
        assert watched.short() == [(CREATED, name)]
    (watched.path / "c").mkdir()
    with pytest.raises(WrongStateError, match="more than 3 directories"):
        watched.events()


def test_a_watch_remembers_a_limited_number_of_found_files(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It forgets them only when the queue is empty, which a guest can prevent."""
    monkeypatch.setattr(limits, "WATCH_FOUND_MAX", 2)
    (watched.path / "d").mkdir()
    for name in "abc":
        (watched.path / "d" / name).touch()
    assert watched.short() == [(OVERFLOW, "/w")]


def test_a_limit_of_the_kernel_is_named(watched: Watched, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inotify, "Inotify", Mock(side_effect=OSError(errno.EMFILE, "")))
    with pytest.raises(QueueFullError, match="max_user_instances"):
        DirectoryWatch(watched.files, "/w", False, Mock())


def test_replacing_a_file_of_a_new_directory_is_reported(watched: Watched) -> None:
    (watched.path / "new").mkdir()
    (watched.path / "new/f").touch()
    watched.events()
    PendingFile(watched.files, "/w/new/f").finish(0, None, {})
    assert watched.short() == [(MODIFIED, "new/f")]


def test_changes_of_two_files_that_had_the_same_path_are_both_reported(watched: Watched) -> None:
    for name in "ab":
        (watched.path / name).mkdir()
        (watched.path / name / "f").touch()
    watched.events()
    (watched.path / "a/f").write_text("1")
    (watched.path / "a").rename(watched.path / "c")
    (watched.path / "b").rename(watched.path / "a")
    (watched.path / "a/f").write_text("2")
    assert watched.short() == [(MODIFIED, "a/f"), (MOVED, "c"), (MOVED, "a"), (MODIFIED, "a/f")]


def test_a_directory_that_became_a_file_during_an_overflow_is_removed(watched: Watched) -> None:
    (watched.path / "a").touch()
    # A move there and back looks like an exchange, which counts as an overflow.
    (watched.path / "a").rename(watched.path / "b").rename(watched.path / "a")
    shutil.rmtree(watched.path)
    watched.path.touch()
    assert watched.short() == [(REMOVED, "/w")]


def test_a_directory_is_watched_once_the_user_may_read_it(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    add = inotify.Inotify.add

    def add_if_public(queue: inotify.Inotify, directory: int, mask: int) -> int:
        if not os.fstat(directory).st_mode & 0o004:
            raise PermissionError(errno.EACCES, "no")
        return add(queue, directory, mask)

    watched.path.chmod(0o755)
    watched.events()
    monkeypatch.setattr(inotify.Inotify, "add", add_if_public)
    (watched.path / "d").mkdir(mode=0o700)
    (watched.path / "d/early").symlink_to("x")
    assert watched.short() == [(CREATED, "d")]
    (watched.path / "d").chmod(0o755)
    assert watched.short() == [(MODIFIED, "d"), (CREATED, "d/early")]
    (watched.path / "d/late").symlink_to("x")
    assert watched.short() == [(CREATED, "d/late")]

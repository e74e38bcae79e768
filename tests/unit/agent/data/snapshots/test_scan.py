"""The shortcuts of a scan, of its tree and of its changed paths give the same as the full work."""

import contextlib
import ctypes
import mmap
import os
import random
import shutil
import stat
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock, patch

import msgspec
import pytest
from blake3 import blake3
from msgspec.structs import replace
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import Disks
from prism_agent.data.images.image import Image
from prism_agent.data.logs.tracker import Trees
from prism_agent.data.snapshots import plain_files
from prism_agent.data.snapshots.budget import Budget
from prism_agent.data.snapshots.saving import DiskReader, ReaderState
from prism_agent.data.snapshots.scan import Listing, OpenDisk, Scanner, Status, is_unchanged
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_agent.data.snapshots.tree import (
    WHITEOUT,
    Piece,
    Tree,
    apply,
    changes_between,
    check_tree,
)
from prism_agent.data.views.diff import Comparison
from prism_agent.linux.libc import libc
from prism_agent.sandboxes.history import changed_paths
from prism_contract.limits import MIB
from tests import needs
from tests.rigs.seeds import more

pytestmark = needs.root
_AT_FDCWD = -100
_RENAME_EXCHANGE = 2
_CLOCK_REALTIME_COARSE = 5


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[int]:
    disks = Disks(tmp_path / "templates")
    disks.create(tmp_path / "disk", 1024 * MIB)
    mount = disks.mount(tmp_path / "disk")
    top = os.open(f"/proc/self/fd/{mount}", os.O_RDONLY)
    yield top
    os.close(top)
    os.close(mount)


def scan(scanner: Scanner, disk: int) -> dict[bytes, Listing]:
    """Scan without waiting for the next tick of the clock, so that times repeat."""
    libc.syncfs(disk)
    began_ns = time.clock_gettime_ns(_CLOCK_REALTIME_COARSE)
    listings, is_whole = scanner.scan(OpenDisk(disk), began_ns, Budget(lambda: None))
    found = dict[bytes, Listing]()
    for each in listings.values():
        assert not each.path or each.path.rpartition(b"/")[0] in found
        found[each.path] = each
    assert is_whole
    return found


def change(top: Path, choice: random.Random) -> None:
    def some_path() -> Path:
        return top.joinpath(*choice.choices("ab", k=choice.randint(1, 4)))

    def write_mapped() -> None:
        with path.open("r+b") as file, mmap.mmap(file.fileno(), 1) as page:
            page[0] = choice.randrange(256)

    path = some_path()
    other = some_path()
    names = ctypes.c_char_p(bytes(path)), ctypes.c_char_p(bytes(other))
    changes = (
        *[lambda: path.mkdir(parents=True), lambda: path.write_text("x" * choice.randint(1, 9))]
        * 3,
        lambda: path.rename(other),
        lambda: libc.renameat2(_AT_FDCWD, names[0], _AT_FDCWD, names[1], _RENAME_EXCHANGE),
        lambda: os.link(path, other),
        lambda: path.chmod(choice.choice((0o700, 0o755))),
        lambda: os.setxattr(path, "user.a", choice.randbytes(2)),
        lambda: shutil.rmtree(path),
        path.unlink,
        write_mapped,
    )
    with contextlib.suppress(OSError, ValueError):
        choice.choice(changes)()


@pytest.mark.parametrize("scans", [50, more(300)])
def test_scans_after_random_changes_equal_those_of_all_files(disk: int, scans: int) -> None:
    top = Path(f"/proc/self/fd/{disk}/0/upper")
    scanner = Scanner()
    choice = random.Random(1)
    for _ in range(scans):
        for _ in range(choice.randint(1, 6)):
            change(top, choice)
        assert scan(scanner, disk) == scan(Scanner(), disk)


def test_only_the_directory_of_a_changed_file_is_listed_again(disk: int) -> None:
    top = Path(f"/proc/self/fd/{disk}/0/upper")
    scanner = Scanner()
    for name in "ab":
        (top / name).mkdir()
        (top / name / "file").touch()
    while (top / "b/file").stat().st_ctime_ns >= time.clock_gettime_ns(_CLOCK_REALTIME_COARSE):
        pass
    before = scan(scanner, disk)
    (top / "b/file").write_text("new")
    after = scan(scanner, disk)
    assert [path for path, each in after.items() if each is not before[path]] == [b"0/upper/b"]


class Reads:
    """Reads a disk as for steps, and keeps all chunks."""

    def __init__(self, disk: int) -> None:
        self.top = Path(f"/proc/self/fd/{disk}/0/upper")
        self._access = Mock(open=lambda: os.dup(disk))
        self._chunks = dict[bytes, bytes]()

    def _store(self, data: bytes) -> bytes:
        self._chunks[digest := blake3(data).digest()] = data
        return digest

    def tree(self, reader: DiskReader) -> Tree:
        source = SourceDisk(Path(), None, threading.Event())
        with reader.reading(source, self._access, self._store) as tree:
            return tree

    def data(self, piece: Piece) -> bytes:
        return self._chunks[piece.chunk][piece.start : piece.start + piece.size]

    def contents(self, tree: Tree) -> dict[bytes, object]:
        """Return a tree in a form that does not depend on which files share a chunk."""
        found: dict[bytes, object] = {path: replace(it, files={}) for path, it in tree.items()}
        for path, directory in tree.items():
            for name, file in directory.files.items():
                found[path + b"/" + name] = replace(file, pieces=()), [*map(self.data, file.pieces)]
        return found


def new_reader(base: Tree) -> DiskReader:
    return DiskReader("disk", base, deduplicates=True)


def change_as_overlayfs(top: Path, choice: random.Random) -> None:
    path = top.joinpath(*choice.choices("ab", k=choice.randint(1, 3)))
    old_path = choice.choice((b"a", b"b", b"/a", b"/b/a"))
    changes = (
        lambda: os.mknod(path, stat.S_IFCHR),
        lambda: os.setxattr(path, "trusted.overlay.opaque", b"y"),
        lambda: os.setxattr(path, "trusted.overlay.redirect", old_path),
        lambda: shutil.rmtree(path),
        path.unlink,
    )
    with contextlib.suppress(OSError):
        choice.choice(changes)()


def without_whiteouts(tree: Tree) -> Tree:
    return {
        path: replace(it, files={name: file for name, file in it.files.items() if file != WHITEOUT})
        for path, it in tree.items()
    }


def check_changed_paths(image: Image, trees: Trees) -> None:
    spec = sandbox_pb2.SandboxSpec()
    found = changed_paths.list_changed_paths(image, spec, trees)
    with patch.object(changed_paths._QuickComparison, "_child_pairs", Comparison._child_pairs):  # noqa: SLF001
        assert found == changed_paths.list_changed_paths(image, spec, trees)
    assert found.is_complete


@pytest.mark.parametrize("steps", [15, more(80)])
@pytest.mark.parametrize("seed", range(2))
def test_steps_after_random_changes_equal_a_fresh_read(
    disk: int, tmp_path: Path, seed: int, steps: int
) -> None:
    reads = Reads(disk)
    choice = random.Random(seed)
    (tmp_path / "image/a/b/of-image").mkdir(parents=True)
    image = Image("test", "", (tmp_path / "image",))
    for path in ("a/a/b", "b/a/a", "b/b"):
        (reads.top / path).mkdir(parents=True)
        (reads.top / path / "of-layer").write_text(path)
    old = base = reads.tree(new_reader({})) if seed % 2 else {}
    for path in "ab":
        shutil.rmtree(reads.top / path)
    reader = new_reader(base)
    for _ in range(steps):
        if choice.random() < 0.2:
            data = msgspec.msgpack.encode(reader.dump(tree := choice.choice((old, base))))
            reader = new_reader(base)
            assert reader.load(msgspec.msgpack.decode(data, type=ReaderState)) == tree
        change_as_overlayfs(reads.top, choice)
        for _ in range(choice.randint(1, 12)):
            change(reads.top, choice)
        with patch.object(plain_files, "_FILES_MIN", 0):
            new = reads.tree(reader)
        assert reads.contents(new) == reads.contents(reads.tree(fresh := new_reader(base)))
        assert reader.memory_bytes == fresh.memory_bytes
        check_tree(new, {})
        check_changed_paths(image, Trees(old, new, reads.data))
        if (changes := changes_between(old, new)) is not None:
            assert without_whiteouts(apply(old, changes)) == without_whiteouts(new)
        old = new


def test_files_get_the_same_chunks_whichever_process_reads_them(disk: int) -> None:
    reads = Reads(disk)
    for size in (0, 1, 16, 17, 4096, 65_535, 65_536, 65_537):
        (reads.top / f"{size}.pyc").write_bytes(os.urandom(size))
        (reads.top / f"{size}.db").write_bytes(b"SQLite format 3\0".ljust(size))
    os.truncate(reads.top / "1.db", 20_000)
    os.setxattr(reads.top / "16.db", "user.a", b"b")
    os.link(reads.top / "17.db", reads.top / "link")
    with patch.object(plain_files, "_FILES_MIN", 0):
        tree = reads.tree(new_reader({}))
    assert tree == reads.tree(new_reader({}))


def test_a_file_that_changes_after_the_scan_is_not_plain(disk: int) -> None:
    top = Reads(disk).top
    for name in ("changed", "same"):
        (top / name).write_text("old")
    listing = scan(Scanner(), disk)[b"0/upper"]
    OpenDisk(disk).next_tick()
    (top / "changed").write_text("new")
    files = plain_files.PlainFiles()
    files.add(listing.path, listing.status)
    for name, fields in sorted(listing.entries()):
        files.add(name, Status(*fields))
    with patch.object(plain_files, "_FILES_MIN", 0), files.reading(disk):
        assert [files.take(0), files.take(3), files.take(3)] == [b"", None, b"old"]


@pytest.mark.parametrize("is_in_layer", [False, True])
def test_a_small_step_calls_no_function_for_unchanged_directories(
    disk: int, is_in_layer: bool
) -> None:
    reads = Reads(disk)
    count = 2000
    for number in range(count):
        (reads.top / f"many/{number}").mkdir(parents=True)
    old = reads.tree(reader := new_reader({}))
    if is_in_layer:
        shutil.rmtree(reads.top / "many")
        old = reads.tree(reader := new_reader(old))
    (reads.top / "file").write_text("line")
    events = list[str]()
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        assert changes_between(old, reads.tree(reader))
    finally:
        sys.setprofile(None)
    assert events.count("call") + events.count("c_call") < count


def test_a_fingerprint_reveals_a_change_in_any_group(disk: int, tmp_path: Path) -> None:
    reads = Reads(disk)
    files = [reads.top / str(number) for number in range(8300)]
    for each in files:
        os.mknod(each)
    scanner = Scanner()
    for each in (files[0], files[-1]):
        OpenDisk(disk).next_tick()
        scan(scanner, disk)
        fingerprint = scanner.fingerprint
        assert fingerprint is not None
        assert len(fingerprint.digests) > 1
        assert is_unchanged(tmp_path / "disk", fingerprint)
        each.chmod(0o700)
        assert not is_unchanged(tmp_path / "disk", fingerprint)

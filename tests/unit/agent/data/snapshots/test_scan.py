"""A scan that lists only directories with changed inodes finds the same as one that lists all."""

import contextlib
import ctypes
import mmap
import os
import random
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from prism_agent.data.disks.disk import Disks
from prism_agent.data.snapshots.budget import Budget
from prism_agent.data.snapshots.scan import Listing, OpenDisk, Scanner
from prism_agent.linux.libc import libc
from prism_contract.limits import MIB

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a disk")
_AT_FDCWD, _RENAME_EXCHANGE, _CLOCK_REALTIME_COARSE = -100, 2, 5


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
    for each in listings:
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

    path, other = some_path(), some_path()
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


def test_scans_after_random_changes_equal_those_of_all_files(disk: int) -> None:
    top, scanner, choice = Path(f"/proc/self/fd/{disk}/0/upper"), Scanner(), random.Random(1)
    for _ in range(300):
        for _ in range(choice.randint(1, 6)):
            change(top, choice)
        assert scan(scanner, disk) == scan(Scanner(), disk)


def test_only_the_directory_of_a_changed_file_is_listed_again(disk: int) -> None:
    top, scanner = Path(f"/proc/self/fd/{disk}/0/upper"), Scanner()
    for name in "ab":
        (top / name).mkdir()
        (top / name / "file").touch()
    while (top / "b/file").stat().st_ctime_ns >= time.clock_gettime_ns(_CLOCK_REALTIME_COARSE):
        pass
    before = scan(scanner, disk)
    (top / "b/file").write_text("new")
    after = scan(scanner, disk)
    assert [path for path, each in after.items() if each is not before[path]] == [b"0/upper/b"]

"""Where a file call needs its capabilities, it resolves paths by itself, as the kernel would."""

import errno
import itertools
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from prism_agent.linux.open_inside import open_inside
from prism_agent.runtime.node_files.ids import SandboxIds
from prism_agent.runtime.node_files.rights import FilePermissions
from prism_agent.runtime.node_files.user import become_user
from tests import needs
from tests.rigs.agent.steps import open_files
from tests.rigs.seeds import more

pytestmark = needs.agent_rights
FIRST_ID = 0x2000_0000 if needs.root.is_met else 1
LINKS = {
    "absolute": "/d", "up": "../../..", "loop": "loop", "broken": "missing", "slash": "f/",
    "d/absolute": "/f", "d/up": "../up/d/", "d/d": ".",
}  # fmt: skip


@pytest.fixture
def root(tmp_path: Path) -> Iterator[int]:
    """A root directory that only a thread with capabilities can enter."""
    (tmp_path / "d").mkdir()
    for name in ("f", "d/f"):
        (tmp_path / name).touch()
    for name, target in LINKS.items():
        (tmp_path / name).symlink_to(target)
    for path in (tmp_path, *tmp_path.iterdir(), *(tmp_path / "d").iterdir()):
        os.lchown(path, FIRST_ID, FIRST_ID)
    tmp_path.chmod(0)
    descriptor = os.open(tmp_path, os.O_PATH)
    yield descriptor
    os.close(descriptor)
    tmp_path.chmod(0o700)


def outcome(find: Callable[[], int]) -> int | str:
    """Return the inode that a function finds, or its error."""
    try:
        found = find()
    except OSError as error:
        # The kernel refuses `..` while anything on the machine is renamed.
        return outcome(find) if error.errno == errno.EAGAIN else os.strerror(error.errno or 0)
    try:
        return os.fstat(found).st_ino
    finally:
        os.close(found)


@pytest.mark.parametrize("depth", [2, more(3)])
def test_each_path_leads_to_the_same_file_or_error_as_in_the_kernel(root: int, depth: int) -> None:
    rights = FilePermissions(root, SandboxIds(FIRST_ID))
    names = ("", ".", "..", "d", "f", "missing", "absolute", "up", "loop", "broken", "slash")

    def compare() -> None:
        become_user(FIRST_ID)
        for parts in itertools.product(names, repeat=depth):
            path = "/" + "/".join(parts)
            for flags in (0, os.O_NOFOLLOW, os.O_DIRECTORY, os.O_NOFOLLOW | os.O_DIRECTORY):
                expected = outcome(partial(open_inside, root, path, os.O_PATH | flags))
                assert outcome(partial(rights.find, root, path, flags)) == expected, (path, flags)

    before = open_files()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(compare).result()
    assert open_files() <= before


def test_links_cannot_make_a_path_arbitrarily_long(root: int, tmp_path: Path) -> None:
    (tmp_path / "long").symlink_to("d/../" * 800 + "f")
    find = partial(FilePermissions(root, SandboxIds(FIRST_ID)).find, root, "/long")
    with ThreadPoolExecutor(1, initializer=become_user, initargs=(FIRST_ID,)) as thread:
        assert thread.submit(outcome, find).result() == os.strerror(errno.ENAMETOOLONG)


def test_no_path_leads_out_of_the_root_directory(root: int, tmp_path: Path) -> None:
    inside = (tmp_path / "f").stat().st_ino
    for path in ("/f", "../../f", "up/f", "d/absolute"):
        assert outcome(partial(open_inside, root, path, os.O_PATH)) == inside

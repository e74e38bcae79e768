"""Users of a sandbox, whose /etc/passwd and /etc/group may be hostile."""

import errno
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_agent.runtime.node_files import user_database
from prism_agent.runtime.node_files.user_database import ROOT, User, find_user
from prism_contract.errors import InvalidArgumentError, QueueFullError

PASSWD = """root:x:0:0:root:/root:/bin/bash
node:x:1000:1001:a user:/home/node:/bin/sh
1000:x:7:7::/home/number:/bin/sh
homeless:x:8:8:::
"""
GROUP = """root:x:0:
node:x:1001:
sudo:x:27:alice,node
docker:x:999:node
empty:x:5:
"""


@pytest.fixture
def etc(tmp_path: Path) -> Path:
    (tmp_path / "root" / "etc").mkdir(parents=True)
    (tmp_path / "root" / "etc" / "passwd").write_text(PASSWD)
    (tmp_path / "root" / "etc" / "group").write_text(GROUP)
    return tmp_path / "root" / "etc"


@pytest.fixture
def root(etc: Path) -> Iterator[int]:
    descriptor = os.open(etc.parent, os.O_PATH | os.O_DIRECTORY)
    yield descriptor
    os.close(descriptor)


@pytest.mark.parametrize(
    ("text", "user"),
    [
        ("", ROOT),
        ("root", ROOT),
        ("0", ROOT),
        ("node", User(1000, 1001, (27, 999), "/home/node")),
        # As in Docker, a name counts before a number.
        ("1000", User(7, 7, (), "/home/number")),
        ("8", User(8, 8, (), "/")),
        ("4242", User(4242, 0, (), "/")),
        ("65535:65535", User(65535, 65535, (), "/")),
        ("node:sudo", User(1000, 27, (), "/home/node")),
        ("node:5", User(1000, 5, (), "/home/node")),
        ("0:27", User(0, 27, (), "/root")),
    ],
)
def test_users_and_groups_are_names_or_numbers(root: int, text: str, user: User) -> None:
    assert find_user(root, text) == user


@pytest.mark.parametrize(
    "text",
    ["alice", "65536", "-1", "+5", "٣", "node:", "node:wheel", "node:65536", ":", "9" * 5000,
     "node:node:node", "no\nde"],
)  # fmt: skip
def test_unknown_users_and_groups_are_refused(root: int, text: str) -> None:
    is_large = text in ("65536", "node:65536", "9" * 5000)
    problem = "the id [0-9]+ is too large" if is_large else "the sandbox has no (user|group)"
    with pytest.raises(InvalidArgumentError, match=rf"start\.user: {problem}"):
        find_user(root, text)


def _absolute_link(path: Path) -> None:
    outside = path.parents[2] / "secret"
    outside.write_text("alice:x:5:5::/home/alice:/bin/sh\n")
    path.symlink_to(outside)


def _relative_link(path: Path) -> None:
    _absolute_link(path)
    path.unlink()
    path.symlink_to("../../secret")


def _loop(path: Path) -> None:
    path.symlink_to(path.name)


def _garbage(path: Path) -> None:
    path.write_bytes(
        bytes(range(256)) * 64
        + b"\nalice:x:5\nalice:x:-5:5::/:/\nalice:x:5:65536::/:/\nalice:x:x:5::/:/\n"
        + b"alice:x:"
        + b"9" * 5000
        + b":5::/:/\nalice:x:5:5::/a\0LD_PRELOAD=/x:/\n"
    )


def _large(path: Path) -> None:
    with path.open("wb") as file:
        file.truncate(1 << 40)


@pytest.mark.parametrize(
    "replace",
    [Path.unlink, os.mkfifo, Path.mkdir, _absolute_link, _relative_link, _loop, _garbage, _large],
)
def test_hostile_passwd_file_has_no_entries(
    etc: Path, root: int, replace: Callable[[Path], None]
) -> None:
    for name in ("passwd", "group"):
        if replace is not Path.unlink:
            (etc / name).unlink()
        replace(etc / name)
    with pytest.raises(
        InvalidArgumentError, match=r"has no user 'alice'|'alice' is too large|128 KiB"
    ):
        find_user(root, "alice")
    assert find_user(root, "root") == ROOT
    assert find_user(root, "5") == User(5, 0, (), "/")


def test_user_with_more_groups_than_the_supervisor_sets_is_refused(etc: Path, root: int) -> None:
    (etc / "group").write_text("".join(f"g{number}:x:{number}:node\n" for number in range(100)))
    with pytest.raises(InvalidArgumentError, match="more than 64 groups"):
        find_user(root, "node")


def test_a_lack_of_descriptors_does_not_give_a_user_the_group_of_root(
    root: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(user_database, "open_inside", Mock(side_effect=OSError(errno.EMFILE, "")))
    with pytest.raises(QueueFullError):
        find_user(root, "8")
    assert user_database.OwnerNames(root).find(8, 8) == ("8", "8")


def test_an_id_with_leading_zeros_finds_its_user(root: int) -> None:
    assert find_user(root, "008") == find_user(root, "8")


def test_a_file_is_described_although_the_names_cannot_be_read(
    root: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(user_database, "open_inside", Mock(side_effect=OSError(errno.EIO, "")))
    assert user_database.OwnerNames(root).find(8, 8) == ("8", "8")

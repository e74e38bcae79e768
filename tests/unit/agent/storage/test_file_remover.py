"""Tests of the removal of files in the background."""

import os
from pathlib import Path

from prism_agent.storage.file_remover import FileRemover, remove_tree
from tests.rigs.waiting import until


def _files(directory: Path, count: int) -> list[Path]:
    directory.mkdir()
    paths = [directory / f"{number}.ring" for number in range(count)]
    for path in paths:
        path.touch()
    return paths


async def test_too_many_waiting_files_are_removed_at_once(tmp_path: Path) -> None:
    remover = FileRemover()
    paths = _files(tmp_path / "execs", 200)
    for path in paths:
        remover.add(path, 1)
        # The thread stays busy for the remover, because this loop never awaits.
    assert sum(path.exists() for path in paths[16:]) < 64 + 16


async def test_files_in_a_new_directory_of_the_same_name_are_kept(tmp_path: Path) -> None:
    remover = FileRemover()
    old = tmp_path / "execs"
    for path in _files(old, 16):
        remover.add(path, 1)
    # The thread may have begun or not.
    old.rename(tmp_path / "old")
    new = _files(old, 16)
    await until(lambda: not os.listdir(tmp_path / "old"))
    assert all(path.exists() for path in new)


def test_nested_directories_cannot_prevent_a_removal(tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    tree.mkdir()
    directory = os.open(tree, os.O_RDONLY)
    for _ in range(2500):  # more than a path can have
        os.mkdir("a", dir_fd=directory)
        inner = os.open("a", os.O_RDONLY, dir_fd=directory)
        os.close(directory)
        directory = inner
    os.close(directory)
    remove_tree(tree)
    assert not tree.exists()
    remove_tree(tree)  # a missing tree is no error

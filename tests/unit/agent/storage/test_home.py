"""Home: which changes of a machine make its data directory a copy."""

import os
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_agent.storage import home
from prism_agent.storage.directory import DataDirectory
from prism_contract.errors import StartupError


def enter(path: Path, boot: str, hardware: set[str], address: str = "10.0.0.1:7117") -> home.Home:
    with pytest.MonkeyPatch.context() as patch, closing(DataDirectory(path)) as data:
        patch.setattr(home, "boot_id", lambda: boot)
        patch.setattr(home, "hardware_ids", lambda: frozenset(hardware))
        data.home.enter(address)
        return data.home


@pytest.mark.parametrize("hardware", [{"uuid", "mac"}, {"uuid", "new mac"}, set()])
def test_a_reboot_keeps_the_home(tmp_path: Path, hardware: set[str]) -> None:
    before = enter(tmp_path, "first", {"uuid", "mac"})
    after = enter(tmp_path, "second", hardware, "10.0.0.2:7117")
    assert after.id == before.id
    assert after.lock_id != before.lock_id


def test_another_machine_needs_a_take_over_also_with_the_same_address(tmp_path: Path) -> None:
    before = enter(tmp_path, "first", {"uuid"})
    for _ in range(2):
        with pytest.raises(StartupError, match="is a copy of the data of the node at 10"):
            enter(tmp_path, "second", {"other"})
    with closing(DataDirectory(tmp_path)) as data:
        data.take_over()
    after = enter(tmp_path, "second", {"other"})
    assert after.id != before.id
    assert after.takes_over
    after.confirm()
    assert not enter(tmp_path, "second", {"other"}).takes_over


def test_a_cluster_on_loopback_moves_with_its_disk(tmp_path: Path) -> None:
    before = enter(tmp_path, "first", {"uuid"}, "127.0.0.1:7117")
    assert enter(tmp_path, "second", {"other"}, "127.0.0.1:7117").id == before.id


def test_a_directory_can_be_renamed_or_get_another_disk(tmp_path: Path) -> None:
    before = enter(tmp_path / "old", "first", {"uuid"})
    path = (tmp_path / "old").rename(tmp_path / "new")
    assert enter(path, "first", {"uuid"}).lock_id == before.lock_id
    (path / "lock").rename(tmp_path / "lock of the old disk")
    assert enter(path, "first", {"uuid"}).id == before.id


def test_a_clone_of_the_file_system_on_one_machine_has_another_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = enter(tmp_path, "first", {"uuid"})
    stat = Path.stat

    def on_other_device(path: Path, *, follow_symlinks: bool = True) -> os.stat_result:
        mode, inode, device, *rest = stat(path, follow_symlinks=follow_symlinks)
        return os.stat_result((mode, inode, device + 1, *rest))

    monkeypatch.setattr(Path, "stat", on_other_device)
    assert enter(tmp_path, "first", {"uuid"}).lock_id != before.lock_id


def test_only_a_generation_that_is_on_the_disk_counts(tmp_path: Path) -> None:
    first = enter(tmp_path, "first", {"uuid"})
    first.advance()
    assert enter(tmp_path, "second", {"uuid"}).generation == first.generation == 1
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(home, "write_atomically", Mock(side_effect=OSError("the disk is full")))
        first.advance()
    assert first.generation == 1

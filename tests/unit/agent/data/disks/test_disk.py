"""The disks of sandboxes: small on the node's disk, limited, and never mounted twice."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from prism_agent.data.disks.disk import (
    Disks,
    wait_until_discarded,
    wait_until_released,
)
from prism_agent.linux import loop_device
from prism_contract.limits import GIB, MIB
from tests import needs


def used_bytes(path: Path) -> int:
    return path.stat().st_blocks * 512


def test_new_disks_take_little_space_and_only_a_few_templates_are_kept(tmp_path: Path) -> None:
    disks = Disks(tmp_path / "templates")
    disks.create(tmp_path / "disk", 10 * GIB)
    status = (tmp_path / "disk").stat()
    assert status.st_size == 10 * GIB
    assert status.st_mode & 0o777 == 0o600
    assert used_bytes(tmp_path / "disk") < 8 * MIB
    for number in range(20):
        disks.create(tmp_path / str(number), (16 + number) * MIB)
    assert len(list((tmp_path / "templates").iterdir())) == 16


@needs.root
def test_second_mount_waits_until_the_disk_is_released(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    disks = Disks(tmp_path / "templates")
    disk = tmp_path / "link" / "disk"
    disks.create(disk, 64 * MIB)
    mount = disks.mount(disk)
    os.mkdir("0/upper/kept", dir_fd=mount)
    # A start renames the directory of a prepared disk.
    (tmp_path / "real" / "disk").rename(tmp_path / "real" / "renamed")
    disk = disk.with_name("renamed")
    with ThreadPoolExecutor(1) as threads:
        released = threads.submit(wait_until_released, disk)
        is_early = bool(wait([released], 0.1).done)
        os.close(mount)
    assert not is_early
    assert released.exception() is None
    mount = disks.mount(disk)
    assert os.listdir(f"/proc/self/fd/{mount}/0/upper") == ["kept"]
    os.close(mount)
    wait_until_released(disk)


@needs.root
def test_damaged_disk_is_repaired_or_explained(tmp_path: Path) -> None:
    disks = Disks(tmp_path / "templates")
    disk = tmp_path / "disk"
    mount = disks.open(disk, 256 * MIB)
    os.mkdir("0/upper/kept", dir_fd=mount)
    os.close(mount)
    wait_until_released(disk)
    with disk.open("r+b") as file:  # the first block has the superblock; there are copies of it
        file.write(bytes(4096))
    mount = disks.open(disk, 256 * MIB)
    assert os.listdir(f"/proc/self/fd/{mount}/0/upper") == ["kept"]
    os.close(mount)
    wait_until_released(disk)
    with disk.open("r+b") as file:
        file.truncate(0)
        file.truncate(256 * MIB)
    with pytest.raises(OSError, match="the sandbox's disk is damaged: e2fsck"):
        disks.open(disk, 256 * MIB)


@needs.root
def test_deleted_disk_that_another_sandbox_keeps_open_loses_its_data(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    disks = Disks(tmp_path / "templates")
    disks.create(disk, 64 * MIB)
    mount = disks.mount(disk)
    kept = os.open(f"/proc/self/fd/{mount}", os.O_RDONLY)
    os.close(mount)
    with pytest.raises(OSError, match="still mounted"):
        wait_until_discarded(disk)
    assert disk.stat().st_blocks == 0
    with pytest.raises(OSError, match="Input/output"):
        os.mkdir("more", dir_fd=kept)
    os.close(kept)
    wait_until_discarded(disk)


def _with_superblock(directory: Path, setting: str) -> Path:
    disk = directory / "disk"
    Disks(directory / "templates").create(disk, 16 * MIB)
    subprocess.run(["debugfs", "-w", "-R", f"ssv {setting}", disk], check=True)
    return disk


@needs.root
def test_disk_cannot_ask_for_a_kernel_panic(tmp_path: Path) -> None:
    disk = _with_superblock(tmp_path, "errors 3")
    mount = Disks.mount(disk)
    try:
        options = Path("/proc/fs/ext4", Path(loop_device.find(disk) or "").name, "options")
        assert "errors=continue" in options.read_text().split()
    finally:
        os.close(mount)


@needs.root
@pytest.mark.parametrize("setting", ["mount_opts journal_path=/dev/null", "journal_dev 259"])
def test_disk_cannot_name_a_device_of_the_node(tmp_path: Path, setting: str) -> None:
    with pytest.raises(OSError, match="Prism did not make it"):
        os.close(Disks(tmp_path).open(_with_superblock(tmp_path, setting), 16 * MIB))


@needs.root
def test_repair_does_not_use_a_device_that_a_copy_of_the_superblock_names(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    journal = tmp_path / "journal"
    mkfs = ["mkfs.ext4", "-q", "-b", "4096"]
    subprocess.run([*mkfs, "-O", "journal_dev", journal, "8M"], check=True)
    device = loop_device.attach(journal)
    try:
        path = Path(loop_device.device_path(device))
        subprocess.run([*mkfs, "-J", f"device={path}", disk, "256M"], check=True)
        with disk.open("r+b") as file:
            file.write(bytes(4096))
        os.utime(journal, (0, 0))
        with pytest.raises(OSError, match="disk"):
            os.close(Disks(tmp_path).open(disk, 256 * MIB))
        os.fsync(device)
        assert journal.stat().st_mtime == 0
    finally:
        os.close(device)


def test_new_template_is_kept_after_the_clock_went_back(tmp_path: Path) -> None:
    for number in range(16):
        (old := tmp_path / f"disk-1-{number}").touch()
        os.utime(old, (1 << 32, 1 << 32))
    Disks(tmp_path).create(tmp_path / "new", 2 * MIB)

"""A restarted agent finds the loop devices of its sandboxes."""

import errno
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_agent.linux import loop_device
from tests import needs


@needs.root
def test_one_scan_finds_all_devices(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    devices = {}
    try:
        for path in (tmp_path / name / "disk" for name in "abc"):
            path.parent.mkdir()
            path.write_bytes(bytes(4096))
            devices[path] = loop_device.attach(path)
        monkeypatch.setattr(loop_device, "_device_names", {})
        monkeypatch.setattr(os, "listdir", listing := Mock(wraps=os.listdir))
        for path, device in devices.items():
            assert loop_device.find(path) == loop_device.device_path(device)
        assert listing.call_count <= 1
    finally:
        for device in devices.values():
            os.close(device)


@pytest.fixture
def device(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The device of the file `first`, which an earlier process has attached."""
    (tmp_path / "first").write_bytes(bytes(4096))
    descriptor = loop_device.attach(tmp_path / "first")
    monkeypatch.setattr(loop_device, "_device_names", {})
    monkeypatch.setattr(loop_device, "_scanned_files", {})
    yield loop_device.device_path(descriptor)
    os.close(descriptor)


@needs.root
@pytest.mark.parametrize(
    "change",
    ["mv first second", "ln first second", "ln -s first second", "ln first second; rm first"],
)
def test_a_device_is_found_by_each_name_of_its_file(
    tmp_path: Path, device: str, change: str
) -> None:
    subprocess.run(["sh", "-c", change], cwd=tmp_path, check=True)
    assert loop_device.find(tmp_path / "second") == device


@needs.root
def test_a_scan_does_not_open_the_device_of_another_file_because_that_can_hang(
    tmp_path: Path, device: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "other").touch()
    monkeypatch.setattr(os, "open", opening := Mock(wraps=os.open))
    assert loop_device.find(tmp_path / "other") is None
    assert device not in [call.args[0] for call in opening.call_args_list]


@needs.root
def test_a_lack_of_descriptors_is_not_taken_for_a_detached_device(
    tmp_path: Path, device: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The caller would mount the disk a second time."""
    assert loop_device.find(tmp_path / "first") == device
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", Mock(side_effect=OSError(errno.EMFILE, "too many")))
        with pytest.raises(OSError, match="too many"):
            loop_device.find(tmp_path / "first")

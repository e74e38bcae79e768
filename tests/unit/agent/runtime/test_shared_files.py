"""Files in the directory that the agent shares with a gVisor sandbox."""

import os
from pathlib import Path

import pytest

from prism_agent.linux.mounts import mount_tmpfs, unmount
from prism_agent.runtime.gvisor.shared_files import SharedDirectory, SharedFiles
from tests import needs


def _shared(directory: Path) -> SharedFiles:
    return SharedFiles(SharedDirectory(directory, os.geteuid()), directory)


def test_no_file_is_overwritten_and_a_sweep_removes_only_files_of_execs(tmp_path: Path) -> None:
    for name in ("1.ring", "2.in", "3.port", "control", "other.spec"):
        (tmp_path / name).write_text("kept")
    (tmp_path / "1.spec").symlink_to(tmp_path / "other.spec")
    with pytest.raises(FileExistsError):
        _shared(tmp_path).put(1, b"spec", with_input=False)
    _shared(tmp_path).sweep()
    left = {each.name: each.read_text() for each in tmp_path.iterdir()}
    assert left == {"control": "kept", "other.spec": "kept"}


def test_sweep_looks_at_a_limited_number_of_files(tmp_path: Path) -> None:
    for number in range(5000):
        (tmp_path / f"{number}.spec").touch()
    _shared(tmp_path).sweep()
    assert len(list(tmp_path.iterdir())) == 5000 - 4096


@needs.agent_rights
def test_spec_that_does_not_fit_is_removed(tmp_path: Path) -> None:
    mount_tmpfs(tmp_path, 64 * 1024, 0)
    try:
        with pytest.raises(OSError, match="No space left"):
            _shared(tmp_path).put(1, bytes(1 << 20), with_input=False)
        assert list(tmp_path.iterdir()) == []
    finally:
        unmount(tmp_path)


def test_an_exec_that_cannot_be_put_leaves_no_files(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    (tmp_path / "1.ring").touch()
    (shared / "1.in").touch()  # the last step fails
    files = SharedFiles(SharedDirectory(shared, os.geteuid()), tmp_path)
    with pytest.raises(FileExistsError):
        files.put(1, b"spec", with_input=True)
    assert {each.name for each in tmp_path.iterdir()} == {"shared", "1.ring"}
    assert {each.name for each in shared.iterdir()} == {"1.in"}

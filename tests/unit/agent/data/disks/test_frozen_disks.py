"""Disks that an agent process froze before it was killed."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from prism_agent.data.disks.disk import Disks
from prism_agent.data.disks.freeze import frozen, thaw_disks
from prism_contract.limits import MIB
from tests import needs

pytestmark = needs.root
_AGENT = """
import os, signal, sys
from pathlib import Path
from prism_agent.data.disks.freeze import frozen
with frozen(Path(sys.argv[1])):
    os.kill(os.getpid(), signal.SIGKILL)
"""


@contextlib.contextmanager
def mounted(disk: Path, size_bytes: int = 100 * MIB) -> Iterator[Path]:
    """Mount a disk, which is created if necessary; yield the path of a file on it."""
    mount = Disks(disk.with_name("templates")).open(disk, size_bytes)
    try:
        yield Path(f"/proc/self/fd/{mount}/0/upper/file")
    finally:
        os.close(mount)


def test_disk_can_be_written_after_the_agent_was_killed(tmp_path: Path) -> None:
    with mounted(tmp_path / "disk") as file:
        killed = subprocess.run([sys.executable, "-c", _AGENT, tmp_path / "disk"], check=False)
        assert killed.returncode == -9
        file.write_text("written")  # waits as long as the disk is frozen


def test_next_agent_process_thaws_the_disk_of_a_commit(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    notes = tmp_path / "frozen"
    notes.mkdir()
    (notes / "sb-1").write_bytes(os.fsencode(disk))
    with mounted(disk) as file:
        # The end of the block fails, because the disk is not frozen any more.
        with pytest.raises(OSError, match="written meanwhile"), frozen(disk):
            thaw_disks(notes)
        file.write_text("written")
    assert not list(notes.iterdir())

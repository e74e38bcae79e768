"""Records and disks for the tests of snapshots."""

import random
import threading
from pathlib import Path

import pytest

from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_contract.limits import MIB


@pytest.fixture
def disk(tmp_path: Path) -> SourceDisk:
    """The disk of a stopped virtual machine, with holes."""
    with (tmp_path / "disk").open("wb") as file:
        file.write(b"begin")
        file.seek(16 * MIB - 100_000)
        file.write(random.Random(1).randbytes(300_000))
        file.seek(18 * MIB)
        file.write(b"end")
    return SourceDisk(tmp_path / "disk", guest=None, stop=threading.Event(), is_of_guest=True)

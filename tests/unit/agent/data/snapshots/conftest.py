"""Records and disks for the tests of snapshots."""

import random
import threading
from pathlib import Path
from typing import Any

import pytest

from prism_agent.data.content.store import ContentStore
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.snapshot import Snapshot, SourceDisk
from prism_agent.data.snapshots.store import SnapshotStore
from prism_contract.limits import MIB
from tests.unit.agent.data.conftest import close_after_test


def snapshot(name: str = "ready", number: int = 1, **fields: Any) -> Snapshot:
    return Snapshot(
        id=f"snap-{number:020}",
        name=name,
        image="host",
        disk_bytes=0,
        data_bytes=0,
        sandbox_id="sb-1",
        sandbox_name="web",
        create_time_s=1.0,
        spec=b"",
        **fields,
    )


def open_store(directory: Path) -> SnapshotStore:
    """Return the store that a new agent process has."""
    content = ContentStore(directory)
    store = SnapshotStore(SnapshotLayers(content, directory.parent, directory.parent))
    content.recover()
    close_after_test(content.records)
    content.collector.is_enabled = True
    return store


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

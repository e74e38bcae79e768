"""Snapshots, stores and trees for tests."""

import contextlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from prism_agent.data.content.store import ContentStore
from prism_agent.data.disks.disk import Disks, create_empty, wait_until_released
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.snapshot import Snapshot
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.data.snapshots.transfer import FilesBlob, index_files
from prism_agent.data.snapshots.tree import (
    Change,
    Directory,
    File,
)
from prism_contract.limits import MIB
from tests.rigs.programs import run_program
from tests.unit.agent.data.chunks.senders import NEVER
from tests.unit.agent.data.open_records import close_after_test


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


SIZE_BYTES = 64 * MIB


@contextlib.contextmanager
def mounted(disk: Path) -> Iterator[Path]:
    mount = Disks.mount(disk)
    try:
        yield Path(f"/proc/{os.getpid()}/fd/{mount}")
    finally:
        os.close(mount)
        wait_until_released(disk)


def volume_with(disk: Path, script: str, **attributes: bytes) -> FilesBlob:
    create_empty(disk, SIZE_BYTES)
    with mounted(disk) as top:
        (top / "lost+found").rmdir()
        run_program("sh", "-ec", script, cwd=top)
        for name, value in attributes.items():
            os.setxattr(top, name, value)
    return index_files(disk, None, NEVER, "")


ROOT = b"0/upper"
PLAIN = File(stat.S_IFDIR | 0o755)
LINKED = File(stat.S_IFREG, link=7)


def new(path: bytes, files: dict[bytes, File], origin: bytes | None = None) -> Change:
    return Change(ROOT + path, Directory(PLAIN, origin, files), is_new=True)

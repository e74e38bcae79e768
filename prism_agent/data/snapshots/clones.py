"""Fork snapshots that consist of a cloned disk, and the indexes for reading them remotely.

A clone gets its index when another node first wants its files (`transfer.py`).
"""

import asyncio
import contextlib
import functools
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Final

from prism_agent.data.chunks.blob import Blob
from prism_agent.data.disks.disk import wait_until_released
from prism_agent.data.disks.disk_copy import copy_disk
from prism_agent.data.disks.freeze import recording_freeze
from prism_agent.data.images.image import Image
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.snapshot import (
    Snapshot,
    SourceDisk,
    explain,
)
from prism_agent.data.snapshots.transfer import FilesBlob, index_files
from prism_contract.errors import SandboxGoneError
from prism_daemon_base.files import write_atomically

#: File name of a disk, in the directory of its snapshot.
DISK: Final = "disk"
INDEX: Final = "index"
#: Number of disks that are indexed concurrently, and number of indexes cached in memory.
_INDEXED_MAX, _OPEN_BLOBS_MAX = 2, 8


class CloneIndexes:
    """Creates and opens the indexes of cloned disks.

    Args:
        directory: The directory of `SnapshotStore`.
        layers: The layers below the disks.
    """

    def __init__(self, directory: Path, layers: SnapshotLayers) -> None:
        self._directory, self._layers = directory, layers
        #: As `ImageSource.load`.
        self.load_image: Callable[[str, str], Image | None] = lambda _digest, _owner: None
        self._indexers = ThreadPoolExecutor(_INDEXED_MAX, "snapshot-index")
        #: By snapshot ID: the running indexing job, and the event that cancels it.
        self._indexing: dict[str, tuple[Future[FilesBlob], threading.Event]] = {}
        self._open_blob = functools.lru_cache(_OPEN_BLOBS_MAX)(self._read_blob)

    def close(self) -> None:
        """Stop the work on indexes."""
        for _, stop in tuple(self._indexing.values()):
            stop.set()

    def cancel(self, snapshot: Snapshot) -> None:
        """Stop the work on the index of a snapshot."""
        if (running := self._indexing.get(snapshot.id)) is not None:
            running[1].set()

    def blob(self, snapshot: Snapshot) -> Blob | None:
        """Return the disk of a snapshot as a blob; None if it has no index yet. Blocking."""
        try:
            return self._open_blob(snapshot.id)
        except (OSError, ValueError):
            return None

    def _read_blob(self, snapshot_id: str) -> Blob:
        directory = self._directory / snapshot_id
        return FilesBlob.decode(directory / DISK, (directory / INDEX).read_bytes())

    async def index(self, snapshot: Snapshot) -> Blob:
        """Return a snapshot's disk as a blob. Indexing continues if this call is cancelled.

        The first call reads the whole disk. So a snapshot that stays on its node costs nothing.

        Raises:
            SnapshotError: The disk cannot be read.
        """
        running = self._indexing.get(snapshot.id)
        if running is None:
            if (blob := await asyncio.to_thread(self.blob, snapshot)) is not None:
                return blob
            if (running := self._indexing.get(snapshot.id)) is None:
                stop = threading.Event()
                image = self.load_image(snapshot.image_digest, snapshot.owner)
                future = self._indexers.submit(self._index_clone, snapshot, image, stop)
                running = self._indexing[snapshot.id] = future, stop
                running[0].add_done_callback(lambda _: self._indexing.pop(snapshot.id, None))
        waiting = asyncio.wrap_future(running[0])
        waiting.add_done_callback(asyncio.Future.exception)  # nobody may be waiting by then
        try:
            return await asyncio.shield(waiting)
        except OSError as error:
            raise explain(snapshot.name, error) from None

    def _index_clone(
        self, snapshot: Snapshot, image: Image | None, stop: threading.Event
    ) -> FilesBlob:
        """Read a cloned disk, and write its index. Blocking."""
        disk = self._directory / snapshot.id / DISK
        # Mounting replays the journal. So mount a second clone, because forks copy the original.
        (mounted := disk.with_suffix(".new")).unlink(missing_ok=True)
        try:
            copy_disk(disk, mounted, lambda: None)
            base = self._layers.levels, snapshot.blobs, image
            blob = index_files(mounted, base, stop, snapshot.owner)
            blob.path = str(mounted.rename(disk))
        finally:
            mounted.unlink(missing_ok=True)
        write_atomically(disk.with_name(INDEX), blob.encode(), not snapshot.boot_id)
        return blob


def clone_disk(source: SourceDisk, target: Path, marker_directory: Path) -> None:
    """Copy the disk of a sandbox to a new file."""

    def check_stop() -> None:
        if source.stop.is_set():
            raise SandboxGoneError("the sandbox was stopped during the snapshot")

    with contextlib.ExitStack() as stack:
        if source.guest is not None:
            if source.guest.reflink_disk(target):
                return
            stack.enter_context(recording_freeze(marker_directory, source.path))
            stack.enter_context(source.guest.freeze_disk())
        else:
            wait_until_released(source.path)
        copy_disk(source.path, target, check_stop)

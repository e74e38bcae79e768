"""The snapshots on this node: a directory for each, with its record.

The data of a snapshot is in layers (`layers.py`).
A directory that is not complete has the prefix `new-`. The next agent process removes it.
"""

import asyncio
import contextlib
import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec
from prism.snapshot.v1.snapshot_pb2 import SNAPSHOT_KIND_FORK

from prism_agent.data.chunks.fetcher import DataUnavailableError
from prism_agent.data.chunks.scrubber import Scrubber
from prism_agent.data.disks.user import GuestMemory
from prism_agent.data.images.pull import OnProgress
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.machines import SavedBlob
from prism_agent.data.snapshots.snapshot import (
    VERSION,
    Snapshot,
    SnapshotError,
    SnapshotQuotaError,
    SourceDisk,
    explain,
    layers_digest,
    plain_name,
)
from prism_agent.storage.directory import sync_path
from prism_agent.storage.file_remover import remove_tree
from prism_agent.storage.journal import boot_id
from prism_contract.errors import AlreadyExistsError
from prism_contract.limits import MIB
from prism_daemon_base.cancellation import join_thread
from prism_daemon_base.files import sync_directory, write_atomically

logger = logging.getLogger(__name__)

_RECORD: Final = "snapshot"
_DRAFT_PREFIX: Final = "new-"
#: Delay before a fork snapshot is reported. The snapshot is removed after the report, which would
#: slow down the first command in a fork.
_REPORT_DELAY_S: Final = 0.5
#: Interval of the garbage collection of layers.
_COLLECT_INTERVAL_S: Final = 1.0


class SnapshotStore:
    """The snapshots on this node. Methods that are not coroutines do not block, except `recover`.

    Args:
        directory: The directory, on the file system of the sandboxes. Created if necessary.
        layers: Their layers.
        on_change: Called on the event loop after a snapshot was added, completed or removed.
    """

    def __init__(
        self,
        directory: Path,
        layers: SnapshotLayers,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self._directory = directory
        self.layers = layers
        #: Returns the layers of each sandbox by its `SourceDisk.key`; None means that they are not
        #: known yet.
        self.users: Callable[[], Mapping[str, Sequence[str]]] | None = None
        #: Whether the layers of forks are still to be synced.
        self._is_unsynced = False
        self.on_change = on_change
        #: Complete snapshots by name.
        self._snapshots: dict[str, Snapshot] = {}
        #: Names of the snapshots that are being created.
        self._names_in_progress: set[str] = set()
        #: Held while a name is taken. Threads add snapshots.
        self._lock = threading.Lock()
        #: Held while a record is written again, or removed.
        self._write_lock = asyncio.Lock()

    def recover(self) -> None:
        """Load the snapshots, and remove what an earlier agent process has left unfinished.

        Raises:
            OSError: The directory cannot be read.
        """
        self._directory.mkdir(mode=0o700, exist_ok=True)
        for path in sorted(self._directory.iterdir()):
            if path.name.startswith(_DRAFT_PREFIX):
                remove_tree(path)
                continue
            try:
                snapshot = msgspec.json.decode((path / _RECORD).read_bytes(), type=Snapshot)
            except (OSError, msgspec.MsgspecError) as error:
                logger.warning("cannot read a snapshot", extra={"at": str(path), "why": str(error)})
                continue
            if snapshot.version > VERSION:
                logger.warning("a later release made a snapshot", extra={"snapshot": snapshot.name})
            elif snapshot.boot_id not in ("", boot_id()):
                remove_tree(path)
            else:
                self._snapshots[snapshot.name] = snapshot
                self._is_unsynced |= bool(snapshot.boot_id)

    def find(self, name: str) -> Snapshot | None:
        """Return a snapshot; None if it is not on this node."""
        return self._snapshots.get(name)

    def is_intact(self, snapshot: Snapshot) -> bool:
        """Return whether a snapshot has arrived completely, and has lost no chunk since then."""
        return not snapshot.is_partial and self.layers.chunks.damaged.isdisjoint(snapshot.blobs)

    def all(self) -> list[Snapshot]:
        """Return all snapshots, the latest first."""
        return sorted(self._snapshots.copy().values(), key=lambda each: -each.create_time_s)

    def references(self) -> list[str]:
        """Return the references of the snapshots, the latest first."""
        return [each.reference for each in self.all()]

    def images_in_use(self) -> set[str]:
        """Return the digests of the images that the snapshots need."""
        return {each.image_digest for each in self._snapshots.copy().values()} - {""}

    def image_uses(self) -> set[tuple[str, str]]:
        """Return the digest of the image of each snapshot, and the snapshot's reference."""
        return {(each.image_digest, each.reference) for each in self._snapshots.copy().values()}

    # ── add ──

    async def save(
        self,
        snapshot: Snapshot,
        source: SourceDisk,
        data_bytes_max: int = 0,
        *,
        with_memory: bool = True,
    ) -> Snapshot:
        """Save the files of a sandbox. The layers below its disk must be complete.

        Args:
            snapshot: The record, without the sizes.
            source: The disk.
            data_bytes_max: The project's remaining quota for it; 0 means no limit.
            with_memory: Also save the memory, if the guest supports that or the disk contains it.

        Returns:
            The complete record.

        Raises:
            AlreadyExistsError: This node has a snapshot with this name.
            SnapshotDiskFullError: The node's disk has too little space.
            SnapshotQuotaError: The snapshot exceeds the project's quota.
            SnapshotError: The disk cannot be copied.
            SandboxGoneError: The sandbox is being stopped or deleted.
        """

        def check_quota(size_bytes: int) -> None:
            if 0 < data_bytes_max < size_bytes:
                raise SnapshotQuotaError(
                    f"snapshot {plain_name(snapshot.name)}: it has {size_bytes / MIB:.0f} MiB of "
                    f"new data or more, and the quota of the project for snapshots has "
                    f"{data_bytes_max / MIB:.0f} MiB left"
                )

        is_fork = snapshot.kind == SNAPSHOT_KIND_FORK
        try:
            return await self._save_layers(snapshot, source, check_quota, with_memory)
        except OSError as error:
            raise explain(snapshot.name, error) from None
        finally:
            # Report even after a cancellation, because the copy may have finished.
            asyncio.get_running_loop().call_later(_REPORT_DELAY_S * is_fork, self.on_change)

    async def _save_layers(
        self,
        snapshot: Snapshot,
        source: SourceDisk,
        check_quota: Callable[[int], None],
        with_memory: bool,
    ) -> Snapshot:
        with self.layers.holding() as hold:
            if source.is_of_guest:
                earlier = self._last_of_machine(snapshot.sandbox_id) or source.layers
                blob = await self.layers.save_machine(
                    source, earlier, hold, check_quota, with_memory=with_memory
                )
                memory = source.guest.memory if source.guest and with_memory else None
                saved, snapshot = blob.saved, _with_machine_fields(snapshot, blob, memory)
            else:
                saved = await self.layers.save(source, snapshot.owner, hold, check_quota)
                size_bytes = source.path.stat().st_size if source.path.is_file() else 0
                snapshot = msgspec.structs.replace(snapshot, disk_bytes=size_bytes)
            snapshot = msgspec.structs.replace(
                snapshot,
                data_bytes=saved.data_bytes,
                layers=saved.layers,
                needs_disk=saved.needs_disk,
                hole_bytes=saved.hole_bytes,
                file_bytes=saved.file_bytes,
                added_bytes=saved.added_bytes,
                added_to=layers_digest(saved.added_to) if saved.added_to else "",
                # Forks do not wait for the disk. `_sync_forks` follows within a second.
                boot_id=snapshot.boot_id if snapshot.kind == SNAPSHOT_KIND_FORK else "",
            )
            await join_thread(asyncio.get_running_loop().run_in_executor(None, self.put, snapshot))
        return snapshot

    def _last_of_machine(self, sandbox_id: str) -> tuple[str, ...]:
        """Return the blob of the last snapshot that this node has taken of a machine, if any."""
        own = (it for it in self.all() if it.is_machine and not it.is_copy and self.is_intact(it))
        return next((it.blobs for it in own if it.sandbox_id == sandbox_id), ())

    def put(self, snapshot: Snapshot) -> None:
        """Add a snapshot whose layers are pinned. Blocking.

        Raises:
            AlreadyExistsError: This node has a snapshot with this name.
            OSError: The record cannot be written.
        """
        with self._lock:
            if snapshot.name in self._snapshots or snapshot.name in self._names_in_progress:
                raise AlreadyExistsError(f"this node has the snapshot {plain_name(snapshot.name)}")
            self._names_in_progress.add(snapshot.name)
        draft = self._directory / f"{_DRAFT_PREFIX}{snapshot.id}"
        try:
            draft.mkdir(mode=0o700)
            self._write(snapshot, draft)
        finally:
            self._names_in_progress.discard(snapshot.name)
            if draft.exists():
                remove_tree(draft)

    def _write(self, snapshot: Snapshot, draft: Path) -> None:
        # A temporary snapshot is removed after a reboot, so it need not survive one.
        is_durable = not snapshot.boot_id
        if is_durable and snapshot.layers and not snapshot.is_partial:
            sync_path(self.layers.chunks.directory)
        write_atomically(draft / _RECORD, msgspec.json.encode(snapshot), is_durable)
        draft.rename(self._directory / snapshot.id)
        if is_durable:
            sync_directory(self._directory)
        self._snapshots[snapshot.name] = snapshot
        if not is_durable:
            self._is_unsynced = True

    async def fetch_missing_chunks(
        self, snapshot: Snapshot, report: OnProgress = lambda _: None, *, can_wait: bool = False
    ) -> None:
        """Get the chunks of a snapshot that are only on other nodes.

        Raises:
            SnapshotError: No source has some of them, or they cannot be stored.
        """
        try:
            await self.layers.complete(snapshot.blobs, snapshot.owner, report, can_wait=can_wait)
            if snapshot.is_partial and self.find(snapshot.name) is snapshot:
                await self.layers.sync()
                await self._rewrite(snapshot, is_partial=False)
                self.on_change()
        except DataUnavailableError as error:
            raise SnapshotError(f"snapshot {plain_name(snapshot.name)}: {error.message}") from None
        except OSError as error:
            raise explain(snapshot.name, error) from None

    async def keep_scrubbing(self) -> None:
        """Find and repair damaged layers. Runs until cancelled."""

        def complete() -> set[str]:
            whole = (it.blobs for it in self._snapshots.copy().values() if not it.is_partial)
            return self.layers.completed().union(*whole)

        async def repair(blob_id: str) -> None:
            await self.layers.complete([blob_id], "", can_wait=True)

        await Scrubber(self.layers.chunks, complete, repair, self.on_change).run()

    async def _rewrite(self, snapshot: Snapshot, **changes: object) -> None:
        """Change the record of a snapshot, unless it was changed or removed meanwhile."""
        updated, path = msgspec.structs.replace(snapshot, **changes), self._directory / snapshot.id
        async with self._write_lock:
            if self.find(snapshot.name) is snapshot:
                data = msgspec.json.encode(updated)
                await asyncio.to_thread(write_atomically, path / _RECORD, data, not updated.boot_id)
                self._snapshots[snapshot.name] = updated

    async def _sync_forks(self) -> None:
        """Let the layers of forks survive a reboot, here and as the source of other nodes."""
        self._is_unsynced = False
        unsynced = [each for each in self.all() if each.boot_id]
        await self.layers.sync()
        for each in unsynced:
            await self._rewrite(each, boot_id="")

    # ── remove ──

    async def delete(self, snapshot: Snapshot) -> None:
        """Remove a snapshot, and the layers that only it needs. Raises an OSError."""
        async with self._write_lock:
            await asyncio.to_thread(self.remove, snapshot)
        if snapshot.kind != SNAPSHOT_KIND_FORK:  # the next fork will want its layers
            others = (each.blobs for each in self._snapshots.copy().values())
            if snapshot.blobs not in others:
                self.layers.give_up(snapshot.blobs)
        await self._collect()
        self.on_change()

    async def keep_collecting(self) -> None:
        """Remove the unreferenced layers, and sync those of forks. Runs until cancelled."""
        await self.layers.run(self.layers.chunks.measure)
        while True:
            await asyncio.sleep(_COLLECT_INTERVAL_S)
            try:
                await self._collect()
                if self._is_unsynced:
                    await self._sync_forks()
            except OSError as error:
                logger.warning(
                    "cannot clean up the layers of snapshots", extra={"error": str(error)}
                )

    async def _collect(self) -> None:
        if self.users is not None and not self.layers.is_empty:
            users, snapshots = self.users(), self._snapshots.copy().values()
            needed = {blob_id for each in snapshots for blob_id, _ in each.layers}
            await self.layers.collect(needed.union(*users.values()), users)

    def remove(self, snapshot: Snapshot) -> None:
        """Remove a snapshot. Blocking. Sandboxes that were started from it are not affected.

        Raises:
            OSError: Its files cannot be removed. The next agent process tries again.
        """
        if (found := self.find(snapshot.name)) is not None and found.id == snapshot.id:
            del self._snapshots[snapshot.name]
        trash_path = self._directory / f"{_DRAFT_PREFIX}{snapshot.id}"
        with contextlib.suppress(FileNotFoundError):  # another call removes it
            (self._directory / snapshot.id).rename(trash_path)
            remove_tree(trash_path)


def _with_machine_fields(
    snapshot: Snapshot, blob: SavedBlob, memory: GuestMemory | None
) -> Snapshot:
    """Return the record with the fields that are specific to a virtual machine."""
    return msgspec.structs.replace(
        snapshot,
        is_machine=True,
        disk_bytes=blob.disk_bytes,
        memory_format=blob.machine.machine if blob.machine else "",
        memory_bytes=blob.machine.end - blob.disk_bytes if blob.machine else 0,
        why_no_memory=memory.obstacle if memory else "",
    )

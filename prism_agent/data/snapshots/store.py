"""The snapshots on this node. Each is a record of the content store, which keeps its layers."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

import msgspec
from prism.snapshot.v1.snapshot_pb2 import SNAPSHOT_KIND_FORK, SNAPSHOT_KIND_STEP

from prism_agent.data.chunks.fetcher import DataUnavailableError, Source
from prism_agent.data.content.database import Record
from prism_agent.data.content.kind import Charge, Kind
from prism_agent.data.content.leases import Lease
from prism_agent.data.content.progress import OnProgress
from prism_agent.data.disks.saved_machine import SavedMachine
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.memory import has_memory
from prism_agent.data.snapshots.saving import Saved
from prism_agent.data.snapshots.snapshot import (
    Snapshot,
    SnapshotError,
    SnapshotQuotaError,
    SourceDisk,
    explain,
    layers_digest,
    plain_name,
)
from prism_agent.data.snapshots.table import SnapshotTable, age
from prism_contract.errors import AlreadyExistsError
from prism_contract.image_names import split_owner
from prism_contract.limits import MIB, NODE_IMAGES_MAX

logger = logging.getLogger(__name__)

_KIND: Final = "snapshot"
#: Delay before a fork snapshot is reported. The snapshot is removed after the report, which would
#: slow down the first command in a fork.
_REPORT_DELAY_S: Final = 0.5


class SnapshotStore(Kind):
    """The snapshots on this node. Methods that are not coroutines do not block, except `recover`.

    Args:
        layers: Their layers. Open the content store after this call.
    """

    def __init__(self, layers: SnapshotLayers) -> None:
        self.layers = layers
        self.content = layers.content
        self._records = self.content.records
        self.content.kinds[_KIND] = self
        #: Returns the layers of each sandbox by its `SourceDisk.key`. Thread-safe.
        self.users: Callable[[], Mapping[str, Sequence[str]]] = dict
        #: Returns the sources of a layer. A `SnapshotFetcher` sets this.
        self.find_sources: Callable[[str], Iterable[Source]] = lambda _: ()
        #: Returns what each snapshot adds to those of its owner. A `SnapshotMeter` sets this.
        self.sizes: Callable[[], Mapping[str, int]] = dict
        #: Returns the owner and the layers of each sandbox. A `SnapshotMeter` sets this too.
        self.stacks: Callable[[], Iterable[tuple[str, Sequence[str]]]] = tuple
        #: A new snapshot enters when its record is written. Only this class changes the table.
        self.table = SnapshotTable()
        self._names_in_progress: set[str] = set()

    def find(self, name: str) -> Snapshot | None:
        """Return a snapshot; None if it is not on this node."""
        return self.table.by_name.get(name)

    def is_intact(self, snapshot: Snapshot) -> bool:
        """Return whether a snapshot has arrived completely, and has lost no chunk since then."""
        return not snapshot.is_partial and self.layers.chunks.damaged.isdisjoint(snapshot.blobs)

    def all(self) -> list[Snapshot]:
        """Return all snapshots, the latest first."""
        return self.table.latest_first.copy()

    def with_layer(self, blob_id: str) -> list[Snapshot]:
        """Return the snapshots that have a layer, the latest first."""
        return sorted(self.table.by_layer.get(blob_id, {}).copy().values(), key=age)

    def references(self) -> list[str]:
        """Return the references of as many snapshots as a node reports, the latest first."""
        return [each.reference for each in self.table.latest_first[:NODE_IMAGES_MAX]]

    def images_in_use(self) -> set[str]:
        """Return the digests of the images that the snapshots need."""
        return {digest for _, digest in [*self.table.owned_images]} - {""}

    def image_uses(self) -> set[tuple[str, str]]:
        """Return the digest of the image of each snapshot, and the snapshot's reference."""
        return {(each.image_digest, each.reference) for each in self.all()}

    def unpaid_layers(self, owner: str, blobs: Iterable[str]) -> set[str]:
        """Return those of the layers that no snapshot and no sandbox of a project has."""
        unpaid = {each for each in blobs if (owner, each) not in self.table.owned_layers}
        return unpaid.difference(*(stack for payer, stack in self.stacks() if payer == owner))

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
            delay_s = _REPORT_DELAY_S if is_fork else 0.0
            asyncio.get_running_loop().call_later(delay_s, self.content.on_change)

    async def _save_layers(
        self,
        snapshot: Snapshot,
        source: SourceDisk,
        check_quota: Callable[[int], None],
        with_memory: bool,
    ) -> Snapshot:
        loop = asyncio.get_running_loop()

        def check(size_bytes: int) -> None:
            check_quota(size_bytes)
            self.content.grow_from_thread(loop, lease, size_bytes)

        with self.content.lease(owner=snapshot.owner) as lease:
            if source.is_of_guest:
                earlier = self._last_of_machine(snapshot.sandbox_id) or source.layers
                blob = await self.layers.save_machine(
                    source, earlier, lease.hold, check, with_memory=with_memory
                )
                saved = blob.saved
                disk_bytes = blob.disk_bytes
                machine = blob.machine
            else:
                saved, machine = await self._save_files(lease, source, check, with_memory)
                disk_bytes = source.path.stat().st_size if source.path.is_file() else 0
            memory = source.guest.memory if source.guest and with_memory else None
            snapshot = msgspec.structs.replace(
                snapshot,
                is_machine=source.is_of_guest,
                disk_bytes=disk_bytes,
                memory_format=machine.machine if machine else "",
                memory_bytes=machine.end - machine.disk_bytes if machine else 0,
                why_no_memory=(memory.obstacle or "") if memory else "",
                data_bytes=saved.data_bytes,
                layers=saved.layers,
                needs_disk=saved.needs_disk,
                hole_bytes=saved.hole_bytes,
                file_bytes=saved.file_bytes,
                added_bytes=saved.added_bytes,
                added_to=layers_digest(saved.added_to) if saved.added_to else "",
            )
            await self.put(snapshot, waits_for_disk=snapshot.kind != SNAPSHOT_KIND_FORK)
        return snapshot

    async def _save_files(
        self, lease: Lease, source: SourceDisk, check: Callable[[int], None], with_memory: bool
    ) -> tuple[Saved, SavedMachine | None]:
        """Save the layers of a disk that the node mounts, and then the blob with its memory."""
        if not (with_memory and has_memory(source)):
            saved = await self.layers.save(source, lease.owner, lease.hold, check)
            self._charge_for_base(lease, saved, source)
            return saved, None
        saved, blob = await self.layers.save_with_memory(source, lease.owner, lease.hold, check)
        self._charge_for_base(lease, saved, source)
        both = saved._replace(
            layers=(*saved.layers, *blob.saved.layers),
            data_bytes=saved.data_bytes + blob.saved.data_bytes,
            added_bytes=saved.added_bytes + blob.saved.added_bytes,
        )
        return both, blob.machine

    def _charge_for_base(self, lease: Lease, saved: Saved, source: SourceDisk) -> None:
        """Check the share for data that a diff, a commit or a refused save has stored earlier."""
        if not lease.owner or saved.added_to == source.layers:
            return
        unpaid = self.unpaid_layers(lease.owner, (*saved.added_to, *dict(saved.layers)))
        accounts = self.content.accounts
        size_bytes = sum(size for it, size in saved.layers if it in unpaid)
        if not unpaid.isdisjoint(saved.added_to) and accounts.charge(lease, size_bytes):
            accounts.check_share(lease.owner, lease.spaces)

    def _last_of_machine(self, sandbox_id: str) -> tuple[str, ...]:
        """Return the blob of the last snapshot that this node has taken of a machine, if any."""
        own = (it for it in self.all() if it.is_machine and not it.is_copy and self.is_intact(it))
        return next((it.blobs for it in own if it.sandbox_id == sandbox_id), ())

    async def put(self, snapshot: Snapshot, *, waits_for_disk: bool) -> None:
        """Add a snapshot whose layers are leased. Without waiting, it is synced within a second.

        Raises:
            AlreadyExistsError: This node has a snapshot with this name.
            OSError: The record cannot be written.
        """
        if self.find(snapshot.name) or snapshot.name in self._names_in_progress:
            raise AlreadyExistsError(f"this node has the snapshot {plain_name(snapshot.name)}")
        self._names_in_progress.add(snapshot.name)
        try:
            self._write(snapshot)
            if waits_for_disk:
                await self._records.persist(_KIND, snapshot.name)
            else:
                await self._records.commit()
        except BaseException:
            self._records.delete(_KIND, snapshot.name)
            raise
        finally:
            self._names_in_progress.remove(snapshot.name)
        self.table.put(snapshot)

    def _write(self, snapshot: Snapshot) -> None:
        record = Record(_KIND, snapshot.name, msgspec.json.encode(snapshot), snapshot.blobs)
        # No other node has the metadata of a step's layers.
        is_step = snapshot.kind == SNAPSHOT_KIND_STEP
        has_data = snapshot.layers and (is_step or not snapshot.is_partial)
        self._records.put(record, sync_in_s=0 if has_data else None)

    async def fetch_missing_chunks(
        self, snapshot: Snapshot, report: OnProgress = lambda _: None, *, can_wait: bool = False
    ) -> None:
        """Get the chunks of a snapshot that are only on other nodes.

        Raises:
            SnapshotError: No source has some of them, or they cannot be stored.
        """
        try:
            await self.layers.loader.complete(
                snapshot.blobs, snapshot.owner, report, can_wait=can_wait
            )
            if snapshot.is_partial:
                await self._mark_complete(snapshot)
        except DataUnavailableError as error:
            raise SnapshotError(f"snapshot {plain_name(snapshot.name)}: {error.message}") from None
        except OSError as error:
            raise explain(snapshot.name, error) from None

    async def _mark_complete(self, snapshot: Snapshot) -> None:
        """Sync the data, and then the record. The snapshot can be removed at each `await`."""
        complete = msgspec.structs.replace(snapshot, is_partial=False)
        if self.find(snapshot.name) is snapshot:
            await self._records.sync()
        if self.find(snapshot.name) is snapshot:
            self._write(complete)
            await self._records.persist(_KIND, snapshot.name)
        if self.find(snapshot.name) is snapshot:
            self.table.put(complete)
            self.content.on_change()

    # ── remove ──

    async def delete(self, snapshot: Snapshot) -> None:
        """Remove a snapshot, and the layers that only it needs. Raises an OSError."""
        self._records.delete(_KIND, snapshot.name)
        self.table.remove(snapshot.name)
        is_fork = snapshot.kind == SNAPSHOT_KIND_FORK  # the next fork will want its layers
        if not is_fork and snapshot.stack not in self.table.stacks:
            self.layers.give_up(snapshot.stack)
        try:
            await self.content.collector.collect(snapshot.blobs)
        finally:
            self.content.on_change()

    # ── for the content store ──

    def recover(self) -> None:
        """Load the snapshots. A record that cannot be read keeps its layers."""
        for each in self._records.load(_KIND):
            try:
                self.table.put(msgspec.json.decode(each.body, type=Snapshot))
            except msgspec.MsgspecError as error:
                logger.warning("cannot read a snapshot", extra={"at": each.name, "why": str(error)})

    def expire(self) -> None:
        """Forget the bases of saves that will not come soon."""
        self.layers.expire(self.users)

    def blobs_in_use(self) -> set[str]:
        """Return the layers of all sandboxes, and the bases of their next saves."""
        users = self.users()
        return {*self.layers.bases(users)}.union(*users.values())

    def release_optional(self) -> None:
        """Give up the bases of the next saves."""
        self.layers.release_bases(self.users())

    def charges(self) -> Iterator[Charge]:
        """Yield all snapshots, and the layers that only sandboxes keep."""
        for reference, size_bytes in self.sizes().items():
            yield Charge(split_owner(reference)[0], reference, size_bytes)

    def sources(self, blob_id: str) -> Iterable[Source]:
        """Return the nodes and the object store with a layer."""
        return self.find_sources(blob_id)

    def to_complete(self) -> dict[str, Callable[[], Awaitable[None]]]:
        """Return the partial snapshots whose layers sandboxes use."""
        incomplete = [each for each in self.table.partial.values() if each.layers]
        used = {*self.users().values()} if incomplete else ()
        fetch = partial(self.fetch_missing_chunks, can_wait=True)
        return {it.reference: partial(fetch, it) for it in incomplete if it.stack in used}

    def complete_blobs(self) -> Collection[str]:
        """Return the layers of the snapshots that are not partial."""
        return self.table.complete_layers

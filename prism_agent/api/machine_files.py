"""Reads the files in the snapshot of a virtual machine, and keeps them as layers (docs/adr/0160).

Only a guest may mount the disk in such a snapshot. So the node boots a machine from it, which has
no programs, no network and no mounts, and asks that machine for its changes.
"""

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.content import database
from prism_agent.data.content.kind import Kind
from prism_agent.data.disks.disk import DISK
from prism_agent.data.disks.saved_machine import ticket_of
from prism_agent.data.disks.snapshot_disk import copy_for_sandbox
from prism_agent.data.images.image import Image
from prism_agent.data.snapshots import machines
from prism_agent.data.snapshots.guest_disk import ChangesRefusedError
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.saving import Saved
from prism_agent.data.snapshots.snapshot import SnapshotError, SourceDisk
from prism_agent.errors import StartError
from prism_agent.linux.devices.pool import NO_EDITS
from prism_agent.runtime.base import Runtime, SandboxDisks
from prism_agent.storage.journal import Journal
from prism_agent.storage.record import Record
from prism_contract.errors import SandboxGoneError
from prism_contract.limits import DISK_BYTES_MAX, MIB
from prism_contract.names import generate_id
from prism_contract.threads import join
from prism_daemon_base.capabilities import Capability
from prism_daemon_base.fairness import SharedSlots
from prism_daemon_base.objects import files_in_disk

#: The scheduler does not count these machines, so they are small.
_MEMORY_BYTES: Final = 384 * MIB
#: For the same reason, only a few run at a time on the node.
_MACHINES_MAX: Final = 4
#: One project cannot take all turns.
_PROJECT_MACHINES_MAX: Final = 1
#: The kind of the cache records, which are named after the blob of a machine.
_KIND: Final = "machine-files"
#: Nobody waits for the sync of a cache.
_SYNC_IN_S: Final = 60.0


class MachineFiles(Kind):
    """Turns the snapshots of machines into cached layers. Methods run on the event loop."""

    def __init__(
        self, layers: SnapshotLayers, journal: Journal, runtimes: Mapping[str, Runtime]
    ) -> None:
        self._layers = layers
        self._journal = journal
        self._runtimes = runtimes
        self._turns = SharedSlots(_MACHINES_MAX, _PROJECT_MACHINES_MAX)
        self._locks = WeakValueDictionary[str, asyncio.Lock]()
        self._records = layers.content.records
        self._removed = deque[str]()
        layers.content.kinds[_KIND] = self

    def on_removed(self, blob_id: str) -> None:
        """Note that a snapshot is gone."""
        if self._records.get(_KIND, blob_id) is not None:
            self._removed.append(blob_id)

    def expire(self) -> None:
        """Drop the files of the snapshots that are gone."""
        while self._removed:
            self._records.delete(_KIND, self._removed.popleft())

    async def layers_of(
        self, owner: str, image: Image, blob_id: str, hold: Callable[[str], None]
    ) -> tuple[str, ...]:
        """Return the layers with the files of a machine's blob, and pin them with `hold`.

        The blob must be complete. The caller pins it, and the image below it.

        Raises:
            PrismError, OSError: This node runs no machines, or the files cannot be read.
        """
        async with self._locks.setdefault(blob_id, asyncio.Lock()):
            cached = self._records.get(_KIND, blob_id)
            if cached and cached.owner == owner and self._layers.loader.has_all(cached.blobs):
                hold(cached.blobs[0])
            else:
                # The first save of a disk has one layer.
                ((layer, size_bytes),) = (await self._read(owner, image, blob_id, hold)).layers
                cached = database.Record(_KIND, blob_id, b"", (layer,), owner, size_bytes)
                self._records.put(cached, sync_in_s=_SYNC_IN_S)
            self._records.touch(_KIND, blob_id)
            return cached.blobs

    async def _read(
        self, owner: str, image: Image, blob_id: str, hold: Callable[[str], None]
    ) -> Saved:
        make_disk = partial(machines.make_disk, self._layers.loader.fetcher, blob_id)
        image = replace(image, saved=self._layers.stack([blob_id]), make_disk=make_disk)
        try:
            async with self._turns.turn(owner), self._booted(image) as disk:
                return await self._layers.save(disk, owner, hold)
        except (StartError, ChangesRefusedError, SandboxGoneError) as error:
            # A sandbox that is compared with the snapshot has not caused this.
            raise SnapshotError(f"the files of the snapshot cannot be read: {error}") from None

    @contextlib.asynccontextmanager
    async def _booted(self, image: Image) -> AsyncIterator[SourceDisk]:
        able = (it for it in self._runtimes.values() if Capability.PRIVILEGED in it.capabilities)
        if (runtime := next(able, None)) is None:
            raise files_in_disk("the snapshot")
        record = Record.unassigned(generate_id("reader"), "reader", runtime.name)
        disk = self._journal.directory(record.sandbox_id) / DISK
        limits = sandbox_pb2.Limits(memory_bytes=_MEMORY_BYTES, cpu_millicores=1000)
        spec = sandbox_pb2.SandboxSpec(limits=limits)
        try:
            spec.limits.disk_bytes = DISK_BYTES_MAX
            await copy_for_sandbox(image, disk, spec, lambda: None)
            spec.limits.disk_bytes = disk.stat().st_size
            ticket_of(disk).unlink(missing_ok=True)  # the saved programs must not run
            guest = await runtime.start(record, spec, SandboxDisks(image, disk), NO_EDITS)
            with contextlib.closing(guest):
                yield SourceDisk(disk, guest, threading.Event(), True, key=record.disk_key)
        finally:
            # Finish even if the call is cancelled now: no reconciler knows this machine.
            await join(asyncio.get_running_loop().create_task(self._delete(runtime, record)))

    async def _delete(self, runtime: Runtime, record: Record) -> None:
        await runtime.delete(record)
        self._journal.remove(record.sandbox_id)

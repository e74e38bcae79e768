"""Measures in the background what the snapshots on this node count for quotas (docs/adr/0181)."""

import asyncio
import contextlib
import logging
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, TypeAlias

from prism.snapshot.v1.snapshot_pb2 import SNAPSHOT_KIND_PAUSED

from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.snapshots.snapshot import Snapshot, layers_digest
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.data.snapshots.table import age
from prism_agent.data.snapshots.tree import PART_BYTES
from prism_agent.data.workers.allowance import check_allowance
from prism_agent.data.workers.jobs import job
from prism_agent.data.workers.runner import JobRunner, WorkerLostError
from prism_contract.image_names import SNAPSHOT, add_owner
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)

#: The shortest time between two measurements.
_INTERVAL_S: Final = 0.5
#: The pause after a slow measurement is longer, so that measuring takes only this part of a core.
_CPU_SHARE: Final = 0.05
#: The ids of the layers below a disk.
_Stack: TypeAlias = tuple[str, ...]


@dataclass(slots=True)
class _Data:
    """The snapshots of an owner, the oldest first, and the layers of its sandboxes."""

    snapshots: list[Snapshot] = field(default_factory=list)
    stacks: set[_Stack] = field(default_factory=set)


@dataclass(slots=True)
class _Measurement:
    """The sizes of an owner's snapshots by reference, and the digests of what they cover."""

    #: What was measured; None if some sizes are estimates.
    data: _Data | None = None
    sizes: dict[str, int] = field(default_factory=dict)
    contents: set[str] = field(default_factory=set)
    #: What paused sandboxes add to that. It counts for the share of the store, but for no quota.
    paused: dict[str, int] = field(default_factory=dict)


class SnapshotMeter:
    """Counts each chunk of an owner once, for the oldest snapshot that has it.

    Args:
        store: The snapshots.
        used: Returns the owner and the layers of each sandbox that has started from a snapshot.
    """

    def __init__(
        self, store: SnapshotStore, used: Callable[[], Iterable[tuple[str, _Stack]]]
    ) -> None:
        self._store = store
        self._used = used
        store.sizes = self._sizes_with_paused
        store.stacks = used
        self._by_owner = defaultdict[str, _Measurement](_Measurement)
        #: The names of the snapshots that may have no size yet.
        self._unestimated = store.table.watch()
        #: The names of the snapshots that have changed since the last measurement began.
        self._unmeasured = store.table.watch()
        #: The result of `used` at that time; None if the measurement has failed.
        self._measured_stacks: set[tuple[str, _Stack]] | None = None
        #: For `take_changes`.
        self._changes: dict[str, int | None] = {}

    def sizes(self) -> dict[str, int]:
        """Return the sizes for prism.agent.v1.ReportedObject, by reference.

        Until the next measurement, a new snapshot has an estimate, and a removed one keeps its
        size, because later snapshots may have its chunks.
        """
        self._estimate()
        return {key: size for it in self._by_owner.values() for key, size in it.sizes.items()}

    def take_changes(self) -> dict[str, int | None]:
        """Return how `sizes` has changed since the last call. None is a removal."""
        self._estimate()
        changes = self._changes
        self._changes = {}
        return changes

    def _estimate(self) -> None:
        snapshots = filter(None, map(self._store.find, sorted(self._unestimated)))
        for snapshot in sorted(snapshots, key=age, reverse=True):
            known = self._by_owner[snapshot.owner]
            is_paused = snapshot.kind == SNAPSHOT_KIND_PAUSED
            if snapshot.reference not in (sizes := known.paused if is_paused else known.sizes):
                has_base = snapshot.added_to in known.contents and not snapshot.is_copy
                # Many sandboxes can pause at once. High estimates would refuse the last ones.
                has_base |= is_paused and bool(snapshot.added_to)
                size_bytes = snapshot.added_bytes if has_base else snapshot.data_bytes
                known.data = None
                sizes[snapshot.reference] = size_bytes
                if not is_paused:
                    known.contents.add(layers_digest(snapshot.blobs))
                    self._changes[snapshot.reference] = size_bytes
        self._unestimated.clear()

    def _sizes_with_paused(self) -> dict[str, int]:
        sizes = self.sizes()
        for each in self._by_owner.values():
            sizes |= each.paused
        return sizes

    async def run(self) -> None:
        """Measure after each change, until cancelled."""
        while True:
            cpu_s = await self.measure()
            await asyncio.sleep(max(_INTERVAL_S, cpu_s / _CPU_SHARE))

    async def measure(self) -> float:
        """Measure the owners whose data has changed. Return the CPU time that this took."""
        stacks = {*self._used()}
        if not self._unmeasured and stacks == self._measured_stacks:
            return 0.0
        self._unmeasured.clear()
        began_s = time.thread_time()
        current = defaultdict[str, _Data](_Data)
        for snapshot in reversed(self._store.all()):
            current[snapshot.owner].snapshots.append(snapshot)
        for owner, stack in stacks:
            current[owner].stacks.add(stack)
        cpu_s = time.thread_time() - began_s
        for owner in self._by_owner.keys() - current.keys():
            self._record_changes(self._by_owner.pop(owner), _Measurement())
            self._store.content.on_change()
        is_complete = True
        for owner, data in current.items():
            if data != (old := self._by_owner[owner]).data:
                try:
                    work = partial(
                        JobRunner(owner).call, _measure, self._store.layers.chunks, owner, data
                    )
                    new, took_s = await run_in_thread(work)
                except (OSError, WorkerLostError) as error:
                    logger.warning("cannot measure snapshots", extra={"error": str(error)})
                    is_complete = False
                    continue
                new.data = data
                self._by_owner[owner] = new
                self._record_changes(old, new)
                cpu_s += took_s
                if new.sizes != old.sizes:
                    self._store.content.on_change()
        self._measured_stacks = stacks if is_complete else None
        return cpu_s

    def _record_changes(self, old: _Measurement, new: _Measurement) -> None:
        changed = dict(old.sizes.items() ^ new.sizes.items())
        self._changes |= {reference: new.sizes.get(reference) for reference in changed}
        # A snapshot that has arrived during the measurement needs its estimate again.
        self._unestimated |= self._unmeasured


@job()
def _measure(chunks: ChunkStore, owner: str, data: _Data) -> tuple[_Measurement, float]:
    began_s = time.thread_time()
    # Two sets, because a file can contain an index. Its chunk then has the id of that layer.
    layers = set[str]()
    counted = set[str]()
    stacks = {*data.stacks}

    def count(snapshot: Snapshot) -> int:
        stacks.add(blobs := snapshot.blobs)
        if layers.issuperset(blobs):
            return 0
        size_bytes = _new_bytes(chunks, blobs, layers, counted)
        return size_bytes if layers.issuperset(blobs) else snapshot.data_bytes

    for_quota = [it for it in data.snapshots if it.kind != SNAPSHOT_KIND_PAUSED]
    sizes = {it.reference: count(it) for it in for_quota}
    if kept_bytes := sum(_new_bytes(chunks, stack, layers, counted) for stack in data.stacks):
        sizes[add_owner(owner, SNAPSHOT)] = kept_bytes
    contents = {*map(layers_digest, stacks)}
    paused = {it.reference: count(it) for it in data.snapshots if it.kind == SNAPSHOT_KIND_PAUSED}
    return _Measurement(None, sizes, contents, paused), time.thread_time() - began_s


def _new_bytes(
    chunks: ChunkStore, blobs: Iterable[str], layers: set[str], counted: set[str]
) -> int:
    """Return the size of the chunks of the given layers that were not counted yet. Blocking.

    Args:
        chunks: Has the layers.
        blobs: The layers. Removed layers are skipped.
        layers: The ids of the layers that were counted. This call adds to the set.
        counted: The same for the digests of chunks.
    """
    size_bytes = 0
    for blob_id in (each for each in blobs if each not in layers):
        with contextlib.suppress(FileNotFoundError):
            index = chunks.open(blob_id).index
            check_allowance((len(counted) + index.count) * PART_BYTES)
            layers.add(blob_id)
            size_bytes += len(index.data)
            for number in range(index.count):
                if (name := index.name(number)) not in counted:
                    counted.add(name)
                    size_bytes += index.size(number)
    return size_bytes

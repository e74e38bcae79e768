"""Removes the blobs that nothing keeps, and evicts caches. No other code removes a blob."""

import asyncio
import contextlib
import itertools
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import Final, TypeVar

from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.content.accounts import Accounts
from prism_agent.data.content.database import Key
from prism_agent.data.content.kind import Kind
from prism_agent.data.content.leases import Lease, Leases
from prism_agent.data.content.records import Records
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)

#: Pause between two rounds of the collector.
_INTERVAL_S: Final = 1.0
#: Maximum number of cache records. Each also takes inodes, and space in the database.
_CACHES_MAX: Final = 50_000
#: Caches leave this fraction of the limit free, so that a snapshot rarely waits for an eviction.
#: They leave as much above the disk's reserve, at which steps, diffs and moves fail.
_HEADROOM_FRACTION: Final = 1 / 64
#: Bounds that free space, which would be wasted on a large disk.
_HEADROOM_BYTES_MAX: Final = 4 << 30
#: A cache that was used within this time is evicted only if a caller needs its space.
_RECENT_S: Final = 60.0
#: An eviction of chunks frees this fraction of the limit, because it scans all chunks.
_CHUNK_EVICTION_FRACTION: Final = 1 / 32
#: How long an eviction order is used. Computing it reads all cache records.
_ORDER_AGE_S: Final = 10.0
#: Blobs or records that are handled without a pause for the event loop.
_BATCH: Final = 128
_Result = TypeVar("_Result")


class Collector:
    """The garbage collector. Methods run on the event loop, and raise an OSError."""

    def __init__(
        self,
        chunks: ChunkStore,
        records: Records,
        leases: Leases,
        accounts: Accounts,
        kinds: Mapping[str, Kind],
    ) -> None:
        self._chunks = chunks
        self._records = records
        self._leases = leases
        self._accounts = accounts
        self._kinds = kinds
        #: Whether the kinds know all sandboxes of the node. Until then, nothing is removed.
        self.is_enabled = False
        #: Called in a thread with each blob that was removed.
        self.on_removed: Callable[[str], None] = lambda _: None
        #: Held during a collection or an eviction.
        self._lock = asyncio.Lock()
        #: The blobs from which a thread is removing files.
        self._shrinking: Collection[str] = ()
        self._order = deque[Key]()
        self._ordered_s = -math.inf

    async def run(self) -> None:
        """Collect until cancelled. Only a release or a full store makes it read records."""
        while True:
            await asyncio.sleep(_INTERVAL_S)
            try:
                for kind in self._kinds.values() if self.is_enabled else ():
                    kind.expire()
                await self.collect()
                while await self.trim():
                    pass
            except OSError as error:
                logger.warning("cannot remove unused data", extra={"error": str(error)})

    async def trim(self) -> bool:
        """Evict ahead of need, and before a full disk makes the node stop sandboxes."""
        accounts = self._accounts
        headroom_bytes = min(int(accounts.limit_bytes * _HEADROOM_FRACTION), _HEADROOM_BYTES_MAX)
        async with self._lock:
            size_bytes = accounts.shortage(headroom_bytes)
            is_full = size_bytes > 0 or self._records.cache_count > _CACHES_MAX
            return is_full and await self._evict_records(size_bytes, time.time() - _RECENT_S)

    async def hold_chunks(self, lease: Lease, blobs: Collection[str]) -> None:
        """Add blobs to a lease, and protect their chunks from eviction too."""
        lease.whole.update(blobs)
        await self.hold(lease, blobs)

    async def hold(self, lease: Lease, blobs: Collection[str]) -> None:
        """Add blobs to a lease, and wait for the end of a removal that has begun."""
        for blob_id in blobs:
            lease.hold(blob_id)
        if any(each in self._shrinking for each in blobs):
            async with self._lock:
                pass

    # ── garbage ──

    async def collect(self, wanted: Collection[str] | None = None) -> None:
        """Remove all garbage. With `wanted`, do so only if one of these blobs has no record."""
        with contextlib.suppress(OSError):  # the old records then keep their blobs
            await self._records.commit()
        if wanted is None or self._records.unreferenced({*wanted}):
            async with self._lock:
                await self._collect()

    async def _collect(self) -> None:
        leases = self._leases
        if not (self.is_enabled and leases.released):
            return
        with contextlib.suppress(OSError):
            await self._records.commit()
        with leases.lock:
            waiting = leases.released - leases.counts.keys()
            leases.released = set()
        try:
            waiting = self._without_used(waiting)
            while batch := {*itertools.islice(waiting, _BATCH)}:
                if garbage := self._records.unreferenced(batch):
                    # A database that the disk has damaged since the start can miss a record.
                    for kept in (it.complete_blobs() for it in self._kinds.values()):
                        garbage = {it for it in garbage if it not in kept}
                    # Otherwise a power failure could bring back a record without its data.
                    await self._records.flush()
                    await self._remove(self._without_used(self._records.unreferenced(garbage)))
                waiting -= batch
                await asyncio.sleep(0)
        finally:
            leases.release(waiting)

    def _without_used(self, blobs: set[str]) -> set[str]:
        used = {it for kind in self._kinds.values() for it in kind.blobs_in_use() if it in blobs}
        self._leases.release(used)  # sandboxes do not say when they end, so look again next time
        return blobs - used

    async def _remove(self, blobs: set[str]) -> None:
        leases = self._leases
        directories = list[str]()

        def remove() -> None:
            try:
                for blob_id in blobs:
                    self.on_removed(blob_id)
            finally:  # a later round would not find these directories
                for each in directories:
                    self._chunks.remove(each)

        try:
            with leases.lock:
                # A blob that was released again may have had a record since the flush.
                blobs = {it for it in blobs - leases.released if it not in leases.counts}
                for blob_id in blobs:
                    with contextlib.suppress(FileNotFoundError):
                        directories.append(self._chunks.discard(blob_id))
        finally:
            await self._shrink(blobs, remove)

    async def _shrink(self, blobs: Collection[str], work: Callable[[], _Result]) -> _Result:
        self._shrinking = blobs
        try:
            return await run_in_thread(work)
        finally:
            self._shrinking = ()

    # ── eviction ──

    async def make_room(self, more_bytes: int) -> None:
        """Remove garbage, caches, chunks of data sets and bases of saves, until more data fits."""
        if not self._accounts.shortage(more_bytes):
            return
        async with self._lock:
            await self._collect()
            while size_bytes := self._accounts.shortage(more_bytes):
                if not await self._evict_records(size_bytes) and not await self._evict_chunks():
                    for kind in self._kinds.values():
                        kind.release_optional()
                    await self._collect()
                    self._accounts.check_room(more_bytes)

    async def _evict_records(self, size_bytes: int, used_before_s: float = math.inf) -> bool:
        """Evict the least recently used caches of the projects that have the most."""
        if not self.is_enabled:
            return False
        is_stale = abs(time.time() - self._ordered_s) > _ORDER_AGE_S
        if is_stale or not self._delete_next(size_bytes, min(used_before_s, self._ordered_s)):
            order = await self._records.eviction_order(self._accounts.limit_bytes // _CACHES_MAX)
            self._order = deque(order)
            self._ordered_s = time.time()
            has_deleted = self._delete_next(size_bytes, used_before_s)
            # The rest would reach small projects before the new caches of a large one.
            self._order = deque(itertools.islice(self._order, len(order) // 16))
            if not has_deleted:
                return False
        await self._collect()
        return True

    def _delete_next(self, size_bytes: int, used_before_s: float) -> bool:
        in_use = {name: kind.names_in_use() for name, kind in self._kinds.items()}
        count = 0
        while self._order and count < _BATCH:
            if size_bytes <= 0 and self._records.cache_count <= _CACHES_MAX:
                break
            kind, name = self._order.popleft()
            record = None if name in in_use.get(kind, ()) else self._records.get(kind, name)
            if record is None or record.cached_bytes is None:
                continue
            is_leased = record.blobs and all(each in self._leases.counts for each in record.blobs)
            if not is_leased:
                if record.used_s > used_before_s:
                    self._order.appendleft((kind, name))
                    break  # the next one may belong to a smaller project
                self._records.delete(kind, name)
                if kind in self._kinds:
                    self._kinds[kind].on_evicted(name)
                size_bytes -= record.cached_bytes
                count += 1
        return count > 0

    async def _evict_chunks(self) -> bool:
        size_bytes = int(self._accounts.limit_bytes * _CHUNK_EVICTION_FRACTION)
        kinds = [*self._kinds.values()] if self.is_enabled else []
        blobs = set[str]()
        for kind in kinds:
            blobs |= await kind.evictable_blobs()
        blobs.difference_update(self._chunks.complete, *(it.whole for it in self._leases.all()))
        for kind in kinds:
            blobs.difference_update(kind.complete_blobs(), kind.blobs_in_use())
        return bool(blobs) and await self._shrink(
            blobs, lambda: self._chunks.evict(blobs, size_bytes)
        )

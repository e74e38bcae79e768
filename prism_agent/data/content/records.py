"""The records of the content store, and the order in which they and their data reach the disk."""

import asyncio
import contextlib
import itertools
import logging
import math
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, TypeVar

from prism_agent.data.content.database import Database, Key, Record
from prism_agent.storage.directory import sync_path
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)

#: Changes for which nobody waits reach the disk at this interval.
_WRITE_INTERVAL_S: Final = 1.0
#: The same for the times of last uses. Thousands of sandboxes can start with one image.
_USES_INTERVAL_S: Final = 60.0
_Result = TypeVar("_Result")


class Records:
    """A change is visible at once, and a thread writes it later. Methods run on the event loop.

    Methods raise an OSError. A change that cannot be written stays visible, and is tried again.

    Args:
        directory: The directory of the store.
        release: Called in any thread with the blobs that a record has lost.
    """

    def __init__(self, directory: Path, release: Callable[[Iterable[str]], None]) -> None:
        self._directory = directory
        self._release = release
        self._thread = ThreadPoolExecutor(1, "records")
        self._write_lock = asyncio.Lock()
        #: Changes that are not in the database yet. None is a deletion.
        self._pending: dict[Key, Record | None] = {}
        self._uses: dict[Key, float] = {}
        #: A unique number for each record whose data is not synced.
        self._unsynced: dict[Key, int] = {}
        #: When the next sync is due. A deletion does not cancel it: sandboxes may keep the blobs.
        self._sync_due_s = math.inf
        self._numbers = itertools.count(1)
        #: The numbers of the last writes that have begun, have ended, and were flushed.
        self._begun = self._ended = self._flushed = 0
        #: The number of records that are caches.
        self.cache_count = 0

    def open(self, *, may_create: bool) -> None:
        """Open the database. Blocking."""
        self._database = Database(self._directory / "records.db", may_create=may_create)
        self._unsynced = dict.fromkeys(self._database.unsynced(), 0)
        self._sync_due_s = -math.inf if self._unsynced else math.inf
        self.cache_count = self._database.count_caches()

    async def close(self) -> None:
        """Write the last changes if possible, and close the database."""
        with contextlib.suppress(OSError):
            await self.commit()
            await self._write_uses()
        await self._in_thread(self._database.close)

    # ── read ──

    def get(self, kind: str, name: str) -> Record | None:
        """Return a record, or None. Thread-safe."""
        try:
            record = self._pending[kind, name]
        except KeyError:
            record = self._database.get((kind, name))
        return record and record._replace(used_s=self._uses.get((kind, name), record.used_s))

    def load(self, kind: str) -> list[Record]:
        """Return the committed records of a kind, the last written last. Blocking."""
        return self._database.all(kind)

    def unreferenced(self, blobs: set[str]) -> set[str]:
        """Return those of the blobs that no record keeps, neither here nor in the database."""
        blobs = blobs.difference(*(each.blobs for each in self._pending.values() if each))
        return {each for each in blobs if not self._database.refers_to(each)}

    def is_synced(self, kind: str, name: str) -> bool:
        """Return whether the data of a record needs no sync."""
        return (kind, name) not in self._unsynced

    async def eviction_order(self, size_bytes_min: int) -> list[Key]:
        """Return `Database.eviction_order`. On a full disk, it can lack the last changes."""
        with contextlib.suppress(OSError):
            await self.commit()
            await self._write_uses()
        return await self._in_thread(self._database.eviction_order, size_bytes_min)

    # ── change ──

    def put(self, record: Record, *, sync_in_s: float | None) -> None:
        """Add or replace a record. The caller has a lease on its new blobs.

        Args:
            record: The record.
            sync_in_s: When its data is synced. A reboot before that deletes the record. None: the
                record does not promise that its data is here. This is ignored if the record keeps
                its blobs: call `sync` before a record begins to say that they are complete.
        """
        old = self._replace(key := (record.kind, record.name), record)
        if old is None or {*old.blobs} != {*record.blobs}:
            self._unsynced.pop(key, None)
            if sync_in_s is not None:
                self._unsynced[key] = next(self._numbers)
                self._sync_due_s = min(self._sync_due_s, time.monotonic() + sync_in_s)

    def delete(self, kind: str, name: str) -> None:
        """Delete a record, if it exists."""
        self._replace((kind, name), None)
        self._unsynced.pop((kind, name), None)

    def touch(self, kind: str, name: str) -> None:
        """Set the last use of a record to now. This is cheap."""
        self._uses[kind, name] = time.time()

    def _replace(self, key: Key, new: Record | None) -> Record | None:
        if (old := self.get(*key)) is not None:
            if old.cached_bytes is not None:
                self.cache_count -= 1
            self._release(old.blobs)
        if new is not None and new.cached_bytes is not None:
            self.cache_count += 1
        self._pending[key] = new and new._replace()  # `_write` tells changes apart by identity
        self._uses.pop(key, None)
        return old

    # ── write ──

    async def commit(self) -> None:
        """Let all changes so far survive a crash of the agent."""
        async with self._write_lock:
            try:
                await self._write(dict(self._pending))
            except OSError:  # deletions may still fit, and they free space
                await self._write({key: None for key, it in self._pending.items() if it is None})
                raise

    async def flush(self) -> None:
        """Let all committed changes survive a crash of the machine."""
        if self._flushed < self._begun:
            ended = self._ended
            await run_in_thread(self._database.flush)
            self._flushed = max(self._flushed, ended)

    async def sync(self) -> None:
        """Let all data and all changes so far survive a crash of the machine."""
        before = dict(self._unsynced)
        due_s = self._sync_due_s
        self._sync_due_s = math.inf
        try:
            await run_in_thread(sync_path, self._directory)
        except BaseException:
            self._sync_due_s = min(self._sync_due_s, due_s)
            raise
        for key, number in before.items():
            if self._unsynced.get(key) == number:
                self._pending[key] = self.get(*key)
                del self._unsynced[key]
        await self.commit()
        await self.flush()

    async def persist(self, kind: str, name: str) -> None:
        """Let a record and its data survive a crash of the machine."""
        if self.is_synced(kind, name):
            await self.commit()
            await self.flush()
        else:
            await self.sync()

    async def keep_writing(self) -> None:
        """Write the changes for which nobody waits. Runs until cancelled."""
        uses_written_s = time.monotonic()
        while True:
            await asyncio.sleep(_WRITE_INTERVAL_S)
            now_s = time.monotonic()
            try:
                await self.commit()
                await (self.sync() if self._sync_due_s <= now_s else self.flush())
                if now_s > uses_written_s + _USES_INTERVAL_S:
                    uses_written_s = now_s
                    await self._write_uses()
            except OSError as error:
                logger.warning("cannot write the store's records", extra={"error": str(error)})

    async def _write(self, changes: dict[Key, Record | None]) -> None:
        if not changes:
            return
        unsynced = changes.keys() & self._unsynced.keys()
        number = self._begun = next(self._numbers)
        await self._in_thread(lambda: self._release(self._database.write(changes, unsynced)))
        self._ended = number
        for key, written in changes.items():
            if self._pending[key] is written:
                del self._pending[key]

    async def _write_uses(self) -> None:
        if uses := dict(self._uses):
            await self._in_thread(self._database.write_uses, uses)
            self._uses = {key: it for key, it in self._uses.items() if uses.get(key) != it}

    async def _in_thread(self, work: Callable[..., _Result], *arguments: object) -> _Result:
        return await run_in_thread(work, *arguments, pool=self._thread)

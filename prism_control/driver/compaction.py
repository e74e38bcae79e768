"""Snapshots of the state machine, and compaction of the log behind them."""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from prism_contract.threads import run_in_thread
from prism_control.driver.interfaces import Disk, StateMachine
from prism_control.raft.core import Core
from prism_control.raft.membership.configuration import VOTERS_MAX
from prism_control.raft.types import MemberId, SnapshotMeta
from prism_control.storage.errors import DiskFullError
from prism_control.storage.log import LogStore
from prism_control.storage.snapshots import SnapshotStore

logger = logging.getLogger(__name__)

#: A restart applies all entries after the snapshot; for this many that takes seconds.
SNAPSHOT_ENTRIES: Final = 10_000
#: Entries that stay in the log before a snapshot, so that a slow follower can catch up from them.
TRAILING_ENTRIES: Final = 2000
#: Pause after a failed attempt to write a snapshot. Most likely the disk is full.
_RETRY_S: Final = 10.0
#: Encoding holds the interpreter's lock. When the event loop's thread has released the lock for a
#: system call, it gets it back only after 5 ms. So the encoder sleeps for 6 ms after each of these
#: blocks, which takes about 1 ms to encode: 100,000 sandboxes then take most of a second, and the
#: event loop keeps running.
_PAUSE_AFTER_BYTES: Final = 256 * 1024
#: The encoder's sleep. It is longer than the interpreter's switch interval of 5 ms.
_PAUSE_S: Final = 0.006
#: All members apply the same entries, so they would all encode a snapshot at the same moment. To
#: avoid that, each voter's thresholds are lower than those of the voter before it by this share.
_STAGGER: Final = 0.1
#: The factor for the thresholds of the last possible voter.
_FACTOR_MIN: Final = 1 - (VOTERS_MAX - 1) * _STAGGER


@dataclass(frozen=True, slots=True)
class SnapshotPolicy:
    """When to take a snapshot, and how much of the log to keep behind it.

    Attributes:
        entries: Take a snapshot after this many applied entries.
        size_bytes: Take a snapshot after this many bytes of applied entries, or after half the size
            of the last snapshot if that is more. Together with the trailing entries, this bounds
            the log in memory, where it takes about three times as much.
        trailing_entries: Entries to keep before the snapshot's index, so that a follower that was
            away for a short time does not need a snapshot.
        trailing_bytes: Upper limit for the size of the trailing entries.
    """

    entries: int = SNAPSHOT_ENTRIES
    size_bytes: int = 16 * 2**20
    trailing_entries: int = TRAILING_ENTRIES
    trailing_bytes: int = 6 * 2**20


class Compactor:
    """Writes snapshots in the background, and removes the log entries that they replace.

    Args:
        core: The Raft core of this member.
        store: The log on disk.
        snapshots: The snapshot files.
        machine: The state machine to save.
        disk: Runs the writes to `store`.
        wake: Called when the driver loop should call `run`.
        policy: When to take a snapshot, and how much of the log to keep.
    """

    def __init__(
        self,
        core: Core,
        store: LogStore,
        snapshots: SnapshotStore,
        machine: StateMachine,
        disk: Disk,
        wake: Callable[[], None],
        policy: SnapshotPolicy,
    ) -> None:
        self._core = core
        self._store = store
        self._snapshots = snapshots
        self._machine = machine
        self._disk = disk
        self._wake = wake
        self._policy = policy
        self._bytes_since = 0
        self._writing = False
        self._retry_at = 0.0
        #: Snapshots that are on disk, and that the core does not know of yet.
        self._written: list[SnapshotMeta] = []
        #: Size of the last snapshot that this member wrote.
        self.snapshot_bytes = 0

    def count_applied(self, size_bytes: int) -> None:
        """Count an applied entry towards the size threshold."""
        self._bytes_since += size_bytes

    async def install(self, meta: SnapshotMeta) -> None:
        """Load a snapshot that was received from another member.

        The log on disk must already continue from this snapshot.

        Raises:
            CorruptStoreError, SnapshotError: The snapshot cannot be read; the member must stop.
        """
        logger.info("installing snapshot %d of another member", meta.index)
        chunks = self._snapshots.read(meta.index)
        activate = await run_in_thread(self._machine.restore, chunks)
        activate()
        self._core.applied(meta.index)
        self._bytes_since = 0
        await run_in_thread(self._snapshots.prune, meta.index)

    async def run(self, tasks: asyncio.TaskGroup) -> None:
        """Compact the log behind finished snapshots, and start a new snapshot if one is due.

        Called in each iteration of the driver loop.

        Args:
            tasks: Runs the background work.
        """
        written = self._written
        self._written = []
        for meta in written:
            if meta.index > self._core.snapshot.index:
                await self._compact(meta, tasks)
        if self._is_due():
            meta = self._core.snapshot_meta(self._core.applied_index)
            self._writing = True
            self._bytes_since = 0
            tasks.create_task(self._write(meta, self._machine.snapshot()))

    def _is_due(self) -> bool:
        policy = self._policy
        entries = self._core.applied_index - self._core.snapshot.index
        # Otherwise a member with a large state would write one snapshot after the other.
        size_bytes = max(policy.size_bytes, self.snapshot_bytes // 2)
        # A cheap check first: it answers nearly every call.
        if entries < policy.entries * _FACTOR_MIN and self._bytes_since < size_bytes * _FACTOR_MIN:
            return False
        if self._writing or time.monotonic() < self._retry_at:
            return False
        factor = threshold_factor(self._core.config.id, self._core.configuration.voters)
        # There may be no entry: a received snapshot may end at the applied index.
        full = self._bytes_since >= size_bytes * factor and entries > 0
        return full or entries >= policy.entries * factor

    async def _write(self, meta: SnapshotMeta, encode: Callable[[], Iterable[bytes]]) -> None:
        started = time.perf_counter()
        try:
            self.snapshot_bytes = await run_in_thread(
                lambda: self._snapshots.write(meta.index, with_pauses(encode()))
            )
        except OSError as error:
            logger.error("snapshot %d could not be written: %s", meta.index, error)
            self._retry_at = time.monotonic() + _RETRY_S
            return
        finally:
            self._writing = False
        took_s = time.perf_counter() - started
        logger.info("snapshot %d: %d bytes in %.2f s", meta.index, self.snapshot_bytes, took_s)
        self._written.append(meta)
        self._wake()

    async def _compact(self, meta: SnapshotMeta, tasks: asyncio.TaskGroup) -> None:
        first_kept = self._first_kept(meta.index)
        try:
            await self._disk.run(self._store.compact, meta, first_kept)
        except DiskFullError as error:
            logger.error("the log could not be compacted to %d: %s", meta.index, error)
            self._retry_at = time.monotonic() + _RETRY_S
            # Nothing refers to the file, and the log needs its space.
            await run_in_thread(self._snapshots.delete, meta.index)
            return
        self._core.snapshot_saved(meta)
        self._core.compact(first_kept - 1)
        # In the background: a filesystem may take 20 ms to free 30 MB.
        tasks.create_task(run_in_thread(self._snapshots.prune, meta.index))

    def _first_kept(self, index: int) -> int:
        """Return the index of the first trailing entry to keep behind the snapshot at `index`."""
        first = max(index - self._policy.trailing_entries, self._core.log.base_index) + 1
        size = 0
        for entry in reversed(self._core.log.slice(first, index)):
            size += len(entry.data)
            if size > self._policy.trailing_bytes:
                return entry.index + 1
        return first


def threshold_factor(me: MemberId, voters: Iterable[MemberId]) -> float:
    """Return the factor for this member's snapshot thresholds; it differs for each voter."""
    ordered = sorted(voters)
    return 1 - _STAGGER * (ordered.index(me) if me in ordered else 0)


def with_pauses(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield `chunks`, and sleep now and then so that the event loop's thread can run.

    Call it in a background thread.
    """
    size = 0
    for chunk in chunks:
        yield chunk
        size += len(chunk)
        if size >= _PAUSE_AFTER_BYTES:
            size = 0
            time.sleep(_PAUSE_S)

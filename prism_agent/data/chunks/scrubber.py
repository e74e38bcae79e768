"""Finds the chunks that a node's disk has damaged or lost, and gets them again.

Each read verifies its chunk too: ext4 and XFS have no checksums for data, and the server cannot
know who has filled the page cache. That costs about a second of CPU time for each GiB of first
reads. A damaged chunk becomes a missing one, so the code that loads chunks on demand also repairs
them.

A new snapshot links unchanged chunks without reading them, so only its first replica or its scrub
finds their damage. The layers of a sandbox whose snapshot was removed have no replica, and cannot
be repaired.
"""

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Awaitable, Callable
from typing import Final

from prism_agent.data.chunks.blob import INDEX, Blob, read_chunk
from prism_agent.data.chunks.store import ChunkStore
from prism_contract.errors import PrismError
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)

#: Interval of the search for missing chunks, which takes one `stat` for each blob.
_WATCH_INTERVAL_S: Final = 5.0
#: With many blobs the interval grows, so that the search takes about 1 % of a core.
_WATCHED_BLOBS_PER_S: Final = 1000
#: Delay before failed repairs are repeated.
_RETRY_S: Final = 30.0
#: A blob is read again after this time. The mtime of its index is the time of its last scrub.
_SCRUB_AGE_S: Final = 24 * 3600.0
#: Interval of the search for such blobs.
_SCRUB_INTERVAL_S: Final = 600.0
#: How much the scrub checks between two pauses.
_BATCH_CHUNKS: Final = 32
#: Follows each full batch. So the scrub reads at most 8 MiB a second.
_PAUSE_S: Final = 1.0


class Scrubber:
    """Keeps `ChunkStore.damaged` up to date, and repairs those blobs.

    Args:
        store: The chunks.
        complete: Returns the ids of the blobs that must have all their chunks.
        repair: Fetches the missing chunks of a blob.
        on_change: Called when a blob was found damaged, or is no longer damaged.
    """

    def __init__(
        self,
        store: ChunkStore,
        complete: Callable[[], set[str]],
        repair: Callable[[str], Awaitable[None]],
        on_change: Callable[[], None],
    ) -> None:
        self._store = store
        self._blobs = f"{store.directory}/blobs"
        self._complete = complete
        self._repair = repair
        self._on_change = on_change
        #: For each blob that has all chunks: the mtime of its directory, which a loss would change.
        self._intact_ns: dict[str, int] = {}
        self._has_news = asyncio.Event()

    async def run(self) -> None:
        """Work until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for work in (self._keep_watching, self._keep_repairing, self._keep_scrubbing):
                tasks.create_task(work())

    async def _keep_watching(self) -> None:
        reported = set[str]()
        while True:
            if damaged := await run_in_thread(self._find_damaged, self._complete()):
                damaged &= self._complete()  # the others were removed meanwhile
            for blob_id in damaged - reported:
                logger.error("the disk has damaged or lost chunks", extra={"blob": blob_id})
                self._has_news.set()
            if not damaged == reported == self._store.damaged:
                reported = damaged
                self._store.damaged = set(damaged)
                self._on_change()
            await asyncio.sleep(max(_WATCH_INTERVAL_S, len(self._intact_ns) / _WATCHED_BLOBS_PER_S))

    def _find_damaged(self, blob_ids: set[str]) -> set[str]:
        known = self._intact_ns
        self._intact_ns = {}
        # The scrub removes entries of `_intact_ns` meanwhile, so the result has its own set.
        damaged = set(blob_ids)
        for blob_id in blob_ids:
            with contextlib.suppress(OSError, ValueError):
                changed_ns = os.stat(path := f"{self._blobs}/{blob_id}").st_mtime_ns
                if known.get(blob_id) == changed_ns or not Blob(path).missing():
                    # Timestamps are coarse, so the next change could keep a very recent one.
                    is_recent = abs(time.time() - changed_ns / 1e9) < 1
                    self._intact_ns[blob_id] = -1 if is_recent else changed_ns
                    damaged.remove(blob_id)
        return damaged

    async def _keep_repairing(self) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_RETRY_S):
                    await self._has_news.wait()
            self._has_news.clear()
            for blob_id in sorted(self._store.damaged):
                try:
                    self._store.forget_indexes()  # a cached index would hide a damaged one
                    await self._repair(blob_id)
                except Exception as error:  # a bad source response must not crash the agent
                    is_bug = not isinstance(error, PrismError | OSError)
                    logger.warning("blob %s stays damaged: %s", blob_id, error, exc_info=is_bug)

    async def _keep_scrubbing(self) -> None:
        while True:
            await asyncio.sleep(_SCRUB_INTERVAL_S)
            for _, blob_id in await run_in_thread(self._find_due, self._complete()):
                with contextlib.suppress(OSError, ValueError):  # `_find_damaged` looks at it next
                    blob = await run_in_thread(Blob, f"{self._blobs}/{blob_id}")
                    for start in range(0, blob.index.count, _BATCH_CHUNKS):
                        await run_in_thread(_scrub, blob, start)
                        count = min(_BATCH_CHUNKS, blob.index.count - start)
                        await asyncio.sleep(_PAUSE_S * count / _BATCH_CHUNKS)
                    await run_in_thread(os.utime, f"{blob.path}/{INDEX}")
                self._intact_ns.pop(blob_id, None)

    def _find_due(self, blob_ids: set[str]) -> list[tuple[float, str]]:
        due = []
        for blob_id in blob_ids:
            with contextlib.suppress(OSError):
                scrubbed_s = os.stat(f"{self._blobs}/{blob_id}/{INDEX}").st_mtime
                if abs(time.time() - scrubbed_s) > _SCRUB_AGE_S:
                    due.append((scrubbed_s, blob_id))
        return sorted(due)


def _scrub(blob: Blob, start: int) -> None:
    os.stat(blob.path)  # ends the scrub of a blob that was removed
    for number in range(start, min(start + _BATCH_CHUNKS, blob.index.count)):
        read_chunk(f"{blob.path}/{blob.index.name(number)}", from_disk=True)

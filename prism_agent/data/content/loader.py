"""Loads blobs from their sources: first the metadata for a start, later the data."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from prism_agent.data.chunks.blob import Blob
from prism_agent.data.chunks.fetcher import Fetcher, Source
from prism_agent.data.chunks.mounts import BlobMounts
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.content.kind import Kind
from prism_agent.data.content.leases import Lease, Leases
from prism_agent.data.content.progress import OnProgress, PullProgress
from prism_agent.data.content.records import Records
from prism_agent.linux.node_size import pool_size
from prism_contract.errors import PrismError
from prism_contract.threads import start_in_thread
from prism_daemon_base.fairness import SharedSlots

logger = logging.getLogger(__name__)

#: Threads that wait for sources. They are separate, so that the agent's default pool stays free.
_THREADS_MAX: Final = pool_size(64)
#: Threads that fetch data for which nobody waits yet.
_PREFETCH_THREADS_MAX: Final = pool_size(32)
#: For background fetches. A larger request would delay on-demand reads.
_CHUNKS_PER_REQUEST: Final = 32
#: Fewer for the first reads of a blob, because a program will soon wait for them.
_PREFETCH_CHUNKS_PER_REQUEST: Final = 8
#: If a request takes longer, a node's link is saturated, perhaps because twenty nodes read from it.
_SLOW_REQUEST_S: Final = 0.5
#: Back-pressure: background fetches then pause for this multiple of the excess time. Otherwise the
#: reads of programs would time out, and all nodes would fall back to the registry.
_PAUSE_FACTOR: Final = 10
#: Bounds that pause, so that one very slow request does not stall a blob.
_PAUSE_MAX_S: Final = 60.0
#: Delay before the rest of the data is fetched, so that this does not slow down the first command.
_COMPLETION_DELAY_S: Final = 3.0
#: Retry delay after a failed background fetch.
_COMPLETION_RETRY_S: Final = 30.0
_Result = TypeVar("_Result")


class Loader:
    """Runs the node's fetcher for the event loop. Projects share its threads fairly.

    Methods raise a DataUnavailableError if no source has the data, and an OSError if it cannot be
    stored.
    """

    def __init__(
        self,
        chunks: ChunkStore,
        records: Records,
        leases: Leases,
        mounts: BlobMounts,
        kinds: Collection[Kind],
    ) -> None:
        self._chunks = chunks
        self._records = records
        self._leases = leases
        self._mounts = mounts
        self._kinds = kinds
        self.fetcher = Fetcher(chunks, self._sources)
        self._threads = ThreadPoolExecutor(_THREADS_MAX, "loader")
        self._prefetch_threads = ThreadPoolExecutor(_PREFETCH_THREADS_MAX, "prefetch")
        self.turn = SharedSlots(_THREADS_MAX // 2).turn
        #: For each block of `offered`: the blobs, and their sources.
        self._offers: list[tuple[Sequence[str], Sequence[Source]]] = []

    def close(self) -> None:
        """Stop all transfers. Blocking."""
        for threads in (self._threads, self._prefetch_threads):
            threads.shutdown(wait=False, cancel_futures=True)
        self.fetcher.__exit__()

    def run(self, work: Callable[..., _Result], *arguments: object) -> asyncio.Future[_Result]:
        """Run a function that may wait for sources, in a thread. Cancelling does not stop it."""
        return start_in_thread(work, *arguments, pool=self._threads)

    def run_ahead(self, work: Callable[..., None], *arguments: object) -> None:
        """Start work for which nobody waits. Its errors are ignored. Thread-safe."""
        with contextlib.suppress(RuntimeError):  # the agent stops
            self._prefetch_threads.submit(work, *arguments)

    @contextlib.contextmanager
    def offered(self, blobs: Sequence[str], sources: Sequence[Source]) -> Iterator[None]:
        """Ask some sources first for the given blobs, during the block."""
        self._offers.append(offer := (blobs, sources))
        try:
            yield
        finally:
            self._offers.remove(offer)

    def _sources(self, blob_id: str) -> Iterator[Source]:
        for blobs, sources in tuple(self._offers):
            yield from sources if blob_id in blobs else ()
        for kind in tuple(self._kinds):
            yield from kind.sources(blob_id)

    async def prepare(self, blobs: Sequence[str], *, prefetches: bool = True) -> None:
        """Fetch the metadata of leased blobs, and start to prefetch their first reads."""

        def prepare(blob_id: str) -> None:
            self.fetcher.try_again(blob_id)  # it may have failed for a record that was removed
            with Lease(self._leases, blobs=[blob_id]):  # a cancelled caller closes its lease
                blob = self.fetcher.open_for_mount(blob_id)
            if prefetches:
                self.run_ahead(self._fetch_first_reads, blob)

        calls = (self.run(prepare, each) for each in blobs)
        for result in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result

    def _fetch_first_reads(self, blob: Blob) -> None:
        numbers = blob.first_reads()
        for start in range(0, len(numbers), _PREFETCH_CHUNKS_PER_REQUEST):
            self.fetcher.fetch(blob, numbers[start : start + _PREFETCH_CHUNKS_PER_REQUEST])

    def has_all(self, blobs: Collection[str]) -> bool:
        """Return whether all chunks of the given blobs are known to be here."""
        return self._chunks.complete.issuperset(blobs) and self._chunks.damaged.isdisjoint(blobs)

    async def complete(
        self,
        blobs: Sequence[str],
        owner: str,
        report: OnProgress = lambda _: None,
        *,
        can_wait: bool = False,
    ) -> None:
        """Make `has_all` true for some blobs. The arguments are those of `fetch_all`."""
        if missing := [each for each in blobs if not self.has_all([each])]:
            with Lease(self._leases, blobs=missing):
                await self.prepare(missing)
                await self.fetch_all(missing, owner, report, can_wait=can_wait)
                if not self._chunks.damaged.isdisjoint(missing):
                    await self._records.sync()
                self._chunks.complete.update(missing)
                self._chunks.damaged.difference_update(missing)

    async def fetch_all(
        self,
        blobs: Sequence[str],
        owner: str,
        report: OnProgress,
        make_room: Callable[[int], Awaitable[None]] | None = None,
        *,
        can_wait: bool = False,
    ) -> None:
        """Get all chunks of some blobs, which the caller keeps.

        Args:
            blobs: The blobs.
            owner: The project, which takes turns with others.
            report: Called when the progress changes.
            make_room: Called with the size of each request.
            can_wait: Whether to pause on a slow link, so that on-demand reads get priority.
        """
        run = self.run
        fetcher = self.fetcher

        def fetch(blob: Blob, numbers: list[int]) -> float:
            began_s = time.monotonic()
            fetcher.fetch(blob, numbers)
            return time.monotonic() - began_s

        sizes = {each: (await run(fetcher.open, each)).index.stored_bytes for each in blobs}
        done_bytes = 0
        total_bytes = sum(sizes.values())
        for blob_id, size_bytes in sizes.items():
            blob = await run(fetcher.open, blob_id)
            await run(blob.remove_damaged)
            missing = await run(blob.missing)
            done_bytes += size_bytes - sum(map(blob.index.size, missing))
            for start in range(0, len(missing), _CHUNKS_PER_REQUEST):
                step = missing[start : start + _CHUNKS_PER_REQUEST]
                step_bytes = sum(map(blob.index.size, step))
                if make_room is not None:
                    await make_room(step_bytes)
                async with self.turn(owner):
                    excess_s = await run(fetch, blob, step) - _SLOW_REQUEST_S
                if can_wait and excess_s > 0:
                    await asyncio.sleep(min(_PAUSE_MAX_S, _PAUSE_FACTOR * excess_s))
                done_bytes += step_bytes
                report(PullProgress(done_bytes, total_bytes))
            await run(self._mounts.mark_complete, blob_id)

    async def keep_completing(self) -> None:
        """Fetch the rest of the data that sandboxes use. Runs until cancelled."""

        async def load(name: str, work: Callable[[], Awaitable[None]]) -> None:
            try:
                await work()
            except Exception as error:  # a bad source response must not crash the agent
                is_bug = not isinstance(error, PrismError)
                logger.warning("%s stays incomplete: %s", name, error, exc_info=is_bug)
                await asyncio.sleep(_COMPLETION_RETRY_S)
            finally:
                loading.remove(name)

        previously_wanted = set[str]()
        loading = set[str]()
        async with asyncio.TaskGroup() as group:
            while True:
                await asyncio.sleep(_COMPLETION_DELAY_S)
                wanted = dict(each for kind in self._kinds for each in kind.to_complete().items())
                for name in sorted((wanted.keys() & previously_wanted) - loading):
                    loading.add(name)
                    group.create_task(load(name, wanted[name]))
                previously_wanted = {*wanted}

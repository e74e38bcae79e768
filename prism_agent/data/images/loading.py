"""Loads layers lazily from other nodes: first the metadata for a start, later the data."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from prism_agent.data.chunks.blob import CHUNK_BYTES, Blob
from prism_agent.data.chunks.fetcher import Fetcher, Source
from prism_agent.data.chunks.store import ID, LATEST_CHUNKS, ChunkStore
from prism_agent.data.images.cache import ImageCache
from prism_agent.data.images.image import OwnedName
from prism_agent.data.images.manifests import Configuration, Descriptor
from prism_agent.data.images.pull import OnProgress, PullProgress
from prism_agent.data.images.records import ImageRecord, ImageTable, Layer
from prism_agent.data.images.remote import RegistryReader, RegistrySource, damaged_image_error
from prism_agent.data.images.storing import Transfer
from prism_contract.errors import PrismError
from prism_daemon_base.fairness import SharedSlots

#: Threads that wait for sources. They are separate, so that the agent's default pool stays free.
_THREADS_MAX: Final = 32
_PREFETCH_THREADS_MAX: Final = 8
#: How long a read waits until old images are removed. The event loop may itself wait for the read.
_FREE_SPACE_TIMEOUT_S: Final = 10.0
#: Chunks in one request. A larger request would delay on-demand reads.
_CHUNKS_PER_REQUEST: Final = 32
#: Back-pressure: if a request takes longer than `_SLOW_REQUEST_S`, a node's link is saturated,
#: perhaps because twenty nodes read from it. Background fetches then pause for a multiple of the
#: excess time. Otherwise the reads of programs would time out, and all nodes would fall back to the
#: registry.
_SLOW_REQUEST_S, _PAUSE_FACTOR, _PAUSE_MAX_S = 0.5, 10, 60.0
#: Chunks per request when the first reads are prefetched.
_PREFETCH_CHUNKS_PER_REQUEST: Final = 8
#: Maximum number of images through which a layer is looked up. Thousands can share a layer.
_ASKED_IMAGES_MAX: Final = 4
#: Minimum space for the content of a data set that is loaded on demand.
_READ_BYTES_MIN: Final = 2 * LATEST_CHUNKS * CHUNK_BYTES
_Result = TypeVar("_Result")


class Offer(NamedTuple):
    """An image on other nodes.

    Attributes:
        blobs: The ids of the blobs of its layers, the lowest first.
        sources: Where they are, the best first.
        asked_as: As in `ImageRecord`.
        is_far: Whether the image must be fetched completely now, because its sources are in another
            region or may disappear.
    """

    blobs: list[str]
    sources: list[Source]
    asked_as: str
    is_far: bool = False


class Loader:
    """Knows the sources of each layer, and fetches its chunks.

    Args:
        chunks: The chunk store.
        table: The image records.
        cache: Frees disk space.
        remote: Reads from registries.
    """

    def __init__(
        self, chunks: ChunkStore, table: ImageTable, cache: ImageCache, remote: RegistryReader
    ) -> None:
        self._table = table
        self._cache = cache
        #: Returns the clients for the mirrors and the registry of an image.
        self.registries = remote.clients
        self._threads = ThreadPoolExecutor(_THREADS_MAX, "image-loader")
        self._prefetch_threads = ThreadPoolExecutor(_PREFETCH_THREADS_MAX, "first-reads")
        self._fetch_slots = SharedSlots(_THREADS_MAX // 2)
        self.fetcher = Fetcher(chunks, self._sources)
        #: By the id of a blob: its last offers, the latest first, as digests of images and sources.
        self._offered: dict[str, list[tuple[str, list[Source]]]] = {}
        self._opened: set[str] = set()
        #: Returns the sources in the cluster that have an image, when those of its offer are gone.
        self.find_sources: Callable[[ImageRecord], Iterable[Source]] = lambda _: ()

    def open(self) -> None:
        """Begin to serve the chunk servers. Call this on the event loop."""
        self.fetcher.ensure_space = partial(self._ensure_space, asyncio.get_running_loop())
        self.fetcher.__enter__()

    def _ensure_space(self, loop: asyncio.AbstractEventLoop) -> None:
        if (error := self._cache.shortage("data", 0)) is not None:
            try:
                freeing = asyncio.run_coroutine_threadsafe(
                    self._cache.free_up_space("data", 0), loop
                )
                freeing.result(_FREE_SPACE_TIMEOUT_S)
            except (TimeoutError, CancelledError):
                if self._cache.shortage("data", 0) is not None:
                    raise error from None

    def close(self) -> None:
        """Stop all transfers. Blocking."""
        for threads in (self._threads, self._prefetch_threads):
            threads.shutdown(wait=False, cancel_futures=True)
        self.fetcher.__exit__()

    def forget(self, blob_id: str) -> None:
        """Forget the sources of a blob that was removed."""
        self._offered.pop(blob_id, None)
        self.fetcher.forget(blob_id)

    def pop_opened(self) -> set[str]:
        """Return the blobs that threads have added, perhaps after their transfer was cancelled."""
        return {self._opened.pop() for _ in range(len(self._opened))}

    async def run(self, work: Callable[..., _Result], *arguments: object) -> _Result:
        """Run a function that may wait for sources, in a thread. Cancelling does not stop it."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, work, *arguments)

    def _sources(self, blob_id: str) -> Iterator[Source]:
        """Yield the sources of a layer: neighbours, the rest of the cluster, its registry.

        Sources that failed recently come last. Otherwise each read would wait for them again.
        """
        offered_for, offered = self._offered.get(blob_id, [("", [])])[0]
        failed = [each for each in offered if each.has_failed]
        yield from (each for each in offered if each not in failed)
        images_with_blob = [
            (record, layer)
            for record in tuple(self._table.records.values())
            for layer in record.layers
            if layer.blob == blob_id
        ]
        # Images share layers, and the image of the last offer may be gone on the other nodes.
        others = {
            record.digest: record
            for record, _ in images_with_blob
            if record.cluster_name and not (offered and record.digest == offered_for)
        }
        for digest in sorted(others, key=self._table.last_use_s, reverse=True)[:_ASKED_IMAGES_MAX]:
            yield from self.find_sources(others[digest])
        # Use the oldest images, so that a project that pulls the layer later cannot displace their
        # registries.
        pulled = {
            it.pulled_as: each.packed
            for it, each in images_with_blob
            if it.pulled_as and each.packed
        }
        for reference, packed in [*pulled.items()][:_ASKED_IMAGES_MAX]:
            name = OwnedName.parse(reference)
            for client in self.registries(name):
                yield RegistrySource(client, packed, name.owner)
        yield from failed
        # Images that are being transferred have no records yet, and a new offer may have just
        # arrived.
        for _, sources in self._offered.get(blob_id, ()):
            if sources is not offered:
                yield from sources

    async def take(
        self,
        transfer: Transfer,
        config: Configuration,
        offer: Offer,
        packed: Collection[Descriptor],
        *,
        on_demand: bool,
    ) -> list[Layer]:
        """Get the indexes and the file systems of an image's layers, without their data.

        This also starts to prefetch the chunks that the first command read on another node.

        Args:
            transfer: The transfer.
            config: The image.
            offer: The image's layers.
            packed: The descriptors of the compressed layers in the registry; empty means no
                registry.
            on_demand: Whether the image is a data set that need not fit on the disk. If so,
                `transfer.least_bytes` is set.

        Raises:
            ImageError: It cannot be used or stored.
            DataUnavailableError: The sources do not send it.
        """
        if len(offer.blobs) != len(config.layers) or not all(map(ID.fullmatch, offer.blobs)):
            raise damaged_image_error(transfer.name, "another node has described it wrongly")
        blobs = list(dict.fromkeys(offer.blobs))
        # Wait for a running removal, which would otherwise delete the new sources.
        async with self._cache.removing:
            for blob_id in blobs:
                transfer.hold(blob_id)
                earlier = [it for it in self._offered.get(blob_id, ()) if it[0] != config.digest]
                latest = config.digest, offer.sources
                self._offered[blob_id] = [latest, *earlier[:_ASKED_IMAGES_MAX]]
                self.fetcher.try_again(blob_id)  # it may have failed for an image that was removed
        await self._cache.free_up_space(str(transfer.name), CHUNK_BYTES)
        results = await asyncio.gather(
            *(self.run(self._open, each, not (offer.is_far or on_demand)) for each in blobs),
            return_exceptions=True,
        )
        sizes = {}
        for blob_id, result in zip(blobs, results, strict=True):
            if isinstance(result, BaseException):
                raise result
            sizes[blob_id] = result[:2]
            transfer.least_bytes = result[2] if on_demand else 0
        descriptors: Collection[Descriptor | None] = packed or [None] * len(config.layers)
        layers = [
            Layer(digest, blob_id, *sizes[blob_id], each)
            for digest, blob_id, each in zip(config.layers, offer.blobs, descriptors, strict=True)
        ]
        spaces = self._cache.needs(layers, transfer.least_bytes)
        self._cache.check_fits(str(transfer.name), spaces)
        transfer.spaces.update(spaces)
        self._cache.check_share(transfer.name, spaces)
        return layers

    def _open(self, blob_id: str, with_first_reads: bool) -> tuple[int, int, int]:
        """Fetch one layer's metadata. Return its `size_bytes`, `disk_bytes` and `least_bytes`."""
        try:
            blob = self.fetcher.open_for_mount(blob_id)
        finally:
            self._opened.add(blob_id)
        with contextlib.suppress(RuntimeError):  # the agent stops
            if with_first_reads:
                self._prefetch_threads.submit(fetch_first_reads, self.fetcher, blob)
        index = blob.index
        evictable_bytes = max(0, index.content_bytes - _READ_BYTES_MIN)
        return index.stored_bytes, index.disk_bytes(), index.stored_bytes - evictable_bytes

    async def load_all(
        self,
        name: OwnedName,
        layers: Sequence[Layer],
        report: OnProgress,
        *,
        can_wait: bool = False,
    ) -> None:
        """Fetch all chunks of the given pinned layers. Projects share the threads fairly.

        With `can_wait`, the fetch pauses on a slow link, so that on-demand reads get priority.

        Raises:
            ImageDiskFullError: There is not enough space for the layers.
            DataUnavailableError: No source has some of them.
            OSError: They cannot be stored.
        """

        async def fetch(work: Callable[[], None], size_bytes: int) -> None:
            await self._cache.free_up_space(str(name), size_bytes)
            async with self._fetch_slots.turn(name.owner):
                await self.run(work)

        blobs = [*dict.fromkeys(layer.blob for layer in layers)]
        await fetch_all(self.fetcher, blobs, self.run, fetch, report, can_wait=can_wait)


def fetch_first_reads(fetcher: Fetcher, blob: Blob) -> None:
    """Prefetch the chunks that the first programs read on another node. Blocking."""
    numbers = blob.first_reads()
    with contextlib.suppress(PrismError, OSError):  # a later read reports the error
        for start in range(0, len(numbers), _PREFETCH_CHUNKS_PER_REQUEST):
            fetcher.fetch(blob, numbers[start : start + _PREFETCH_CHUNKS_PER_REQUEST])


async def fetch_all(
    fetcher: Fetcher,
    blob_ids: Sequence[str],
    run: Callable[..., Awaitable[Any]],
    run_step: Callable[[Callable[[], None], int], Awaitable[None]],
    report: OnProgress,
    *,
    can_wait: bool,
) -> None:
    """Get all chunks of the given blobs, which must stay pinned meanwhile.

    Args:
        fetcher: Fetches the chunks.
        blob_ids: The blobs.
        run: Runs a function in a thread.
        run_step: Runs one fetch, given with its size in bytes, when the project has its turn.
        report: Called when the progress changes.
        can_wait: Whether to pause on a slow link, so that on-demand reads get priority.

    Raises:
        DataUnavailableError: No source has some of them.
        OSError: They cannot be stored.
    """
    took_s = 0.0

    def fetch(blob: Blob, numbers: list[int]) -> None:
        nonlocal took_s
        began_s = time.monotonic()
        fetcher.fetch(blob, numbers)
        took_s = time.monotonic() - began_s

    sizes = {each: (await run(fetcher.open, each)).index.stored_bytes for each in blob_ids}
    done_bytes, total_bytes = 0, sum(sizes.values())
    for blob_id, size_bytes in sizes.items():
        blob: Blob = await run(fetcher.open, blob_id)
        await run(blob.remove_damaged)
        missing, done_bytes = await run(blob.missing), done_bytes + size_bytes
        remaining_bytes = sum(map(blob.index.size, missing))
        for start in range(0, len(missing), _CHUNKS_PER_REQUEST):
            step = missing[start : start + _CHUNKS_PER_REQUEST]
            step_bytes = sum(map(blob.index.size, step))
            await run_step(partial(fetch, blob, step), step_bytes)
            if can_wait and took_s > _SLOW_REQUEST_S:
                await asyncio.sleep(min(_PAUSE_MAX_S, _PAUSE_FACTOR * (took_s - _SLOW_REQUEST_S)))
            remaining_bytes -= step_bytes
            report(PullProgress(max(0, done_bytes - remaining_bytes), total_bytes))

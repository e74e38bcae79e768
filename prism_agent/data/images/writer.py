"""Creates the records of new images, fetches and verifies their missing data, and syncs them."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Collection, Coroutine, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from prism_agent.data.chunks.fetcher import DataUnavailableError
from prism_agent.data.chunks.scrubber import Scrubber
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.images.cache import ImageCache, is_saved
from prism_agent.data.images.checks import LayerChecks
from prism_agent.data.images.errors import ImageForgedError
from prism_agent.data.images.image import OwnedName, check_kernel_directories
from prism_agent.data.images.layers import LayerFiles
from prism_agent.data.images.loading import Loader, Offer
from prism_agent.data.images.manifests import Configuration, Descriptor
from prism_agent.data.images.network.client import RegistryClient
from prism_agent.data.images.pull import OnProgress
from prism_agent.data.images.records import ImageRecord, ImageTable, Layer, size_of
from prism_agent.data.images.remote import damaged_image_error
from prism_agent.data.images.storing import Transfer, storing
from prism_agent.data.images.worker.process import working_for
from prism_agent.storage.directory import sync_path
from prism_agent.storage.journal import boot_id
from prism_contract.errors import PrismError
from prism_contract.image_names import SHARED, split_owner
from prism_daemon_base.objects import is_object

logger = logging.getLogger(__name__)

#: Delay before the rest of an image is fetched, so that the fetch does not slow down the first
#: command. This is also the polling interval for incomplete images.
_COMPLETION_DELAY_S: Final = 3.0
#: Retry delay after a failed background fetch.
_COMPLETION_RETRY_S: Final = 30.0


async def _ignore(_: object) -> None:
    pass


@dataclass(slots=True)
class ForgeryHooks:
    """Callbacks for a forged image. They must not raise errors.

    Attributes:
        report: Reports the image to the leader.
        stop_users: Stops the sandboxes of the image with a digest.
    """

    report: Callable[[ImageRecord], Coroutine[None, None, None]] = _ignore
    stop_users: Callable[[str], Coroutine[None, None, None]] = _ignore


class ImageWriter:
    """Adds images to the table of an `ImageStore`, and completes them.

    Args:
        chunks: The chunk store.
        table: The image records.
        cache: Removes unreferenced blobs.
        loader: Fetches chunks.
        files: The files of layers.
        in_use: Returns the digests of the images that sandboxes use.
        start: Runs work until the store closes.
        on_change: Called when an image was added, or became complete.
    """

    def __init__(
        self,
        chunks: ChunkStore,
        table: ImageTable,
        cache: ImageCache,
        loader: Loader,
        files: LayerFiles,
        in_use: Callable[[], Collection[str]],
        start: Callable[[Coroutine[None, None, None]], None],
        on_change: Callable[[], None],
    ) -> None:
        self._chunks = chunks
        self._table = table
        self._cache = cache
        self._loader = loader
        self._files = files
        self._in_use = in_use
        self._start = start
        self._checks = LayerChecks(table, loader.fetcher, cache.limit_bytes)
        self.forgeries = ForgeryHooks()
        #: Digests of suspected images: they are completed and verified even if nobody uses them.
        self._suspected: set[str] = set()
        self._on_change = on_change
        #: Digests of the images that are being completed, sent, or extended by a commit.
        self.kept: list[str] = []
        self._write_lock = asyncio.Lock()

    def open(self) -> None:
        """Begin to complete the images in use, and sync the images that are still unsynced."""
        self._start(self._complete_in_background())
        for record in self._table.records.values():
            if record.boot_id:
                self._start(self._try_sync(record))

    @contextlib.contextmanager
    def keep(self, digest: str) -> Iterator[None]:
        """Pin an image until the end of the block."""
        self.kept.append(digest)
        try:
            yield
        finally:
            self.kept.remove(digest)

    # ── add ──

    async def take(
        self,
        transfer: Transfer,
        config: Configuration,
        offer: Offer,
        report: OnProgress,
        packed: Collection[Descriptor] = (),
    ) -> list[Layer]:
        """Fetch enough of the offered layers to start a sandbox, and return these layers."""
        record = self._table.records.get(config.digest)
        is_disputed = record is not None and [each.blob for each in record.layers] != offer.blobs
        if record and is_disputed and record.is_complete:
            raise damaged_image_error(transfer.name, "other nodes disagree about its files")
        if record and record.is_complete and not packed:
            return record.layers
        claims = zip(config.layers, offer.blobs, strict=False)
        if any(map(self._checks.is_known_as_forged, claims)):
            raise ImageForgedError(transfer.name)
        # A node that confirms a shared image must verify it, not just repeat the first node's
        # claim.
        is_witness = transfer.name.owner == SHARED and not is_object(transfer.name.name)
        checks_first = is_disputed or is_witness
        fetches_everything = checks_first or offer.is_far or bool(self._files.unpack_reason)
        # A registry sends only whole layers.
        on_demand = config.is_data_set and not (fetches_everything or packed)
        layers = await self._loader.take(transfer, config, offer, packed, on_demand=on_demand)
        transfer.asked_as = offer.asked_as
        if fetches_everything:
            await self.complete_transfer(transfer, config, layers, report)
        transfer.is_complete = fetches_everything
        return layers

    async def complete_transfer(
        self, transfer: Transfer, config: Configuration, layers: list[Layer], report: OnProgress
    ) -> None:
        """Get and check all data of an image that has no record yet."""
        await self._cache.hold_chunks(transfer.hold, [each.blob for each in layers])
        await self._loader.load_all(transfer.name, layers, report)
        image = ImageRecord(config.digest, layers, 0.0, asked_as=transfer.asked_as)
        foreign = [each for each in layers if each.blob not in transfer.indexed]
        await self._check(transfer.name, image, foreign)
        transfer.is_complete = True

    async def add(
        self,
        transfer: Transfer,
        config: Configuration,
        layers: list[Layer],
        is_kept: bool,
        pulled_as: str = "",
    ) -> ImageRecord:
        """Check an image whose layers are stored locally, and give it its reference."""
        name = transfer.name
        for layer in layers:
            transfer.hold(layer.blob)
        if not self._table.find(name._replace(name=config.digest)):
            transfer.check_quota(size_of(layers))
        if not config.is_data_set:  # many data sets have a file named `dev`
            check = working_for(name.owner)(check_kernel_directories)  # a worker may unpack them
            await self._loader.run(check, str(name), self._files.stack(layers))
        known = self._table.records.get(config.digest)
        if (
            known
            and transfer.is_complete
            and not known.is_complete
            and not _has_same_blobs(known, layers)
        ):
            await self._discard([known])
        # No `await` from here until the image has its name.
        self._cache.check_share(name, self._cache.needs(layers, transfer.least_bytes))
        if any(self._checks.is_known_as_forged(each.claim) for each in layers):
            raise ImageForgedError(name)
        record = self._table.records.get(config.digest)
        if record is None:
            self._table.write_config(config.digest, config.data)
            record = ImageRecord(config.digest, layers, time.time(), boot_id=boot_id())
            record.least_bytes, record.is_data_set = transfer.least_bytes, config.is_data_set
            self._table.add(record)
        if not _has_same_blobs(record, layers):
            raise damaged_image_error(name, "other nodes disagree about its files")
        was_synced = record.is_complete and not record.boot_id
        record.is_complete |= transfer.is_complete
        record.asked_as = transfer.asked_as or record.asked_as
        # Keep the registry of the first pull: another project must not replace it.
        if pulled_as and not record.pulled_as:
            record.layers, record.pulled_as = layers, pulled_as
        older = self._table.name(record, name.reference, is_kept)
        self._table.touch(record.digest)
        self.kept.append(record.digest)
        try:
            if was_synced:
                await self.write(record)
            elif is_saved(record):
                await self.sync(record)
            else:
                # Start the sync first: sandboxes can use the image now, even if this call is
                # cancelled.
                self._start(self._try_sync(record))
                await self.write(record)
            if older is not None:
                await self.write(older)
        finally:
            self.kept.remove(record.digest)
            self._on_change()
        return record

    async def write(self, record: ImageRecord) -> None:
        """Store a record that has changed."""
        async with self._write_lock:
            if self._table.records.get(record.digest) is record:
                write = partial(self._table.write, record.digest, msgspec.json.encode(record))
                await asyncio.to_thread(write, durable=not record.boot_id)

    async def sync(self, record: ImageRecord) -> None:
        """Write an image to the disk, so that it survives a crash of the machine."""
        await asyncio.to_thread(sync_path, self._chunks.directory)
        record.boot_id = ""
        await self.write(record)

    async def _try_sync(self, record: ImageRecord) -> None:
        await asyncio.sleep(_COMPLETION_DELAY_S)
        try:
            await self.sync(record)
        except OSError as error:
            logger.warning("cannot sync an image", extra={"error": str(error)})

    # ── complete ──

    def is_intact(self, record: ImageRecord) -> bool:
        """Return whether an image is complete, and has lost no chunk since then."""
        return record.is_complete and self._chunks.damaged.isdisjoint(record.blobs)

    async def keep_scrubbing(self) -> None:
        """Find and repair damaged layers. Runs until cancelled."""

        def complete() -> dict[str, ImageRecord]:
            records = self._table.records.values()
            return {layer.blob: it for it in records if it.is_complete for layer in it.layers}

        async def repair(blob_id: str) -> None:
            if record := complete().get(blob_id):
                await self.complete(record, record.digest, lambda _: None, can_wait=True)

        await Scrubber(self._chunks, lambda: {*complete()}, repair, self._on_change).run()

    async def complete(
        self, record: ImageRecord, reference: str, report: OnProgress, *, can_wait: bool = False
    ) -> None:
        """Fetch and verify all missing data of an image. `reference` is for error messages."""
        if self.is_intact(record):
            return
        name = OwnedName(split_owner(record.asked_as or record.pulled_as)[0], reference)
        with self.keep(record.digest), storing(reference), contextlib.ExitStack() as stack:
            if record.is_on_demand:  # so far, it has not needed space for all its data
                spaces = self._cache.spaces(record.layers)
                self._cache.check_fits(reference, spaces)
                self._cache.check_share(name, spaces)
                stack.enter_context(self._cache.arriving(name.owner, spaces))
                hold = stack.enter_context(self._cache.holding())
                await self._cache.hold_chunks(hold, record.blobs)
            await self._loader.load_all(name, record.layers, report, can_wait=can_wait)
            await self._check(name, record, record.layers)
            await self._loader.run(self._files.mark_complete, record.blobs)
            await asyncio.to_thread(sync_path, self._chunks.directory)
            record.is_complete, record.boot_id = True, ""
            self._chunks.damaged -= record.blobs
            await self.write(record)
        self._on_change()

    async def _complete_in_background(self) -> None:
        """Complete the images that are in use, except data sets. Runs until cancelled."""
        #: The images that were wanted in the previous round, and the images being fetched.
        previously_wanted, loading = set[str](), set[str]()
        while True:
            await asyncio.sleep(_COMPLETION_DELAY_S)
            incomplete = {key for key, each in self._table.records.items() if not each.is_complete}
            self._suspected &= incomplete
            incomplete = {key for key in incomplete if not self._table.records[key].is_on_demand}
            wanted = (incomplete and incomplete.intersection(self._in_use())) | self._suspected
            for digest in (wanted & previously_wanted) - loading:
                loading.add(digest)
                self._start(self._try_complete(self._table.records[digest], loading.remove))
            previously_wanted = wanted

    async def _try_complete(self, record: ImageRecord, on_end: Callable[[str], None]) -> None:
        try:
            if self._table.records.get(record.digest) is record:
                await self.complete(record, record.digest, lambda _: None, can_wait=True)
        except Exception as error:  # a bad source response must not crash the agent
            is_bug = not isinstance(error, PrismError)
            logger.warning("an image stays incomplete: %s", error, exc_info=is_bug)
            if isinstance(error, DataUnavailableError) and record.pulled_as:
                await self._check_with_registry(record)
            if self._table.records.get(record.digest) is record:
                await asyncio.sleep(_COMPLETION_RETRY_S)
        finally:
            on_end(record.digest)

    # ── check ──

    def suspect(self, content_digest: str) -> None:
        """Complete and check an image soon, if this node has a part of it."""
        incomplete = (each for each in self._table.records.values() if not each.is_complete)
        self._suspected.update(
            it.digest for it in incomplete if it.content_digest == content_digest
        )

    async def _check(
        self,
        name: OwnedName,
        image: ImageRecord,
        layers: list[Layer],
        registry: RegistryClient | None = None,
    ) -> None:
        """Check the given layers of an image, as `LayerChecks.is_genuine` does.

        Raises:
            ImageForgedError: A layer is forged. All images with that layer are discarded.
        """
        for layer in layers:
            if not await self._checks.is_genuine(name, layer, registry):
                affected = [each for each in self._table.records.values() if each.has(layer)]
                await self._discard(affected or [image])
                raise ImageForgedError(name)

    async def _check_with_registry(self, record: ImageRecord) -> None:
        """Verify an incomplete image against its registry.

        Otherwise a malicious node could withhold one chunk, and its forgery would never be
        detected.
        """
        name = OwnedName.parse(record.pulled_as)
        try:
            for client in self._loader.registries(name):
                with contextlib.suppress(PrismError, OSError):  # it is checked again later
                    if self._table.records.get(record.digest) is record:
                        await self._check(name, record, record.layers, client)
        except Exception:  # a bad registry response must not crash the agent
            logger.exception("cannot check an image")

    async def _discard(self, forged: list[ImageRecord]) -> None:
        """Report forged images, remove them, and stop their sandboxes."""
        for record in forged:
            logger.error("an image is forged", extra={"image": record.asked_as or record.digest})
            self._start(self.forgeries.report(record))
            if self._table.records.get(record.digest) is record:
                self._start(self.forgeries.stop_users(record.digest))
                self._cache.forget(record)
        await self._cache.collect({blob_id for record in forged for blob_id in record.blobs})


def _has_same_blobs(record: ImageRecord, layers: list[Layer]) -> bool:
    return [each.blob for each in record.layers] == [each.blob for each in layers]

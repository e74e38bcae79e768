"""Creates the records of new images, fetches and verifies their missing data, and syncs them."""

import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator
from dataclasses import dataclass
from functools import partial

from prism_agent.data.chunks.fetcher import DataUnavailableError
from prism_agent.data.content.progress import OnProgress
from prism_agent.data.content.store import ContentStore
from prism_agent.data.images.checks import LayerChecks
from prism_agent.data.images.errors import ImageForgedError
from prism_agent.data.images.image import OwnedName, check_kernel_directories
from prism_agent.data.images.layer_files import LayerFiles
from prism_agent.data.images.manifests import Configuration, Descriptor
from prism_agent.data.images.network.client import RegistryClient
from prism_agent.data.images.offers import Offer, Offers
from prism_agent.data.images.records import IMAGE, ImageRecord, ImageTable, Layer, size_of
from prism_agent.data.images.remote import damaged_image_error
from prism_agent.data.images.retention import Retention
from prism_agent.data.images.transfers import Transfer, storing
from prism_agent.data.images.worker.process import working_for
from prism_contract.errors import PrismError
from prism_contract.image_names import SHARED, split_owner
from prism_daemon_base.objects import is_object

logger = logging.getLogger(__name__)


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


class ImageAssembler:
    """Adds images to the table of an `ImageStore`, and completes them.

    Args:
        content: Stores the layers.
        table: The image records.
        retention: Knows the space of layers.
        offers: Accepts offers.
        files: The files of layers.
        in_use: Returns the digests of the images that sandboxes use.
        start: Runs work until the store closes.
    """

    def __init__(
        self,
        content: ContentStore,
        table: ImageTable,
        retention: Retention,
        offers: Offers,
        files: LayerFiles,
        in_use: Callable[[], Collection[str]],
        start: Callable[[Coroutine[None, None, None]], None],
    ) -> None:
        self._content = content
        self._records = content.records
        self._table = table
        self._retention = retention
        self._offers = offers
        self._files = files
        self._in_use = in_use
        self._start = start
        self._checks = LayerChecks(table, content.fetcher, content.accounts.limit_bytes)
        self.forgeries = ForgeryHooks()
        #: Digests of suspected images: they are completed and verified even if nobody uses them.
        self._suspected: set[str] = set()
        #: Digests of the images that are being completed, sent, or extended by a commit.
        self.kept: list[str] = []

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
        layers = await self._offers.take(transfer, config, offer, packed, on_demand=on_demand)
        transfer.asked_as = offer.asked_as
        if fetches_everything:
            await self.complete_transfer(transfer, config, layers, report)
        transfer.is_complete = fetches_everything
        return layers

    async def complete_transfer(
        self, transfer: Transfer, config: Configuration, layers: list[Layer], report: OnProgress
    ) -> None:
        """Get and check all data of an image that has no record yet."""
        await self._content.collector.hold_chunks(transfer.lease, [each.blob for each in layers])
        await self._fetch_all(transfer.name, layers, report)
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
            transfer.lease.hold(layer.blob)
        if not self._table.find(name._replace(name=config.digest)):
            transfer.check_quota(size_of(layers))
        if not config.is_data_set:  # many data sets have a file named `dev`
            check = working_for(name.owner)(check_kernel_directories)  # a worker may unpack them
            await self._content.loader.run(check, str(name), self._files.stack(layers))
        known = self._table.records.get(config.digest)
        if (
            known
            and transfer.is_complete
            and not known.is_complete
            and not _has_same_blobs(known, layers)
        ):
            await self._discard([known])
        elif known and transfer.is_complete and not known.is_complete:
            await self._records.sync()  # its record may be on the disk already
        # No `await` from here until the image has its name.
        needs = self._retention.needs(layers, transfer.least_bytes)
        self._content.accounts.check_share(name.owner, needs)
        if any(self._checks.is_known_as_forged(each.claim) for each in layers):
            raise ImageForgedError(name)
        record = self._table.records.get(config.digest)
        if record is None:
            record = ImageRecord(config.digest, layers, time.time())
            record.least_bytes = transfer.least_bytes
            record.is_data_set = config.is_data_set
            self._table.add(record, config.data)
        if not _has_same_blobs(record, layers):
            raise damaged_image_error(name, "other nodes disagree about its files")
        record.is_complete |= transfer.is_complete
        record.asked_as = transfer.asked_as or record.asked_as
        # Keep the registry of the first pull: another project must not replace it.
        if pulled_as and not record.pulled_as:
            record.layers = layers
            record.pulled_as = pulled_as
        self._table.name(record, name.reference, is_kept)
        try:
            with self.keep(record.digest):
                if is_kept and transfer.indexed:  # a known image may have got lost chunks back
                    await self._records.sync()
                elif record.is_saved:
                    await self._records.persist(IMAGE, record.digest)
                else:
                    await self._records.commit()
        finally:
            self._content.on_change()
        return record

    # ── complete ──

    def is_intact(self, record: ImageRecord) -> bool:
        """Return whether an image is complete, and has lost no chunk since then."""
        return record.is_complete and self._content.chunks.damaged.isdisjoint(record.blobs)

    async def complete(
        self, record: ImageRecord, reference: str, report: OnProgress, *, can_wait: bool = False
    ) -> None:
        """Fetch and verify all missing data of an image. `reference` is for error messages."""
        if self.is_intact(record):
            return
        name = OwnedName(split_owner(record.asked_as or record.pulled_as)[0], reference)
        content = self._content
        with self.keep(record.digest), storing(reference), content.lease(owner=name.owner) as lease:
            if record.is_on_demand:  # so far, it has not needed space for all its data
                lease.spaces.update(self._retention.spaces(record.layers))
                content.accounts.check_fits(lease.spaces)
                content.accounts.check_share(name.owner, lease.spaces)
                await content.collector.hold_chunks(lease, record.blobs)
            await self._fetch_all(name, record.layers, report, can_wait=can_wait)
            await self._check(name, record, record.layers)
            await self._records.sync()
            record.is_complete = True
            content.chunks.damaged -= record.blobs
            self._table.write(record)
            await self._records.persist(IMAGE, record.digest)
        content.on_change()

    async def _fetch_all(
        self, name: OwnedName, layers: list[Layer], report: OnProgress, *, can_wait: bool = False
    ) -> None:
        loader = self._content.loader
        make_room = self._content.collector.make_room
        blobs = [each.blob for each in layers]
        await loader.fetch_all(blobs, name.owner, report, make_room, can_wait=can_wait)

    def to_complete(self) -> dict[str, Callable[[], Awaitable[None]]]:
        """Return the incomplete images that are suspected, or are in use and are no data sets."""
        records = self._table.records
        incomplete = {key for key, each in records.items() if not each.is_complete}
        self._suspected &= incomplete
        incomplete = {key for key in incomplete if not records[key].is_on_demand}
        wanted = (incomplete and incomplete.intersection(self._in_use())) | self._suspected
        return {f"image {each}": partial(self._complete_later, records[each]) for each in wanted}

    async def _complete_later(self, record: ImageRecord) -> None:
        try:
            if self._table.records.get(record.digest) is record:
                await self.complete(record, record.digest, lambda _: None, can_wait=True)
        except PrismError as error:
            if isinstance(error, DataUnavailableError) and record.pulled_as:
                await self._check_with_registry(record)
            if self._table.records.get(record.digest) is record:  # otherwise it was forged
                raise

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
            for client in self._offers.registries(name):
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
                self._table.remove(record.digest)
        await self._content.collector.collect()


def _has_same_blobs(record: ImageRecord, layers: list[Layer]) -> bool:
    return [each.blob for each in record.layers] == [each.blob for each in layers]

"""The images on this node: finds, pulls, adds and removes them."""

import asyncio
import contextlib
import logging
import os
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Iterable,
    Mapping,
)
from typing import Final, Self

from prism_agent.data.chunks.fetcher import Source
from prism_agent.data.content.kind import Charge, Kind
from prism_agent.data.content.progress import OnProgress
from prism_agent.data.content.store import ContentStore
from prism_agent.data.images.assembler import ImageAssembler
from prism_agent.data.images.credentials import Credentials
from prism_agent.data.images.errors import ImageError, ImageForgedError, ImageUnusableError
from prism_agent.data.images.image import Image, OwnedName, StoredImage
from prism_agent.data.images.layer_files import LayerFiles
from prism_agent.data.images.manifests import Configuration, digest_of, parse_config
from prism_agent.data.images.offers import Offer, Offers
from prism_agent.data.images.pulls import Puller
from prism_agent.data.images.records import IMAGE, ImageRecord, ImageTable, Layer
from prism_agent.data.images.remote import RegistryReader
from prism_agent.data.images.retention import Retention, SpareLayers
from prism_agent.data.images.settings import ImageSettings
from prism_agent.data.images.transfers import Transfer, Transfers, storing
from prism_agent.data.images.worker.process import FairWorkerPool
from prism_agent.storage.file_remover import remove_tree
from prism_contract.errors import NotFoundError
from prism_contract.image_names import SHARED, parse_image

logger = logging.getLogger(__name__)

#: Maximum number of concurrent short worker tasks.
_WORKERS_MAX: Final = 4

# The method `list` hides the type in the class.
_StoredImages = list[StoredImage]
_References = list[str]
_Layers = list[Layer]


def problem() -> str | None:
    """Return why this process cannot use container images; None if it can."""
    return None if os.geteuid() == 0 else "prism-agent does not run as root"


class ImageStore(Kind):
    """The container images of this node. Pulls work within an `async with` block.

    Image names are per project (`OwnedName`). Equal chunks are stored once.

    Args:
        content: Stores them. Open it after this call, and before the block.
        settings: The registries and the credentials file.
        in_use: Returns the digests of the images that sandboxes use. They are never removed.
    """

    def __init__(
        self,
        content: ContentStore,
        settings: ImageSettings,
        in_use: Callable[[], Collection[str]] = tuple,
    ) -> None:
        #: Why this node can only use the image `host`; empty if it can use others.
        self.problem = problem()
        self.settings = settings
        self._in_use = in_use
        self._group = asyncio.TaskGroup()
        self._tasks: set[asyncio.Task[None]] = set()
        self.content = content
        content.kinds[IMAGE] = self
        #: For files that are removed soon. It is emptied at the start.
        self.scratch = content.directory / "tmp"
        #: The credentials for registries, to which the session adds those of the cluster.
        self.credentials = Credentials(settings.credentials)
        self._remote = RegistryReader(self.credentials, settings.registries)
        self.chunks = content.chunks
        self.fetcher = content.fetcher
        self.loader = content.loader
        self._table = table = ImageTable(content.records, self._record_removal)
        self.files = files = LayerFiles(content, self._is_data_set)
        self.spare = SpareLayers(content)
        self.retention = Retention(table, self.spare, lambda: bool(files.unpack_reason))
        self.offers = Offers(content, table, self.retention, self._remote)
        self.transfers = Transfers(content, table, self.retention)
        #: For short tasks that parse user input.
        self.workers = FairWorkerPool(_WORKERS_MAX)
        self._assembler = ImageAssembler(
            content=content,
            table=table,
            retention=self.retention,
            offers=self.offers,
            files=files,
            in_use=in_use,
            start=self._start,
        )
        self.forgeries = self._assembler.forgeries
        self.suspect = self._assembler.suspect
        self.is_intact = self._assembler.is_intact
        self.puller = Puller(
            remote=self._remote,
            transfers=self.transfers,
            assembler=self._assembler,
            fetcher=self.fetcher,
            group=self._group,
            begin=self.begin,
            image_of=self._image,
        )
        #: By the digest: the last image that `find` has returned. Most starts need the same ones.
        self._loaded: dict[str, Image] = {}

    async def __aenter__(self) -> Self:
        await self._group.__aenter__()
        if self.files.unpack_reason and not self.problem:
            logger.info("images are loaded completely and unpacked: %s", self.files.unpack_reason)
        return self

    async def __aexit__(self, *error: object) -> None:
        """Cancel all pulls. Sandboxes keep their images."""
        for pull in self.puller.running.values():
            pull.cancel()
        for task in self._tasks:
            task.cancel()
        await self._group.__aexit__(None, None, None)

    def _start(self, work: Coroutine[None, None, None]) -> None:
        task = self._group.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _is_data_set(self, blob_id: str) -> bool:
        """Return whether a blob is a data set. Thread-safe."""
        records = tuple(self._table.records.values())
        return any(each.is_data_set and blob_id in each.blobs for each in records)

    def _record_removal(self, digest: str) -> None:
        self._loaded.pop(digest, None)
        self.retention.has_replica.pop(digest, None)
        self.content.on_change()

    def check_usable(self, name: object) -> None:
        """Raise an ImageUnusableError if this node cannot use container images."""
        if self.problem:
            raise ImageUnusableError(
                f"image {name}: this node only has the image `host`, because {self.problem}",
                reason="IMAGES_UNSUPPORTED",
            )

    # ── find ──

    def find(self, reference: str) -> Image | None:
        """Return an image that a project has on this node.

        A digest finds only an image that the project has pulled. It finds no object, because only
        the catalogue knows who may use one (docs/architecture.md, invariant 13).

        Args:
            reference: A reference as Docker reads it, or the digest of an image (sha256:…), with
                its owner.

        Raises:
            InvalidArgumentError: The reference is invalid.
            ImageError: The image is damaged.
        """
        name = OwnedName.parse(reference)
        record = self._table.find(name)
        if record is None or (name.is_digest and not record.tags_of(name.owner)):
            return None
        return self._use(record, name)

    def get(self, reference: str) -> StoredImage | None:
        """Return the details of an image for a control node. This does not count as a use.

        A digest also finds objects, even shared ones. The control node decides who may see them.
        """
        name = OwnedName.parse(reference)
        shared = self._table.find(name._replace(owner=SHARED)) if name.is_digest else None
        record = self._table.find(name) or shared
        return self._describe(record, self._in_use()) if record else None

    def load(self, digest: str, owner: str | None) -> Image | None:
        """Return the image of a sandbox or snapshot, even if it has lost its references.

        Args:
            digest: The image's digest.
            owner: Only return it if this project has, or had, a reference. None: the caller checks
                the permission in another way.

        Raises:
            ImageError: The image is damaged.
        """
        record = self._table.records.get(digest)
        if record is None or (owner is not None and not record.is_accessible_by(owner)):
            return None
        return self._use(record, OwnedName(owner or "", digest))

    def record(self, image: Image) -> ImageRecord:
        """Return the record of an image that was just found, or is kept. Do not change it.

        Raises:
            ImageForgedError: The image was removed, because a layer failed verification.
        """
        record = self._table.records.get(image.digest)
        if record is None or record.content_digest != image.content_digest:
            raise ImageForgedError(image.reference)
        return record

    def _use(self, record: ImageRecord, name: OwnedName) -> Image:
        if name.is_digest:
            name = next(iter(record.names_of(name.owner) or record.names_of(SHARED)), name)
        self._table.touch(record.digest)
        return self._image(record, str(name))

    def _image(self, record: ImageRecord, reference: str) -> Image:
        image = self._loaded.get(record.digest)
        if image is None or image.reference != reference:
            config = parse_config(reference, self._read_config(record.digest, reference))
            layers = self.files.stack(record.layers)
            content = record.content_digest
            image = Image(
                reference,
                record.digest,
                layers,
                config.settings,
                content_digest=content,
                is_data_set=config.is_data_set,
                size_bytes=record.size_bytes,
            )
            self._loaded[record.digest] = image
        return image

    def read_config(self, image: Image) -> bytes:
        """Return the configuration of an image on this node: the content of its JSON file.

        Raises:
            ImageError: It cannot be read.
        """
        return self._read_config(image.digest, image.reference)

    def _read_config(self, digest: str, name: str) -> bytes:
        with contextlib.suppress(OSError):
            if digest_of(data := self._table.read_config(digest)) == digest:
                return data
        raise ImageUnusableError(
            f"image {name}: its configuration on this node is damaged: remove the image, and get "
            "it again"
        )

    def list(self) -> _StoredImages:
        """Return all container images of this node, the most recently used first."""
        found = []
        used = self._in_use()
        for record in self._table.records.values():
            with contextlib.suppress(ImageError):
                found.append(self._describe(record, used))
        return sorted(found, key=lambda each: (-each.last_used_s, each.references))

    def references(self) -> _References:
        """Return all references with their owners, those of the most recently used images first.

        This is cheap.
        """
        latest_first = sorted(self._table.records, key=lambda each: -self._table.last_use_s(each))
        return [name for each in latest_first for name in sorted(self._table.records[each].names)]

    def records(self) -> Collection[ImageRecord]:
        """Return the records of all images. Do not change them."""
        return self._table.records.values()

    def _describe(self, record: ImageRecord, used: Collection[str]) -> StoredImage:
        names = record.names_of()
        return StoredImage(
            image=self._image(record, str(names[0]) if names else record.digest),
            references=tuple(name.reference for name in names),
            content_digest=record.content_digest,
            size_bytes=record.size_bytes,
            created_s=record.created_s,
            last_used_s=self._table.last_use_s(record.digest),
            in_use=record.digest in used,
        )

    def check_use(self, image: Image, owner: str) -> None:
        """Raise an ImageDiskFullError if using an image would exceed the project's share."""
        record = self._table.records.get(image.digest)
        if owner and record is not None and record.digest not in self._in_use():
            with storing(image.reference):
                self.content.accounts.check_share(owner, self.retention.needs_of(record))

    def keep(self, image: Image) -> contextlib.AbstractContextManager[None]:
        """Pin an image until the end of the block."""
        return self._assembler.keep(image.digest)

    # ── pull ──

    async def pull(
        self,
        reference: str,
        on_progress: OnProgress = lambda _: None,
        *,
        size_bytes_max: int = 0,
        waits_if_busy: bool = True,
    ) -> Image:
        """Get the image that a registry has under a name, so that a sandbox can start from it.

        If another node has pulled it, the data comes from there, when it is read; see `complete`.
        Simultaneous pulls of one reference share one transfer. A cancelled pull ends when nobody
        else waits for it.

        Args:
            reference: A reference as Docker reads it, with its owner.
            on_progress: Called when the progress changes.
            size_bytes_max: The project's remaining quota for a new image; 0 means no limit.
            waits_if_busy: Whether to wait for a registry that limits pulls. If not, its first
                refusal is this caller's error, and the pull goes on for other callers.

        Raises:
            InvalidArgumentError: The reference is invalid.
            ImageError: The image cannot be used; `reason` says why.
        """
        name = OwnedName.parse(reference)
        self.check_usable(name)
        if name.is_digest:
            raise NotFoundError(
                f"image {name} is not on this node, and a digest does not say which registry has "
                "it: use NAME@sha256:…",
                reason="IMAGE_NOT_FOUND",
            )
        self.settings.registries.check_pull(parse_image(name.name))
        return await self.puller.pull(
            name, on_progress, size_bytes_max, waits_if_busy=waits_if_busy
        )

    # ── add ──

    @contextlib.asynccontextmanager
    async def begin(
        self, name: OwnedName, size_bytes_max: int, config: Configuration | None = None
    ) -> AsyncIterator[Transfer]:
        """Begin a transfer. An image that the project already has does not count for the quota."""
        self.check_usable(name)
        if config is not None and self._table.find(name._replace(name=config.digest)):
            size_bytes_max = 0
        async with self.transfers.begin(name, size_bytes_max) as transfer:
            yield transfer

    async def adopt(
        self, name: OwnedName, config: bytes, offer: Offer, is_kept: bool, report: OnProgress
    ) -> Image:
        """Get an image that other nodes have.

        Args:
            name: The reference that it gets.
            config: The image's configuration.
            offer: Its layers, and where they are.
            is_kept: As in `ImageRecord.names`.
            report: Called when the progress changes.

        Raises:
            ImageError: It cannot be used or stored.
            DataUnavailableError: The nodes do not send it.
        """
        parsed = parse_config(str(name), config)
        async with self.begin(name, 0) as transfer:
            layers = await self._assembler.take(transfer, parsed, offer, report)
            return self._image(
                await self._assembler.add(transfer, parsed, layers, is_kept), str(name)
            )

    async def save_as(self, image: Image, reference: str) -> None:
        """Keep a complete image as an object. Raises an ImageError."""
        offer = Offer([each.blob for each in self.record(image).layers], [], "")
        name = OwnedName.parse(reference)
        await self.adopt(name, self.read_config(image), offer, True, lambda _: None)

    async def save(self, transfer: Transfer, config: Configuration, layers: _Layers) -> StoredImage:
        """Store an image that no registry has. It is complete and on the disk when this returns.

        Raises:
            ImageError: It cannot be used or stored.
        """
        if not transfer.is_complete:
            await self._assembler.complete_transfer(transfer, config, layers, lambda _: None)
        record = await self._assembler.add(transfer, config, layers, not transfer.is_cache)
        return self._describe(record, self._in_use())

    # ── complete ──

    async def complete(self, image: Image, on_progress: OnProgress = lambda _: None) -> None:
        """Fetch the missing data of an image, and verify its layers.

        Raises:
            DataUnavailableError: Some of the data is not available from any source.
            ImageError: It cannot be stored, or is forged.
        """
        await self._assembler.complete(self.record(image), image.reference, on_progress)

    async def persist(self, image: Image) -> None:
        """Complete an image, and sync it to the disk so that it survives a crash of the machine."""
        await self.complete(image)
        with storing(image.reference):
            await self.content.records.persist(IMAGE, self.record(image).digest)

    def read_failure_reason(
        self, digest: str, mounted_s: float, since_s: float | None
    ) -> str | None:
        """Return why a read of an image's layers has failed; see `LayerFiles.read_failure_reason`.

        Without `since_s`, failures count as long as this node lacks some of the image.
        """
        if (record := self._table.records.get(digest)) is None:
            return None
        if since_s is None:
            return self.files.read_failure_reason(
                () if self.is_intact(record) else record.blobs, mounted_s, mounted_s
            )
        return self.files.read_failure_reason(record.blobs, mounted_s, since_s)

    # ── remove ──

    async def remove(self, reference: str) -> None:
        """Remove an object or a tag. The image stays while it has other references or is in use.

        Args:
            reference: A reference; or the digest of an image, for all tags of its owner.

        Raises:
            InvalidArgumentError: The reference is invalid.
            NotFoundError: This node does not have it.
            ImageError: The image cannot be removed.
        """
        name = OwnedName.parse(reference)
        record = self._table.find(name)
        names = [name]
        if record is not None and name.is_digest:
            names = record.tags_of(name.owner)
        if record is None or not names:
            raise not_here(name)
        with storing(name):
            self._table.remove_names(record, (each.reference for each in names))
            if not record.names and record.digest not in self.names_in_use():
                self._table.remove(record.digest)
            self.content.on_change()
            await self.content.collector.collect(record.blobs)
            await self.content.records.commit()
            await self.content.records.flush()

    # ── for the content store ──

    def recover(self) -> None:
        """Load the images, and remove what an earlier agent process has left unfinished."""
        remove_tree(self.scratch, ignore_errors=True)
        self.scratch.mkdir(mode=0o700)
        self._table.load()
        self.files.recover()

    def expire(self) -> None:
        """Delete each image that has no reference any more, after its last use."""
        if self._table.nameless:
            for digest in sorted(self._table.nameless - self.names_in_use()):
                self._table.remove(digest)

    def names_in_use(self) -> set[str]:
        """Return the digests of images that sandboxes use, or that a caller is about to get."""
        pulled = (self._table.find(name) for name in self.puller.running)
        return {*self._in_use(), *self._assembler.kept, *(each.digest for each in pulled if each)}

    def on_evicted(self, name: str) -> None:
        """Forget an image."""
        logger.info("removing an unused image", extra={"image": name})
        self._table.remove(name)

    def on_removed(self, blob_id: str) -> None:
        """Remove the unpacked files of a layer, and forget its sources."""
        self.files.release(blob_id)
        self.offers.forget(blob_id)

    async def evictable_blobs(self) -> set[str]:
        """Return the data sets that may lose chunks."""
        return await self.retention.evictable_blobs()

    def charges(self) -> Iterable[Charge]:
        """Return the layers of the images that are saved or in use."""
        return self.retention.charges(self.names_in_use())

    def sources(self, blob_id: str) -> Iterable[Source]:
        """Return the nodes and the registries with a layer."""
        return self.offers.sources(blob_id)

    def is_on_demand(self, blob_id: str) -> bool:
        """Return whether a blob is a data set of which this node gets only what is read."""
        return any(it.is_on_demand and blob_id in it.blobs for it in tuple(self.records()))

    def to_complete(self) -> Mapping[str, Callable[[], Awaitable[None]]]:
        """Return the images that are fetched in the background."""
        return self._assembler.to_complete()

    def complete_blobs(self) -> Collection[str]:
        """Return the layers of the complete images."""
        return {layer.blob for each in self.records() if each.is_complete for layer in each.layers}


def not_here(name: OwnedName) -> NotFoundError:
    """Return the error for an image that this node does not have."""
    return NotFoundError(f"image {name} is not on this node", reason="IMAGE_NOT_FOUND")

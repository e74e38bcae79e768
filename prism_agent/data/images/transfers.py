"""Stores the layers of new images: from registries, from archives and from commits."""

import asyncio
import contextlib
import errno
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias
from weakref import WeakValueDictionary

import msgspec

from prism_agent.data.chunks.store import Draft
from prism_agent.data.content.leases import Lease
from prism_agent.data.content.store import ContentStore
from prism_agent.data.images.errors import (
    ImageDiskFullError,
    ImageError,
    ImageQuotaError,
    ImportBrokenError,
    RegistryError,
)
from prism_agent.data.images.image import OwnedName
from prism_agent.data.images.layer_files import index_layer
from prism_agent.data.images.manifests import Descriptor
from prism_agent.data.images.records import ImageRecord, ImageTable, Layer
from prism_agent.data.images.remote import damaged_image_error
from prism_agent.data.images.retention import Retention
from prism_agent.data.images.worker.process import FairWorkerPool, WorkerError
from prism_agent.errors import first_exception
from prism_contract.errors import PrismError
from prism_contract.limits import MIB
from prism_contract.threads import join, run_in_thread

#: Returns the archive of a layer, which can be compressed. It is called in a thread.
OpenLayer: TypeAlias = Callable[[], Generator[bytes, None, None]]
#: Maximum number of layers read concurrently. One project gets at most four, because its registry
#: could be slow forever.
_CONCURRENT_LAYERS_MAX: Final = 8
#: Separate limit for the data sets that clients send, which can take hours.
_CONCURRENT_DATA_SETS_MAX: Final = 8


@dataclass(slots=True)
class Transfer:
    """The layers of one new image.

    Attributes:
        name: The reference that the image gets.
        size_bytes_max: The project's remaining quota for it; 0 means no limit.
        lease: Keeps its blobs, and charges its project for them.
        sizes: The size so far of each layer.
        indexed: The blobs that this node has made for it.
        is_cache: Whether the node may evict the image that it saves.
        on_break: For a layer that a client uploads: called if the upload is interrupted, with the
            part received so far as a pinned blob.
        spare_bytes: The space of a spare layer from which its layer is copied. They share their
            chunks, so the larger of the two counts.
        is_complete: See `ImageRecord`, also for `asked_as` and `least_bytes`.
    """

    name: OwnedName
    size_bytes_max: int
    lease: Lease
    sizes: dict[object, int] = field(default_factory=dict)
    indexed: set[str] = field(default_factory=set)
    is_cache: bool = False
    on_break: Callable[[Layer], Awaitable[None]] | None = None
    spare_bytes: int = 0
    is_complete: bool = True
    asked_as: str = ""
    least_bytes: int = 0

    def borrow(self, record: ImageRecord) -> None:
        """Record that the image gets a layer of another one."""
        self.is_complete &= record.is_complete

    def check_quota(self, size_bytes: int) -> None:
        """Raise an ImageQuotaError if an image of this size exceeds the project's quota."""
        if 0 < self.size_bytes_max < size_bytes:
            raise ImageQuotaError(
                f"image {self.name}: it needs {size_bytes / MIB:.0f} MiB or more, and the quota of "
                f"the project for images has {self.size_bytes_max / MIB:.0f} MiB left"
            )


class Transfers:
    """Stores layers, within the limits of the disk and of projects.

    A project gets a layer only by uploading or pulling all of it, even if another project has the
    same layer. So a digest neither grants nor reveals another project's layer.

    Args:
        content: Stores the layers.
        table: The image records.
        retention: Knows the space of layers, and has the spare ones.
    """

    def __init__(self, content: ContentStore, table: ImageTable, retention: Retention) -> None:
        self._content = content
        self._chunks = content.chunks
        self._table = table
        self._retention = retention
        self._spare = retention.spare
        #: For code that reads or writes a whole layer.
        self.workers = FairWorkerPool(_CONCURRENT_LAYERS_MAX)
        self._workers_for_clients = FairWorkerPool(_CONCURRENT_DATA_SETS_MAX)
        #: By owner and digest: held while a layer is stored, so that it is downloaded only once.
        self._locks = WeakValueDictionary[tuple[str, str], asyncio.Lock]()

    @contextlib.asynccontextmanager
    async def begin(self, name: OwnedName, size_bytes_max: int) -> AsyncIterator[Transfer]:
        """Return a transfer. Layers that no image has at the end of the block are removed.

        If the transfer is cancelled or the registry is down or busy, spare layers stay for a retry.

        Raises:
            ImageError: Instead of an OSError of the block.
        """
        lease = self._content.lease(owner=name.owner)
        is_final = True
        transfer = Transfer(name, size_bytes_max, lease)
        try:
            with lease, storing(name):
                yield transfer
        except (asyncio.CancelledError, PrismError) as error:
            is_final = isinstance(error, PrismError) and not isinstance(error, RegistryError)
            raise
        finally:
            with contextlib.suppress(OSError):  # the collector tries again
                for digest in transfer.sizes if is_final else ():
                    if isinstance(digest, str):
                        self._spare.remove(name.owner, digest)
                await self._content.collector.collect(lease.blobs)

    def known(self, owner: str, digests: Sequence[str]) -> dict[str, tuple[ImageRecord, Layer]]:
        """Return the given layers that a project already has on this node, each with its image.

        Only complete images count. Otherwise a forged layer could spread to other images.
        """
        wanted = set(digests)
        layers = self._table.layers_of(owner)
        matching = (each for each in layers if each[1].digest in wanted and each[0].is_complete)
        return {
            each[1].digest: each for each in matching if each[1].blob not in self._chunks.damaged
        }

    async def store_all(
        self,
        transfer: Transfer,
        layers: Sequence[tuple[str, OpenLayer, Descriptor | None]],
        on_known: Callable[[str], None] = lambda _: None,
    ) -> list[Layer]:
        """Store the layers that the project does not have yet, several at a time. Return all.

        Args:
            transfer: The transfer.
            layers: For each layer: its digest, its archive, and its descriptor in the registry.
            on_known: Called with the digest of each layer that was not needed.

        Raises:
            ImageError: A layer cannot be read or stored.
        """
        owner = transfer.name.owner

        async def store(digest: str, archive: OpenLayer, packed: Descriptor | None) -> Layer:
            lock = self._locks.setdefault((owner, digest), asyncio.Lock())
            was_busy = lock.locked()
            async with lock:
                record, layer = (self.known(owner, [digest]) if was_busy else known).get(
                    digest, (None, self._spare.find(owner, digest))
                )
                if record is not None and self._table.records.get(record.digest) is not record:
                    layer = None  # it was removed meanwhile
                if layer is None:
                    layer = await self.store(transfer, archive, digest)
                    await self._spare.add(owner, layer)
                else:
                    transfer.lease.hold(layer.blob)
                    transfer.sizes[digest] = layer.size_bytes
                    transfer.lease.spaces.update(self._retention.spaces([layer]))
                    on_known(digest)
            return msgspec.structs.replace(layer, packed=packed or layer.packed)

        known = self.known(owner, [digest for digest, _, _ in layers])
        distinct = {each[0]: each for each in layers}
        # Start the largest layer first, so that it overlaps with the smaller layers.
        ordered = sorted(distinct.values(), key=lambda each: -each[2].size if each[2] else 0)
        try:
            async with asyncio.TaskGroup() as group:
                tasks = {each[0]: group.create_task(store(*each)) for each in ordered}
        except ExceptionGroup as errors:
            raise first_exception(errors) from None
        return [tasks[digest].result() for digest, _, _ in layers]

    async def store(self, transfer: Transfer, archive: OpenLayer, digest: str = "") -> Layer:
        """Store one layer.

        Args:
            transfer: The transfer.
            archive: The layer.
            digest: The digest that it must have; empty means any.

        Raises:
            ImageError: It cannot be read or stored.
        """
        name = transfer.name
        loop = asyncio.get_running_loop()
        key = digest or object()
        draft = Draft(self._chunks)
        transfer.sizes[key] = 0
        workers = self._workers_for_clients if transfer.on_break else self.workers
        lease = transfer.lease
        accounts = self._content.accounts
        if transfer.spare_bytes:
            lease.spaces[draft.directory] = transfer.spare_bytes

        def check(size_bytes: int) -> None:
            transfer.sizes[key] = size_bytes
            total_bytes = sum(transfer.sizes.copy().values())
            transfer.check_quota(total_bytes)
            # Equal chunks take no space, but each has a place in the index.
            accounts.check_size(total_bytes)
            space = max(self._retention.space(size_bytes, draft.disk_bytes), transfer.spare_bytes)
            self._content.grow_from_thread(loop, lease, space, draft.directory)

        try:
            accounts.check_share(name.owner, lease.spaces)  # it has the layers received so far
            try:
                layer = await workers.run(name.owner, lambda: index_layer(draft, archive(), check))
            except WorkerError as error:
                raise damaged_image_error(name, f"a layer: {error}") from None
            except (asyncio.CancelledError, ImportBrokenError):
                if transfer.on_break and draft.size_bytes:
                    await join(loop.create_task(self._keep_partial_upload(transfer, draft)))
                raise
            if digest not in ("", layer.digest):
                raise damaged_image_error(name, "a layer has another digest")
            await self._content.collector.hold_chunks(lease, [layer.blob])
            lease.spaces[layer.blob] = lease.spaces.pop(draft.directory)
            accounts.check_share(name.owner, lease.spaces)
            transfer.indexed.add(layer.blob)
            await run_in_thread(self._chunks.keep, draft.directory, layer.blob)
        except BaseException:
            await run_in_thread(self._chunks.remove, draft.directory)
            raise
        return layer

    async def _keep_partial_upload(self, transfer: Transfer, draft: Draft) -> None:
        with contextlib.suppress(OSError, ValueError):  # then the client sends it again
            # If the archive has ended after one of its files, the worker has added metadata.
            size_bytes = draft.size_bytes if draft.content_bytes is None else draft.content_bytes
            blob_id = await run_in_thread(draft.finish, size_bytes)
            transfer.lease.hold(blob_id)
            await run_in_thread(self._chunks.keep, draft.directory, blob_id)
            if transfer.on_break:
                await transfer.on_break(Layer("", blob_id, size_bytes, draft.disk_bytes))


@contextlib.contextmanager
def storing(name: object) -> Iterator[None]:
    """Turn an OSError of the block into an ImageError."""
    try:
        yield
    except OSError as error:
        kind = ImageDiskFullError if error.errno in (errno.ENOSPC, errno.EDQUOT) else ImageError
        raise kind(f"image {name}: the node cannot store it: {error.strerror or error}") from None

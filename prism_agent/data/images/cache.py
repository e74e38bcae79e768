"""Keeps a node's images within their disk limit: eviction and garbage collection of blobs.

It also evicts single chunks of data sets that are in use. The invariant (docs/data.md): a blob
loses a chunk only if this node is not fetching the whole blob, and if each image with the blob

- is incomplete here, so that this node has never reported it as a replica, and
- has a replica elsewhere, according to the last response of the leader.
"""

import asyncio
import contextlib
import logging
import os
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.images.errors import ImageDiskFullError
from prism_agent.data.images.image import OwnedName
from prism_agent.data.images.manifests import digest_of
from prism_agent.data.images.records import ImageRecord, ImageTable, Layer
from prism_agent.storage.journal import boot_id
from prism_contract.image_names import SHARED, split_owner
from prism_contract.limits import project_limit
from prism_daemon_base.cancellation import join_thread
from prism_daemon_base.files import write_atomically

logger = logging.getLogger(__name__)

#: Upper limit of the disk space that images leave free. On a fuller disk, the node would stop
#: sandboxes.
_RESERVE_BYTES: Final = 2 << 30
#: The reserve as a fraction of the disk. It applies to space and to inodes.
_RESERVE_FRACTION: Final = 0.05
#: One eviction frees this fraction of the image space, because each eviction scans all chunks.
_EVICTION_FRACTION: Final = 1 / 32
#: How long the leader's response about the replicas of a data set is cached.
_REPLICA_CACHE_S: Final = 10.0
#: Prefix of a key in `_pin_counts`: the blob's chunks are also protected from eviction.
_CHUNKS_OF: Final = "chunks of "
#: Prefix of a key in the result of `needs`: only a part of the blob must stay.
_PART_OF: Final = "part of "
#: Owners whose share of the image space is unlimited. Most clusters have only the default project.
_UNLIMITED_OWNERS: Final = ("", SHARED)


class _Spare(msgspec.Struct):
    """A layer that a project has pulled, but that is not part of an image yet."""

    owner: str
    layer: Layer
    boot_id: str


async def _no_replica_answer(_: ImageRecord) -> bool | None:
    return None


class ImageCache:
    """Decides which images stay on the disk. Methods run on the event loop, unless noted.

    Args:
        directory: Directory for the records of spare layers; created if necessary.
        chunks: The chunk store.
        table: The image records.
        limit_bytes: The disk space for images; None means half of the disk.
        in_use: Returns the digests of the images that must not be removed.
        release: Releases the node's other resources for a blob, such as mounts. Blocking.
        unpacks: Returns whether this node unpacks layers.
    """

    def __init__(
        self,
        directory: Path,
        chunks: ChunkStore,
        table: ImageTable,
        limit_bytes: int | None,
        in_use: Callable[[], Collection[str]],
        release: Callable[[str], None],
        unpacks: Callable[[], bool],
    ) -> None:
        directory.mkdir(mode=0o700, exist_ok=True)
        self._directory = directory
        self._chunks = chunks
        self._table = table
        self._in_use = in_use
        self._release = release
        self._unpacks = unpacks
        disk = os.statvfs(directory)
        self.limit_bytes = limit_bytes or disk.f_blocks * disk.f_frsize // 2
        #: Layers of running or interrupted pulls, by owner and digest.
        self._spare: dict[tuple[str, str], Layer] = {}
        #: Reference counts of the blobs that transfers have pinned.
        self._pin_counts = Counter[str]()
        #: The owner and the used space of each open `arriving` or `scratch` context.
        self._arriving: dict[object, tuple[str, dict[str, int]]] = {}
        self._scratch: dict[object, tuple[str, int]] = {}
        #: Held while blobs are removed.
        self.removing = asyncio.Lock()
        #: Returns the digest of the image of each sandbox and snapshot, with a reference that has
        #: its owner.
        self.uses: Callable[[], Iterable[tuple[str, str]]] = tuple
        #: Called with the digest of an image that was removed.
        self.on_remove: Callable[[str], None] = lambda _: None
        #: Asks whether an image has a replica elsewhere; None means that the leader has not
        #: responded.
        self.ask_for_replica: Callable[[ImageRecord], Awaitable[bool | None]] = _no_replica_answer
        #: By image digest: the time of the last request to the leader, and the response.
        self._has_replica: dict[str, tuple[float, bool]] = {}

    async def recover(self) -> None:
        """Load the spare layers, and remove what an earlier agent process has left."""
        for path in self._directory.iterdir():
            with contextlib.suppress(msgspec.MsgspecError):
                spare = msgspec.json.decode(path.read_bytes(), type=_Spare)
                if spare.boot_id == boot_id():
                    self._spare[spare.owner, spare.layer.digest] = spare.layer
                    continue
            path.unlink()
        await self.collect(self._chunks.ids())

    # ── pins ──

    @contextlib.contextmanager
    def holding(self) -> Iterator[Callable[[str], None]]:
        """Return a function that pins a blob until the end of the block."""
        held: list[str] = []

        def hold(blob_id: str) -> None:
            held.append(blob_id)
            self._pin_counts[blob_id] += 1

        try:
            yield hold
        finally:
            self._pin_counts -= Counter(held)

    async def hold_chunks(self, hold: Callable[[str], None], blob_ids: Iterable[str]) -> None:
        """Pin blobs with a function from `holding`, and protect their chunks from eviction."""
        async with self.removing:  # an eviction may be in progress
            for blob_id in blob_ids:
                hold(blob_id)
                hold(_CHUNKS_OF + blob_id)

    def spare(self, owner: str, digest: str) -> Layer | None:
        """Return a layer that an unfinished pull of a project has stored."""
        return self._spare.get((owner, digest))

    def add_spare(self, owner: str, layer: Layer) -> None:
        """Keep a layer for the next attempt of the pull, as long as there is space."""
        self._spare[owner, layer.digest] = layer
        with contextlib.suppress(OSError):
            content = msgspec.json.encode(_Spare(owner, layer, boot_id()))
            write_atomically(self._spare_path(owner, layer.digest), content, durable=False)

    async def remove_spare(self, owner: str, digests: Iterable[str]) -> None:
        """Remove spare layers."""
        blobs = set()
        for digest in digests:
            if (layer := self._spare.pop((owner, digest), None)) is not None:
                self._spare_path(owner, digest).unlink(missing_ok=True)
                blobs.add(layer.blob)
        await self.collect(blobs)

    def _spare_path(self, owner: str, digest: str) -> Path:
        return self._directory / digest_of(f"{owner} {digest}".encode()).removeprefix("sha256:")

    # ── remove ──

    async def delete(self, record: ImageRecord) -> None:
        """Remove an image that nobody uses."""
        self.forget(record)
        await self.collect(record.blobs)

    def forget(self, record: ImageRecord) -> None:
        """Remove the record of an image. Its blobs stay until `collect` removes them."""
        self._table.remove(record)
        self._has_replica.pop(record.digest, None)
        self.on_remove(record.digest)

    async def collect(self, blobs: set[str]) -> None:
        """Garbage-collect the given blobs, except those that are still referenced or pinned."""
        if blobs:
            async with self.removing:
                await self._collect(blobs)

    async def _collect(self, blobs: set[str]) -> None:
        blobs = blobs - self._pin_counts.keys() - {layer.blob for layer in self._spare.values()}
        for record in self._table.records.values():
            blobs.difference_update(layer.blob for layer in record.layers)
        # Discard them before the next `await`, so that a later transfer does not find them.
        directories = {each: self._chunks.discard(each) for each in blobs & self._chunks.ids()}

        def remove() -> None:
            for blob_id, directory in directories.items():
                self._release(blob_id)
                self._chunks.remove(directory)

        if directories:
            await asyncio.to_thread(remove)

    # ── disk space ──

    def shortage(self, name: str, more_bytes: int) -> ImageDiskFullError | None:
        """Return the error if `more_bytes` do not fit; None if they fit. Thread-safe."""
        if self._chunks.used_bytes + more_bytes > self.limit_bytes:
            return self.too_large(name)
        disk = os.statvfs(self._directory)
        reserve = min(_RESERVE_BYTES, int(disk.f_blocks * disk.f_frsize * _RESERVE_FRACTION))
        # Some file systems, such as Btrfs, have no fixed number of files.
        is_low_on_inodes = disk.f_files and disk.f_favail < disk.f_files * _RESERVE_FRACTION
        if disk.f_bavail * disk.f_frsize - more_bytes < reserve or is_low_on_inodes:
            return ImageDiskFullError(
                f"image {name}: the node's disk is almost full: free some space, or use another "
                "node"
            )
        return None

    def space(self, size_bytes: int, disk_bytes: int) -> int:
        """Return the space charged for a `Layer` with these sizes. Unpacked files share no data."""
        return size_bytes if self._unpacks() else disk_bytes

    def spaces(self, layers: Iterable[Layer]) -> dict[str, int]:
        """Return the `space` of the given layers, by the ids of their blobs."""
        return {each.blob: self.space(each.size_bytes, each.disk_bytes) for each in layers}

    def needs(self, layers: Sequence[Layer], least_bytes: int) -> dict[str, int]:
        """Return the `spaces` of an image that eviction cannot free.

        Args:
            layers: The image's layers.
            least_bytes: As in `ImageRecord`; 0 means that the whole image must stay.
        """
        return {_PART_OF + layers[0].blob: least_bytes} if least_bytes else self.spaces(layers)

    def needs_of(self, record: ImageRecord) -> dict[str, int]:
        """Return the `needs` of an image that is on this node."""
        return self.needs(record.layers, record.least_bytes if record.is_on_demand else 0)

    @contextlib.contextmanager
    def arriving(self, owner: str, spaces: dict[str, int]) -> Iterator[None]:
        """Charge a transfer's `spaces` to its owner in the block. Any thread may update them."""
        key = object()
        self._arriving[key] = owner, spaces
        try:
            yield
        finally:
            del self._arriving[key]

    @contextlib.contextmanager
    def scratch(self, owner: str) -> Iterator[Callable[[int], None]]:
        """Return a thread-safe callback that takes the current size of an archive being written.

        The function raises an ImageDiskFullError if the archives of a project are together larger
        than the space for images. Otherwise many imports at once could fill the disk.
        """
        key = object()

        def check(size_bytes: int) -> None:
            self._scratch[key] = owner, size_bytes
            if owner not in _UNLIMITED_OWNERS:
                size_bytes = sum(size for it, size in self._scratch.copy().values() if it == owner)
            if size_bytes > self.limit_bytes:
                raise self.too_large("archive")

        try:
            yield check
        finally:
            self._scratch.pop(key, None)

    def _pinned(self) -> list[ImageRecord]:
        """Return the images that must not be evicted: those in use, and saved ones."""
        in_use = self._in_use()
        return [it for it in self._table.records.values() if it.digest in in_use or is_saved(it)]

    def _total(self, spaces: Mapping[str, int]) -> int:
        """Return an upper bound for the total space of the given layers when they are complete."""
        parts = {_PART_OF + each for each in spaces}
        spaces = {key: size for key, size in spaces.items() if key not in parts}
        records = () if self._unpacks() else self._table.records.values()
        complete = {layer.blob for each in records if each.is_complete for layer in each.layers}
        complete_bytes = sum(size for blob_id, size in spaces.items() if blob_id in complete)
        # Different layers can share chunks too.
        return sum(spaces.values()) - max(0, complete_bytes - self._chunks.used_bytes)

    def check_fits(self, name: str, spaces: Mapping[str, int]) -> None:
        """Check that an image fits together with the non-evictable data of all pinned images.

        Args:
            name: The image.
            spaces: The `spaces` of its layers.

        Raises:
            ImageDiskFullError: It does not fit. Its sandboxes could start, but not read files.
        """
        needed = dict(need for each in self._pinned() for need in self.needs_of(each).items())
        if self._total({**needed, **spaces}) > self.limit_bytes:
            raise self.too_large(name)

    def check_share(self, name: OwnedName, spaces: Mapping[str, int]) -> None:
        """Check that pinning more layers keeps a project within its share.

        Args:
            name: The image that is arriving, or that a sandbox is about to use.
            spaces: The `spaces` of its layers.

        Raises:
            ImageDiskFullError: The project would exceed `project_limit`.
        """
        if name.owner in _UNLIMITED_OWNERS:
            return
        own, others, shared = dict(spaces), dict[str, int](), set[str]()
        new, users = set(own), dict[str, set[str]]()
        for digest, reference in self.uses():
            users.setdefault(digest, set()).add(split_owner(reference)[0])
        for record in self._pinned():
            owners, layers = record.owners, self.needs_of(record)
            # A project that has only pulled an image does not pay for the sandboxes of another one.
            charged_owners = users.get(record.digest, set()) | _keeping_owners(record)
            if SHARED in owners:
                shared.update(layers)
            elif name.owner in (charged_owners or owners):
                own.update(layers)
                new.difference_update(layers)
            others.update(layers)
        if new <= shared:
            return
        for owner, layers in self._arriving.values():
            (own if owner == name.owner else others).update(layers)
        own = {key: size for key, size in own.items() if key not in shared}
        others = {key: size for key, size in others.items() if key not in own}
        if self._total(own) > project_limit(self.limit_bytes, self._total(others)):
            raise ImageDiskFullError(
                f"image {name}: the project has used up its share of the node's space for images: "
                "delete sandboxes, remove images with `prismctl image rm`, or raise --image-disk"
            )

    def too_large(self, name: str) -> ImageDiskFullError:
        """Return the error for an image that does not fit together with the pinned images."""
        return ImageDiskFullError(
            f"image {name}: it needs more space than the node has for images "
            f"({self.limit_bytes >> 20} MiB): use a smaller image, remove others with `prismctl "
            "image rm`, or raise --image-disk"
        )

    async def free_up_space(self, name: str, more_bytes: int) -> None:
        """Evict the least recently used data, until `more_bytes` fit.

        Images that were committed, built or imported stay, because no registry has them. Chunks of
        data sets that are in use are evicted last.

        Raises:
            ImageDiskFullError: There is not enough space, and nothing more can be evicted.
        """
        async with self.removing:
            while (error := self.shortage(name, more_bytes)) is not None:
                if not await self._remove_one() and not await self._evict_chunks():
                    raise error

    async def _remove_one(self) -> bool:
        for (owner, digest), layer in self._spare.items():
            if layer.blob not in self._pin_counts:
                del self._spare[owner, digest]
                self._spare_path(owner, digest).unlink(missing_ok=True)
                await self._collect({layer.blob})
                return True
        in_use = self._in_use()
        unused = [
            record
            for record in self._table.records.values()
            if record.digest not in in_use and not is_saved(record)
        ]
        if not unused:
            return False
        oldest = min(unused, key=lambda each: self._table.last_use_s(each.digest))
        logger.info("removing an unused image", extra={"image": oldest.digest})
        self.forget(oldest)
        await self._collect(oldest.blobs)
        return True

    async def _evict_chunks(self) -> bool:
        """Evict chunks of data sets with a replica elsewhere. Return False if there are none."""
        on_demand = [each for each in self._table.records.values() if each.is_on_demand]
        answers = await asyncio.gather(*map(self._is_replicated, on_demand))
        replicated = {each.digest for each, has in zip(on_demand, answers, strict=True) if has}
        blobs, needed = set[str](), {each.blob for each in self._spare.values()}
        needed.update(
            it.removeprefix(_CHUNKS_OF) for it in self._pin_counts if it.startswith(_CHUNKS_OF)
        )
        for record in self._table.records.values():
            # Check `is_on_demand` again: the image may have become complete meanwhile.
            is_evictable = record.digest in replicated and record.is_on_demand
            (blobs if is_evictable else needed).update(record.blobs)
        size_bytes = int(self.limit_bytes * _EVICTION_FRACTION)
        loop = asyncio.get_running_loop()
        # `removing` must stay locked until the thread has ended.
        return bool(blobs - needed) and await join_thread(
            loop.run_in_executor(None, self._chunks.evict, blobs - needed, size_bytes)
        )

    async def _is_replicated(self, record: ImageRecord) -> bool:
        asked_s, has_replica = self._has_replica.get(record.digest, (float("-inf"), False))
        if not has_replica or time.monotonic() - asked_s > _REPLICA_CACHE_S:
            # If the leader is unreachable, as in an election, use the cached response so that reads
            # work.
            if (answer := await self.ask_for_replica(record)) is not None:
                has_replica = answer
            if record.digest in self._table.records:
                self._has_replica[record.digest] = time.monotonic(), has_replica
        return has_replica


def is_saved(record: ImageRecord) -> bool:
    """Return whether this node has a complete replica of an image that the cluster keeps."""
    return record.is_complete and bool(_keeping_owners(record))


def _keeping_owners(record: ImageRecord) -> set[str]:
    """Return the owners for which the cluster keeps an image."""
    return {split_owner(name)[0] for name, is_kept in record.names.items() if is_kept}

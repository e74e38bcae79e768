"""The images that other nodes offer, and the sources of the layers that this node lacks."""

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final, NamedTuple

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.chunks.fetcher import Source
from prism_agent.data.chunks.store import ID, LATEST_CHUNKS
from prism_agent.data.content.store import ContentStore
from prism_agent.data.images.image import OwnedName
from prism_agent.data.images.manifests import Configuration, Descriptor
from prism_agent.data.images.records import ImageRecord, ImageTable, Layer
from prism_agent.data.images.remote import RegistryReader, RegistrySource, damaged_image_error
from prism_agent.data.images.retention import Retention
from prism_agent.data.images.transfers import Transfer

#: Maximum number of images through which a layer is looked up. Thousands can share a layer.
_ASKED_IMAGES_MAX: Final = 4
#: Minimum space for the content of a data set that is loaded on demand.
_READ_BYTES_MIN: Final = 2 * LATEST_CHUNKS * CHUNK_BYTES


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


class Offers:
    """Accepts offers, and knows the sources of each layer.

    Args:
        content: Stores the layers.
        table: The image records.
        retention: Knows the space of layers.
        remote: Reads from registries.
    """

    def __init__(
        self, content: ContentStore, table: ImageTable, retention: Retention, remote: RegistryReader
    ) -> None:
        self._content = content
        self._table = table
        self._retention = retention
        #: Returns the clients for the mirrors and the registry of an image.
        self.registries = remote.clients
        #: By the id of a blob: its last offers, the latest first, as digests of images and sources.
        self._offered: dict[str, list[tuple[str, list[Source]]]] = {}
        #: Returns the sources in the cluster that have an image, when those of its offer are gone.
        self.find_sources: Callable[[ImageRecord], Iterable[Source]] = lambda _: ()

    def forget(self, blob_id: str) -> None:
        """Forget the sources of a blob that was removed."""
        self._offered.pop(blob_id, None)

    def sources(self, blob_id: str) -> Iterator[Source]:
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
            ImageError, OSError: It cannot be used or stored.
            DataUnavailableError: The sources do not send it.
        """
        if len(offer.blobs) != len(config.layers) or not all(map(ID.fullmatch, offer.blobs)):
            raise damaged_image_error(transfer.name, "another node has described it wrongly")
        content = self._content
        blobs = list(dict.fromkeys(offer.blobs))
        # Wait for a running removal, which would otherwise delete the new sources.
        await content.collector.hold(transfer.lease, blobs)
        for blob_id in blobs:
            earlier = [it for it in self._offered.get(blob_id, ()) if it[0] != config.digest]
            self._offered[blob_id] = [(config.digest, offer.sources), *earlier[:_ASKED_IMAGES_MAX]]
        await content.collector.make_room(CHUNK_BYTES)
        await content.loader.prepare(blobs, prefetches=not (offer.is_far or on_demand))
        sizes = await content.loader.run(lambda: {each: self._measure(each) for each in blobs})
        transfer.least_bytes = sizes[blobs[-1]][2] if on_demand else 0
        descriptors: Collection[Descriptor | None] = packed or [None] * len(config.layers)
        layers = [
            Layer(digest, blob_id, *sizes[blob_id][:2], each)
            for digest, blob_id, each in zip(config.layers, offer.blobs, descriptors, strict=True)
        ]
        spaces = self._retention.needs(layers, transfer.least_bytes)
        content.accounts.check_fits(spaces)
        transfer.lease.spaces.update(spaces)
        content.accounts.check_share(transfer.name.owner, spaces)
        return layers

    def _measure(self, blob_id: str) -> tuple[int, int, int]:
        """Return the `size_bytes`, `disk_bytes` and `least_bytes` of a layer. Blocking."""
        index = self._content.chunks.open(blob_id).index
        evictable_bytes = max(0, index.content_bytes - _READ_BYTES_MIN)
        return index.stored_bytes, index.disk_bytes(), index.stored_bytes - evictable_bytes

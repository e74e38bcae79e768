"""Checks the layers that other nodes have indexed.

The id of a blob depends only on the archive of its layer. So a node that has the archive can
compute the id again. That also covers the metadata that the kernel mounts.

The digest of the archive alone would not be enough, because forged metadata can show other files.
So the indexer is a part of the format: it must always make the same blob of an archive. A change
needs a new magic number in the index, and the old code for old blobs.
"""

import asyncio
import hashlib
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from cachetools import FIFOCache

from prism_agent.data.chunks.fetcher import Fetcher
from prism_agent.data.chunks.store import IndexBuilder
from prism_agent.data.images.errors import ImageUnusableError
from prism_agent.data.images.image import OwnedName
from prism_agent.data.images.layer_files import index_layer
from prism_agent.data.images.network.client import RegistryClient
from prism_agent.data.images.records import ImageTable, Layer
from prism_agent.data.images.transfers import OpenLayer
from prism_agent.data.images.worker.process import FairWorkerPool, WorkerError
from prism_agent.data.workers.stopping import on_stop

#: Maximum number of concurrent checks. One project gets half of them, and each keeps a core busy.
_CHECKS_MAX: Final = 4
#: Size of the cache of results. Each result takes about 400 bytes.
_RESULTS_MAX: Final = 10_000


class LayerChecks:
    """Verifies that the blob of a layer matches the layer's digest, the `diff_id` of OCI.

    Args:
        table: The image records. The layers of complete images need no further check.
        fetcher: Reads the blobs.
        size_bytes_max: No layer on this node can be larger.
    """

    def __init__(self, table: ImageTable, fetcher: Fetcher, size_bytes_max: int) -> None:
        self._table = table
        self._fetcher = fetcher
        self._size_bytes_max = size_bytes_max
        self._workers = FairWorkerPool(_CHECKS_MAX)
        #: Cached results by `Layer.claim`: whether the blob matches the digest.
        self._results: FIFOCache[tuple[str, str], bool] = FIFOCache(_RESULTS_MAX)
        #: One lock per owner and claim. It is held during a check, because images share layers.
        self._locks = WeakValueDictionary[tuple[str, ...], asyncio.Lock]()

    def is_known_as_forged(self, claim: tuple[str, str]) -> bool:
        """Return whether a `Layer.claim` has failed an earlier check."""
        return self._results.get(claim) is False

    async def is_genuine(
        self, name: OwnedName, layer: Layer, registry: RegistryClient | None = None
    ) -> bool:
        """Check a layer.

        Args:
            name: The image of the layer. The work is charged to its owner.
            layer: The layer.
            registry: The source of the archive; None means that this node has all chunks of the
                layer.

        Raises:
            PrismError, OSError: The check could not be completed.
        """
        async with self._locks.setdefault((name.owner, *layer.claim), asyncio.Lock()):
            if (result := self._results.get(layer.claim)) is None:
                try:
                    result = self._is_in_complete_image(layer) or await self._workers.run(
                        name.owner, self._check, layer, registry
                    )
                except WorkerError as error:
                    text = f"image {name}: a layer from another node cannot be checked: {error}"
                    raise ImageUnusableError(text) from None
                self._results[layer.claim] = result
        return result

    def _is_in_complete_image(self, layer: Layer) -> bool:
        complete = (each for each in self._table.records.values() if each.is_complete)
        return any(each.has(layer) for each in complete)

    def _check(self, layer: Layer, registry: RegistryClient | None) -> bool:
        if registry is not None and layer.packed is not None:
            on_stop(registry.abort)
            indexed = self._index(partial(registry.stream_blob, layer.packed))
            if indexed.digest != layer.digest:
                raise WorkerError("the registry sends another layer")
            return indexed.blob == layer.blob
        content = partial(self._fetcher.read_content, self._fetcher.open(layer.blob))
        try:
            return self._index(content).claim == layer.claim
        except WorkerError:
            # A worker also fails if the node runs out of memory. That must not count as a forgery.
            digest = hashlib.sha256()
            for data in content():
                digest.update(data)
            if f"sha256:{digest.hexdigest()}" == layer.digest:
                raise
            return False

    def _index(self, archive: OpenLayer) -> Layer:
        def check_size(size_bytes: int) -> None:
            if size_bytes > self._size_bytes_max:
                raise WorkerError("it is larger than --store-disk")

        return index_layer(IndexBuilder(), archive(), check_size)

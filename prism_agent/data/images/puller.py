"""Pulls images: from other nodes if they have them, and otherwise from the registry."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Generator
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Final, TypeAlias

from prism_agent.data.chunks.fetcher import DataUnavailableError, Fetcher
from prism_agent.data.images.errors import ImageError, ImageUnusableError
from prism_agent.data.images.image import Image, OwnedName
from prism_agent.data.images.loading import Offer
from prism_agent.data.images.manifests import Configuration
from prism_agent.data.images.pull import OnProgress, Pull
from prism_agent.data.images.records import ImageRecord, Layer
from prism_agent.data.images.remote import RegistryReader, RemoteImage
from prism_agent.data.images.storing import Transfer, Transfers
from prism_agent.data.images.worker.process import FairWorkerPool, on_stop
from prism_agent.data.images.writer import ImageWriter
from prism_contract.errors import PrismError

logger = logging.getLogger(__name__)

#: Maximum number of concurrent manifest requests.
_LOOKUPS_MAX: Final = 16

#: Takes the reference and the digest of an image that is about to be pulled. Returns other nodes
#: that have the image, perhaps after waiting for their pull; None means that this node must pull
#: it.
AskCluster: TypeAlias = Callable[[OwnedName, str, OnProgress], Awaitable[Offer | None]]


class Puller:
    """Runs the pulls of an `ImageStore`, one for each reference.

    Args:
        remote: The registries.
        transfers: Stores the layers.
        writer: Adds the images.
        fetcher: Counts the bytes that come from registries.
        group: Runs the pulls.
        begin: `ImageStore.begin`.
        image_of: Returns the image for a record and a reference.
    """

    def __init__(
        self,
        remote: RegistryReader,
        transfers: Transfers,
        writer: ImageWriter,
        fetcher: Fetcher,
        group: asyncio.TaskGroup,
        begin: Callable[[OwnedName, int, Configuration], AbstractAsyncContextManager[Transfer]],
        image_of: Callable[[ImageRecord, str], Image],
    ) -> None:
        self._remote, self._transfers, self._writer = remote, transfers, writer
        self._fetcher, self._group, self._begin, self._image = fetcher, group, begin, image_of
        self._lookups = FairWorkerPool(_LOOKUPS_MAX)
        #: Running pulls, by reference. An image stays here until each caller has received it.
        self.running: dict[OwnedName, Pull] = {}
        self.ask_cluster: AskCluster | None = None

    async def pull(self, name: OwnedName, on_progress: OnProgress, size_bytes_max: int) -> Image:
        """Start a pull or join the running one, and wait for it. See `ImageStore.pull`."""
        pull = self.running.get(name)
        if pull is None:
            pull = self.running[name] = Pull(name)
            pull.start(self._group.create_task(self._run(pull, size_bytes_max)))
        try:
            return await pull.wait(on_progress)
        finally:
            if pull.is_abandoned:
                pull.cancel()
                if self.running.get(name) is pull:
                    del self.running[name]

    async def _run(self, pull: Pull, size_bytes_max: int) -> None:
        try:
            remote = await self._lookups.run(pull.name.owner, self._remote.find, pull.name)
            async with self._begin(pull.name, size_bytes_max, remote.config) as transfer:
                layers = await self._from_cluster(pull, transfer, remote)
                layers = layers or await self._from_registry(pull, transfer, remote)
                record = await self._writer.add(
                    transfer, remote.config, layers, False, pull.name.reference
                )
            pull.finish(self._image(record, str(pull.name)))
        except PrismError as error:
            pull.finish(error)
        except Exception:  # a bad registry response must not crash the agent
            logger.exception("a pull has failed")
            pull.finish(
                ImageError(f"image {pull.name}: the pull failed: see the log of prism-agent")
            )

    async def _from_cluster(
        self, pull: Pull, transfer: Transfer, remote: RemoteImage
    ) -> list[Layer]:
        """Return the layers of an image if other nodes have them, and this node lacks some."""
        config = remote.config
        known = self._transfers.known(pull.name.owner, config.layers)
        if self.ask_cluster is None or known.keys() >= set(config.layers):
            return []
        if offer := await self.ask_cluster(pull.name, config.digest, pull.report):
            try:
                return await self._writer.take(transfer, config, offer, pull.report, remote.layers)
            except (DataUnavailableError, ImageUnusableError) as error:
                logger.info(
                    "cannot pull from other nodes: falling back to the registry",
                    extra={"image": pull.name, "error": error.message},
                )
        return []

    async def _from_registry(
        self, pull: Pull, transfer: Transfer, remote: RemoteImage
    ) -> list[Layer]:
        packed = dict(zip(remote.config.layers, remote.layers, strict=True))
        count = pull.counter({digest: each.size for digest, each in packed.items()})

        def download(digest: str) -> Generator[bytes, None, None]:
            on_stop(remote.client.abort)
            parts = remote.client.stream_blob(packed[digest], partial(count, digest))
            return self._fetcher.count_received("registry", parts)

        wanted = [(each, partial(download, each), packed[each]) for each in remote.config.layers]
        return await self._transfers.store_all(
            transfer, wanted, lambda digest: count(digest, packed[digest].size)
        )

"""Pulls images: from other nodes if they have them, and otherwise from the registry."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Final, TypeAlias

from prism_agent.data.chunks.fetcher import DataUnavailableError, Fetcher
from prism_agent.data.content.progress import OnProgress, PullProgress
from prism_agent.data.images.assembler import ImageAssembler
from prism_agent.data.images.errors import ImageError, ImageUnusableError
from prism_agent.data.images.image import Image, OwnedName
from prism_agent.data.images.manifests import Configuration
from prism_agent.data.images.offers import Offer
from prism_agent.data.images.records import ImageRecord, Layer
from prism_agent.data.images.remote import RegistryReader, RemoteImage
from prism_agent.data.images.transfers import Transfer, Transfers
from prism_agent.data.images.worker.process import FairWorkerPool
from prism_agent.data.workers.stopping import on_stop
from prism_contract.errors import PrismError

logger = logging.getLogger(__name__)

#: Maximum number of concurrent manifest requests.
_LOOKUPS_MAX: Final = 16
#: The shortest time between two reports of progress. A finished layer is reported at once.
_REPORT_EVERY_S: Final = 0.1

#: Takes the reference and the digest of an image that is about to be pulled. Returns other nodes
#: that have the image, perhaps after waiting for their pull; None means that this node must pull
#: it.
AskCluster: TypeAlias = Callable[[OwnedName, str, OnProgress], Awaitable[Offer | None]]


class Pull:
    """A pull in progress. It is cancelled when nobody waits for it any more.

    Args:
        name: Reference that the image gets.
    """

    def __init__(self, name: OwnedName) -> None:
        self.name = name
        self._listeners: list[Callable[[PullProgress], None]] = []
        self._loop = asyncio.get_running_loop()
        self._result: asyncio.Future[Image] = self._loop.create_future()
        #: Gets the registry's next answer 429, for which the pull waits.
        self._throttled: asyncio.Future[ImageError] = self._loop.create_future()
        self._task: asyncio.Task[None] | None = None

    def start(self, task: "asyncio.Task[None]") -> None:
        """Set the task that performs the pull."""
        self._task = task

    async def wait(self, on_progress: OnProgress, *, waits_if_busy: bool) -> Image:
        """Wait until the pull is complete, and return the image.

        Args:
            on_progress: Called when the progress changes.
            waits_if_busy: See `ImageStore.pull`.

        Raises:
            ImageError: The pull failed.
        """
        self._listeners.append(on_progress)
        throttled = self._throttled
        ends: list[asyncio.Future[Any]] = (
            [self._result] if waits_if_busy else [self._result, throttled]
        )
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if not self._result.done():
                raise throttled.result()
            return self._result.result()
        finally:
            self._listeners.remove(on_progress)

    @property
    def is_abandoned(self) -> bool:
        """Whether nobody waits for it."""
        return not self._listeners

    def cancel(self) -> None:
        """Stop the pull, unless it is complete."""
        if self._task is not None and not self._result.done():
            self._task.cancel()
            self.finish(ImageError(f"image {self.name}: the pull was cancelled"))

    def finish(self, result: Image | Exception) -> None:
        """Deliver the result to all waiters."""
        if self._result.done():
            return
        if isinstance(result, Exception):
            self._result.set_exception(result)
            # Mark the exception as retrieved, because there may be no waiter left.
            self._result.exception()
        else:
            self._result.set_result(result)

    def report(self, progress: PullProgress) -> None:
        """Report progress to all waiters."""
        for listener in tuple(self._listeners):
            listener(progress)

    def report_throttling(self, error: ImageError) -> None:
        """Release the waiters that do not wait for a busy registry. Thread-safe."""

        def release() -> None:
            self._throttled.set_result(error)
            self._throttled = self._loop.create_future()

        self._loop.call_soon_threadsafe(release)

    def counter(self, sizes: Mapping[str, int]) -> Callable[[str, int], None]:
        """Return a thread-safe callback that takes a layer and its bytes received so far.

        Args:
            sizes: The size of each layer.
        """
        done = dict.fromkeys(sizes, 0)
        total_bytes = sum(sizes.values())
        due_s = 0.0

        def count(layer: str, done_bytes: int) -> None:
            nonlocal due_s
            done[layer] = done_bytes
            if done_bytes == sizes[layer] or time.monotonic() >= due_s:
                due_s = time.monotonic() + _REPORT_EVERY_S
                self._loop.call_soon_threadsafe(
                    lambda: self.report(PullProgress(sum(done.values()), total_bytes))
                )

        return count


class Puller:
    """Runs the pulls of an `ImageStore`, one for each reference.

    Args:
        remote: The registries.
        transfers: Stores the layers.
        assembler: Adds the images.
        fetcher: Counts the bytes that come from registries.
        group: Runs the pulls.
        begin: `ImageStore.begin`.
        image_of: Returns the image for a record and a reference.
    """

    def __init__(
        self,
        remote: RegistryReader,
        transfers: Transfers,
        assembler: ImageAssembler,
        fetcher: Fetcher,
        group: asyncio.TaskGroup,
        begin: Callable[[OwnedName, int, Configuration], AbstractAsyncContextManager[Transfer]],
        image_of: Callable[[ImageRecord, str], Image],
    ) -> None:
        self._remote = remote
        self._transfers = transfers
        self._assembler = assembler
        self._fetcher = fetcher
        self._group = group
        self._begin = begin
        self._image = image_of
        self._lookups = FairWorkerPool(_LOOKUPS_MAX)
        #: Running pulls, by reference. An image stays here until each caller has received it.
        self.running: dict[OwnedName, Pull] = {}
        self.ask_cluster: AskCluster | None = None

    async def pull(
        self, name: OwnedName, on_progress: OnProgress, size_bytes_max: int, *, waits_if_busy: bool
    ) -> Image:
        """Start a pull or join the running one, and wait for it. See `ImageStore.pull`."""
        pull = self.running.get(name)
        if pull is None:
            pull = self.running[name] = Pull(name)
            pull.start(self._group.create_task(self._run(pull, size_bytes_max)))
        try:
            return await pull.wait(on_progress, waits_if_busy=waits_if_busy)
        finally:
            if pull.is_abandoned:
                pull.cancel()
                if self.running.get(name) is pull:
                    del self.running[name]

    async def _run(self, pull: Pull, size_bytes_max: int) -> None:
        try:
            find = partial(self._remote.find, pull.name, pull.report_throttling)
            remote = await self._lookups.run(pull.name.owner, find)
            async with self._begin(pull.name, size_bytes_max, remote.config) as transfer:
                layers = await self._from_cluster(pull, transfer, remote)
                layers = layers or await self._from_registry(pull, transfer, remote)
                record = await self._assembler.add(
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
                return await self._assembler.take(
                    transfer, config, offer, pull.report, remote.layers
                )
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

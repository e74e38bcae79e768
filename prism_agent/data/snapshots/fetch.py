"""Gets snapshots from other nodes, from the object store, or from other regions."""

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeAlias

import grpc
from prism.image.v1 import image_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_agent.data.chunks.disks import DiskBlob, receive_disk
from prism_agent.data.chunks.fetcher import DataUnavailableError, Fetcher, Source
from prism_agent.data.disks.disk_copy import check_reserve, check_space
from prism_agent.data.images.fetches import Fetches
from prism_agent.data.images.pull import OnProgress, PullProgress
from prism_agent.data.snapshots.messages import from_proto
from prism_agent.data.snapshots.snapshot import Snapshot, SnapshotError, plain_name
from prism_agent.data.snapshots.store import DISK, SnapshotStore, explain
from prism_contract.errors import PrismError
from prism_contract.image_names import SNAPSHOT
from prism_contract.rpc.status import to_status
from prism_daemon_base.cancellation import join_thread

#: Takes a reference. Returns what the leader says about it, and the sources, the best first.
Locate: TypeAlias = Callable[[str], Awaitable[tuple[image_pb2.FindImageResponse, Sequence[Source]]]]
#: Attempts of a transfer whose sources fail, and the time between them.
_ATTEMPTS: Final = 4
_RETRY_S: Final = 1.0
_UNAVAILABLE: Final = grpc.StatusCode.UNAVAILABLE.value[0]


class SnapshotFetcher:
    """Gets the snapshots that this node does not have.

    Args:
        store: Stores them.
        fetcher: Reads their chunks.
        locate: Asks the leader.
    """

    def __init__(self, store: SnapshotStore, fetcher: Fetcher, locate: Locate) -> None:
        self._store = store
        self._fetcher = fetcher
        self._locate = locate
        self._fetches = Fetches()

    async def fetch(self, name: str, on_progress: OnProgress) -> None:
        """Get a snapshot, unless this node has it.

        Raises:
            SnapshotError: It cannot be stored, or its sources fail again and again.
            PrismError: The leader does not find it.
        """
        await self._fetches.run(name, partial(self._fetch_with_retries, name), on_progress)

    async def _fetch_with_retries(self, name: str, on_progress: OnProgress) -> None:
        attempts_left = _ATTEMPTS
        while not self._store.find(name):
            attempts_left -= 1
            try:
                return await self._fetch(name, on_progress)
            except OSError as error:
                raise explain(name, error) from None
            except DataUnavailableError as error:
                if not attempts_left:
                    raise SnapshotError(f"snapshot {plain_name(name)}: {error.message}") from None
            except PrismError as error:
                if not attempts_left or to_status(error).code != _UNAVAILABLE:
                    raise
            await asyncio.sleep(_RETRY_S)
        return None

    async def _fetch(self, name: str, on_progress: OnProgress) -> None:
        found, sources = await self._locate(f"{SNAPSHOT}{name}")
        snapshot = from_proto(snapshot_pb2.Snapshot.FromString(found.config), found.parent)
        if snapshot.name != name:
            raise SnapshotError(f"snapshot {plain_name(name)}: the leader has sent another one")
        loop, stop = asyncio.get_running_loop(), threading.Event()

        def report(done_bytes: int, total_bytes: int) -> None:
            loop.call_soon_threadsafe(on_progress, PullProgress(done_bytes, total_bytes))

        receive = partial(self._receive, snapshot, found.content_digest, sources, stop, report)
        async with self._fetches.turn(found.sender):
            try:
                await join_thread(loop.run_in_executor(None, receive), stop.set)
            finally:  # it may be complete although this call is cancelled
                self._store.on_change()

    def _receive(
        self,
        snapshot: Snapshot,
        blob_id: str,
        sources: Sequence[Source],
        stop: threading.Event,
        report: Callable[[int, int], None],
    ) -> None:
        index, blob = self._fetcher.read_index(blob_id, sources), None
        with self._store.add(snapshot) as draft:
            with contextlib.suppress(ValueError):
                blob = DiskBlob(draft / DISK, index)
            file_bytes = snapshot.disk_bytes + snapshot.memory_bytes
            if blob is None or blob.index.device_bytes != file_bytes:
                raise SnapshotError(
                    f"snapshot {plain_name(snapshot.name)}: its node has described it wrongly"
                )
            check_space(draft, snapshot.data_bytes)
            size_bytes, similar = blob.index.size_bytes, self._store.similar(snapshot)

            def on_progress(done_bytes: int) -> None:
                check_reserve(draft, done_bytes)
                report(done_bytes, size_bytes)

            receive_disk(self._fetcher, blob, sources, stop, similar, on_progress)
            self._store.complete(snapshot, draft, index)

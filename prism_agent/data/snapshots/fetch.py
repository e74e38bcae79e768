"""Gets snapshots from other nodes, from the object store, from other regions, or from logs."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Final, Protocol, TypeAlias

import grpc
import msgspec
from prism.agent.v1 import steps_pb2
from prism.image.v1 import image_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_agent.data.chunks.fetcher import DataUnavailableError, Source
from prism_agent.data.content.leases import Lease
from prism_agent.data.content.progress import Fetches, OnProgress
from prism_agent.data.snapshots.machines import fetch_memory
from prism_agent.data.snapshots.messages import from_proto
from prism_agent.data.snapshots.snapshot import (
    Snapshot,
    SnapshotError,
    explain,
    layers_digest,
    plain_name,
)
from prism_agent.data.snapshots.store import SnapshotStore
from prism_contract.errors import PrismError
from prism_contract.image_names import SNAPSHOT
from prism_contract.rpc.status import to_status

#: Takes a reference. Returns what the leader says about it, and the sources, the best first.
Locate: TypeAlias = Callable[[str], Awaitable[tuple[image_pb2.FindImageResponse, Sequence[Source]]]]
#: Maximum attempts of a transfer whose sources fail.
_ATTEMPTS: Final = 4
#: Pause between two of these attempts.
_RETRY_S: Final = 1.0
#: Maximum number of snapshots through which a layer is looked up. Hundreds can share a layer.
_ASKED_SNAPSHOTS_MAX: Final = 4
_PAUSED: Final = snapshot_pb2.SNAPSHOT_KIND_PAUSED
_UNAVAILABLE: Final = grpc.StatusCode.UNAVAILABLE.value[0]


class Steps(Protocol):
    """Gets the snapshots of steps from their logs. `StepSnapshots` implements this."""

    async def make(self, wanted: steps_pb2.StepFiles, name: str, image_object: str) -> object:
        """Store the snapshot of a step. Raises a PrismError or an OSError."""

    def source(self, snapshot: Snapshot) -> Source:
        """Return the source for the layers of a step. Thread-safe."""


class SnapshotFetcher:
    """Gets the snapshots that this node does not have.

    A sandbox starts when the metadata of the layers is stored locally. Their data is fetched on
    demand, and completed after a few seconds.

    Args:
        store: Stores the snapshots.
        locate: Asks the leader.
        through_leader: Takes a reference, and returns the source that asks whichever node has it.
    """

    def __init__(
        self, store: SnapshotStore, locate: Locate, through_leader: Callable[[str], Source]
    ) -> None:
        self._store = store
        self._fetcher = store.layers.loader.fetcher
        self._locate = locate
        self._through_leader = through_leader
        #: By the name of a snapshot that is arriving, or lacks chunks: its layers and sources.
        self._offers: dict[str, tuple[Sequence[str], Sequence[Source]]] = {}
        self._arriving: set[str] = set()
        store.find_sources = self._sources
        self._fetches = Fetches()
        #: Set after the parts that need this fetcher are created.
        self.steps: Steps | None = None

    def _sources(self, blob_id: str) -> Iterator[Source]:
        """Yield the sources of a layer. Sources that failed recently come last."""
        offers: dict[str, tuple[Sequence[str], Sequence[Source]]]
        # Complete snapshots count too, because the disk can lose their chunks.
        having = self._store.with_layer(blob_id)
        offers = {each.name: (each.blobs, ()) for each in having}
        offers |= self._open_offers()
        # Ask first for the snapshots of sandboxes: the others may have been removed.
        used = {*self._store.users().values()}
        failed = list[Source]()
        in_use = {it.name for it in having if it.stack in used}
        names = [name for name in reversed(offers) if blob_id in offers[name][0]]
        names.sort(key=lambda name: name not in self._arriving and name not in in_use)
        for name in names[:_ASKED_SNAPSHOTS_MAX]:
            for source in offers[name][1] or [self._default_source(name)]:
                if source.has_failed:
                    failed.append(source)
                else:
                    yield source
        yield from failed

    def _default_source(self, name: str) -> Source:
        snapshot = self._store.find(name)
        if self.steps and snapshot and snapshot.kind == snapshot_pb2.SNAPSHOT_KIND_STEP:
            return self.steps.source(snapshot)
        return self._through_leader(SNAPSHOT + name)

    def _open_offers(self) -> dict[str, tuple[Sequence[str], Sequence[Source]]]:
        """Return the offers of the snapshots that are arriving or partial. Thread-safe."""
        return {
            name: offer
            for name, offer in self._offers.copy().items()
            if name in self._arriving or ((known := self._store.find(name)) and known.is_partial)
        }

    async def fetch(self, name: str, on_progress: OnProgress) -> None:
        """Get a snapshot, unless this node has it.

        Raises:
            SnapshotError: It cannot be stored, or its sources fail repeatedly.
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
        if found.step and self.steps:
            await self.steps.make(steps_pb2.StepFiles.FromString(found.step), name, found.parent)
            return
        snapshot = from_proto(snapshot_pb2.Snapshot.FromString(found.config), found.parent)
        if snapshot.name != name:
            raise SnapshotError(f"snapshot {plain_name(name)}: the leader has sent another one")
        self._offers = self._open_offers()
        self._offers[name] = snapshot.blobs, sources
        self._arriving.add(name)
        try:
            with self._store.content.lease(snapshot.blobs, owner=snapshot.owner) as lease:
                self._admit(snapshot, lease)
                await self._store_snapshot(snapshot, found, on_progress)
        finally:  # it may be complete although this call is cancelled
            self._arriving.discard(name)
            self._store.content.on_change()

    def _admit(self, snapshot: Snapshot, lease: Lease) -> None:
        """Charge a project for the layers that it does not have here. Raises an OSError."""
        unpaid = self._store.unpaid_layers(snapshot.owner, snapshot.blobs)
        accounts = self._store.content.accounts
        if accounts.charge(lease, sum(size for it, size in snapshot.layers if it in unpaid)):
            accounts.check_share(snapshot.owner, lease.spaces)

    async def _store_snapshot(
        self, snapshot: Snapshot, found: image_pb2.FindImageResponse, on_progress: OnProgress
    ) -> None:
        loader = self._store.content.loader
        if layers_digest(snapshot.blobs) != found.content_digest:
            name = plain_name(snapshot.name)
            raise SnapshotError(f"snapshot {name}: its node has described it wrongly")
        if snapshot.layers:
            loader.run_ahead(self._store.layers.files.prepare)
        await loader.prepare(snapshot.blobs)
        if snapshot.is_machine:
            loader.run_ahead(fetch_memory, loader.fetcher, snapshot.blobs[0])
        # Fetch everything now if the sources may disappear: another region sends only to a waiting
        # sandbox, and a paused sandbox's snapshot is removed when it resumes.
        sources_may_disappear = found.sender or snapshot.kind == _PAUSED
        if snapshot.layers and (sources_may_disappear or loader.has_all(snapshot.blobs)):
            async with self._fetches.turn(found.sender):
                await loader.complete(snapshot.blobs, snapshot.owner, on_progress)
            snapshot = msgspec.structs.replace(snapshot, is_partial=False)
        await self._store.put(snapshot, waits_for_disk=True)

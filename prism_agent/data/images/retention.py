"""Tells the content store which images must stay, who pays for them, and what may be evicted.

The store also evicts single chunks of data sets that are in use. The invariant is that a
blob loses a chunk only if this node is not fetching the whole blob, and if each image with the blob

- is incomplete here, so that this node has never reported it as a replica, and
- has a replica elsewhere, according to the last response of the leader.

Chunks are evicted in the order in which they came, because the agent does not see reads from the
page cache. A response of the leader counts for 10 s, or for as long as there is no leader.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from prism_agent.data.content.accounts import PART_OF
from prism_agent.data.content.database import Record
from prism_agent.data.content.kind import Charge, Kind
from prism_agent.data.content.store import ContentStore
from prism_agent.data.images.records import ImageRecord, ImageTable, Layer
from prism_contract.image_names import SHARED, split_owner

#: How long the leader's response about the replicas of a data set is cached.
_REPLICA_CACHE_S: Final = 10.0
_SPARE: Final = "spare-layer"


class SpareLayers(Kind):
    """Layers of running or interrupted pulls and imports. They are caches for the next attempt."""

    def __init__(self, content: ContentStore) -> None:
        self._records = content.records
        content.kinds[_SPARE] = self
        #: By the names of their records.
        self.layers: dict[str, Layer] = {}

    def recover(self) -> None:
        """Load the layers."""
        for each in self._records.load(_SPARE):
            with contextlib.suppress(msgspec.MsgspecError):
                self.layers[each.name] = msgspec.json.decode(each.body, type=Layer)

    def find(self, owner: str, digest: str) -> Layer | None:
        """Return a layer that a project has stored."""
        return self.layers.get(f"{owner} {digest}")

    async def add(self, owner: str, layer: Layer) -> None:
        """Keep a leased layer. It is evicted before the other caches of its project."""
        name = f"{owner} {layer.digest}"
        body = msgspec.json.encode(layer)
        record = Record(_SPARE, name, body, (layer.blob,), owner, layer.disk_bytes)
        self._records.put(record, sync_in_s=math.inf)
        self.layers[name] = layer
        with contextlib.suppress(OSError):
            await self._records.commit()

    def remove(self, owner: str, digest: str) -> None:
        """Give a layer up, if it is here."""
        if self.layers.pop(name := f"{owner} {digest}", None):
            self._records.delete(_SPARE, name)

    def on_evicted(self, name: str) -> None:
        """Forget a layer."""
        self.layers.pop(name, None)


async def _no_replica_answer(_: ImageRecord) -> bool | None:
    return None


class Retention:
    """Computes the space that images need. Methods run on the event loop, except `space`.

    Args:
        table: The image records.
        spare: The spare layers, which lose no chunks.
        unpacks: Returns whether this node unpacks layers.
    """

    def __init__(self, table: ImageTable, spare: SpareLayers, unpacks: Callable[[], bool]) -> None:
        self._table = table
        self.spare = spare
        self._unpacks = unpacks
        #: Returns the digest of the image of each sandbox and snapshot, with a reference that has
        #: its owner.
        self.uses: Callable[[], Iterable[tuple[str, str]]] = tuple
        #: Asks whether an image has a replica elsewhere; None means that the leader has not
        #: responded.
        self.ask_for_replica: Callable[[ImageRecord], Awaitable[bool | None]] = _no_replica_answer
        #: By image digest: the time of the last request to the leader, and the response.
        self.has_replica: dict[str, tuple[float, bool]] = {}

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
        return {PART_OF + layers[0].blob: least_bytes} if least_bytes else self.spaces(layers)

    def needs_of(self, record: ImageRecord) -> dict[str, int]:
        """Return the `needs` of an image that is on this node."""
        return self.needs(record.layers, record.least_bytes if record.is_on_demand else 0)

    def charges(self, in_use: Collection[str]) -> Iterator[Charge]:
        """Yield the `needs` of the images that are saved or in use, for each project that pays."""
        users = dict[str, set[str]]()
        for digest, reference in self.uses():
            users.setdefault(digest, set()).add(split_owner(reference)[0])
        for record in self._table.records.values():
            if record.digest not in in_use and not record.is_saved:
                continue
            # A project that has only pulled an image does not pay for the sandboxes of another one.
            payers = users.get(record.digest, set()) | record.keeping_owners or record.owners
            is_stored = record.is_complete and not self._unpacks()
            for owner in [SHARED] if SHARED in record.owners else payers:
                yield from (Charge(owner, *it, is_stored) for it in self.needs_of(record).items())

    async def evictable_blobs(self) -> set[str]:
        """Return the blobs of the data sets that are loaded on demand, and have a replica."""
        on_demand = [each for each in self._table.records.values() if each.is_on_demand]
        answers = await asyncio.gather(*map(self._is_replicated, on_demand))
        replicated = {each.digest for each, has in zip(on_demand, answers, strict=True) if has}
        blobs = set[str]()
        needed = {each.blob for each in self.spare.layers.values()}
        for record in self._table.records.values():
            # Check `is_on_demand` again: the image may have become complete meanwhile.
            is_evictable = record.digest in replicated and record.is_on_demand
            (blobs if is_evictable else needed).update(record.blobs)
        return blobs - needed

    async def _is_replicated(self, record: ImageRecord) -> bool:
        asked_s, has_replica = self.has_replica.get(record.digest, (float("-inf"), False))
        if not has_replica or time.monotonic() - asked_s > _REPLICA_CACHE_S:
            # If the leader is unreachable, as in an election, use the cached response so that reads
            # work.
            if (answer := await self.ask_for_replica(record)) is not None:
                has_replica = answer
            if record.digest in self._table.records:
                self.has_replica[record.digest] = time.monotonic(), has_replica
        return has_replica

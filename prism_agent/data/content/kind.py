"""What the content store asks the code that owns a kind of records."""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from prism_agent.data.chunks.fetcher import Source


class Charge(NamedTuple):
    """Data that the collector cannot remove, and the project that pays for it.

    Attributes:
        key: Such as the id of a blob. Equal keys of one owner count once.
        is_stored: Whether all of it is in the store's chunks already.
    """

    owner: str
    key: str
    size_bytes: int
    is_stored: bool = False


class Kind:
    """Images, snapshots or downloads. Methods run on the event loop, unless noted.

    A subclass overrides what it needs, and adds itself to `ContentStore.kinds`.
    """

    def recover(self) -> None:
        """Load what must be in memory. Called in a thread, when the store opens."""

    # ── for the collector and the accounts ──

    def expire(self) -> None:
        """Delete records and close leases that nobody needs any more. Called each second."""

    def names_in_use(self) -> Collection[str]:
        """Return the records that must not be evicted now, although they are caches."""
        return ()

    def blobs_in_use(self) -> Iterable[str]:
        """Return the blobs that sandboxes keep without a record."""
        return ()

    def release_optional(self) -> None:
        """Give up those `blobs_in_use` that only make later work faster: the store is full."""

    def on_evicted(self, name: str) -> None:
        """Forget a record that the collector has deleted."""

    def on_removed(self, blob_id: str) -> None:
        """Free what else belongs to a blob that was removed. Called in a thread."""

    async def evictable_blobs(self) -> set[str]:
        """Return the incomplete blobs that may lose chunks, because a replica is elsewhere."""
        return set()

    def charges(self) -> Iterable[Charge]:
        """Return the data that the collector cannot remove, except that of leases."""
        return ()

    # ── for the loader ──

    def sources(self, blob_id: str) -> Iterable[Source]:
        """Return the sources of a blob, the best first. Called in any thread."""
        return ()

    def is_on_demand(self, blob_id: str) -> bool:
        """Return whether a blob was admitted without room for all of it. Called in any thread."""
        return False

    def to_complete(self) -> Mapping[str, Callable[[], Awaitable[None]]]:
        """Return the records whose missing data is wanted, each with the call that fetches it."""
        return {}

    def complete_blobs(self) -> Collection[str]:
        """Return the blobs that must be repaired if they lose a chunk."""
        return ()

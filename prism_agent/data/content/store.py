"""Creates the parts of the content store, and connects them."""

import asyncio
import concurrent.futures
import contextlib
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from pathlib import Path
from typing import Final, Self

from prism_agent.data.chunks.mounts import BlobMounts
from prism_agent.data.chunks.scrubber import Scrubber
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.content.accounts import Accounts
from prism_agent.data.content.collector import Collector
from prism_agent.data.content.kind import Kind
from prism_agent.data.content.leases import Lease, Leases
from prism_agent.data.content.loader import Loader
from prism_agent.data.content.records import Records
from prism_contract.errors import StartupError
from prism_contract.limits import MIB
from prism_contract.threads import run_in_thread

#: How long a read or a snapshot waits for an eviction. The event loop may itself wait for them.
_ROOM_TIMEOUT_S: Final = 10.0
#: While the store is smaller, reads of sandboxes may use the reserve of the disk.
_SMALL_BYTES: Final = 64 * MIB


class ContentStore:
    """The saved data of a node. It works within an `async with` block.

    To add data: take a `lease`, `grow` it while you fill a `Draft`, hold the blob, pass the draft
    to `chunks.keep`, and call `records.put` before the lease ends.

    Args:
        directory: The directory; created if necessary.
        limit_bytes: See `Accounts`.
    """

    def __init__(self, directory: Path, limit_bytes: int | None = None) -> None:
        directory.mkdir(mode=0o700, exist_ok=True)
        self.directory = directory
        #: By `Record.kind`. Records of other kinds have the defaults of `Kind`.
        self.kinds: dict[str, Kind] = {}
        self._leases = leases = Leases()
        self.chunks = chunks = ChunkStore(directory / "chunks")
        self.mounts = BlobMounts(chunks)
        self.records = Records(directory, leases.release)
        self.accounts = Accounts(chunks, leases, self.kinds.values(), limit_bytes)
        self.collector = Collector(chunks, self.records, leases, self.accounts, self.kinds)
        self.collector.on_removed = self._forget
        self.loader = Loader(chunks, self.records, leases, self.mounts, self.kinds.values())
        self.fetcher = self.loader.fetcher
        #: Called when the node has something new to report: an object has come, gone or changed.
        self.on_change: Callable[[], None] = lambda: None

    def recover(self) -> None:
        """Open the records, and find what an earlier agent process has left. Blocking."""
        self.chunks.recover()
        blobs = self.chunks.ids()
        # With a new database, the collector would remove data that may have no other copy.
        self.records.open(may_create=not blobs)
        self._leases.release(blobs)
        for kind in self.kinds.values():
            kind.recover()

    async def __aenter__(self) -> Self:
        """Recover, and serve the chunk servers. Raises a StartupError."""
        loop = asyncio.get_running_loop()
        try:
            await run_in_thread(self.recover)
            self.fetcher.ensure_space = lambda blob_id: self._make_room_for_fetch(loop, blob_id)
            self.fetcher.__enter__()
        except OSError as error:
            raise StartupError(
                f"--data-dir: {self.directory}: {error.strerror}: see docs/operations/storage.md"
            ) from None
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop all transfers. Sandboxes keep their mounts."""
        is_needed = any(it.names_in_use() or any(it.blobs_in_use()) for it in self.kinds.values())
        await run_in_thread(self.loader.close)
        await run_in_thread(partial(self.mounts.close, is_needed=is_needed))
        await self.records.close()

    async def run(self) -> None:
        """Write records, collect garbage and complete data. Runs until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for each in self.records.keep_writing, self.collector.run, self.loader.keep_completing:
                tasks.create_task(each())
            # A large store takes many seconds, and sandboxes must not wait for that.
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):  # damage by a helper
                await self.loader.run(self.chunks.measure)

    async def keep_scrubbing(self) -> None:
        """Find and repair damaged blobs. Runs until cancelled."""

        def complete() -> set[str]:
            return self.chunks.complete.union(*(it.complete_blobs() for it in self.kinds.values()))

        async def repair(blob_id: str) -> None:
            await self.loader.complete([blob_id], "", can_wait=True)
            self.on_change()

        await Scrubber(self.chunks, complete, repair, self.on_change).run()

    def _forget(self, blob_id: str) -> None:
        self.mounts.forget(blob_id)
        self.fetcher.forget(blob_id)
        for kind in tuple(self.kinds.values()):
            kind.on_removed(blob_id)

    # ── leases and their space ──

    def lease(self, blobs: Iterable[str] = (), *, owner: str = "") -> Lease:
        """Return a new lease. Thread-safe."""
        return Lease(self._leases, owner, blobs)

    async def grow(self, lease: Lease, size_bytes: int) -> None:
        """Charge the owner of a lease for its data so far, and evict caches if the store is full.

        Raises:
            OSError: EDQUOT: The project's share is used up. ENOSPC: The store stays full.
        """
        await self._admit(lease, self.accounts.charge(lease, size_bytes))

    def grow_from_thread(
        self, loop: asyncio.AbstractEventLoop, lease: Lease, size_bytes: int, key: str = ""
    ) -> None:
        """Like `grow`, for one of the lease's `spaces`. Most calls do not need the event loop."""
        is_due = self.accounts.charge(lease, size_bytes, key)
        if is_due or self.accounts.shortage(0):
            self._wait_for_room(loop, self._admit(lease, is_due))

    async def _admit(self, lease: Lease, checks_share: bool) -> None:
        if checks_share:
            self.accounts.check_share(lease.owner, lease.spaces)
        await self.collector.make_room(0)

    def make_room_from_thread(self, loop: asyncio.AbstractEventLoop) -> None:
        """Run `Collector.make_room` if the store is full, and wait for it."""
        if self.accounts.shortage(0):
            self._wait_for_room(loop, self.collector.make_room(0))

    def _make_room_for_fetch(self, loop: asyncio.AbstractEventLoop, blob_id: str) -> None:
        """Data that was admitted as a whole may exceed the limit, so that no read fails for it."""
        is_disk_full = self.chunks.used_bytes > _SMALL_BYTES and self.accounts.over_reserve(0)
        kinds = tuple(self.kinds.values()) if self.accounts.shortage(0) else ()
        if is_disk_full or any(each.is_on_demand(blob_id) for each in kinds):
            self.make_room_from_thread(loop)

    def _wait_for_room(
        self, loop: asyncio.AbstractEventLoop, work: Coroutine[None, None, None]
    ) -> None:
        with contextlib.suppress(TimeoutError, concurrent.futures.CancelledError):
            return asyncio.run_coroutine_threadsafe(work, loop).result(_ROOM_TIMEOUT_S)
        # A slow eviction is no reason to fail, unless the disk itself is full.
        return self.accounts.check_room(0) if self.accounts.over_reserve(0) else None

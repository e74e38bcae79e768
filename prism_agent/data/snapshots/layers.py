"""The layers of the snapshots on this node: saves, loads and removes them (docs/adr/0181)."""

import asyncio
import contextlib
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from prism_agent.data.chunks.fetcher import Fetcher, Source
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.disks.disk import Disks
from prism_agent.data.disks.disk_copy import check_reserve, run_copy
from prism_agent.data.images.layers import LayerFiles, StoredLayer
from prism_agent.data.images.loading import fetch_all, fetch_first_reads
from prism_agent.data.images.pull import OnProgress
from prism_agent.data.snapshots.filling import new_disk
from prism_agent.data.snapshots.levels import Levels
from prism_agent.data.snapshots.machines import SavedBlob, fetch_memory, save_machine
from prism_agent.data.snapshots.saving import DiskAccess, Saved
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_agent.data.workers.channel import Descriptor
from prism_agent.data.workers.seat import PROJECT_TURNS_MAX, TURNS_MAX, Seat
from prism_agent.storage.directory import sync_path
from prism_daemon_base.cancellation import join_thread
from prism_daemon_base.fairness import SharedSlots

#: Size of the thread pool that fetches layers. One project gets half of the slots.
_LOADERS_MAX: Final = 32
#: Memory limit for all savers. Eviction is LRU.
_CACHE_BYTES_MAX: Final = 256 * 1024 * 1024
#: After this time without a save, the layers that only a saver references are removed.
_SAVER_IDLE_TIMEOUT_S: Final = 600.0
_Result = TypeVar("_Result")


@dataclass(slots=True)
class _Saver:
    """The seat with a disk's `Saver`, and the layers, memory and monotonic time of its last use."""

    seat: Seat
    blobs: list[str]
    memory_bytes: int = 0
    used_s: float = 0.0


class SnapshotLayers:
    """The layers of snapshots. Methods run on the event loop, unless they say "blocking".

    A layer stays while a snapshot or a sandbox uses it, or a sandbox's next save may reuse it.

    Args:
        directory: The directory; created if necessary.
        templates: The directory for the templates of `Disks`.
        marker_directory: The directory for the markers of `recording_freeze`.
    """

    def __init__(self, directory: Path, templates: Path, marker_directory: Path) -> None:
        directory.mkdir(mode=0o700, exist_ok=True)
        self.chunks = ChunkStore(directory / "chunks")
        self.levels = Levels(self.chunks)
        #: Returns the sources of a blob. Thread-safe.
        self.find_sources: Callable[[str], Iterable[Source]] = lambda _: ()
        self.fetcher = Fetcher(self.chunks, self._sources)
        #: For each block of `offered`: the blobs, and their sources.
        self._offers: list[tuple[Sequence[str], Sequence[Source]]] = []
        self.files = LayerFiles(directory / "unpacked", self.chunks, self.fetcher)
        self.disks, self.marker_directory = Disks(templates), marker_directory
        self._loaders = ThreadPoolExecutor(_LOADERS_MAX, "layer-loader")
        self._readers = ThreadPoolExecutor(TURNS_MAX, "layer-saver")
        self._load_turns = SharedSlots(_LOADERS_MAX // 2)
        self._save_turns = SharedSlots(TURNS_MAX, PROJECT_TURNS_MAX)
        #: Guards `_pin_counts` and `_present`, so that a thread can pin a blob before it adds the
        #: blob.
        self._lock = threading.Lock()
        self._pin_counts = Counter[str]()
        #: The blobs that may be in the store, and the blobs that are known to be complete.
        self._present: set[str] = set()
        self._complete_blobs: set[str] = set()
        #: By `SourceDisk.key`; the latest is last.
        self._savers: dict[str, _Saver] = {}

    def open(self) -> None:
        """Remove what an earlier agent process has left, and serve the chunk servers. Blocking."""
        self.chunks.recover()
        self._present = self.chunks.ids()
        self.fetcher.ensure_space = self._ensure_space
        self.fetcher.__enter__()

    async def close(self, *, is_needed: bool) -> None:
        """Stop all transfers. `is_needed`: whether sandboxes continue to use layers."""
        self._loaders.shutdown(wait=False, cancel_futures=True)
        await asyncio.to_thread(self.fetcher.__exit__)
        await self.files.close(is_needed=is_needed)

    async def run(self, work: Callable[..., _Result], *arguments: object) -> _Result:
        """Run a function that may wait for sources, in a thread. Cancelling does not stop it."""
        return await asyncio.get_running_loop().run_in_executor(self._loaders, work, *arguments)

    def _ensure_space(self) -> None:
        check_reserve(self.chunks.directory, self.chunks.used_bytes)

    # ── pins ──

    @contextlib.contextmanager
    def holding(self, blobs: Iterable[str] = ()) -> Iterator[Callable[[str], None]]:
        """Pin blobs during the block. Return a thread-safe function that pins more blobs."""
        held: list[str] = []

        def hold(blob_id: str) -> None:
            with self._lock:
                held.append(blob_id)
                self._pin_counts[blob_id] += 1
                self._present.add(blob_id)

        try:
            for each in blobs:
                hold(each)
            yield hold
        finally:
            with self._lock:
                self._pin_counts -= Counter(held)

    @property
    def is_empty(self) -> bool:
        """Whether there are no layers."""
        return not self._present

    def give_up(self, blobs: Sequence[str]) -> None:
        """Stop keeping a removed snapshot's layers as the base of the sandbox's next snapshot."""
        for key in [key for key, saver in self._savers.items() if saver.blobs == [*blobs]]:
            del self._savers[key]

    async def collect(self, needed: Collection[str], disks: Collection[str]) -> None:
        """Garbage-collect the blobs that are neither referenced nor pinned.

        Args:
            needed: The blobs of all snapshots and sandboxes.
            disks: The `SourceDisk.key` of each sandbox.
        """
        referenced, size, now_s = set(needed), 0, time.monotonic()
        for key, saver in reversed([*self._savers.items()]):
            is_idle = now_s - saver.used_s > _SAVER_IDLE_TIMEOUT_S and not all(
                it in needed for it in saver.blobs
            )
            if key not in disks or is_idle or size > _CACHE_BYTES_MAX:
                del self._savers[key]
            else:
                referenced.update(saver.blobs)
                size += saver.memory_bytes
        directories = {}
        with self._lock:
            for blob_id in self._present - referenced - self._pin_counts.keys():
                with contextlib.suppress(FileNotFoundError):
                    directories[blob_id] = self.chunks.discard(blob_id)
                self._present.remove(blob_id)
                self._complete_blobs.discard(blob_id)

        def remove() -> None:
            for blob_id, directory in directories.items():
                self.files.release(blob_id)
                self.fetcher.forget(blob_id)
                self.chunks.remove(directory)

        if directories:
            await asyncio.to_thread(remove)

    # ── load ──

    @contextlib.contextmanager
    def offered(self, blobs: Sequence[str], sources: Sequence[Source]) -> Iterator[None]:
        """Ask some sources first for the given blobs, during the block."""
        self._offers.append(offer := (blobs, sources))
        try:
            yield
        finally:
            self._offers.remove(offer)

    def _sources(self, blob_id: str) -> Iterator[Source]:
        for blobs, sources in tuple(self._offers):
            yield from sources if blob_id in blobs else ()
        yield from self.find_sources(blob_id)

    async def prepare(self, blobs: Sequence[str]) -> None:
        """Fetch the metadata of pinned layers, and start to prefetch their first reads.

        Raises:
            DataUnavailableError: The sources do not send it.
            OSError: It cannot be stored.
        """

        def prepare(blob_id: str) -> None:
            try:
                blob = self.fetcher.open_for_mount(blob_id)
            finally:
                with self._lock:  # even if a cancelled call has unpinned the blob
                    self._present.add(blob_id)
            with contextlib.suppress(RuntimeError):  # the agent stops
                self._loaders.submit(fetch_first_reads, self.fetcher, blob)

        for blob_id in blobs:
            self.fetcher.try_again(blob_id)
        if blobs:
            self._loaders.submit(self.files.prepare)
        calls = (self.run(prepare, each) for each in blobs)
        for result in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result

    def prefetch_memory(self, blob_id: str) -> None:
        """Start to prefetch the memory of a VM snapshot. Call this after `prepare`."""
        self._loaders.submit(fetch_memory, self.fetcher, blob_id)

    def has_all(self, blobs: Collection[str]) -> bool:
        """Return whether all chunks of the given layers are known to be here."""
        return self._complete_blobs.issuperset(blobs) and self.chunks.damaged.isdisjoint(blobs)

    def completed(self) -> set[str]:
        """Return the layers that this agent process has saved, or has loaded completely."""
        return set(self._complete_blobs)

    async def complete(
        self,
        blobs: Sequence[str],
        owner: str,
        report: OnProgress = lambda _: None,
        *,
        can_wait: bool = False,
    ) -> None:
        """Fetch all chunks of the given layers. See `fetch_all` for the arguments and errors."""

        async def fetch(work: Callable[[], None], _size_bytes: int) -> None:
            async with self._load_turns.turn(owner):
                await self.run(work)

        if missing := [each for each in blobs if not self.has_all([each])]:
            with self.holding(missing):
                await self.prepare(missing)
                await fetch_all(self.fetcher, missing, self.run, fetch, report, can_wait=can_wait)
                await self.run(self.files.mark_complete, missing)
                if not self.chunks.damaged.isdisjoint(missing):
                    await self.sync()
                self._complete_blobs.update(missing)
                self.chunks.damaged.difference_update(missing)

    async def sync(self) -> None:
        """Make all layers survive a crash of the machine."""
        await asyncio.to_thread(sync_path, self.chunks.directory)

    def stack(self, blobs: Sequence[str]) -> tuple[StoredLayer, ...]:
        """Return the given layers as an overlay needs them, the topmost first."""
        return tuple(StoredLayer(each, self.files) for each in reversed(blobs))

    def read_failure_reason(
        self, blobs: Sequence[str], mounted_s: float, since_s: float | None
    ) -> str:
        """Return why a read of a sandbox's layers failed; see `ImageStore.read_failure_reason`."""
        if since_s is None:
            missing = [each for each in blobs if not self.has_all([each])]
            return self.files.read_failure_reason(missing, mounted_s, mounted_s) if blobs else ""
        return self.files.read_failure_reason(blobs, mounted_s, since_s) if blobs else ""

    def make_disk(
        self,
        owner: str,
        blobs: Sequence[str],
        path: Path,
        size_bytes: int,
        on_part: Callable[[], None],
    ) -> None:
        """Create a disk with the files that this node cannot show as layers. Blocking.

        Raises:
            OSError: It cannot be written. An error of `on_part` ends the call too.
        """

        def check(done_bytes: int) -> None:
            on_part()
            check_reserve(path.parent, done_bytes)

        with new_disk(self.disks, path, size_bytes) as disk:
            Seat(owner).call(
                Levels.fill_disk, self.levels, blobs, bool(self.files.unpack_reason),
                lambda: Descriptor(os.dup(disk)), check,
            )  # fmt: skip

    # ── save ──

    def seat_near(self, source: SourceDisk, owner: str) -> Seat:
        """Return a seat in the process that has the tree of a disk's last save."""
        saver = self._savers.get(source.key)
        return Seat(owner, saver.seat if saver else None)

    async def save(
        self,
        source: SourceDisk,
        owner: str,
        hold: Callable[[str], None],
        check: Callable[[int], None] = lambda _: None,
    ) -> Saved:
        """Store the files of a sandbox, whose own layers must be complete. Nothing is synced.

        Args:
            source: The sandbox's disk.
            owner: The project, which takes turns with others.
            hold: A function from `holding`, which pins all layers of the result.
            check: Called with the size of the new chunks so far.

        Raises:
            OSError, PrismError: See `Saver.save`.
        """
        last = self._savers.get(source.key)
        if last and not self.chunks.damaged.isdisjoint(last.blobs):
            last = None  # the disk still has the data
        saver = last or _Saver(Seat(owner), [*source.layers])

        def save() -> Saved:
            saved, saver.memory_bytes = saver.seat.call(
                Levels.save_disk, self.levels, saver.seat, source, saver.blobs,
                DiskAccess(source, self.marker_directory), hold,
                partial(self._check_space, source, check),
            )  # fmt: skip
            saver.blobs = [blob_id for blob_id, _ in saved.layers]
            return saved

        for blob_id in (*source.layers, *saver.blobs):
            hold(blob_id)
        if not saver.memory_bytes:
            self._loaders.submit(self.files.prepare)
        try:
            saved = await self.run_save(saver.seat.project, save, source.stop)
        finally:
            self._savers.pop(source.key, None)
            if saver.memory_bytes:
                self._savers[source.key], saver.used_s = saver, time.monotonic()
        self._complete_blobs.update(blob_id for blob_id, _ in saved.layers)
        return saved

    async def run_save(
        self, owner: str, work: Callable[[], _Result], stop: threading.Event
    ) -> _Result:
        """Read a disk in a thread, in the turn of a project. A cancellation sets `stop`."""
        async with self._save_turns.turn(owner):
            saving = asyncio.get_running_loop().run_in_executor(self._readers, work)
            return await join_thread(saving, stop.set)

    async def save_tree(self, owner: str, save: Callable[[], Saved]) -> Saved:
        """Run a function that ends with `Levels.save_tree`, in the turn of a project."""
        self._loaders.submit(self.files.prepare)
        async with self._load_turns.turn(owner):
            saved = await join_thread(
                asyncio.get_running_loop().run_in_executor(self._loaders, save)
            )
        self._complete_blobs.update(blob_id for blob_id, _ in saved.layers)
        return saved

    async def save_machine(
        self,
        source: SourceDisk,
        earlier: Sequence[str],
        hold: Callable[[str], None],
        check: Callable[[int], None],
        *,
        with_memory: bool,
    ) -> SavedBlob:
        """Store a VM as a blob; see `machines.save_machine`. `hold` is from `holding`."""
        for blob_id in (*source.layers, *earlier):
            hold(blob_id)
        self._loaders.submit(self.files.prepare)
        check = partial(self._check_space, source, check)
        save = partial(
            save_machine,
            self.chunks,
            source,
            earlier,
            self.marker_directory,
            hold,
            check,
            with_memory,
        )
        blob = await run_copy(save, source.stop, waits_for_guest=source.guest is not None)
        self._complete_blobs.update(blob_id for blob_id, _ in blob.saved.layers)
        return blob

    def _check_space(
        self, source: SourceDisk, check: Callable[[int], None], size_bytes: int
    ) -> None:
        check(size_bytes)
        # A small diff may use the reserve. Otherwise a sandbox could prevent its own grading.
        check_reserve(self.chunks.directory, None if source.needed is None else size_bytes)

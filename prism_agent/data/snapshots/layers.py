"""Saves the disks of sandboxes as layers, and gives layers to sandboxes (docs/adr/0181).

The kernel treats the files of a snapshot like those of an image. So a copy differs from its
original in these ways:

- Inode numbers, `atime`, `ctime` and the timestamps of `/` are new. Attributes that begin with
  `user.overlay.` are left out.
- `du` counts holes as data. Before Linux 6.13, the first write to a file fills its holes, so such a
  node writes the sparse files before the start if their holes exceed 64 MiB.
- `setfacl` fails with EOPNOTSUPP until the file was changed in another way, as with `touch`.
- Moving a directory to another parent fails with EXDEV if its path has more than 256 bytes.
- The first write to a file copies it, and so does the removal of one of its hard links.
- If the snapshot has hard links, a write to a file with several links in the *image* shows under
  all these names, except in `/usr` of the image `host`.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from prism_agent.data.chunks.grants import NewBlob
from prism_agent.data.content.store import ContentStore
from prism_agent.data.disks.disk import Disks
from prism_agent.data.disks.disk_copy import check_reserve, run_copy
from prism_agent.data.images.layer_files import LayerFiles, StoredLayer
from prism_agent.data.snapshots.filling import NewDisk, new_disk, new_guest_disk
from prism_agent.data.snapshots.inodes import Fingerprint
from prism_agent.data.snapshots.levels import Levels
from prism_agent.data.snapshots.machines import SavedBlob, save_machine
from prism_agent.data.snapshots.memory import MemoryFiles, save_memory
from prism_agent.data.snapshots.saving import DiskAccess, Saved
from prism_agent.data.snapshots.scan import is_unchanged
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_agent.data.workers.grants import Progress
from prism_agent.data.workers.runner import PROJECT_TURNS_MAX, TURNS_MAX, JobRunner
from prism_agent.data.workers.stopping import run_stoppable
from prism_agent.linux.node_size import cache_bytes
from prism_contract.limits import MIB
from prism_contract.threads import run_in_thread
from prism_daemon_base.fairness import SharedSlots

#: Memory limit for all savers, which may be in the same worker. Eviction is LRU.
_CACHE_BYTES_MAX: Final = cache_bytes(256 * MIB, 512 * MIB)
#: After this time without a save, the layers that only a saver references are removed.
_SAVER_IDLE_TIMEOUT_S: Final = 600.0
#: A save gives its turn to the next one after this time, and goes on. So small saves do not queue
#: behind large ones, which wait for each other in their `Budget`.
_TURN_S: Final = 0.25
#: Saves that have begun. Each has a thread, and one project can have half of them.
_SAVES_MAX: Final = 1024
_Result = TypeVar("_Result")


@dataclass(slots=True)
class _Saver:
    """The runner of a disk's `Saver`, and the layers, memory and monotonic time of its last use."""

    runner: JobRunner
    blobs: list[str]
    memory_bytes: int = 0
    used_s: float = 0.0
    #: If the last save was exact: the disk's inodes then, and the result of saving them again.
    unchanged: tuple[Fingerprint | None, Saved] | None = None


class SnapshotLayers:
    """The layers of snapshots. Methods run on the event loop, unless they say "blocking".

    A layer stays while a snapshot or a sandbox uses it, or a sandbox's next save may reuse it.

    Args:
        content: Stores the layers.
        templates: The directory for the templates of `Disks`.
        marker_directory: The directory for the markers of `recording_freeze`.
    """

    def __init__(self, content: ContentStore, templates: Path, marker_directory: Path) -> None:
        self.content = content
        self.chunks = content.chunks
        self.loader = content.loader
        self.levels = Levels(self.chunks)
        self.files = LayerFiles(content)
        self.disks = Disks(templates)
        self._memory_files = MemoryFiles(self.loader.fetcher)
        self.marker_directory = marker_directory
        self._readers = ThreadPoolExecutor(_SAVES_MAX, "layer-saver")
        self._save_threads = SharedSlots(_SAVES_MAX)
        self._save_turns = SharedSlots(TURNS_MAX, PROJECT_TURNS_MAX)
        #: By `SourceDisk.key`; the latest is last.
        self._savers: dict[str, _Saver] = {}
        #: Returns whether some layers were made of a step in an intact log that this node writes.
        self.is_in_log: Callable[[Sequence[str], str], bool] = lambda _blobs, _log: False

    # ── the bases of the next saves ──

    def give_up(self, blobs: Sequence[str]) -> None:
        """Stop keeping a removed snapshot's layers as the base of the sandbox's next snapshot."""
        for key in [key for key, saver in self._savers.items() if saver.blobs == [*blobs]]:
            del self._savers[key]

    def bases(self, disks: Collection[str]) -> Iterator[str]:
        """Yield the layers that the next saves of some disks may reuse."""
        return (it for key, saver in self._savers.items() if key in disks for it in saver.blobs)

    def expire(self, users: Callable[[], Mapping[str, Sequence[str]]]) -> None:
        """Forget the savers that are idle or too many. `users` is that of `SnapshotStore`."""
        disks = users() if self._savers else {}
        size = 0
        now_s = time.monotonic()
        for key, saver in reversed([*self._savers.items()]):
            costs_space = False
            if now_s - saver.used_s > _SAVER_IDLE_TIMEOUT_S:
                costs_space = self._costs_space(key, disks)
                saver.used_s = now_s
            if key not in disks or costs_space or size > _CACHE_BYTES_MAX:
                del self._savers[key]
            else:
                size += saver.memory_bytes

    def release_bases(self, disks: Mapping[str, Sequence[str]]) -> None:
        """Forget the savers with layers that nothing else keeps, and for which no project pays."""
        for key in [key for key in self._savers if self._costs_space(key, disks)]:
            del self._savers[key]

    def _costs_space(self, key: str, disks: Mapping[str, Sequence[str]]) -> bool:
        own = {*self._savers[key].blobs}.difference(disks.get(key, ()))
        return bool(self.content.records.unreferenced(own))

    # ── use ──

    def stack(self, blobs: Sequence[str]) -> tuple[StoredLayer, ...]:
        """Return the given layers as an overlay needs them, the topmost first."""
        return tuple(StoredLayer(each, self.files) for each in reversed(blobs))

    async def load_unless_in_log(self, blobs: tuple[str, ...], log_id: str, owner: str) -> None:
        """Call `Loader.complete`, unless a log that this node writes has the data of the layers."""
        if not (self.loader.has_all(blobs) or self.is_in_log(blobs, log_id)):
            await self.loader.complete(blobs, owner)

    def read_failure_reason(
        self, blobs: Sequence[str], mounted_s: float, since_s: float | None
    ) -> str | None:
        """Return why a read of a sandbox's layers failed; see `ImageStore.read_failure_reason`."""
        if since_s is None:
            missing = [each for each in blobs if not self.loader.has_all([each])]
            return self.files.read_failure_reason(missing, mounted_s, mounted_s) if blobs else None
        return self.files.read_failure_reason(blobs, mounted_s, since_s) if blobs else None

    def make_disk(
        self,
        owner: str,
        blobs: Sequence[str],
        path: Path,
        size_bytes: int,
        on_part: Callable[[], None],
        *,
        for_guest: bool = False,
    ) -> None:
        """Create a disk with the files that this node cannot show as layers. Blocking.

        With `for_guest`, it is the disk of a virtual machine, and gets all files.

        Raises:
            OSError: It cannot be written. An error of `on_part` ends the call too.
        """

        def check(done_bytes: int) -> None:
            on_part()
            check_reserve(path.parent, done_bytes)

        create = partial(new_guest_disk, on_part=on_part) if for_guest else new_disk
        with create(self.disks, path, size_bytes) as disk:
            JobRunner(owner).call(
                Levels.fill_disk,
                self.levels,
                blobs,
                for_guest or bool(self.files.unpack_reason),
                NewDisk(disk),
                Progress(check),
            )

    def make_disk_with_memory(
        self,
        make_disk: Callable[[Path, int, Callable[[], None]], None] | None,
        blob_id: str,
        path: Path,
        size_bytes: int,
        on_part: Callable[[], None],
    ) -> None:
        """Write the memory of a snapshot for a new disk, then call its `make_disk`. Blocking."""
        self._memory_files.write(blob_id, path, on_part)
        if make_disk is None:
            self.disks.create(path, size_bytes)
        else:
            make_disk(path, size_bytes, on_part)

    # ── save ──

    def runner_near(self, source: SourceDisk, owner: str) -> JobRunner:
        """Return a runner in the process that has the tree of a disk's last save."""
        saver = self._savers.get(source.key)
        return JobRunner(owner, saver.runner if saver else None)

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
            hold: A `Lease.hold`, which gets all layers of the result.
            check: Called with the size of the new chunks so far.

        Raises:
            OSError, PrismError: See `Saver.save`.
        """
        last = self._savers.get(source.key)
        if last and not self.chunks.damaged.isdisjoint(last.blobs):
            last = None  # the disk still has the data
        saver = last or _Saver(JobRunner(owner), [*source.layers])

        def save() -> Saved:
            # Further forks of the same files need no worker.
            if source.guest and saver.unchanged and is_unchanged(source.path, saver.unchanged[0]):
                return saver.unchanged[1]
            saver.unchanged = None
            saved, saver.memory_bytes, fingerprint = saver.runner.call(
                Levels.save_disk,
                self.levels,
                saver.runner,
                source,
                saver.blobs,
                DiskAccess(source, self.marker_directory),
                NewBlob(self.chunks, hold),
                Progress(partial(self._check_space, source, check)),
            )
            saver.blobs = [blob_id for blob_id, _ in saved.layers]
            if source.needed is None and not source.may_omit:
                again = saved._replace(added_bytes=0, added_to=(*saver.blobs,))
                saver.unchanged = fingerprint, again
            return saved

        for blob_id in (*source.layers, *saver.blobs):
            hold(blob_id)
        if not saver.memory_bytes:
            self.loader.run_ahead(self.files.prepare)
        try:
            saved = await self.run_save(saver.runner.project, save, source)
        finally:
            self._savers.pop(source.key, None)
            if saver.memory_bytes:
                saver.used_s = time.monotonic()
                self._savers[source.key] = saver
        self.chunks.complete.update(blob_id for blob_id, _ in saved.layers)
        return saved

    async def save_with_memory(
        self,
        source: SourceDisk,
        owner: str,
        hold: Callable[[str], None],
        check: Callable[[int], None],
    ) -> tuple[Saved, SavedBlob]:
        """Like `save`, and store the memory of the same moment."""
        loop = asyncio.get_running_loop()
        saved: list[Saved] = []

        def save_files() -> None:
            saving = self.save(source, owner, hold, check)
            saved.append(asyncio.run_coroutine_threadsafe(saving, loop).result())

        def check_both(size_bytes: int) -> None:
            self._check_space(source, check, saved[0].added_bytes + size_bytes)

        save = partial(save_memory, self.chunks, source, save_files, hold, check_both)
        blob = await run_copy(save, source.stop, waits_for_guest=source.guest is not None)
        self.chunks.complete.update(blob_id for blob_id, _ in blob.saved.layers)
        return saved[0], blob

    async def run_save(
        self, owner: str, work: Callable[[], _Result], source: SourceDisk
    ) -> _Result:
        """Read a disk in a thread, in the turn of a project. A cancellation sets its `stop`."""
        if source.is_of_guest:  # a guest can be slow on purpose, and must delay no other sandbox
            return await run_copy(work, source.stop, waits_for_guest=True)
        async with self._save_threads.turn(owner), self._save_turns.turn(owner, _TURN_S):
            return await run_in_thread(work, pool=self._readers, stop=source.stop.set)

    async def save_tree(self, owner: str, save: Callable[[], _Result]) -> _Result:
        """Run a function that ends with `Levels.save_tree`, in the turn of a project."""
        self.loader.run_ahead(self.files.prepare)
        async with self.loader.turn(owner):
            return await run_stoppable(self.loader.run, save)

    async def save_machine(
        self,
        source: SourceDisk,
        earlier: Sequence[str],
        hold: Callable[[str], None],
        check: Callable[[int], None],
        *,
        with_memory: bool,
    ) -> SavedBlob:
        """Store a VM as a blob; see `machines.save_machine`. `hold` is a `Lease.hold`."""
        for blob_id in (*source.layers, *earlier):
            hold(blob_id)
        self.loader.run_ahead(self.files.prepare)
        check = partial(self._check_space, source, check)
        save = partial(
            save_machine,
            chunks=self.chunks,
            source=source,
            earlier=earlier,
            marker_directory=self.marker_directory,
            hold=hold,
            check=check,
            with_memory=with_memory,
        )
        blob = await run_copy(save, source.stop, waits_for_guest=source.guest is not None)
        self.chunks.complete.update(blob_id for blob_id, _ in blob.saved.layers)
        return blob

    def _check_space(
        self, source: SourceDisk, check: Callable[[int], None], size_bytes: int
    ) -> None:
        check(size_bytes)
        # A small diff may use the reserve. Otherwise a sandbox could prevent its own grading.
        check_reserve(self.chunks.directory, None if source.needed is None else size_bytes)

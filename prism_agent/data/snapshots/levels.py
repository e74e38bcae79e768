"""Reads and writes the files in layers. This code runs through a `JobRunner`, and blocks."""

import errno
import functools
import threading
from collections.abc import Callable, Container, Sequence
from typing import Final, Self

from prism_agent.data.chunks.blob import read_chunk
from prism_agent.data.chunks.grants import NewBlob
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.disks.disk import BLOCK_BYTES
from prism_agent.data.disks.snapshot_disk import FilesExceedDiskError
from prism_agent.data.snapshots.filling import (
    NewDisk,
    cost_of_filling,
    files_needed_on_disk,
    fill,
    is_refused_by_disk,
)
from prism_agent.data.snapshots.inodes import Fingerprint
from prism_agent.data.snapshots.saving import (
    DiskAccess,
    Level,
    Saved,
    Saver,
    describe,
    read_level,
    save_tree,
)
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_agent.data.snapshots.tree import Piece, Tree, memory_bytes_of
from prism_agent.data.workers.allowance import pin_to_process
from prism_agent.data.workers.grants import Progress
from prism_agent.data.workers.jobs import (
    Form,
    form_of,
    job,
)
from prism_agent.data.workers.runner import JobRunner
from prism_agent.linux.node_size import cache_bytes, pool_size
from prism_contract.limits import MIB

#: With more inodes, the check for an unchanged disk would slow down the saves of a changed one.
_INODES_MAX: Final = 4096
#: Filling a disk reports its progress after this many files, even if they have no data.
_FILES_PER_REPORT: Final = 1000
#: Layers whose trees stay in memory for the next forks and diffs.
_LEVELS_MAX: Final = pool_size(32)
#: Memory limit for the cached trees of one process. Eviction is LRU.
_CACHE_BYTES_MAX: Final = cache_bytes(256 * MIB, 512 * MIB)


class Levels:
    """The trees of pinned layers. Thread-safe. Methods raise an OSError."""

    def __init__(self, chunks: ChunkStore) -> None:
        self.chunks = chunks
        self._lock = threading.Lock()
        #: Levels and their memory use, by the ids of all their layers; the latest is last.
        self._cached: dict[tuple[str, ...], tuple[Level, int]] = {}
        # Many small files share a chunk, which is verified only once for all of them.
        self._chunk = functools.lru_cache(4)(self._read_chunk)

    def tree(self, blobs: Sequence[str]) -> Tree:
        """Return the files of the given layers, the lowest first."""
        return self._level(tuple(blobs)).tree if blobs else {}

    def each(self, blobs: Sequence[str]) -> list[Level]:
        """Return the given layers with their trees."""
        return [self._level(tuple(blobs[: end + 1])) for end in range(len(blobs))]

    def _level(self, blobs: tuple[str, ...]) -> Level:
        if (known := self._cached.get(blobs)) is not None:
            return self._cache(blobs, known[0])
        lower = self.tree(blobs[:-1])
        try:
            return self._cache(blobs, read_level(self.chunks, blobs[-1], lower))
        except OSError as error:
            if error.errno != errno.EIO:
                raise
        self.chunks.repair(blobs[-1:])
        return self._cache(blobs, read_level(self.chunks, blobs[-1], lower))

    def _cache(self, blobs: tuple[str, ...], level: Level) -> Level:
        known = self._cached.get(blobs) or (level, memory_bytes_of(level.tree))
        with self._lock:
            self._cached.pop(blobs, None)
            self._cached[blobs] = known
            sizes = dict[str, int]()
            total_bytes = 0
            for count, (key, (_, size_bytes)) in enumerate(reversed([*self._cached.items()])):
                if count >= _LEVELS_MAX or total_bytes > _CACHE_BYTES_MAX:
                    del self._cached[key]
                # Trees with the same lowest layer share most of their memory.
                if (more_bytes := size_bytes - sizes.get(key[0], 0)) > 0:
                    sizes[key[0]] = size_bytes
                    total_bytes += more_bytes
        return level

    def _cache_all(self, levels: Sequence[Level]) -> None:
        for end, level in enumerate(levels, 1):
            self._cache(tuple(each.blob for each in levels[:end]), level)

    def read(self, blobs: Sequence[str], piece: Piece) -> bytes:
        """Return a piece of a file in some layers."""
        return self._chunk(tuple(blobs), piece.chunk.hex())[piece.start : piece.start + piece.size]

    def _read_chunk(self, blobs: Sequence[str], name: str, *, may_repair: bool = True) -> bytes:
        for blob_id in reversed(blobs):
            if data := read_chunk(f"{self.chunks.directory}/blobs/{blob_id}/{name}"):
                return data
        if not may_repair:
            raise OSError(errno.EIO, "a chunk of the snapshot is missing or damaged")
        self.chunks.repair(blobs)
        return self._read_chunk(blobs, name, may_repair=False)

    @job()
    def fill_disk(
        self: "Levels",
        blobs: Sequence[str],
        needs_all: bool,
        disk: NewDisk,
        progress: Progress,
    ) -> None:
        """Write files to a new disk."""
        tree = self.tree(blobs) if needs_all else files_needed_on_disk(self.tree(blobs))
        pin_to_process(cost_of_filling(tree))
        done_bytes = 0
        file_count = 0
        is_writing = True

        def read(piece: Piece) -> bytes:
            nonlocal done_bytes, is_writing
            is_writing = False
            if (done_bytes := done_bytes + piece.size) % MIB <= piece.size:
                progress.report(done_bytes)
            data = self.read(blobs, piece)
            is_writing = True
            return data

        def count_file() -> None:
            nonlocal file_count, is_writing
            file_count += 1
            if not file_count % _FILES_PER_REPORT:
                is_writing = False
                progress.report(done_bytes + BLOCK_BYTES * file_count)
                is_writing = True

        try:
            fill(disk, tree, read, count_file)
        except OSError as error:
            if is_writing and is_refused_by_disk(error):
                text = f"the files of the snapshot do not fit on its disk: {error.strerror}"
                raise FilesExceedDiskError(text) from None
            raise

    @job()
    def save_disk(
        self: "Levels",
        runner: JobRunner,
        source: SourceDisk,
        last: Sequence[str],
        access: DiskAccess,
        layer: NewBlob,
        progress: Progress,
    ) -> tuple[Saved, int, Fingerprint | None]:
        """Run `Saver.save` after the save with the layers `last`.

        Also return the size of its cache, and `DiskReader.fingerprint` unless the disk is large.
        """
        if runner.state is None or runner.state.blobs != [*last]:
            runner.state = Saver(self.chunks, source.key, self.each(source.layers), self.each(last))
        saved = runner.state.save(source, access, layer.hold, progress.report)
        self._cache_all(runner.state.levels)
        reader = runner.state.reader
        if (fingerprint := reader.fingerprint) and fingerprint.inode_count > _INODES_MAX:
            fingerprint = None
        return saved, reader.memory_bytes, fingerprint

    def save_tree(
        self,
        tree: Tree,
        lower: Sequence[str],
        base: Sequence[str],
        partial: Sequence[str],
        in_log: Container[bytes],
        hold: Callable[[str], None],
    ) -> Saved:
        """Store files as layers; see `saving.save_tree`.

        Its `others` are two stacks of layers: `base` is complete, and `partial` can lack chunks.
        """
        earlier = self.each(lower)
        others = [*self.each(base), *self.each(partial)]
        lacking = set[str]()
        for level in reversed(others):  # a chunk is taken from the first layer that lists it
            lacking.difference_update(level.chunks)
            if level.blob not in base:
                blob = self.chunks.open(level.blob)
                lacking.update(map(blob.index.name, blob.missing()))
        levels = save_tree(self.chunks, tree, earlier, others, in_log, hold, lacking)
        self._cache_all(levels)
        return describe(levels, earlier) if levels else Saved((), 0, 0, (), False)


@form_of(Levels)
class _LevelsForm(Form):
    """Gives each worker a cache of its own."""

    chunks: ChunkStore

    @classmethod
    def of(cls, levels: Levels) -> Self:
        return cls(levels.chunks)

    def build(self) -> Levels:
        return _levels_of_worker(self.chunks)


_levels_of_worker = functools.cache(Levels)

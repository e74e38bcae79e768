"""Finds what a step has changed in its sandbox, and appends the new chunks to a log."""

import contextlib
import errno
from collections import ChainMap
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.logs import steps
from prism_agent.data.logs.log import LogReader
from prism_agent.data.logs.new_chunks import ChunkSink, NewChunks
from prism_agent.data.logs.segment import HAS_FILES, Place
from prism_agent.data.logs.steps import Delta, StepCheckpoint, StepRecord, encode_places
from prism_agent.data.snapshots.inodes import Fingerprint
from prism_agent.data.snapshots.layer_format import data_chunk_sizes, encode_manifest
from prism_agent.data.snapshots.levels import Levels
from prism_agent.data.snapshots.saving import DiskAccess, DiskReader, Level, ReaderState
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_agent.data.snapshots.tree import (
    Change,
    Piece,
    Tree,
    changes_between,
    memory_bytes_of,
)
from prism_agent.data.workers.allowance import check_allowance
from prism_contract.errors import PrismError
from prism_contract.limits import KIB

#: A larger delta is stored as chunks, so that a list of steps need not read it.
_INLINE_BYTES_MAX: Final = 16 * KIB
#: A checkpoint follows after this many deltas, if they are larger than the last checkpoint. So a
#: reader replays few steps, and checkpoints at most double the size of the metadata.
_DELTAS_MAX: Final = 128


class Trees(NamedTuple):
    """The files before and after a step, on the same image, and a function that reads both."""

    old: Tree
    new: Tree
    read: Callable[[Piece], bytes]


class Changes(NamedTuple):
    """What a step has changed.

    Attributes:
        record: Its record, without a message.
        added_bytes: Size of its new chunks in the log.
        is_cut: As `DiskReader.is_cut`.
        has_containers: As `DiskReader.has_containers`; None if the disk was not read.
    """

    record: StepRecord = StepRecord()
    added_bytes: int = 0
    is_cut: bool = False
    has_containers: bool | None = None


class TrackerState(NamedTuple):
    """The fields of a `FileTracker` as plain data."""

    disk_key: str
    reader: ReaderState
    below: StepCheckpoint
    places: dict[bytes, Place]
    deltas_left: int
    delta_bytes_left: int


class FileTracker:
    """Follows the files of a sandbox, in a `JobRunner`. For one thread at a time. Methods block.

    The caller must append the record of each result to the log, or else use a new tracker.

    Args:
        layers: Has all layers below the sandbox's disk.
        log: The log of the sandbox.
        sink: Appends to that log.
        stream: The id of its stream.
    """

    def __init__(self, layers: Levels, log: LogReader, sink: ChunkSink, stream: str) -> None:
        self._sink = sink
        self._layers = layers
        self._log = log
        self._stream = stream
        #: The disk, by its `SourceDisk.key`, and the layers below it.
        self._disk_key = ""
        self._reader: DiskReader | None = None
        self._levels: list[Level] = []
        #: The chunks of the files in these layers; None until they are needed.
        self._earlier_chunks: set[bytes] | None = None
        #: The files of the last step that has files; None if this tracker has stored none yet.
        self._tree: Tree | None = None
        self._below = StepCheckpoint("", "", (), ())
        #: The places of the chunks that the steps since the last checkpoint have named.
        self._places: dict[bytes, Place] = {}
        #: The next checkpoint is due when both have run out.
        self._deltas_left = self._delta_bytes_left = 0
        #: Approximate memory of the tree of these layers, which other sandboxes may share.
        self.shared_bytes = 0

    @property
    def shared_tree(self) -> Tree:
        """The tree of the layers below the disk."""
        return self._levels[-1].tree if self._levels else {}

    @property
    def own_bytes(self) -> int:
        """Approximate memory that only this tracker uses."""
        return max(0, self._reader.memory_bytes - self.shared_bytes) if self._reader else 0

    @property
    def fingerprint(self) -> Fingerprint | None:
        """As `DiskReader.fingerprint`."""
        return self._reader.fingerprint if self._reader else None

    @property
    def is_cut(self) -> bool:
        """As `DiskReader.is_cut`."""
        return self._reader is not None and self._reader.is_cut

    @property
    def has_containers(self) -> bool:
        """As `DiskReader.has_containers`."""
        return self._reader is not None and self._reader.has_containers

    def dump(self) -> TrackerState | None:
        """Return its state; None if it has stored no files."""
        if self._reader is None or self._tree is None:
            return None
        return TrackerState(
            disk_key=self._disk_key,
            reader=self._reader.dump(self._tree),
            below=self._below,
            places=self._places,
            deltas_left=self._deltas_left,
            delta_bytes_left=self._delta_bytes_left,
        )

    def load(self, state: TrackerState, source: SourceDisk) -> None:
        """Undo `dump` in a new tracker. No changes of files may have been appended since then."""
        self._places = state.places
        if state.disk_key == source.key:  # the layers of an earlier disk may be gone
            self._reader = self._new_reader(source)
            self._tree = self._reader.load(state.reader)
            self._below = state.below
            self._deltas_left = state.deltas_left
            self._delta_bytes_left = state.delta_bytes_left

    def _new_reader(self, source: SourceDisk) -> DiskReader:
        self._levels = self._layers.each(source.layers)
        self._disk_key = source.key
        self._earlier_chunks = None
        self.shared_bytes = memory_bytes_of(self.shared_tree)
        return DiskReader(source.key, self.shared_tree, deduplicates=True)

    def read(
        self,
        source: SourceDisk,
        access: DiskAccess | None,
        below: StepCheckpoint,
        check: Callable[[int], None],
    ) -> tuple[StepRecord, Trees | None]:
        """Return the changes since the last call. After a failure, the next call has them too.

        There are no trees if nothing has changed, or if the earlier files are unknown.

        Args:
            source: The sandbox's disk.
            access: Mounts and freezes it. None means that it is empty, and is not read.
            below: Its image, and those of its layers that the cluster keeps.
            check: Called with the size of the new data so far. If it raises, nothing is appended.

        Raises:
            OSError, PrismError: See `DiskReader.reading`.
        """
        if self._reader is None or self._disk_key != source.key:
            self._reader = self._new_reader(source)
            self._deltas_left = self._delta_bytes_left = 0
        chunks = NewChunks(self._sink, self._places, check)
        with contextlib.closing(chunks):
            draft = _Draft(chunks, partial(self._is_kept, below))
            if access is None:
                return self._store(self.shared_tree, below, draft)
            with self._reader.reading(source, access, draft.add) as tree:
                return self._store(tree, below, draft)

    def _is_kept(self, below: StepCheckpoint, digest: bytes) -> bool:
        """Return whether readers find a chunk outside this log."""
        name = digest.hex()
        if any(name in each.chunks for each in self._levels[: len(below.layers)]):
            return True
        if not (below.needs_earlier and any(name in each.chunks for each in self._levels)):
            return False
        # Other nodes make other layers of that step, which need only the chunks of its files.
        if self._earlier_chunks is None:
            files = (it for each in self.shared_tree.values() for it in each.files.values())
            self._earlier_chunks = {piece.chunk for it in files for piece in it.pieces}
        return digest in self._earlier_chunks

    def _store(
        self, tree: Tree, below: StepCheckpoint, draft: "_Draft"
    ) -> tuple[StepRecord, Trees | None]:
        checkpoint, changes = self._compare(tree, below)
        if checkpoint is None and not changes:
            self._tree = tree
            return StepRecord(), None
        try:
            manifest = encode_manifest(changes)
        except ValueError as error:
            raise OSError(errno.EFBIG, str(error)) from None
        sizes = data_chunk_sizes(changes)
        blobs = [it.blob for it in self._levels]
        named = {} if checkpoint else self._places
        new = [it for it in sizes if it not in named and not draft.is_kept(it)]
        for digest in draft.chunks.missing(new):
            data = self._layers.read(blobs, Piece(0, sizes[digest], digest, sizes[digest]))
            if draft.add(data) != digest:
                raise OSError(errno.EIO, "a chunk of its snapshot is damaged")
        places = draft.chunks.store(new)
        absent = b"\0".join(_absent_paths(changes, tree))
        delta = msgspec.msgpack.encode(Delta(manifest, encode_places(places.items()), absent))
        record = draft.record_of(checkpoint, delta)
        trees = self._trees(tree, below, places)
        named.update(places)
        self._tree = tree
        self._places = named
        self._below = below
        self._deltas_left = _DELTAS_MAX if checkpoint else self._deltas_left - 1
        self._delta_bytes_left = len(delta) if checkpoint else self._delta_bytes_left - len(delta)
        return record, trees

    def _compare(
        self, tree: Tree, below: StepCheckpoint
    ) -> tuple[StepCheckpoint | None, list[Change]]:
        is_due = max(self._deltas_left, self._delta_bytes_left) <= 0
        if not is_due and (changes := changes_between(self._tree or {}, tree)) is not None:
            return None, changes
        lower_tree = self._levels[len(below.layers) - 1].tree if below.layers else {}
        if (changes := changes_between(lower_tree, tree)) is not None:
            return below, changes
        return replace(below, lists_all=True), changes_between({}, tree) or []

    def _trees(self, tree: Tree, below: StepCheckpoint, places: dict[bytes, Place]) -> Trees | None:
        if self._tree is None:
            last = self._replay_last()
        else:
            last = steps.StepFiles((), self._below, self._tree, self._places)
        if last is None or last.checkpoint.image_digest != below.image_digest:
            return None
        read_lower = partial(self._layers.read, [it.blob for it in self._levels])
        read = steps.piece_reader(self._log, ChainMap(places, last.places), read_lower)
        return Trees(last.tree, tree, read)

    def _replay_last(self) -> steps.StepFiles | None:
        """Return the last files that an earlier tracker has stored, if they can be read now.

        Only the list of changed paths needs them, so their absence must not fail the step.
        """
        entries = [it for it in self._log.entries(self._stream) if it.flags & HAS_FILES]
        with contextlib.suppress(OSError, PrismError):  # only the object store may have them
            if entries:
                needed = steps.steps_to_replay(entries, entries[-1].number)
                checkpoint = steps.read_checkpoint(self._log, needed[0])
                start = steps.before_checkpoint(checkpoint, self._layers.tree)
                return steps.replay(self._log, start, needed)
        return None


def _absent_paths(changes: Sequence[Change], tree: Tree) -> Iterator[bytes]:
    for path, directory, is_new in changes:
        if not is_new:
            yield from (path + b"/" + it for it in directory.files if it not in tree[path].files)


class _Draft:
    """The data of a step that is being read. The log does not repeat a chunk that `is_kept`."""

    def __init__(self, chunks: NewChunks, is_kept: Callable[[bytes], bool]) -> None:
        self.chunks = chunks
        self.is_kept = is_kept

    def add(self, data: bytes) -> bytes:
        check_allowance()
        digest = blake3(data).digest()
        if not self.is_kept(digest):
            self.chunks.add(digest, data)
        return digest

    def record_of(self, checkpoint: StepCheckpoint | None, delta: bytes) -> StepRecord:
        if len(delta) <= _INLINE_BYTES_MAX:
            return StepRecord(b"", checkpoint, delta)
        if len(delta) > steps.DELTA_BYTES_MAX:
            raise OSError(errno.EFBIG, "it has too many files")
        digests = []
        for start in range(0, len(delta), CHUNK_BYTES):
            digests.append(blake3(part := delta[start : start + CHUNK_BYTES]).digest())
            self.chunks.add(digests[-1], part)
        stored = self.chunks.store(digests)
        places = encode_places((it, stored[it]) for it in digests)
        return StepRecord(b"", checkpoint, delta_chunks=places)

"""The record of a step, and how the files after a step are read from a log.

A record has the changes since the step before it. A *checkpoint* has instead the changes since
some layers of the history's *base snapshot*: a snapshot from which the sandbox descends, and which
the cluster keeps, so that the log need not repeat its data.
"""

import functools
import struct
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, Self, TypeVar

import msgspec
from google.protobuf.message import DecodeError
from prism.history.v1 import history_pb2

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.chunks.grants import NewBlob
from prism_agent.data.logs import grants  # noqa: F401 - declares the form of logs for jobs
from prism_agent.data.logs.log import LogReader
from prism_agent.data.logs.segment import CHECKPOINT, HAS_CHANGES, Entry, Place, damaged
from prism_agent.data.snapshots.budget import MEMORY_BYTES_MAX
from prism_agent.data.snapshots.layer_format import MANIFEST_BYTES_MAX, decode_manifest
from prism_agent.data.snapshots.levels import Levels
from prism_agent.data.snapshots.saving import Saved
from prism_agent.data.snapshots.tree import Piece, Tree, apply, memory_bytes_of, unshared_paths
from prism_agent.data.workers.allowance import check_allowance
from prism_agent.data.workers.jobs import (
    Form,
    form_of,
    job,
)
from prism_agent.linux.node_size import cache_bytes, pool_size
from prism_contract.limits import MIB

#: The digest of a chunk, and its `Place`.
_CHUNK: Final = struct.Struct("<32sIII")
#: A `Place` in the table of a layer. A size of 0 means that the log does not have the chunk.
_PLACE: Final = struct.Struct("<III")
#: A larger encoded `Delta` is refused before it is read into memory.
DELTA_BYTES_MAX: Final = 2 * MANIFEST_BYTES_MAX
#: How many chunks the steps of a checkpoint may name. A replay keeps their places in memory.
_CHUNKS_MAX: Final = 8_000_000
#: Chunks that a reader keeps decompressed. Many small files share one.
_CACHED_CHUNKS_MAX: Final = 16
#: How many trees of steps a process caches. The next step is then one delta.
_CACHED_MAX: Final = pool_size(16)
#: Their total size, which must leave room in a worker for its other caches.
_CACHED_BYTES_MAX: Final = cache_bytes(256 * MIB, 512 * MIB)
_Decoded = TypeVar("_Decoded")


class StepCheckpoint(msgspec.Struct, frozen=True, array_like=True):
    """What lies below the files of some steps. The first fields are as in `Snapshot`.

    Attributes:
        layers: The lowest layers of the base snapshot.
        lists_all: Whether the changes apply to an empty tree, and not to that of these layers.
        needs_earlier: Whether the log also omits the data of the step from which its sandbox has
            recovered.
    """

    image_digest: str
    image_content_digest: str
    host_directories: tuple[str, ...]
    layers: tuple[str, ...]
    lists_all: bool = False
    needs_earlier: bool = False


class Delta(msgspec.Struct, frozen=True, array_like=True):
    """The changes of one step.

    Attributes:
        manifest: As in a layer.
        chunks: The places of the chunks that no step since the checkpoint has named.
        absent: Paths, separated by NUL, whose whiteouts only remove a file of an earlier step.
    """

    manifest: bytes
    chunks: bytes
    absent: bytes


class StepRecord(msgspec.Struct, frozen=True, array_like=True):
    """A step. One that changes no file has only its `message`, a prism.history.v1.Step.

    Attributes:
        delta: The encoded `Delta`, if it is small.
        delta_chunks: Otherwise the places of the chunks that contain it.
        path_chunks: The places of the chunks with all changed paths, unless `message` has all.
        result: In a restorable sandbox: the `StoredResult` of its call.
        losses: The `Loss` of a recovery from this step, in MessagePack; empty if there is none.
        restored_epoch: The epoch of the last restore on this node up to this step, or 0.
    """

    message: bytes = b""
    checkpoint: StepCheckpoint | None = None
    delta: bytes = b""
    delta_chunks: bytes = b""
    path_chunks: bytes = b""
    result: bytes = b""
    losses: bytes = b""
    restored_epoch: int = 0


class StepFiles(NamedTuple):
    """The files after a step. Chunks without a place are in the layers of the checkpoint.

    Attributes:
        steps: The result of `steps_to_replay`.
    """

    steps: Sequence[Entry]
    checkpoint: StepCheckpoint
    tree: Tree
    places: dict[bytes, Place]


def piece_reader(
    log: LogReader, places: Mapping[bytes, Place], read_lower: Callable[[Piece], bytes]
) -> Callable[[Piece], bytes]:
    """Return a blocking function that reads pieces. `read_lower` reads those without a place."""

    @functools.lru_cache(_CACHED_CHUNKS_MAX)
    def read_chunk(digest: bytes) -> bytes:
        return b"".join(log.chunks([(digest, places[digest])]))

    def read(piece: Piece) -> bytes:
        if piece.chunk not in places:
            return read_lower(piece)
        return read_chunk(piece.chunk)[piece.start : piece.start + piece.size]

    return read


def encode_places(places: Iterable[tuple[bytes, Place]]) -> bytes:
    """Encode the digests and the places of chunks."""
    return b"".join(_CHUNK.pack(digest, *place) for digest, place in places)


def decode_places(data: bytes) -> list[tuple[bytes, Place]]:
    """Undo `encode_places`. Raises an OSError."""
    if len(data) % _CHUNK.size:
        raise damaged("a list of chunks is invalid")
    return [(digest, Place(*place)) for digest, *place in _CHUNK.iter_unpack(data)]


def place_in_table(table: bytes, number: int) -> Place | None:
    """Return the place of a layer's chunk, given a table from `StepTrees.locate`."""
    if _PLACE.size * (number + 1) > len(table):
        return None
    place = Place._make(_PLACE.unpack_from(table, _PLACE.size * number))
    return place if place.size else None


def _decode(data: bytes, kind: type[_Decoded]) -> _Decoded:
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise damaged(str(error)) from None


def decode_record(data: bytes) -> StepRecord:
    """Decode a record. Raises an OSError."""
    return _decode(data, StepRecord)


def read_records(log: LogReader, entries: Sequence[Entry]) -> Iterator[StepRecord]:
    """Yield the records of some steps. Blocking. Raises like `LogReader`."""
    return map(decode_record, log.records(entries))


def parse_step(record: StepRecord) -> history_pb2.Step:
    """Return the message of a record. Raises an OSError."""
    try:
        return history_pb2.Step.FromString(record.message)
    except DecodeError:
        raise damaged("a step is invalid") from None


def read_delta(log: LogReader, record: StepRecord) -> Delta:
    """Return the changes of a step that has some. Blocking. Raises like `LogReader`."""
    if len(parts := decode_places(record.delta_chunks)) > DELTA_BYTES_MAX // CHUNK_BYTES:
        raise damaged("a step is too large")
    check_allowance(len(parts) * CHUNK_BYTES)
    return _decode(record.delta or b"".join(log.chunks(parts)), Delta)


def steps_to_replay(entries: Sequence[Entry], number: int) -> list[Entry]:
    """Return the last checkpoint up to a step, and the steps with changes after it."""
    steps = [it for it in entries if it.number <= number and it.flags & (HAS_CHANGES | CHECKPOINT)]
    checkpoints = [at for at, it in enumerate(steps) if it.flags & CHECKPOINT]
    if not checkpoints:
        raise damaged("a step has no checkpoint")
    return steps[checkpoints[-1] :]


def read_checkpoint(log: LogReader, entry: Entry) -> StepCheckpoint:
    """Return the checkpoint of a step that has one. Blocking. Raises like `LogReader`."""
    (record,) = read_records(log, [entry])
    if record.checkpoint is None:
        raise damaged("a step has no checkpoint")
    return record.checkpoint


def before_checkpoint(
    checkpoint: StepCheckpoint, tree_of: Callable[[Sequence[str]], Tree]
) -> StepFiles:
    """Return the files from which `replay` begins. `tree_of` returns the tree of some layers."""
    return StepFiles((), checkpoint, {} if checkpoint.lists_all else tree_of(checkpoint.layers), {})


def replay(log: LogReader, earlier: StepFiles, steps: Sequence[Entry]) -> StepFiles:
    """Return the files after `steps`, which begin with `earlier.steps`. Blocking.

    Raises:
        OSError, ObjectStoreError: The log cannot be read, or no sandbox can have these files.
    """
    tree = earlier.tree
    places = dict(earlier.places)
    unchecked_bytes = 0
    for record in read_records(log, steps[len(earlier.steps) :]):
        delta = read_delta(log, record)
        places.update(decode_places(delta.chunks))
        tree = _apply(tree, delta)
        unchecked_bytes += len(delta.manifest) + len(delta.chunks)
        if unchecked_bytes > CHUNK_BYTES:
            unchecked_bytes = 0
            if len(places) > _CHUNKS_MAX or memory_bytes_of(tree) > MEMORY_BYTES_MAX:
                raise damaged("a step has too many files")
    return StepFiles(steps, earlier.checkpoint, tree, places)


class Step(NamedTuple):
    """All that is needed to read the files after a step. `steps` is from `steps_to_replay`."""

    log: LogReader
    steps: Sequence[Entry]
    checkpoint: StepCheckpoint
    #: With `StepCheckpoint.needs_earlier`: the layers of that step, which can lack their data.
    earlier: tuple[str, ...] = ()


class _Cached(NamedTuple):
    """The files of a step in the cache of `StepTrees`.

    Attributes:
        size_bytes: The memory of the tree.
        added_bytes: The memory that it does not share with the previous cached tree of its
            checkpoint.
    """

    files: StepFiles
    size_bytes: int
    added_bytes: int


class StepTrees:
    """Replays steps, through a `JobRunner`. Thread-safe. Methods block, and raise like `replay`."""

    def __init__(self, levels: Levels) -> None:
        self.levels = levels
        self._lock = threading.Lock()
        #: By the id of a log and the last step with changes, the oldest first.
        self._cached: dict[tuple[str, Entry], _Cached] = {}

    def files(self, step: Step) -> StepFiles:
        """Return the files after a step."""
        log, steps, checkpoint, _ = step
        cached = (self._cached.get((log.id, it)) for it in reversed(steps))
        earlier = next((it.files for it in cached if it), None)
        if earlier is not None and len(earlier.steps) == len(steps):
            return earlier
        files = replay(log, earlier or before_checkpoint(checkpoint, self.levels.tree), steps)
        check_allowance(size_bytes := memory_bytes_of(files.tree))
        with self._lock:
            entry = _Cached(files, size_bytes, self._added_bytes(log.id, files))
            self._cached.setdefault((log.id, steps[-1]), entry)
            while len(self._cached) > _CACHED_MAX or self._cached_bytes() > _CACHED_BYTES_MAX:
                del self._cached[next(iter(self._cached))]
        return files

    def _cached_bytes(self) -> int:
        """Count the oldest tree of each checkpoint, and what each later one adds to it."""
        sizes: dict[tuple[str, Entry], int] = {}
        for (log_id, _), it in self._cached.items():
            key = log_id, it.files.steps[0]
            sizes[key] = sizes[key] + it.added_bytes if key in sizes else it.size_bytes
        return sum(sizes.values())

    def _added_bytes(self, log_id: str, files: StepFiles) -> int:
        """Return `_Cached.added_bytes` for a new entry; 0 if it is the first of its checkpoint."""
        tree = files.tree
        for (other_id, _), it in reversed(self._cached.items()):
            if other_id == log_id and it.files.steps[0] == files.steps[0]:
                paths = unshared_paths(it.files.tree, tree)
                changed = {path: tree[path] for path in paths if path in tree}
                return memory_bytes_of(changed) + sys.getsizeof(tree) + sys.getsizeof(files.places)
        return 0

    @job()
    def save(
        self: "StepTrees", step: Step, lower: Sequence[str], layer: NewBlob
    ) -> tuple[Saved, dict[str, bytes]]:
        """Make layers of a step, without the data that its log has. Also `locate` that data.

        Args:
            step: The step.
            lower: Some layers with earlier files of its sandbox.
            layer: Pins the new layer.
        """
        files = self.files(step)
        saved = self.levels.save_tree(
            files.tree, lower, step.checkpoint.layers, step.earlier, files.places, layer.hold
        )
        return saved, self._tables(files, [blob_id for blob_id, _ in saved.layers])

    @job()
    def locate(self: "StepTrees", step: Step, blobs: Sequence[str]) -> dict[str, bytes]:
        """Return a table for each layer that `save` has made; see `place_in_table`."""
        return self._tables(self.files(step), blobs)

    def _tables(self, files: StepFiles, blobs: Sequence[str]) -> dict[str, bytes]:
        tables = {}
        for blob_id in (it for it in blobs if it not in files.checkpoint.layers):
            index = self.levels.chunks.open(blob_id).index
            digests = (bytes.fromhex(index.name(it)) for it in range(index.content_chunks))
            places = (files.places.get(it, (0, 0, 0)) for it in digests)
            tables[blob_id] = b"".join(_PLACE.pack(*it) for it in places)
        return tables


@form_of(StepTrees)
class _StepTreesForm(Form):
    """Gives each worker a cache of its own."""

    levels: Levels

    @classmethod
    def of(cls, trees: StepTrees) -> Self:
        return cls(trees.levels)

    def build(self) -> StepTrees:
        return _trees_of_worker(self.levels)


_trees_of_worker = functools.cache(StepTrees)


def _apply(tree: Tree, delta: Delta) -> Tree:
    try:
        changes = decode_manifest(delta.manifest)
        tree = apply(tree, changes)
    except (ValueError, KeyError) as error:
        raise damaged(str(error)) from None
    # Only the changed directories are new objects. Other trees share the remaining ones.
    changed = {each.path for each in changes} & tree.keys()
    for path in delta.absent.split(b"\0", len(delta.manifest) // 8):
        directory, _, name = path.rpartition(b"/")
        if directory in changed:
            tree[directory].files.pop(name, None)
    return tree

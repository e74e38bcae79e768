"""The packs of a history: blobs with steps, and with the layers of their files (docs/adr/0200).

    | chunks of the layers | manifest |

The manifest has the steps and the index of each layer, from which a node can make the layer again.
As in git, packs keep a thousand steps in a few files. A new pack is merged with earlier packs that
are not much larger. That copies no data, because blobs share their chunks.
"""

import errno
import functools
from array import array
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from prism_agent.data.chunks.blob import CHUNK_BYTES, Index, blake3_digest
from prism_agent.data.chunks.store import ID, ChunkStore
from prism_contract.limits import HISTORY_PACKS_MAX, MIB, SNAPSHOT_LAYERS_MAX

#: Size limit for the manifest of a merged pack. No manifest is larger than twice this size.
_MERGED_BYTES_MAX: Final = 32 * MIB
#: Writing this many manifest bytes takes as long as creating one more link to a chunk.
_LINK_BYTES: Final = 4096
#: Number of manifests cached in memory.
_OPEN_MAX: Final = 8


class Files(msgspec.Struct, frozen=True, array_like=True):
    """The files of a sandbox at one moment. See `saving.Saved` for the fields."""

    layers: tuple[tuple[str, int], ...] = ()
    needs_disk: bool = False
    hole_bytes: int = 0

    @property
    def blobs(self) -> tuple[str, ...]:
        """The ids of the layers, the lowest first."""
        return tuple(blob_id for blob_id, _ in self.layers)


class PackedStep(msgspec.Struct, frozen=True, array_like=True):
    """A step: its number, its encoded prism.history.v1.Step, and its files, if it has them."""

    number: int
    message: bytes
    files: Files | None


class _Manifest(msgspec.Struct, array_like=True):
    steps: list[PackedStep]
    #: The index of each layer, by the layer's id.
    indexes: dict[str, bytes]


class Pack(NamedTuple):
    """The id of the blob of a pack, and the size of its chunks."""

    blob: str
    size_bytes: int


class Packer:
    """Adds steps to the packs of one history. For one thread at a time. Methods block.

    Args:
        chunks: Has all chunks of the packs.
        packs: The packs so far, the oldest first.

    Raises:
        OSError: They cannot be read.
    """

    def __init__(self, chunks: ChunkStore, packs: Sequence[Pack]) -> None:
        self._chunks = chunks
        self.packs = tuple(packs)
        #: The ids of the layers, and the names of the chunks, that the packs have.
        self._known: set[str] = set()
        for pack in packs:
            self._known.update(_read_manifest(chunks, pack.blob).indexes)
            self._known.update(name for name, _ in _content_chunks(chunks.open(pack.blob).index))

    def add(self, steps: Sequence[PackedStep], hold: Callable[[str], None]) -> None:
        """Store steps without a sync, and pin their pack. Their layers must be complete and pinned.

        Raises:
            OSError: They cannot be stored. Then nothing has changed.
        """
        chunks, manifest = self._chunks, _Manifest([*steps], {})
        #: By the name of a chunk: a blob that has it, and its size.
        data: dict[str, tuple[str, int]] = {}
        for blob_id in {
            it for each in steps if each.files for it in each.files.blobs
        } - self._known:
            index = chunks.open(blob_id).index
            manifest.indexes[blob_id] = bytes(index.data)
            for number in range(index.count):
                if (name := index.name(number)) not in self._known:
                    data[name] = blob_id, index.size(number)
        new = [*manifest.indexes, *data]
        packs, manifest_bytes = [*self.packs], len(msgspec.msgpack.encode(manifest))
        while packs:
            index = chunks.open(last := packs[-1].blob).index
            earlier_manifest_bytes = index.size_bytes - index.content_bytes
            weight = len(data) + 1 + manifest_bytes // _LINK_BYTES
            is_large = index.content_chunks + earlier_manifest_bytes // _LINK_BYTES > 2 * weight
            if is_large or manifest_bytes + earlier_manifest_bytes > _MERGED_BYTES_MAX:
                break
            earlier = _read_manifest(chunks, packs.pop().blob)
            manifest = _Manifest(earlier.steps + manifest.steps, earlier.indexes | manifest.indexes)
            data = {name: (last, size) for name, size in _content_chunks(index)} | data
            manifest_bytes += earlier_manifest_bytes
        if len(packs) >= HISTORY_PACKS_MAX or manifest_bytes > 2 * _MERGED_BYTES_MAX:
            raise OSError(errno.EFBIG, "the history is too large")
        self.packs = (*packs, self._write(msgspec.msgpack.encode(manifest), data, hold))
        self._known.update(new)

    def _write(
        self, text: bytes, data: dict[str, tuple[str, int]], hold: Callable[[str], None]
    ) -> Pack:
        chunks, ends, names = self._chunks, array("Q", [0]), [*data]
        directory = chunks.new_directory()
        try:
            for name, (blob_id, size) in data.items():
                chunks.share_chunk(blob_id, directory, name, size)
                ends.append(ends[-1] + size)
            content_bytes = ends[-1]
            for start in range(0, len(text), CHUNK_BYTES):
                names.append(blake3_digest(part := text[start : start + CHUNK_BYTES]))
                chunks.put(directory, names[-1], part)
                ends.append(ends[-1] + len(part))
            index = Index.encode(ends[1:], bytes.fromhex("".join(names)), content_bytes, 0, b"")
            chunks.put_index(directory, index)
            hold(blob_id := blake3_digest(index))
            chunks.keep(directory, blob_id)
        finally:
            chunks.remove(directory)
        return Pack(blob_id, ends[-1] + len(index))


def read_steps(chunks: ChunkStore, packs: Sequence[str], first: int) -> Iterator[PackedStep]:
    """Yield the steps from a number on. Blocking. Raises an OSError if a manifest is not here."""
    for blob_id in packs:
        yield from (each for each in _read_manifest(chunks, blob_id).steps if each.number >= first)


def unpack(
    chunks: ChunkStore, packs: Sequence[str], files: Files, hold: Callable[[str], None]
) -> None:
    """Rebuild the layers of a step from complete packs, and pin them. Blocking.

    Raises:
        OSError: The packs lack some of them, or they cannot be stored.
    """
    if len(files.layers) > SNAPSHOT_LAYERS_MAX or not all(map(ID.fullmatch, files.blobs)):
        raise _damaged("a step has invalid layers")
    sizes = [size for _, size in files.layers]
    if min((*sizes, files.hole_bytes)) < 0 or max(sum(sizes), files.hole_bytes) > 2**62:
        raise _damaged("a step has invalid sizes")
    for blob_id in files.blobs:
        hold(blob_id)
        try:
            blob = chunks.open(blob_id)
        except FileNotFoundError:
            indexes = (
                _read_manifest(chunks, each).indexes.get(blob_id) for each in reversed(packs)
            )
            try:
                blob = chunks.add_index(blob_id, next(filter(None, indexes), b""))
            except ValueError as error:
                raise _damaged(str(error)) from None
        if missing := {blob.index.name(it): blob.index.size(it) for it in blob.missing()}:
            # Do not link from the chunk pool, which also has the chunks of other projects.
            for pack in packs:
                for name, size in _content_chunks(chunks.open(pack).index):
                    if missing.get(name) == size:
                        _share(chunks, pack, blob.path, name, missing.pop(name))
            if missing:
                raise _damaged("it lacks a chunk")


def _share(chunks: ChunkStore, pack: str, directory: str, name: str, size: int) -> None:
    try:  # noqa: SIM105 - there can be a million chunks
        chunks.share_chunk(pack, directory, name, size)
    except FileExistsError:  # another call unpacks the same layer
        pass


def _content_chunks(index: Index) -> Iterator[tuple[str, int]]:
    return ((index.name(number), index.size(number)) for number in range(index.content_chunks))


@functools.lru_cache(_OPEN_MAX)
def _read_manifest(chunks: ChunkStore, blob_id: str) -> _Manifest:
    """Return the manifest of a pack, which may come from a hostile node. Do not change it."""
    blob = chunks.open(blob_id)
    if blob.index.size_bytes - blob.index.content_bytes > 2 * _MERGED_BYTES_MAX:
        raise _damaged("its manifest is too large")
    parts = [blob.read(number) for number in range(blob.index.content_chunks, blob.index.count)]
    if None in parts:
        raise _damaged("it lacks a chunk")
    try:
        return msgspec.msgpack.decode(b"".join(filter(None, parts)), type=_Manifest)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise _damaged(str(error)) from None


def _damaged(why: str) -> OSError:
    return OSError(errno.EIO, f"a history is damaged: {why}")

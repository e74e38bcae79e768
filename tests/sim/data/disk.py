"""The disk of a node, in memory. Each layer and each disk of a sandbox is one chunk of text."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import msgspec
from prism_agent.data.snapshots.packs import Files, Pack, PackedStep

from prism_agent.data.chunks.blob import blake3_digest
from prism_agent.data.images.manifests import digest_of
from prism_agent.data.images.records import Layer
from prism_agent.data.snapshots.saving import Saved
from tests.sim.data.processes import block


@dataclass(order=True)
class MemoryPath:
    """Replaces `Path`. `files` has the latest write last, and None for a directory."""

    path: str
    files: dict[str, Any]

    def __truediv__(self, name: str) -> MemoryPath:
        return MemoryPath(f"{self.path}/{name}", self.files)

    @property
    def name(self) -> str:
        return self.path.rpartition("/")[2]

    @property
    def stem(self) -> str:
        return self.name.partition(".")[0]

    def with_suffix(self, suffix: str) -> MemoryPath:
        return self.with_name(self.stem + suffix)

    def with_name(self, name: str) -> MemoryPath:
        return MemoryPath(self.path.removesuffix(self.name) + name, self.files)

    def mkdir(self, **_: object) -> None:
        self.files.setdefault(self.path)

    def exists(self) -> bool:
        return self.path in self.files

    is_file = exists

    def iterdir(self) -> list[MemoryPath]:
        found = (each for each in self.files if each.rpartition("/")[0] == self.path)
        return [MemoryPath(each, self.files) for each in found]

    def glob(self, pattern: str) -> list[MemoryPath]:
        return [each for each in self.iterdir() if each.path.endswith(pattern[1:])]

    def stat(self) -> SimpleNamespace:
        size, order = len(self.read_bytes()), list(self.files).index(self.path)
        return SimpleNamespace(st_size=size, st_mtime=order, st_mtime_ns=order)

    def read_bytes(self) -> bytes:
        if not self.exists():
            raise FileNotFoundError(self.path)
        return self.files[self.path]

    def write_bytes(self, data: bytes, durable: bool = False) -> None:
        self.unlink()
        self.files[self.path] = data

    def unlink(self, **_: object) -> None:
        self.files.pop(self.path, None)

    def remove_tree(self, **_: object) -> dict[str, Any]:
        inside = [each for each in self.files if f"{each}/".startswith(f"{self.path}/")]
        return {each.removeprefix(self.path): self.files.pop(each) for each in inside}

    def rename(self, target: MemoryPath) -> None:
        self.files.update({target.path + key: it for key, it in self.remove_tree().items()})


class Index:
    """The index of a blob. Like a real one, it lists the files: here, that repeats the chunk."""

    count = content_chunks = 1

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.stored_bytes = self.size_bytes = self.content_bytes = self.device_bytes = len(data)

    def size(self, number: int = 0) -> int:
        return len(self.data)

    disk_bytes = size

    def name(self, number: int) -> str:
        return blake3_digest(self.data)


class Blob:
    """Replaces `Blob`. The file with its chunk can be missing."""

    def __init__(self, path: MemoryPath, index: bytes) -> None:
        self.path, self.index, self.id = path, Index(index), blake3_digest(index)

    def has(self, number: int) -> bool:
        return self.path.exists()

    def read(self, number: int) -> bytes | None:
        return self.path.read_bytes() if self.has(number) else None

    def missing(self) -> list[int]:
        return [] if self.has(0) else [0]

    def first_reads(self) -> list[int]:
        return []

    def remove_damaged(self) -> None:
        pass


class Chunks:
    """Replaces `ChunkStore`."""

    used_bytes = 0

    def __init__(self, directory: MemoryPath) -> None:
        self.directory = directory
        self._indexes: dict[str, bytes] = directory.files.setdefault(directory.path, {})

    def ids(self) -> set[str]:
        return set(self._indexes)

    def open(self, blob_id: str) -> Blob:
        if blob_id not in self._indexes:
            raise FileNotFoundError(blob_id)
        return Blob(self.directory / blob_id, self._indexes[blob_id])

    def add_index(self, blob_id: str, data: bytes, first_reads: object = ()) -> Blob:
        self._indexes[blob_id] = data
        return self.open(blob_id)

    def add_chunk(self, blob: Blob, number: int, data: bytes) -> None:
        self.open(blob.id).path.write_bytes(data)

    def keep(self, draft: Draft, blob_id: str) -> None:
        self.add_chunk(self.add_index(blob_id, draft.data), 0, draft.data)

    def discard(self, blob_id: str) -> None:
        self.open(blob_id).path.unlink()
        del self._indexes[blob_id]

    def _do_nothing(self, *_: object) -> None:
        pass

    link_chunk = remove = recover = measure = _do_nothing


class Draft:
    """Replaces `Draft` and `IndexBuilder`."""

    def __init__(self, chunks: Chunks | None = None) -> None:
        self.directory, self.data, self.disk_bytes = self, b"", 0


def index_layer(draft: Draft, archive: Iterable[bytes], check: Callable[[int], None]) -> Layer:
    data = draft.data = b"".join(archive)
    check(len(data))
    return Layer(digest_of(data), blake3_digest(data), len(data), len(data))


class Mounts:
    """Replaces `LayerFiles`. A mounted layer is the id of its blob."""

    unpack_reason = ""

    def __init__(self, *_: object) -> None:
        pass

    recover = release = prepare = mark_complete = __init__

    def stack(self, layers: Iterable[Layer]) -> tuple[str, ...]:
        return tuple(each.blob for each in layers)

    async def close(self, **_: object) -> None:
        pass


class FilesBlob(Blob):
    """Replaces `FilesBlob`. Its one chunk is equal to its index."""

    def read(self, number: int) -> bytes:
        return self.index.data

    def encode(self) -> bytes:
        return self.index.data


class Saver:
    """Replaces `Saver`. All that a sandbox has written is one layer, on top of those it had."""

    memory_bytes, levels = 1, ()

    def __init__(self, chunks: Chunks, key: str, base: list[Any]) -> None:
        self._chunks = chunks
        self._base = self.blobs = [each.blob for each in base]

    def save(self, source: Any, _: object, hold: Callable[[str], None], check: Any) -> Saved:
        draft, earlier = Draft(), tuple(self.blobs)
        data = draft.data = b" " + source.path.read_bytes()
        check(len(data))
        block()
        hold(blake3_digest(data))
        self._chunks.keep(draft, blake3_digest(data))
        self.blobs = [*dict.fromkeys((*self._base, blake3_digest(data)))]
        return Saved(tuple((each, 1) for each in self.blobs), len(data), len(data), earlier, False)


#: The content of a pack: steps, and the data of their layers by id.
_PACK = msgspec.msgpack.Decoder(tuple[list[PackedStep], dict[str, bytes]])


def _read_pack(chunks: Chunks, blob_id: str, *, is_whole: bool = True) -> Any:
    blob = chunks.open(blob_id)
    return _PACK.decode(blob.path.read_bytes() if is_whole else blob.index.data)


class Packer:
    """Replaces `Packer`. A new pack takes in the last one if there are two."""

    def __init__(self, chunks: Chunks, packs: Sequence[Pack]) -> None:
        self._chunks, self.packs = chunks, tuple(packs)

    def add(self, steps: Sequence[PackedStep], hold: Callable[[str], None]) -> None:
        chunks, draft = self._chunks, Draft()
        earlier, layers = _read_pack(chunks, self.packs[1].blob) if self.packs[1:] else ([], {})
        for blob_id in (it for each in steps if each.files for it in each.files.blobs):
            layers[blob_id] = chunks.open(blob_id).path.read_bytes()
        draft.data = msgspec.msgpack.encode(([*earlier, *steps], layers))
        block()
        hold(blob_id := blake3_digest(draft.data))
        chunks.keep(draft, blob_id)
        self.packs = (*self.packs[:1], Pack(blob_id, len(draft.data)))


def read_steps(chunks: Chunks, packs: Sequence[str], first: int) -> Iterator[PackedStep]:
    for blob_id in packs:
        steps, _ = _read_pack(chunks, blob_id, is_whole=False)
        yield from (each for each in steps if each.number >= first)


def unpack(chunks: Chunks, packs: Sequence[str], files: Files, hold: Callable[[str], None]) -> None:
    layers = {key: it for each in packs for key, it in _read_pack(chunks, each)[1].items()}
    for blob_id in files.blobs:
        hold(blob_id)
        chunks.add_chunk(chunks.add_index(blob_id, layers[blob_id]), 0, layers[blob_id])

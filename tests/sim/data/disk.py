"""The disk of a node, in memory. Each layer and each disk of a sandbox is one chunk of text."""

from __future__ import annotations

import contextlib
import errno
import stat
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from blake3 import blake3

from prism_agent.data.chunks.blob import blake3_digest
from prism_agent.data.content.database import Key, Record
from prism_agent.data.images.manifests import digest_of
from prism_agent.data.images.records import Layer
from prism_agent.data.snapshots import levels
from prism_agent.data.snapshots.saving import Level, Saved
from prism_agent.data.snapshots.tree import UPPERS, Directory, File, Piece, Tree
from tests.sim.data.processes import block, running_loop
from tests.sim.plane.loop import EPOCH_S

#: The beginning of the layer of a step, which has a chunk for each file, as its log has.
_STEP = b"\t"


class _Content(bytes):
    """The data of a file, with the time of its last write."""

    def __init__(self, data: bytes) -> None:
        self.time_s = EPOCH_S + running_loop().time()


@dataclass(order=True)
class MemoryPath:
    """Replaces `Path`. `files` has the latest write last, and None for a directory."""

    path: str
    files: dict[str, Any]

    def __truediv__(self, name: str) -> MemoryPath:
        return MemoryPath(f"{self.path}/{name}", self.files)

    def __fspath__(self) -> str:
        return self.path

    __str__ = __fspath__

    @property
    def parent(self) -> MemoryPath:
        return MemoryPath(self.path.rpartition("/")[0], self.files)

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
        size = len(self.read_bytes())
        order = list(self.files).index(self.path)
        return SimpleNamespace(
            st_size=size, st_mtime=getattr(self.files[self.path], "time_s", 0), st_mtime_ns=order
        )

    def read_bytes(self) -> bytes:
        if not self.exists():
            raise FileNotFoundError(self.path)
        return bytes(self.files[self.path])

    def write_bytes(self, data: bytes, durable: bool = False) -> None:
        self.unlink()
        self.files[self.path] = _Content(data)

    def touch(self) -> None:
        self.write_bytes(b"")

    def unlink(self, **_: object) -> None:
        self.files.pop(self.path, None)

    def remove_tree(self, **_: object) -> dict[str, Any]:
        inside = [each for each in self.files if f"{each}/".startswith(f"{self.path}/")]
        return {each.removeprefix(self.path): self.files.pop(each) for each in inside}

    def rename(self, target: MemoryPath) -> None:
        self.files.update({target.path + key: it for key, it in self.remove_tree().items()})


class Index:
    """The index of a blob. Like a real one, it lists the files: here, that repeats the chunk."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.stored_bytes = self.size_bytes = self.content_bytes = self.device_bytes = len(data)
        self.chunks = data.split() if data.startswith(_STEP) else [data]
        self.count = self.content_chunks = len(self.chunks)

    def size(self, number: int = 0) -> int:
        return len(self.chunks[number])

    disk_bytes = size

    def name(self, number: int) -> str:
        return blake3_digest(self.chunks[number])


class Blob:
    """Replaces `Blob`. The files with its chunks can be missing."""

    def __init__(self, path: MemoryPath, index: bytes) -> None:
        self.path = path
        self.index = Index(index)
        self.id = blake3_digest(index)

    def file(self, number: int) -> MemoryPath:
        return self.path / str(number) if number else self.path

    def has(self, number: int) -> bool:
        return self.file(number).exists()

    def read(self, number: int) -> bytes | None:
        return self.file(number).read_bytes() if self.has(number) else None

    def missing(self) -> list[int]:
        return [it for it in range(self.index.count) if not self.has(it)]

    def first_reads(self) -> list[int]:
        return []

    def remove_damaged(self) -> None:
        pass


class Chunks:
    """Replaces `ChunkStore`."""

    used_bytes = 0

    def __init__(self, directory: MemoryPath) -> None:
        self.directory = directory
        self.damaged = set[str]()
        self.complete = set[str]()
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
        self.open(blob.id).file(number).write_bytes(data)

    def keep(self, draft: Draft, blob_id: str) -> None:
        self.add_chunk(self.add_index(blob_id, draft.data), 0, draft.data)

    def discard(self, blob_id: str) -> None:
        self.complete.discard(blob_id)
        self.open(blob_id).path.remove_tree()
        del self._indexes[blob_id]

    def _do_nothing(self, *_: object) -> None:
        pass

    link_chunk = remove = recover = measure = _do_nothing


class Database:
    """Replaces `Database`. No write is ever lost, and the disk is never full."""

    def __init__(self, path: MemoryPath, **_: object) -> None:
        self._rows: dict[Key, Record] = path.files.setdefault(path.path, {})
        self.get = self._rows.get
        self.unsynced = list
        self.count_caches = int
        self.flush = self.close = self.write_uses = lambda *_: None

    def all(self, kind: str) -> list[Record]:
        return [each for each in self._rows.values() if each.kind == kind]

    def refers_to(self, blob_id: str) -> bool:
        return any(blob_id in each.blobs for each in self._rows.values())

    def write(self, changes: dict[Key, Record | None], _: object) -> set[str]:
        old = {it for key in changes if key in self._rows for it in self._rows.pop(key).blobs}
        self._rows.update({key: each for key, each in changes.items() if each})
        return old


class Draft:
    """Replaces `Draft` and `IndexBuilder`."""

    def __init__(self, chunks: Chunks | None = None) -> None:
        self.directory = self
        self.data = b""
        self.disk_bytes = 0


def index_layer(draft: Draft, archive: Iterable[bytes], check: Callable[[int], None]) -> Layer:
    data = draft.data = b"".join(archive)
    check(len(data))
    return Layer(digest_of(data), blake3_digest(data), len(data), len(data))


class Mounts:
    """Replaces `LayerFiles` and `BlobMounts`. A mounted layer is the id of its blob."""

    unpack_reason = ""

    def __init__(self, *_: object) -> None:
        pass

    recover = release = prepare = mark_complete = forget = __init__

    def stack(self, layers: Iterable[Layer]) -> tuple[str, ...]:
        return tuple(each.blob for each in layers)

    def close(self, **_: object) -> None:
        pass


class Levels(levels.Levels):
    def read(self, blobs: Any, piece: Any) -> bytes:
        self.chunks.repair(blobs)
        opened = map(self.chunks.open, blobs)
        parts = (it.read(number) or b"" for it in opened for number in range(it.index.count))
        for each in b" ".join(parts).split():
            if blake3(each).digest() == piece.chunk:
                return each
        raise OSError(errno.EIO, "a chunk of the snapshot is missing")


class Saver:
    """Replaces `Saver`. All that a sandbox has written is one layer, on top of those it had."""

    reader = SimpleNamespace(memory_bytes=1, fingerprint=None)
    levels = ()

    def __init__(self, chunks: Chunks, key: str, base: list[Any], last: list[Any]) -> None:
        self._chunks = chunks
        self._base = [each.blob for each in base]
        self.blobs = [each.blob for each in last]

    def save(self, source: Any, _: object, hold: Callable[[str], None], check: Any) -> Saved:
        draft = Draft()
        earlier = tuple(self.blobs)
        data = draft.data = b" " + source.path.read_bytes()
        check(len(data))
        block()
        hold(blake3_digest(data))
        self._chunks.keep(draft, blake3_digest(data))
        self.blobs = [*dict.fromkeys((*self._base, blake3_digest(data)))]
        return Saved(tuple((each, 1) for each in self.blobs), len(data), len(data), earlier, False)


def _names(tree: Tree) -> set[bytes]:
    return {name for directory in tree.values() for name in directory.files}


def _add_files(lower: Tree, text: bytes) -> Tree:
    """Return a tree with one more file for each word. Each file contains its name."""
    files = {
        it: File(
            stat.S_IFREG, size=len(it), pieces=(Piece(0, len(it), blake3(it).digest(), len(it)),)
        )
        for it in sorted({*_names(lower), *text.split()})
    }
    return {UPPERS[0]: Directory(File(stat.S_IFDIR | 0o755), b"", files)}


class DiskReader:
    """Replaces `DiskReader`."""

    is_cut = False
    has_containers = False
    memory_bytes = 1

    def __init__(self, key: str, lower: Tree, *, deduplicates: bool = False) -> None:
        self._lower = lower
        self.fingerprint = None

    @contextlib.contextmanager
    def reading(self, source: Any, _: object, add: Callable[[bytes], bytes]) -> Iterator[Tree]:
        block()
        text = source.path.read_bytes()
        for each in text.split():
            add(each)
        yield _add_files(self._lower, text)
        self.fingerprint = text


def read_level(chunks: Chunks, blob_id: str, lower: Tree) -> Level:
    text = chunks.open(blob_id).index.data
    sizes = {blake3(each).hexdigest(): len(each) for each in text.split()}
    return Level(blob_id, _add_files(lower, text), sizes, len(sizes), len(text))


def save_tree(
    chunks: Chunks,
    tree: Tree,
    _: object,
    base: list[Level],
    in_log: Any,
    hold: Any,
    _lacking: object,
) -> list[Level]:
    """Make one layer of a step on top of its base snapshot, without the data."""
    base = [*{each.blob: each for each in base}.values()]
    lower = base[-1].tree if base else {}
    if not (names := sorted(_names(tree) - _names(lower))):
        return base
    assert all(blake3(each).digest() in in_log for each in names)
    index = _STEP + b" ".join(names)
    block()
    hold(blob_id := blake3_digest(index))
    chunks.add_index(blob_id, index)
    return [*base, read_level(chunks, blob_id, lower)]

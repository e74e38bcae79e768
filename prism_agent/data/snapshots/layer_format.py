"""The blob of a snapshot's layer.

    | size of the manifest | manifest | chunks of the files | metadata of EROFS |

The *manifest* is the layer's list of `Change`. Agents read it; the kernel reads the same files from
the metadata. The file system has the paths of a disk, and `N/links` if overlay N has hard links.
The symbolic links `N/database-0` and so on name the files that the launcher copies up.

A manifest takes up to forty times its size when it is decoded. So it consists of *frames*, each a
size and a short list, and the reader checks its memory use after each frame. A directory can
continue in the next frame, and so can the pieces of a file.

A layer is no tar archive: that cannot rename a directory, and two archives cannot be merged without
reading their data.
"""

import functools
import itertools
import stat
import struct
from array import array
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from prism_agent.data.chunks.blob import CHUNK_BYTES, Blob, Index, blake3_digest
from prism_agent.data.images.worker import erofs
from prism_agent.data.images.worker import tree as nodes
from prism_agent.data.snapshots.budget import MEMORY_BYTES_MAX
from prism_agent.data.snapshots.reading import LINK_ATTRIBUTE
from prism_agent.data.snapshots.tree import (
    MOUNTS,
    UPPERS,
    Change,
    File,
    Piece,
    Tree,
    is_root,
)
from prism_agent.data.workers.allowance import check_allowance

_SIZE: Final = struct.Struct("<Q")
#: Enough for a million files.
MANIFEST_BYTES_MAX: Final = 160 * 1024 * 1024
#: Enough for a directory with the longest path and origin, and one file.
_FRAME_BYTES_MAX: Final = 2 * 1024 * 1024
#: How many databases a start copies. Must equal DATABASES_MAX in launcher/root.c.
_DATABASES_MAX: Final = 64
#: Their total size, which bounds the delay of the start.
_DATABASE_BYTES_MAX: Final = 256 * 1024 * 1024
#: PATH_MAX of Linux without the NUL. A database with a longer path is not among those copied.
_PATH_BYTES_MAX: Final = 4095
_REDIRECT: Final = b"trusted.overlay.redirect"
_DEFAULT_DIRECTORY: Final = File(stat.S_IFDIR | 0o755)
_decoder: Final = msgspec.msgpack.Decoder(list[Change])


class Encoded(NamedTuple):
    """A layer that is not stored yet.

    Attributes:
        listed: The index of its blob.
        new: The chunks with its manifest and its metadata.
        data: The sizes of the chunks with the data of its files, by their digests.
    """

    listed: bytes
    new: list[bytes]
    data: dict[bytes, int]


class _Node(nodes.Node):
    """A file whose data can be scattered over the chunks of a blob."""

    __slots__ = ("_pieces", "_positions")

    def __init__(self, file: File, positions: dict[bytes, int]) -> None:
        # A start from a step waits for this, once for each file. So it sets each field only once.
        self._pieces = file.pieces
        self._positions = positions
        self.mode = file.mode
        self.uid = file.uid
        self.gid = file.gid
        self.modified_ns = file.modified_ns
        self.target = file.target
        self.device = (0, 0)
        self.children = {} if stat.S_ISDIR(file.mode) else None
        # No layer with digests is mounted, and huge sparse files would exceed its size limit.
        self.size = 0 if file.target and file.digest else file.size
        self.attributes = dict(file.attributes) if file.attributes else None
        if file.link:
            self.attributes = {**dict(file.attributes), LINK_ATTRIBUTE: file.link.to_bytes(8)}
        self.extents = None
        is_one_piece = file.pieces and file.pieces[0].size == self.size
        if not is_one_piece and file.data_bytes < self.size:
            extents = (it for each in file.pieces for it in (each.offset, each.size))
            self.extents = array("q", extents)

    def data(self) -> Iterator[tuple[int, int, int]]:
        for each in self._pieces:
            yield each.offset, self._positions[each.chunk] + each.start, each.size


def encode(changes: Sequence[Change], tree: Tree) -> Encoded:
    """Return the blob of a layer.

    Args:
        changes: The layer.
        tree: The tree that results from it.

    Raises:
        ValueError: Its files are too many or too large.
    """
    first = _manifest(changes)
    data = data_chunk_sizes(changes)
    positions = dict[bytes, int]()
    end = sum(map(len, first))
    for chunk, size in data.items():
        positions[chunk] = end
        end += size
    digests = [*map(_digest, first), *data]
    try:
        built = erofs.build(_nodes(changes, tree, positions), end, salt=b"".join(digests))
    except nodes.LayerError as error:
        raise ValueError(str(error)) from None
    last = _split_into_chunks(built.metadata)
    index = _index(first, data, last, end, built.device_bytes, built.extents)
    return Encoded(index, [*first, *last], data)


def encode_files(changes: Sequence[Change]) -> tuple[bytes, list[bytes]]:
    """Return the index of a layer that has no metadata, and the chunks of its manifest.

    Only the manifest's chunks count as content. Raises a ValueError like `encode`.
    """
    first = _manifest(changes)
    return _index(first, data_chunk_sizes(changes), [], sum(map(len, first)), 0, b""), first


def _manifest(changes: Sequence[Change]) -> list[bytes]:
    return _split_into_chunks(encode_manifest(changes))


def encode_manifest(changes: Sequence[Change]) -> bytes:
    """Return the manifest of a layer. Raises a ValueError like `encode`."""
    frames = b"".join(_SIZE.pack(len(each)) + each for each in _frames(changes))
    if _SIZE.size + len(frames) > MANIFEST_BYTES_MAX:
        raise ValueError("it has too many files")
    return _SIZE.pack(len(frames)) + frames


def _frames(changes: Sequence[Change]) -> Iterator[bytes]:
    """Encode the given changes. Halve them until the parts are small enough."""
    if len(frame := msgspec.msgpack.encode(changes)) <= _FRAME_BYTES_MAX:
        yield from [frame] if changes else ()
        return
    del frame
    (path, directory, is_new) = changes[0]
    half = len(changes) // 2
    if not half:
        files = [*directory.files.items()]
        if len(files) == 1 and (middle := len(pieces := files[0][1].pieces) // 2):
            name, file = files[0]
            files = [(name, replace(file, pieces=it)) for it in (pieces[:middle], pieces[middle:])]
        if not (middle := len(files) // 2):
            raise ValueError("a path is too long")
        parts = files[:middle], files[middle:]
        changes = [Change(path, replace(directory, files=dict(it)), is_new) for it in parts]
        half = 1
    yield from _frames(changes[:half])
    yield from _frames(changes[half:])


def data_chunk_sizes(changes: Sequence[Change]) -> dict[bytes, int]:
    """Return the sizes of the chunks with the data of a layer's files, by their digests."""
    files = (file for change in changes for file in change.directory.files.values())
    return {piece.chunk: piece.chunk_bytes for file in files for piece in file.pieces}


def _index(
    first: list[bytes],
    data: dict[bytes, int],
    last: list[bytes],
    content_bytes: int,
    device_bytes: int,
    extents: bytes,
) -> bytes:
    ends = array("Q", itertools.accumulate((*map(len, first), *data.values(), *map(len, last))))
    names = b"".join((*map(_digest, first), *data, *map(_digest, last)))
    index = Index.encode(ends, names, content_bytes, device_bytes, extents)
    Index(index).check()
    return index


def _nodes(changes: Sequence[Change], tree: Tree, positions: dict[bytes, int]) -> nodes.Tree:
    result = nodes.Tree()
    linked = dict[int, _Node]()
    directories: dict[bytes, nodes.Node] = {b"": result.root}

    def add(path: bytes, node: nodes.Node) -> nodes.Node:
        parent_path, _, name = path.rpartition(b"/")
        nodes.children_of(directories[parent_path])[name] = directories[path] = node
        return node

    with_links = {path[: len(UPPERS[0])] for path, each in tree.items() if each.links}
    databases = _copied_databases(tree)
    for upper in UPPERS:
        add(upper[:1], _Node(_DEFAULT_DIRECTORY, {}))
        add(upper, _Node(_DEFAULT_DIRECTORY, {}))
        if upper in with_links:
            add(upper[:1] + b"/links", _Node(File(stat.S_IFREG), {}))
        paths = (it[len(upper) + 1 :] for it in databases if it.startswith(upper))
        for number, path in enumerate(paths):
            add(upper[:1] + b"/database-%d" % number, _Node(File(stat.S_IFLNK, target=path), {}))
    for path, directory, is_new in changes:
        if path.startswith(MOUNTS):  # a sandbox gets these files on its disk
            continue
        node = add(path, _Node(directory.properties, {}))
        if is_new and not is_root(path):
            parent_path, _, name = path.rpartition(b"/")
            marks = node.attributes = node.attributes or {}
            if directory.origin is None:
                marks[nodes.OPAQUE] = b"y"
            elif directory.origin != tree[parent_path].origin_of(name):
                marks[_REDIRECT] = b"/" + directory.origin
        children = nodes.children_of(node)
        for name, file in directory.files.items():
            children[name] = child = linked.get(file.link) or _Node(file, positions)
            if file.link:
                linked[file.link] = child
    return result


def _copied_databases(tree: Tree) -> list[bytes]:
    """Return the paths of the smallest databases that fit into the limits."""
    found = sorted(
        (directory.files[name].data_bytes, path, name)
        for path, directory in tree.items()
        for name in directory.databases
        if not path.startswith(MOUNTS) and len(path) + len(name) < _PATH_BYTES_MAX
    )[:_DATABASES_MAX]
    totals = itertools.accumulate(size for size, _, _ in found)
    return [path + b"/" + name for _, path, name in found if next(totals) <= _DATABASE_BYTES_MAX]


def read_manifest(blob: Blob, size_bytes_max: int = MANIFEST_BYTES_MAX) -> list[Change]:
    """Return the changes of a layer whose manifest is on this node. Blocking.

    Raises:
        ValueError: It is not a valid layer, has too many files, or a chunk is missing.
    """
    read_chunk = functools.lru_cache(1)(blob.read)

    def read(start: int, size: int) -> bytes:
        if start + size > size_bytes_max:
            raise ValueError("its manifest is too large")
        parts = []
        for number, offset, part_bytes in blob.index.in_stream(start, size):
            if (chunk := read_chunk(number)) is None:
                raise ValueError("a chunk is missing")
            parts.append(chunk[offset : offset + part_bytes])
        return b"".join(parts)

    return _decode(read)


def decode_manifest(data: bytes) -> list[Change]:
    """Undo `encode_manifest`. Raises a ValueError like `read_manifest`."""
    return _decode(lambda start, size: data[start : start + size])


def _decode(read: Callable[[int, int], bytes]) -> list[Change]:
    try:
        return _join(_read_frames(read))
    except (IndexError, RecursionError, struct.error, msgspec.MsgspecError) as error:
        raise ValueError(f"its manifest is damaged: {error}") from None


def _read_frames(read: Callable[[int, int], bytes]) -> Iterator[list[Change]]:
    at = _SIZE.size
    memory_bytes = 0
    end = at + _SIZE.unpack(read(0, _SIZE.size))[0]
    check_allowance(2 * end)
    while at < end:
        if (size := _SIZE.unpack(read(at, _SIZE.size))[0]) > _FRAME_BYTES_MAX:
            raise ValueError("a frame of its manifest is too large")
        changes = _decoder.decode(read(at + _SIZE.size, size))
        if not changes or any(each.directory.directories for each in changes):
            raise ValueError("a frame of its manifest is invalid")
        memory_bytes += sum(len(each.path) + each.directory.memory_bytes for each in changes)
        check_allowance(memory_bytes)
        if memory_bytes > MEMORY_BYTES_MAX:
            raise ValueError("it has too many files")
        yield changes
        at += _SIZE.size + size


def _join(frames: Iterator[list[Change]]) -> list[Change]:
    """Reassemble the directories and files that `_frames` has split."""
    changes = list[Change]()
    pieces = dict[tuple[int, bytes], list[Piece]]()
    for frame in frames:
        if changes and changes[-1].path == frame[0].path:
            # A new object, because the earlier object has cached its size.
            changes[-1] = changes[-1]._replace(directory=replace(changes[-1].directory))
            files = changes[-1].directory.files
            for name, file in frame.pop(0).directory.files.items():
                if (first := files.setdefault(name, file)) is not file:
                    if (key := (len(changes) - 1, name)) not in pieces:
                        pieces[key] = [*first.pieces]
                    pieces[key] += file.pieces
        changes += frame
    for (number, name), joined in pieces.items():
        files = changes[number].directory.files
        files[name] = replace(files[name], pieces=tuple(joined))
    return changes


def check_chunks(changes: Sequence[Change], index: Index) -> dict[str, int]:
    """Return the size of each chunk by its name. Raise a ValueError if a file lacks a chunk."""
    sizes = {index.name(number): index.size(number) for number in range(index.count)}
    files = (file for each in changes for file in each.directory.files.values())
    if any(sizes.get(it.chunk.hex()) != it.chunk_bytes for file in files for it in file.pieces):
        raise ValueError("it lacks a chunk of a file")
    return sizes


def _split_into_chunks(data: bytes | bytearray) -> list[bytes]:
    return [bytes(data[start : start + CHUNK_BYTES]) for start in range(0, len(data), CHUNK_BYTES)]


def _digest(chunk: bytes) -> bytes:
    return bytes.fromhex(blake3_digest(chunk))

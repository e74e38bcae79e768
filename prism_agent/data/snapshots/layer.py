"""The blob of a snapshot's layer.

    | size of the manifest | manifest | chunks of the files | metadata of EROFS |

The *manifest* is the layer's list of `Change`. Agents read it; the kernel reads the same files from
the metadata. The file system has the paths of a disk, and `N/links` if overlay N has hard links.
"""

import stat
import struct
from array import array
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from prism_agent.data.chunks.blob import CHUNK_BYTES, Blob, Index, name_of
from prism_agent.data.images.worker import erofs
from prism_agent.data.images.worker import tree as nodes
from prism_agent.data.snapshots.reading import LINK_ATTRIBUTE
from prism_agent.data.snapshots.tree import (
    MOUNTS,
    UPPERS,
    Change,
    File,
    Tree,
    is_root,
)
from prism_contract.archive.entry import Entry, Kind

_SIZE: Final = struct.Struct("<Q")
#: That of a million files.
_MANIFEST_BYTES_MAX: Final = 160 * 1024 * 1024
_REDIRECT: Final = b"trusted.overlay.redirect"
_PLAIN: Final = File(stat.S_IFDIR | 0o755)
_NO_ENTRY: Final = Entry(b"", Kind.OTHER)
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
    """A file whose data is anywhere in the chunks of a blob."""

    __slots__ = ("parts",)

    def __init__(self, file: File, positions: dict[bytes, int]) -> None:
        super().__init__(file.mode, _NO_ENTRY)
        self.uid, self.gid, self.modified_ns = file.uid, file.gid, file.modified_ns
        self.size, self.target = file.size, file.target
        self.attributes = dict(file.attributes)
        if file.link:
            self.attributes[LINK_ATTRIBUTE] = file.link.to_bytes(8)
        self.parts = [(it.offset, positions[it.chunk] + it.start, it.size) for it in file.pieces]
        if sum(each.size for each in file.pieces) < file.size:
            self.areas = array("q", [it for each in file.pieces for it in (each.offset, each.size)])

    def data(self) -> Iterator[tuple[int, int, int]]:
        return iter(self.parts)


def encode(changes: Sequence[Change], tree: Tree) -> Encoded:
    """Return the blob of a layer.

    Args:
        changes: The layer.
        tree: The tree that results from it.

    Raises:
        ValueError: Its files are too many or too large.
    """
    manifest = msgspec.msgpack.encode(changes)
    if len(manifest) > _MANIFEST_BYTES_MAX:
        raise ValueError("it has too many files")
    first = _cut(_SIZE.pack(len(manifest)) + manifest)
    data = {
        piece.chunk: piece.chunk_bytes
        for change in changes
        for file in change.directory.files.values()
        for piece in file.pieces
    }
    positions, end = dict[bytes, int](), sum(map(len, first))
    for chunk, size in data.items():
        positions[chunk], end = end, end + size
    digests = [*map(_digest, first), *data]
    try:
        built = erofs.build(_nodes(changes, tree, positions), end, salt=b"".join(digests))
    except nodes.LayerError as error:
        raise ValueError(str(error)) from None
    last, ends = _cut(built.metadata), array("Q")
    for size in (*map(len, first), *data.values(), *map(len, last)):
        ends.append(size + (ends[-1] if ends else 0))
    names = b"".join((*digests, *map(_digest, last)))
    index = Index.encode(ends, names, end, built.device_bytes, built.extents)
    Index(index).check()
    return Encoded(index, [*first, *last], data)


def _nodes(changes: Sequence[Change], tree: Tree, positions: dict[bytes, int]) -> nodes.Tree:
    result, linked = nodes.Tree(), dict[int, _Node]()
    directories: dict[bytes, nodes.Node] = {b"": result.root}

    def add(path: bytes, node: nodes.Node) -> nodes.Node:
        above, _, name = path.rpartition(b"/")
        nodes.children_of(directories[above])[name] = directories[path] = node
        return node

    with_links = {path[: len(UPPERS[0])] for path, each in tree.items() if each.links}
    for upper in UPPERS:
        add(upper[:1], _Node(_PLAIN, {}))
        add(upper, _Node(_PLAIN, {}))
        if upper in with_links:
            add(upper[:1] + b"/links", _Node(File(stat.S_IFREG), {}))
    for path, directory, is_new in changes:
        if path.startswith(MOUNTS):  # a sandbox gets these files on its disk
            continue
        node = add(path, _Node(directory.properties, {}))
        if is_new and not is_root(path):
            above, _, name = path.rpartition(b"/")
            marks = node.attributes = node.attributes or {}
            if directory.origin is None:
                marks[nodes.OPAQUE] = b"y"
            elif directory.origin != tree[above].origin_of(name):
                marks[_REDIRECT] = b"/" + directory.origin
        children = nodes.children_of(node)
        for name, file in directory.files.items():
            children[name] = child = linked.get(file.link) or _Node(file, positions)
            if file.link:
                linked[file.link] = child
    return result


def read_manifest(blob: Blob) -> list[Change]:
    """Return the changes of a layer whose chunks are on this node. Blocking.

    Raises:
        ValueError: It is no layer, or a chunk is missing.
    """

    def read(start: int, size: int) -> bytes:
        parts = []
        for number, offset, taken in blob.index.in_stream(start, size):
            if (chunk := blob.read(number)) is None:
                raise ValueError("a chunk is missing")
            parts.append(chunk[offset : offset + taken])
        return b"".join(parts)

    try:
        (size,) = _SIZE.unpack(read(0, _SIZE.size))
        if size > _MANIFEST_BYTES_MAX:
            raise ValueError("its manifest is too large")
        return _decoder.decode(read(_SIZE.size, size))
    except (IndexError, msgspec.MsgspecError) as error:
        raise ValueError(f"its manifest is damaged: {error}") from None


def _cut(data: bytes | bytearray) -> list[bytes]:
    return [bytes(data[start : start + CHUNK_BYTES]) for start in range(0, len(data), CHUNK_BYTES)]


def _digest(chunk: bytes) -> bytes:
    return bytes.fromhex(name_of(chunk))

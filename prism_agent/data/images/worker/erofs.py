"""Writes the metadata of an EROFS file system whose data stays in the archive of a layer.

The format is that of fs/erofs/erofs_fs.h in Linux 5.15, without compression: blocks of 4 KiB, and
extended inodes. The device has the superblock, the inodes, the directories that are too large to
be stored inline, and then the data of each file from the beginning of a block.

A file with holes has a block map after its inode. So the kernel knows its holes, and overlayfs
leaves them out when it copies the file (Linux 6.13 and later).
"""

import hashlib
import stat
import struct
from array import array
from collections.abc import Iterable
from typing import Final, NamedTuple

from prism_agent.data.images.worker.tree import HOLE_BYTES, LayerError, Node, Tree

#: The block size. It must match the 12 bits that `build` writes into the superblock.
_BLOCK: Final = 4096
#: Inodes begin at multiples of this. Their number is their position divided by it.
_SLOT: Final = 32
#: EROFS_SUPER_MAGIC_V1 of <linux/magic.h>.
_MAGIC: Final = 0xE0F5E1E2
#: EROFS_SUPER_OFFSET of the kernel's fs/erofs/erofs_fs.h.
_SUPERBLOCK_AT: Final = 1024
#: Magic, bits of a block, root inode, inodes, blocks, UUID, required features.
_SUPERBLOCK: Final = struct.Struct("<I8xBxHQ12xI8x16s16xI44x")
#: EROFS_FEATURE_INCOMPAT_CHUNKED_FILE of the same header. It is set if a file has a block map.
_FEATURE_BLOCK_MAPS: Final = 4
#: Format, size of attributes, mode, size, block or device, number, owner, group, time, links.
_INODE: Final = struct.Struct("<HHH2xQIIIIqII16x")
#: The format of an extended inode whose data is in consecutive blocks (EROFS_INODE_FLAT_PLAIN).
_IN_BLOCKS: Final = 1
#: The data follows the inode (EROFS_INODE_FLAT_INLINE).
_INLINE: Final = 1 | 2 << 1
#: A block map says where the data is (EROFS_INODE_CHUNK_BASED).
_MAPPED: Final = 1 | 4 << 1
#: The entry of a block map for a hole. Other entries are the first block of a part of the file.
_HOLE: Final = 0xFFFF_FFFF
#: Approximate limit of the hole entries in a layer. Holes take no space in an archive, but
#: their entries do. If more were needed, an entry stands for a larger part.
_HOLE_ENTRIES_MAX: Final = 128 * 1024
#: Inode, position of the name in the block, type.
_DIRECTORY_ENTRY: Final = struct.Struct("<QHBx")
_FILE_TYPES: Final = {
    stat.S_IFREG: 1, stat.S_IFDIR: 2, stat.S_IFCHR: 3, stat.S_IFBLK: 4, stat.S_IFIFO: 5,
    stat.S_IFSOCK: 6, stat.S_IFLNK: 7,
}  # fmt: skip
#: S_IFMT of <linux/stat.h>: the part of a mode that has the file's type.
_TYPE_BITS: Final = 0o170000
_PREFIXES: Final = {
    b"user.": 1,
    b"system.posix_acl_access": 2,
    b"system.posix_acl_default": 3,
    b"trusted.": 4,
    b"security.": 6,
}
_ATTRIBUTES_HEADER: Final = bytes(12)
#: Block numbers have 32 bits, which is enough for 16 TiB. A larger layer is refused.
_BLOCKS_MAX: Final = 2**32 - 2


class FileSystem(NamedTuple):
    """The metadata, and what else `Index.encode` needs. The metadata follows the archive."""

    metadata: bytearray
    device_bytes: int
    extents: bytes


def build(tree: Tree, archive_bytes: int, salt: bytes = b"") -> FileSystem:
    """Return the file system with the files of a layer. The same tree gives the same bytes.

    `salt` changes the UUID, to distinguish layers that have the same metadata but different data.

    Raises:
        LayerError: Its files or their attributes are too large.
    """
    # The files of a directory are next to each other, so that one block has many of them.
    links = {tree.root: 2}
    parents = {tree.root: tree.root}
    for directory, _, node in tree.walk():
        links[node] = links.get(node, 0) + 1
        if node.children is not None:
            links[node] += 1
            links[directory] += 1
            parents[node] = directory
    units = _map_units(links)
    positions, out_of_line_sizes, end = _place_inodes(links, units)
    block = -(-end // _BLOCK)
    data_block = block + sum(-(-size // _BLOCK) for size in out_of_line_sizes.values())
    metadata = bytearray(data_block * _BLOCK)
    extents = array("Q", (0, archive_bytes, len(metadata)))
    for number, (node, position) in enumerate(positions.items(), 1):
        attributes = _attributes(node)
        kind = node.mode & _TYPE_BITS
        layout = _IN_BLOCKS
        size = 0
        where = 0
        if kind == stat.S_IFREG and node.size:
            size = node.size
            where = data_block
            data_block += -(-size // _BLOCK)
            if data_block > _BLOCKS_MAX:
                raise LayerError("its files have more than 16 TiB")
            for offset, in_archive, extent_bytes in node.data():
                extents.fromlist([where * _BLOCK + offset, in_archive, extent_bytes])
            if unit := units.get(node):
                content = _block_map(node, unit, where)
                at = position + _INODE.size + len(attributes)
                metadata[at : at + len(content)] = content
                layout = _MAPPED
                where = (unit // _BLOCK).bit_length() - 1
        elif kind in (stat.S_IFDIR, stat.S_IFLNK):
            content = (
                node.target
                if kind == stat.S_IFLNK
                else _directory_content(node, parents[node], positions)
            )
            size = len(content)
            at = position + _INODE.size + len(attributes)
            if node in out_of_line_sizes:
                where = block
                at = block * _BLOCK
                block += -(-size // _BLOCK)
            else:
                layout = _INLINE
            metadata[at : at + size] = content
        elif kind in (stat.S_IFCHR, stat.S_IFBLK):
            major, minor = node.device
            where = (minor & 0xFF | (major & 0xFFF) << 8 | (minor & ~0xFF) << 12) & 0xFFFF_FFFF
        count = (len(attributes) - len(_ATTRIBUTES_HEADER)) // 4 + 1 if attributes else 0
        time_s, time_ns = divmod(node.modified_ns, 10**9)
        _INODE.pack_into(
            metadata,
            position,
            layout,
            count,
            node.mode,
            size,
            where,
            number,
            node.uid,
            node.gid,
            time_s,
            time_ns,
            links[node],
        )
        if attributes:
            metadata[position + _INODE.size : position + _INODE.size + len(attributes)] = attributes
    # overlayfs tells its layers apart by their UUIDs.
    uuid = hashlib.sha256(metadata + salt if salt else metadata).digest()[:16]
    root = positions[tree.root] // _SLOT
    features = _FEATURE_BLOCK_MAPS if units else 0
    _SUPERBLOCK.pack_into(
        metadata, _SUPERBLOCK_AT, _MAGIC, 12, root, len(links), data_block, uuid, features
    )
    return FileSystem(metadata, data_block * _BLOCK, extents.tobytes())


def _map_units(nodes: Iterable[Node]) -> dict[Node, int]:
    """Return the files that get a block map, each with the bytes for which an entry stands."""
    holes = {
        each: each.size - sum(each.extents[1::2]) for each in nodes if each.extents is not None
    }
    units = {node: HOLE_BYTES for node, size in holes.items() if size >= HOLE_BYTES}
    for node in units:
        while holes[node] // units[node] > max(1, _HOLE_ENTRIES_MAX // len(units)):
            units[node] *= 2
    return units


def _block_map(file: Node, unit_bytes: int, first_block: int) -> bytes:
    entries = array("I", [_HOLE]) * -(-file.size // unit_bytes)
    for offset, _, size in file.data():
        for number in range(offset // unit_bytes, -(-(offset + size) // unit_bytes)):
            entries[number] = first_block + number * unit_bytes // _BLOCK
    return entries.tobytes()


def _place_inodes(
    nodes: Iterable[Node], units: dict[Node, int]
) -> tuple[dict[Node, int], dict[Node, int], int]:
    """Return the position of each inode, the sizes of contents that need blocks, and the end."""
    positions = {}
    out_of_line_sizes = {}
    position = _SUPERBLOCK_AT + _SUPERBLOCK.size
    for node in nodes:
        size = _INODE.size + len(_attributes(node))
        if node.children is not None or node.mode & _TYPE_BITS == stat.S_IFLNK:
            content_bytes = len(node.target) if node.children is None else _directory_bytes(node)
            if size + content_bytes <= _BLOCK:
                size += content_bytes
            else:
                out_of_line_sizes[node] = content_bytes
        # Inline data must be in the same block as its inode.
        if size <= _BLOCK < position % _BLOCK + size:
            position += -position % _BLOCK
        positions[node] = position
        if node in units:  # a block map can continue in the next blocks
            size += 4 * -(-node.size // units[node])
        position += size + -size % _SLOT
    return positions, out_of_line_sizes, position


def _blocks_of_names(directory: Node) -> list[list[bytes]]:
    """Return the names in each block of a directory. The kernel expects them in order."""
    blocks: list[list[bytes]] = [[]]
    used = 0
    for name in sorted((b".", b"..", *(directory.children or ()))):
        size = _DIRECTORY_ENTRY.size + len(name)
        if used + size > _BLOCK:
            blocks.append([])
            used = 0
        blocks[-1].append(name)
        used += size
    return blocks


def _directory_bytes(directory: Node) -> int:
    *full, last = _blocks_of_names(directory)
    return len(full) * _BLOCK + _DIRECTORY_ENTRY.size * len(last) + sum(map(len, last))


def _directory_content(directory: Node, parent: Node, positions: dict[Node, int]) -> bytes:
    """Return the content of a directory."""
    nodes = {b".": directory, b"..": parent, **(directory.children or {})}
    content = bytearray()
    for names in _blocks_of_names(directory):
        content += bytes(-len(content) % _BLOCK)
        name_at = _DIRECTORY_ENTRY.size * len(names)
        for name in names:
            node = nodes[name]
            kind = _FILE_TYPES[node.mode & _TYPE_BITS]
            content += _DIRECTORY_ENTRY.pack(positions[node] // _SLOT, name_at, kind)
            name_at += len(name)
        content += b"".join(names)
    return bytes(content)


def _attributes(node: Node) -> bytes:
    """Return the extended attributes as they follow an inode; empty if there are none."""
    if not node.attributes:
        return b""
    parts = [_ATTRIBUTES_HEADER]
    for name, value in node.attributes.items():
        prefix = next(each for each in _PREFIXES if name.startswith(each))
        if len(name) > 0xFF or len(value) > 0xFFFF or b"\0" in name:
            raise LayerError("a file has an extended attribute that is invalid or too large")
        rest = name.removeprefix(prefix)
        entry = struct.pack("<BBH", len(rest), _PREFIXES[prefix], len(value)) + rest + value
        parts.append(entry + bytes(-len(entry) % 4))
    if sum(map(len, parts)) > 4 * 0xFFFF:
        raise LayerError("the extended attributes of a file are too large")
    return b"".join(parts)

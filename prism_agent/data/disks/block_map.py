"""Tracks the blocks that a VM has written since it started from a snapshot (docs/adr/0160).

The disk of such a machine has only these blocks, each in its usual place. QEMU reads all other
blocks from the snapshot. The map is a qcow2 image whose external data file is the disk:

    | header | refcount table | refcounts | L1 table | an entry of 8 bytes for each block |

All tables exist from the beginning, so QEMU changes only the entries. The node parses no qcow2: it
writes the rest again before each start, and follows no offset in the file. All functions block.

When the guest flushes its disk, QEMU writes the map to the node's cache before it syncs the data.
If the kernel writes the map in that moment and the node then loses its power, the blocks that were
first written since the last flush are lost with their old content.
"""

import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.disks.disk_copy import data_ranges

#: A block is a cluster of qcow2, and a chunk of a snapshot.
BLOCK_BYTES: Final = CHUNK_BYTES
#: The offset of the table that lists the blocks of reference counts.
_REFCOUNT_TABLE: Final = 1 * BLOCK_BYTES
#: The offset of the reference counts.
_REFCOUNTS: Final = 2 * BLOCK_BYTES
#: The offset of the table that lists the L2 tables.
_L1_TABLE: Final = 3 * BLOCK_BYTES
#: The offset of the entries of the L2 tables.
_ENTRIES: Final = 4 * BLOCK_BYTES
#: The header of qcow2 version 3, as in docs/interop/qcow2.txt of QEMU.
_HEADER: Final = struct.Struct(">4sI12xIQ4xIQQI12xQ16xII")
#: A feature bit of qcow2: the blocks are in an external file.
_HAS_DATA_FILE: Final = 4
#: A reference count has 2**4 bits, which is the default of qcow2.
_REFCOUNT_ORDER: Final = 4
_ENTRY: Final = struct.Struct(">Q")
#: A flag of an entry (QCOW_OFLAG_COPIED): the block is stored in the disk.
_IS_OWN: Final = 1 << 63
#: A flag of an entry (QCOW_OFLAG_ZERO): the block is all zeros.
_IS_ZERO: Final = 1


def map_of(disk: Path) -> Path:
    """Return the path of a disk's block map. Only a disk backed by a snapshot has one."""
    return disk.with_name("block-map")


def _l2_table_count(disk_bytes: int) -> int:
    return -(-disk_bytes // (BLOCK_BYTES // _ENTRY.size * BLOCK_BYTES))


def map_bytes(disk_bytes: int) -> int:
    """Return the size of the map of a disk. Most of it is a hole."""
    return _ENTRIES + _l2_table_count(disk_bytes) * BLOCK_BYTES


def prepare_map(file: int, disk_bytes: int) -> None:
    """Write the qcow2 structures of a block map into an open file, and keep its entries."""
    tables = _l2_table_count(disk_bytes)
    size_bytes = map_bytes(disk_bytes)
    header = _HEADER.pack(
        b"QFI\xfb",
        3,
        BLOCK_BYTES.bit_length() - 1,
        disk_bytes,
        tables,
        _L1_TABLE,
        _REFCOUNT_TABLE,
        1,
        _HAS_DATA_FILE,
        _REFCOUNT_ORDER,
        _HEADER.size,
    )
    l1_entries = (_ENTRY.pack(_IS_OWN | at) for at in range(_ENTRIES, size_bytes, BLOCK_BYTES))
    os.ftruncate(file, size_bytes)
    os.pwrite(file, header + bytes(8), 0)  # no extension follows
    os.pwrite(file, _ENTRY.pack(_REFCOUNTS), _REFCOUNT_TABLE)
    os.pwrite(file, b"\0\1" * (size_bytes // BLOCK_BYTES), _REFCOUNTS)
    os.pwrite(file, b"".join(l1_entries), _L1_TABLE)
    # The first block has the header of the disk, which QEMU must not copy from the snapshot.
    os.pwrite(file, _ENTRY.pack(_IS_OWN), _ENTRIES)


def changed_blocks(file: int, disk_bytes: int) -> Iterator[tuple[int, bool]]:
    """Yield the position of each changed block in an open map, and whether it has data."""
    for begin, end in data_ranges(file, _ENTRIES, map_bytes(disk_bytes)):
        for start in range(begin, end, BLOCK_BYTES):
            entries = os.pread(file, min(BLOCK_BYTES, end - start) // 8 * 8, start)
            for number, (entry,) in enumerate(_ENTRY.iter_unpack(entries), (start - _ENTRIES) // 8):
                if entry and number * BLOCK_BYTES < disk_bytes:
                    yield number * BLOCK_BYTES, not entry & _IS_ZERO

"""Finds the changed inodes of a mounted ext4 in its inode tables, much faster than with `stat`.

The kernel keeps the tables in the page cache of the device, and updates them with each change. Only
this node's kernel has written them. Format: Documentation/filesystems/ext4 in the Linux sources.
"""

import errno
import os
import struct
from array import array
from collections.abc import Callable, Iterator
from itertools import starmap, zip_longest
from typing import Final, NamedTuple

from blake3 import blake3

from prism_agent.data.workers.allowance import DATA_DISCOUNT, check_allowance

#: Superblock fields: all inodes, log2 of the block size, inodes of a group, the magic number, bytes
#: of an inode, two sets of features, and bytes of a group descriptor.
_SUPERBLOCK: Final = struct.Struct("<I20xI12xI12xH30xH6xII150xH")
#: In bytes. ext4 leaves the space before it to a boot loader.
_SUPERBLOCK_OFFSET: Final = 1024
#: The tables of a disk with another block size are not read.
_BLOCK_BYTES: Final = 4096
#: The only supported s_inode_size. It has room for times in nanoseconds.
_INODE_BYTES: Final = 256
#: Group descriptor fields: the low and high halves of the inode table's block number, and of the
#: number of unused inodes.
_GROUP: Final = struct.Struct("<8xI16xH10xI6xH12x")
#: EXT4_SUPER_MAGIC.
_MAGIC: Final = 0xEF53
#: EXT4_FEATURE_INCOMPAT_META_BG: the group descriptors are scattered, which is not supported.
_META_BG: Final = 0x10
#: EXT4_FEATURE_INCOMPAT_64BIT: the group descriptors have the long format.
_64BIT: Final = 0x80
#: EXT4_FEATURE_RO_COMPAT_METADATA_CSUM: each group counts its unused inodes.
_METADATA_CSUM: Final = 0x400
#: The position of i_ctime in an inode, in words of 32 bits.
_SECONDS_AT: Final = 3
#: The position of i_ctime_extra, which has the nanoseconds.
_EXTRA_AT: Final = 33
#: The distance between two inodes, in the same unit.
_WORDS: Final = _INODE_BYTES // 4
#: Times are compared in parts of this size first.
_SPAN_BYTES: Final = 1024
#: Tables are read in parts that fit into the cache of a CPU.
_READ_INODES: Final = 1024


class ChangeTimes(NamedTuple):
    """The times of the last changes of the inodes in one group, as two arrays of 32 bits."""

    seconds: bytes
    extra: bytes


#: By the number of the first inode of a group.
Tables = dict[int, ChangeTimes]


class Fingerprint(NamedTuple):
    """Stands for `Tables` where it only matters whether any inode has changed."""

    inode_count: int
    #: One for each group, so that a comparison can end at the first change.
    digests: tuple[bytes, ...]


def read_tables(disk: int, open_device: Callable[[], int], inodes_max: int) -> Tables | None:
    """Return the change times of all inodes that were ever used on the file system of a descriptor.

    Returns:
        None if the file system is not a sandbox's disk, or has used more than `inodes_max` inodes.
    """
    number = os.fstat(disk).st_dev
    try:
        device = open_device()
    except OSError:
        return None
    try:
        groups = _read_groups(device, inodes_max) if os.fstat(device).st_rdev == number else None
        return None if groups is None else dict(groups)
    finally:
        os.close(device)


def has_fingerprint(device: int, fingerprint: Fingerprint) -> bool:
    """Return whether the tables on a block device still have a fingerprint."""
    if (groups := _read_groups(device, fingerprint.inode_count)) is None:
        return False
    pairs = zip_longest(starmap(_digest, groups), fingerprint.digests)
    return all(now == before for now, before in pairs)


def _read_groups(device: int, inodes_max: int) -> Iterator[tuple[int, ChangeTimes]] | None:
    os.posix_fadvise(device, 0, 0, os.POSIX_FADV_RANDOM)
    superblock = _SUPERBLOCK.unpack(os.pread(device, _SUPERBLOCK.size, _SUPERBLOCK_OFFSET))
    inodes, block_log, per_group, magic, inode_bytes, features, ro_compat_features, group_bytes = (
        superblock
    )
    layout = magic, 1024 << block_log, inode_bytes, group_bytes, features & (_META_BG | _64BIT)
    if layout != (_MAGIC, _BLOCK_BYTES, _INODE_BYTES, _GROUP.size, _64BIT):
        return None
    if not ro_compat_features & _METADATA_CSUM:  # then the unused inodes are not counted
        return None
    groups = _GROUP.iter_unpack(os.pread(device, inodes // per_group * _GROUP.size, _BLOCK_BYTES))
    used = [
        (1 + number * per_group, (high << 32 | low) * _BLOCK_BYTES, count)
        for number, (low, unused, high, unused_high) in enumerate(groups)
        if (count := per_group - (unused_high << 16 | unused)) > 0
    ]
    if (total := sum(count for _, _, count in used)) > inodes_max:
        return None
    check_allowance(total * _INODE_BYTES // DATA_DISCOUNT)
    buffer = array("I", [0]) * (min(total, _READ_INODES) * _WORDS)
    return ((first, _read_times(device, offset, count, buffer)) for first, offset, count in used)


def _read_times(device: int, offset: int, count: int, buffer: "array[int]") -> ChangeTimes:
    seconds = array("I")
    extra = array("I")
    for done in range(0, count, _READ_INODES):
        end = min(count - done, _READ_INODES) * _WORDS
        part = memoryview(buffer)[:end]
        if os.preadv(device, [part], offset + done * _INODE_BYTES) != part.nbytes:
            raise OSError(errno.EIO, "its inode tables cannot be read")
        seconds += buffer[_SECONDS_AT:end:_WORDS]
        extra += buffer[_EXTRA_AT:end:_WORDS]
    return ChangeTimes(seconds.tobytes(), extra.tobytes())


def fingerprint_of(tables: Tables) -> Fingerprint:
    """Return the fingerprint of some tables."""
    count = sum(len(each.seconds) for each in tables.values()) // 4
    return Fingerprint(count, tuple(starmap(_digest, tables.items())))


def _digest(first: int, times: ChangeTimes) -> bytes:
    return blake3(b"".join((first.to_bytes(8), *times))).digest()


def changed_inodes(old: Tables, new: Tables) -> dict[int, int]:
    """Return the inodes that are new or have another time, each with that time in nanoseconds."""
    changed: dict[int, int] = {}
    for first, times in new.items():
        earlier = old.get(first, ChangeTimes(b"", b""))
        for start in range(0, len(times.seconds) if times != earlier else 0, _SPAN_BYTES):
            span = slice(start, start + _SPAN_BYTES)
            now = [it[span] for it in times]
            before = [it[span] for it in earlier]
            if now != before:
                check_allowance()
                changed.update(_differences(first + start // 4, now, before))
    return changed


def _differences(first: int, now: list[bytes], before: list[bytes]) -> Iterator[tuple[int, int]]:
    arrays = (memoryview(it.ljust(len(now[0]), b"\xff")).cast("I") for it in (*now, *before))
    for inode, (seconds, extra, old_seconds, old_extra) in enumerate(
        zip(*arrays, strict=False), first
    ):
        if extra != old_extra or seconds != old_seconds:
            signed = seconds - (seconds >> 31 << 32)
            yield inode, (signed + ((extra & 3) << 32)) * 10**9 + (extra >> 2)

"""Finds where the data of a file is on the device of its file system."""

import errno
import fcntl
import struct
from collections.abc import Iterator
from typing import Final

#: ioctl request for the extents of a file, from <linux/fs.h>.
_FS_IOC_FIEMAP: Final = 0xC020_660B
#: struct fiemap: start, length, flags, extents found, and capacity for extents.
_REQUEST: Final = struct.Struct("=QQIII4x")
#: struct fiemap_extent: position in the file, position on the device, size, and flags.
_EXTENT: Final = struct.Struct("=QQQ16xI12x")
#: FIEMAP_EXTENT_LAST: the file has no further extent.
_LAST: Final = 0x1
#: FIEMAP_EXTENT_UNWRITTEN: the space is allocated, but reads as zeros.
_UNWRITTEN: Final = 0x800
#: FIEMAP_EXTENT_MERGED: the file system has no extents, so the kernel has joined adjacent blocks.
_MERGED: Final = 0x1000
#: Python passes up to 1 KiB to an ioctl without another buffer.
_EXTENTS_PER_CALL: Final = 16


def extents(file: int, start: int, size: int) -> Iterator[tuple[int, int, int]]:
    """Yield (offset in range, offset on device, size) for the extents in a synced file's range.

    The rest of the range is zeros.

    Raises:
        OSError: The file system does not keep the data in plain blocks.
    """
    position = start
    end = start + size
    while position < end:
        request = _REQUEST.pack(position, end - position, 0, 0, _EXTENTS_PER_CALL) + bytes(
            _EXTENTS_PER_CALL * _EXTENT.size
        )
        answer = fcntl.ioctl(file, _FS_IOC_FIEMAP, request)
        count = _REQUEST.unpack_from(answer)[3]
        found = answer[_REQUEST.size :][: count * _EXTENT.size]
        for in_file, on_device, length, flags in _EXTENT.iter_unpack(found):
            if flags & ~(_LAST | _UNWRITTEN | _MERGED):
                raise OSError(errno.ENOTSUP, "the data of a file is not in plain blocks")
            begin = max(in_file, position)
            position = min(in_file + length, end)
            if not flags & _UNWRITTEN:
                yield begin - start, on_device + begin - in_file, position - begin
        if count < _EXTENTS_PER_CALL:
            return

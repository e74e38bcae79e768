"""The entries of a tar archive, and how their headers are written.

Archives are in the pax format (POSIX.1-2001). Names are bytes, as in the kernel. Files with holes
use the sparse format 1.0 of GNU tar.
"""

import enum
import functools
import struct
import zlib
from array import array
from dataclasses import dataclass, field
from typing import Final

#: The unit of the tar format (POSIX ustar): the size of a header, to which data is also padded.
BLOCK: Final = 512
#: Prefix of the key of a pax record with an extended attribute, as GNU tar and bsdtar write it.
ATTRIBUTE: Final = b"SCHILY.xattr."
#: In the layer of a data set, this entry gives its time to all later entries.
TIME_MARKER: Final = b".wh..wh.prism-time"
#: The end-of-archive marker.
END: Final = bytes(2 * BLOCK)
#: The fields of a ustar header: name, mode, uid, gid, size, mtime, checksum, type, link name, magic
#: with version, user, group, device numbers and prefix.
HEADER: Final = struct.Struct("100s8s8s8s12s12s8sc100s8s32s32s16s155s12x")
_MAGIC: Final = b"ustar\x0000"
#: The same fields before and after the checksum, with all numbers as one field.
_BEFORE_CHECKSUM: Final = struct.Struct("100s48s")
_AFTER_CHECKSUM: Final = struct.Struct("c100s8s247x")
#: In the checksum, the checksum field itself counts as eight spaces.
EMPTY_CHECKSUM: Final = 8 * ord(" ")
#: Bytes of a path or a link target in a ustar header. A longer one needs a pax record.
_NAME_MAX: Final = 100
#: The largest number in the octal fields for user and group ids.
_ID_MAX: Final = 0o7777777
#: The largest number in the octal fields for sizes and times.
_SIZE_MAX: Final = 0o77777777777


class Kind(enum.Enum):
    """The type of an entry. The values are the type flags of the tar format."""

    FILE = b"0"
    HARD_LINK = b"1"
    SYMLINK = b"2"
    DIRECTORY = b"5"
    #: A device, a pipe or something unknown.
    OTHER = b"?"


@dataclass(slots=True)
class Entry:
    """One file, directory or link in an archive.

    Attributes:
        path: Its path in the archive.
        kind: The type of the entry.
        mode: Permissions, with the set-user-id, set-group-id and sticky bits.
        uid: User id of the owner.
        gid: Group id of the owner.
        modified_ns: Modification time in nanoseconds since 1970.
        size: Size of the file in bytes, including its holes.
        target: For a symbolic link, its target. For a hard link, the archive path of the file that
            it links to.
        attributes: Extended attributes of a file or directory, by name; see `attributes`.
        extents: For a sparse file: offset and size of each data extent, as a flat array. None: the
            file has no holes.
        type_flag: The type flag in the header, if the kind is OTHER.
        device: Major and minor number, if it is a device.
    """

    path: bytes
    kind: Kind
    mode: int = 0
    uid: int = 0
    gid: int = 0
    modified_ns: int = 0
    size: int = 0
    target: bytes = b""
    attributes: dict[bytes, bytes] = field(default_factory=dict)
    extents: "array[int] | None" = field(default=None)
    type_flag: bytes = b""
    device: tuple[int, int] = (0, 0)

    @property
    def data_bytes(self) -> int:
        """Bytes of the file that the archive contains."""
        return self.size if self.extents is None else sum(self.extents[1::2])


def padding(size: int) -> bytes:
    """Return the zeros after `size` bytes of data, up to the next block."""
    return bytes(-size % BLOCK)


def encode(entry: Entry) -> bytes:
    """Return the headers of an entry. The file's data and `padding` must follow."""
    records: dict[bytes, bytes] = {}
    sparse_map = b""
    if entry.extents is not None:
        numbers = b"".join(b"%d\n" % number for number in entry.extents)
        sparse_map = b"%d\n" % (len(entry.extents) // 2) + numbers
        sparse_map += padding(len(sparse_map))
        records = {
            b"GNU.sparse.major": b"1",
            b"GNU.sparse.minor": b"0",
            b"GNU.sparse.name": entry.path,
            b"GNU.sparse.realsize": b"%d" % entry.size,
        }
    kind = entry.kind._value_  # `value` is a slow property
    stored = len(sparse_map) + entry.data_bytes if entry.kind is Kind.FILE else 0
    path = entry.path + b"/" if entry.kind is Kind.DIRECTORY else entry.path
    if len(path) > _NAME_MAX:
        records[b"path"] = path
    if len(entry.target) > _NAME_MAX:
        records[b"linkpath"] = entry.target
    if not 0 <= stored <= _SIZE_MAX:
        records[b"size"] = b"%d" % stored
    if not 0 <= entry.uid <= _ID_MAX:
        records[b"uid"] = b"%d" % entry.uid
    if not 0 <= entry.gid <= _ID_MAX:
        records[b"gid"] = b"%d" % entry.gid
    if records and not all(map(_is_utf8, records.values())):
        records = {b"hdrcharset": b"BINARY", **records}
    seconds, nanoseconds = divmod(abs(entry.modified_ns), 10**9)
    if nanoseconds or entry.modified_ns < 0 or seconds > _SIZE_MAX:
        sign = b"-" if entry.modified_ns < 0 else b""
        records[b"mtime"] = b"%s%d.%09d" % (sign, seconds, nanoseconds)
    for name, value in entry.attributes.items():
        # A key ends at the first "=".
        records[ATTRIBUTE + name.replace(b"%", b"%25").replace(b"=", b"%3D")] = value
    header = _ustar(path, kind, entry.mode, entry.uid, entry.gid, stored, seconds, entry.target)
    if not records:
        return header + sparse_map
    data = b"".join(map(_record, records, records.values()))
    return b"".join((pax_header(len(data)), data, padding(len(data)), header, sparse_map))


@functools.lru_cache(maxsize=256)
def pax_header(size: int) -> bytes:
    """Return the header of the records that apply to the next entry."""
    return _ustar(b"PaxHeader", b"x", mode=0o644, uid=0, gid=0, size=size, seconds=0, target=b"")


def _record(key: bytes, value: bytes) -> bytes:
    """Return `LENGTH KEY=VALUE`, where LENGTH counts its own digits too."""
    rest = len(key) + len(value) + 3
    length = rest + len(str(rest))
    length = rest + len(str(length))
    return b"%d %s=%s\n" % (length, key, value)


def _is_utf8(value: bytes) -> bool:
    try:
        value.decode()
    except UnicodeDecodeError:
        return False
    return True


def _ustar(
    path: bytes, kind: bytes, mode: int, uid: int, gid: int, size: int, seconds: int, target: bytes
) -> bytes:
    """Return a header block. Values that do not fit are truncated; pax records have them too."""
    numbers = b"%07o\0%07o\0%07o\0%011o\0%011o\0" % (
        mode,
        uid if 0 <= uid <= _ID_MAX else 0,
        gid if 0 <= gid <= _ID_MAX else 0,
        size if size <= _SIZE_MAX else 0,
        seconds if seconds <= _SIZE_MAX else _SIZE_MAX,
    )
    before = _BEFORE_CHECKSUM.pack(path, numbers)
    after = _AFTER_CHECKSUM.pack(kind, target, _MAGIC)
    # `after` has at most 109 bytes that are not zero.
    checksum = byte_sum(before) + EMPTY_CHECKSUM + byte_sum(after)
    return b"%s%06o\0 %s" % (before, checksum, after)


def byte_sum(data: bytes) -> int:
    """Return the sum of bytes, of which at most 256 are not zero (RFC 1950, section 8.2).

    This is ten times as fast as `sum`.
    """
    return zlib.adler32(data, 0) & 0xFFFF

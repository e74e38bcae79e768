"""Lays out the tar archive of a data set, and finds the parts that a node already has.

Both need only the list of files, so a part that is not sent is not read either.

A *part* is a run of small files, or a range of a large one. Its *key* is a digest of the paths,
sizes and versions of its files. The paths decide where a run ends, so a new file changes one part.
The first entry of the archive is a table with the key and the size of each part.
"""

import hashlib
import os
import struct
import zlib
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from prism_client.data_sets.sources import File
from prism_client.errors import ClientError
from prism_contract.limits import (
    DATA_SET_BYTES_MAX,
    IMPORT_HEAD_BYTES,
    LAYER_FILES_MAX,
    OWN_CHUNKS_BYTES,
)
from prism_contract.numerals import parse_integer
from prism_formats.archive.entry import BLOCK, END, TIME_MARKER, Entry, Kind, encode, padding

#: The time in the headers of all files: 2000-01-01. With their real times, a copy of a data set
#: would share few chunks with the original. Sandboxes see the time of `_time_marker` instead.
_HEADER_NS: Final = 946_684_800 * 10**9
#: The minimum target size of a part.
_PART_BYTES: Final = 4 * 1024 * 1024
#: Above this number of parts, their target size doubles.
_PARTS: Final = 8192
#: A row of the table: the key and the size of a part.
_ROW: Final = struct.Struct("<16sQ")
#: Whiteouts: in the layer of an image, a name with this prefix removes a file.
_RESERVED: Final = b".wh."
#: A name that starts with `.wh..wh.` creates no file. The number is the version of the layout.
_TABLE: Final = b".wh..wh.prism-parts-2"
#: A filler entry that makes the node begin a new chunk. Without it, one more byte in a small file
#: would shift all later chunks. The node stores these zeros only once.
_CUT: Final = encode(Entry(b".wh..wh.prism-cut", Kind.FILE, size=OWN_CHUNKS_BYTES)) + bytes(
    OWN_CHUNKS_BYTES
)
#: The size of a chunk on a node, for the estimate of the size of its index.
_CHUNK_BYTES: Final = 256 * 1024
#: A node's index takes 40 bytes for each chunk and 24 for each file. Its limit is 128 MiB, which
#: includes the chunks of the metadata and of the filler entries.
_INDEX_BYTES_MAX: Final = 124 * 1024 * 1024
#: A header takes one block if the path and the link target are shorter than this.
_SHORT_BYTES: Final = 100


class Read(NamedTuple):
    """A range of a file."""

    file: File
    offset: int
    size: int


class Part(NamedTuple):
    """A part of the archive.

    Attributes:
        size_bytes: Its size in the archive.
        files: The run of files, or the large file.
        span: The byte range within the large file, or None for a run of small files.
    """

    key: bytes
    size_bytes: int
    files: list[File]
    span: range | None = None

    def pieces(self, read_bytes_max: int) -> Iterator[bytes | Read]:
        """Yield the part's content: literal bytes, and the ranges to read from the source."""
        for file in self.files:
            span = range(file.size) if self.span is None else self.span
            if not span.start:
                yield _header(file)
            for offset in span[::read_bytes_max]:
                yield Read(file, offset, min(read_bytes_max, span.stop - offset))
            if span.stop == file.size:
                yield padding(file.size)
        if self.span is None:
            yield _CUT


class Archive:
    """The layout of an archive: `beginning`, the `parts`, and `END`.

    Args:
        files: The files of the data set.

    Raises:
        ClientError: The files are not a valid data set.
    """

    def __init__(self, files: Iterable[File]) -> None:
        ordered = _checked(files)
        part_bytes = _PART_BYTES
        total_bytes = sum(each.size + BLOCK for each in ordered)
        if total_bytes > DATA_SET_BYTES_MAX:
            raise _too_large(f"{DATA_SET_BYTES_MAX >> 30} GiB")
        # A file with chunks of its own needs one for its header, and one for its end.
        large = sum(each.size >= OWN_CHUNKS_BYTES for each in ordered)
        single_bytes = sum(it.size for it in ordered if OWN_CHUNKS_BYTES <= it.size < _CHUNK_BYTES)
        chunks = 2 * large + (total_bytes - single_bytes) // _CHUNK_BYTES
        if 40 * chunks + 24 * len(ordered) > _INDEX_BYTES_MAX:
            raise _too_large("a node can index")
        while total_bytes > _PARTS * part_bytes:
            part_bytes *= 2
        self.parts = list(_divide(ordered, part_bytes))
        while BLOCK + len(self.parts) * _ROW.size > IMPORT_HEAD_BYTES:
            self.parts = list(_divide(ordered, part_bytes := 2 * part_bytes))
        table = b"".join(_ROW.pack(each.key, each.size_bytes) for each in self.parts)
        marker = _time_marker(table, max(each.changed_ns for each in ordered))
        self.beginning = _table_header(len(table)) + table + padding(len(table)) + marker + _CUT
        self.size_bytes = (
            len(self.beginning) + sum(each.size_bytes for each in self.parts) + len(END)
        )


def find_parts(head: bytes, size_bytes: int) -> dict[tuple[bytes, int], int]:
    """Return the position of each whole part in an archive, by its key and its size.

    Args:
        head: The first bytes of the archive. If it is not a data set, it has no parts.
        size_bytes: The number of bytes of the archive that exist.
    """
    try:
        table_bytes = parse_integer(head[124:135], base=8)
    except ValueError:
        return {}
    table = head[BLOCK : BLOCK + table_bytes]
    is_table = head.startswith(_table_header(table_bytes))
    if not is_table or len(table) != table_bytes or table_bytes % _ROW.size:
        return {}
    positions = {}
    position = BLOCK + table_bytes + len(padding(table_bytes)) + len(_CUT)
    position += len(_time_marker(b"", 0))
    for key, part_bytes in _ROW.iter_unpack(table):
        if position + part_bytes <= size_bytes:
            positions[key, part_bytes] = position
        position += part_bytes
    return positions


def _checked(files: Iterable[File]) -> list[File]:
    """Return the files in the order of the archive, with all their parent directories."""
    by_path: dict[bytes, File] = {}
    for file in files:
        path = file.path
        # Objects of S3 can have any name, and have no directories.
        while path:
            parent, slash, name = path.rpartition(b"/")
            is_valid = name not in (b"", b".", b"..") and len(name) <= 255 and b"\0" not in name
            if not is_valid or name.startswith(_RESERVED) or (slash and not parent):
                raise ClientError(
                    f"{os.fsdecode(file.path)}: no file of a data set can have this name: rename it"
                )
            new = file if path is file.path else File(path, Kind.DIRECTORY)
            old = by_path.setdefault(path, new)
            if old is not new:
                if old.kind is not Kind.DIRECTORY or new.kind is not Kind.DIRECTORY:
                    raise ClientError(f"{os.fsdecode(path)} is a file and a directory: rename one")
                break
            path = parent
        if len(by_path) > LAYER_FILES_MAX:
            raise _too_large(f"{LAYER_FILES_MAX:,} files and directories")
    if not by_path:
        raise ClientError("the data set has no files: check the directory, or the prefix")
    return [by_path[path] for path in sorted(by_path)]


def _too_large(limit: str) -> ClientError:
    return ClientError(f"the data set has more than {limit}: import its directories one by one")


def _divide(files: list[File], part_bytes: int) -> Iterator[Part]:
    run: list[File] = []
    for file in files:
        if file.size > part_bytes:
            if run:
                yield _part(run)
            for start in range(0, file.size, part_bytes):
                yield _part([file], range(start, min(start + part_bytes, file.size)))
            run = []
            continue
        run.append(file)
        # Similar paths have similar checksums. Knuth's multiplicative hash spreads them.
        chance = zlib.crc32(file.path) * 2654435761 % 2**32
        if chance * part_bytes < (file.size + BLOCK) << 32:
            yield _part(run)
            run = []
    if run:
        yield _part(run)


def _part(files: list[File], span: range | None = None) -> Part:
    key = hashlib.sha256(b"" if span is None else b"%d %d " % (span.start, span.stop))
    size_bytes = len(_CUT) if span is None else 0
    for file in files:
        path, kind, size, version, is_executable, _ = file
        key.update(b"%s\0%s %d %d %s\0" % (path, kind.value, size, is_executable, version))
        start, stop = (0, size) if span is None else (span.start, span.stop)
        size_bytes += stop - start + (-size % BLOCK if stop == size else 0)
        if not start:
            is_short = len(path) < _SHORT_BYTES and kind is not Kind.SYMLINK and span is None
            size_bytes += BLOCK if is_short else len(_header(file))
    return Part(key.digest()[:16], size_bytes, files, span)


def _header(file: File) -> bytes:
    """Return the header of a file. All users of a sandbox may read the file."""
    mode = 0o644 if file.kind is Kind.FILE and not file.is_executable else 0o755
    if file.kind is Kind.FILE and file.path.endswith((b"lock.mdb", b"mdb-lock")):
        # LMDB reads without its lock file only after EROFS, and gVisor checks the mode first.
        mode = 0o666
    target = file.version if file.kind is Kind.SYMLINK else b""
    return encode(
        Entry(
            file.path,
            file.kind,
            mode=mode,
            uid=0,
            gid=0,
            modified_ns=_HEADER_NS,
            size=file.size,
            target=target,
        )
    )


def _time_marker(table: bytes, changed_ns: int) -> bytes:
    """Return the entry with the modification time of all files in this version.

    The checksum separates versions whose last changes have the same time. An odd time always needs
    a pax header, so the entry has a fixed size.
    """
    time_ns = max(changed_ns, _HEADER_NS) + zlib.crc32(table) % 10**9
    return encode(Entry(TIME_MARKER, Kind.FILE, modified_ns=time_ns | 1))


def _table_header(size_bytes: int) -> bytes:
    return encode(Entry(_TABLE, Kind.FILE, size=size_bytes))

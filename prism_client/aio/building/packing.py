"""Archives for the sandboxes of a build."""

import os
import stat
import tempfile
import time
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from dataclasses import replace
from typing import IO, Final, NamedTuple

from prism_client.aio.building.context import Source
from prism_client.aio.building.modes import change_mode
from prism_client.aio.building.patterns import Patterns
from prism_client.errors import ClientError
from prism_contract.limits import CHUNK_BYTES_MAX
from prism_formats.archive.entry import END, Entry, Kind, encode, padding
from prism_formats.archive.parts import Part
from prism_formats.archive.reader import ArchiveReader

#: Where the build keeps its own files in a sandbox. They are left out of images.
HIDDEN: Final = "/.prism-build"
#: Paths that are skipped when the root directory of a sandbox is copied: each sandbox has its own.
OWN: Final = (
    HIDDEN, "/proc", "/sys", "/dev", "/etc/hostname", "/etc/hosts", "/etc/resolv.conf",
    "/etc/.prism-names",
)  # fmt: skip


class Owner(NamedTuple):
    """The owner and the permissions of copied files.

    Attributes:
        uid: User id.
        gid: Group id.
        mode: Permissions in the format of `--chmod`. If empty, the source's permissions are kept.
    """

    uid: int = 0
    gid: int = 0
    mode: str = ""


def pack(sources: Iterable[Source], owner: Owner) -> Generator[Part, None, None]:
    """Yield an archive of files on this machine.

    Raises:
        ClientError: A file was truncated while it was read.
        OSError: A file cannot be read.
    """
    buffer = bytearray()
    names: dict[tuple[int, int], bytes] = {}
    for source in sources:
        for data in _pack(source, owner, names):
            buffer += data
            yield from _take_parts(buffer)
    yield Part(bytes(buffer))
    yield Part(END)


def pack_directories(path: str, owner: Owner) -> Generator[Part, None, None]:
    """Yield an archive with a new directory for each component of a relative path.

    All directories get the owner. Only the last one gets the permissions.
    """
    names = path.split("/")
    now = time.time_ns()
    entries = (
        Entry(
            os.fsencode("/".join(names[:count])),
            Kind.DIRECTORY,
            change_mode(owner.mode, 0o755) if owner.mode and count == len(names) else 0o755,
            *owner[:2],
            now,
        )
        for count in range(1, len(names) + 1)
    )
    yield Part(b"".join(map(encode, entries)) + END)


def rewrite(
    parts: Iterable[Part],
    owner: Owner | None,
    mode: str = "",
    *,
    is_root: bool = False,
    exclude: Patterns | None = None,
) -> Generator[Part, None, None]:
    """Yield a sandbox's archive with changed owners, and without its top directory `.`.

    Args:
        parts: The archive.
        owner: The new owner. If None, each file keeps its owner.
        mode: The new permissions. If empty, each file keeps its permissions.
        is_root: Whether the archive is of the root directory. If so, the paths in `OWN` are left
            out.
        exclude: Patterns of other files to leave out.

    Raises:
        ClientError: A file cannot be read.
    """
    left_out = frozenset(os.fsencode(path[1:]) for path in OWN if is_root)
    buffer = bytearray()
    with tempfile.SpooledTemporaryFile(CHUNK_BYTES_MAX) as spool:
        writer = _Rewriter(owner, mode, left_out, exclude or Patterns(()), spool)
        reader = ArchiveReader(writer)
        for part in parts:
            for problem in part.problems:
                if not problem.is_warning:
                    raise ClientError(f"{os.fsdecode(problem.path)}: {problem.message}")
            reader.feed(part.data)
            for data in writer.take():
                buffer += data
                yield from _take_parts(buffer)
    if not reader.is_complete:
        raise ClientError("the node ended the archive too early")
    yield Part(bytes(buffer))
    yield Part(END)


def _take_parts(buffer: bytearray) -> Iterator[Part]:
    """Yield and remove whole parts of 1 MiB from the beginning of a buffer."""
    while len(buffer) >= CHUNK_BYTES_MAX:
        yield Part(bytes(buffer[:CHUNK_BYTES_MAX]))
        del buffer[:CHUNK_BYTES_MAX]


class _Rewriter:
    """Receives the entries of an archive, and writes them again.

    An archive has the data of hard links only once, with their first name. If that name is left
    out, the next name needs the data. So `spool` keeps the data of all files that are left out.
    """

    def __init__(
        self,
        owner: Owner | None,
        mode: str,
        left_out: frozenset[bytes],
        exclude: Patterns,
        spool: IO[bytes],
    ) -> None:
        self._left_out = left_out
        self._exclude = exclude
        self._owner = owner
        self._mode = mode
        self._spool = spool
        #: The output that was not taken yet. A range stands for these bytes of the spool.
        self._output: deque[bytes | range] = deque()
        #: By path: the entries that were left out, with the offsets of their data in the spool.
        self._dropped: dict[bytes, tuple[Entry, int]] = {}
        #: By the path of such an entry: the hard link that has taken its place.
        self._new_paths: dict[bytes, bytes] = {}
        self._data_bytes = 0
        self._is_left_out = False

    def take(self) -> Iterator[bytes]:
        """Yield and remove the output so far."""
        while self._output:
            piece = self._output.popleft()
            if isinstance(piece, bytes):
                yield piece
                continue
            self._spool.seek(piece.start)
            for offset in piece[::CHUNK_BYTES_MAX]:
                yield self._spool.read(min(CHUNK_BYTES_MAX, piece.stop - offset))
            self._spool.seek(0, os.SEEK_END)

    def begin(self, entry: Entry) -> None:
        path = entry.path.removeprefix(b"./").strip(b"/")
        self._is_left_out = (
            path in (b"", b".")
            or path in self._left_out
            or path.split(b"/")[0] in self._left_out
            or self._exclude.match(os.fsdecode(path))
        )
        if self._is_left_out:
            self._dropped[entry.path] = entry, self._spool.tell()
            return
        self._data_bytes = entry.data_bytes
        spooled = range(0)
        if entry.kind is Kind.HARD_LINK and entry.target in self._dropped:
            first, offset = self._dropped.pop(entry.target)
            self._new_paths[entry.target] = entry.path
            entry = replace(first, path=entry.path)
            spooled = range(offset, offset + entry.data_bytes)
        elif entry.kind is Kind.HARD_LINK:
            entry.target = self._new_paths.get(entry.target, entry.target)
        if self._owner is not None:
            entry.uid = self._owner.uid
            entry.gid = self._owner.gid
        self._output.append(_encode(entry, self._mode))
        if spooled:
            self._output += (spooled, padding(len(spooled)))

    def write(self, data: memoryview) -> None:
        if self._is_left_out:
            self._spool.write(data)
        else:
            self._output.append(bytes(data))

    def end(self) -> None:
        if not self._is_left_out:
            self._output.append(padding(self._data_bytes))


def _encode(entry: Entry, mode: str) -> bytes:
    if mode and entry.kind is not Kind.SYMLINK:
        entry.mode = change_mode(mode, entry.mode, is_directory=entry.kind is Kind.DIRECTORY)
    return encode(entry)


def _pack(source: Source, owner: Owner, names: dict[tuple[int, int], bytes]) -> Iterator[bytes]:
    """Yield an archive entry. `names` maps the inode of each hard-linked file to its first name."""
    name = os.fsencode(source.name)
    entry = Entry(name, Kind.FILE, 0o644, *owner[:2])
    if isinstance(source.content, bytes):
        entry.size = len(source.content)
        entry.modified_ns = time.time_ns()
        yield _encode(entry, owner.mode) + source.content + padding(entry.size)
        return
    status = source.content.lstat()
    entry.modified_ns = status.st_mtime_ns
    entry.mode = stat.S_IMODE(status.st_mode) if os.name == "posix" else 0o755
    if stat.S_ISDIR(status.st_mode):
        entry.kind = Kind.DIRECTORY
        yield _encode(entry, owner.mode)
    elif stat.S_ISLNK(status.st_mode):
        entry.kind = Kind.SYMLINK
        entry.target = os.fsencode(os.readlink(source.content))
        yield _encode(entry, owner.mode)
    elif status.st_nlink > 1 and (status.st_dev, status.st_ino) in names:
        entry.kind = Kind.HARD_LINK
        entry.target = names[status.st_dev, status.st_ino]
        yield _encode(entry, owner.mode)
    elif stat.S_ISREG(status.st_mode):
        if status.st_nlink > 1:
            names[status.st_dev, status.st_ino] = name
        with source.content.open("rb") as file:
            entry.size = remaining = os.fstat(file.fileno()).st_size
            yield _encode(entry, owner.mode)
            while remaining:
                data = file.read(min(remaining, CHUNK_BYTES_MAX))
                if not data:
                    raise ClientError(f"{source.content}: the file was truncated during the build")
                remaining -= len(data)
                yield data
            yield padding(entry.size)

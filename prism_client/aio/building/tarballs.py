"""Archives that ADD unpacks."""

import tarfile
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final, cast

from prism_client.errors import ClientError
from prism_contract.limits import CHUNK_BYTES_MAX, GIB, MIB
from prism_formats.archive.compressed import CompressedFile, TooLargeError
from prism_formats.archive.entry import END, Entry, Kind, encode, padding
from prism_formats.archive.parts import Part

#: Maximum decompressed size of an archive. Device entries are skipped, so the sandbox's disk limit
#: does not bound their data.
_CONTENT_BYTES_MAX: Final = 256 * GIB
#: `tarfile` reads all headers of a file into memory, such as long names. They can have any size.
_HEADERS_BYTES_MAX: Final = 1 * MIB
#: Maximum number of global PAX headers, which `tarfile` keeps in memory.
_GLOBAL_HEADERS_MAX: Final = 100
_KINDS: Final = {
    tarfile.DIRTYPE: Kind.DIRECTORY,
    tarfile.SYMTYPE: Kind.SYMLINK,
    tarfile.LNKTYPE: Kind.HARD_LINK,
}


class _Content:
    """The decompressed content of an archive, for `tarfile`. It can only seek forwards."""

    def __init__(self, file: CompressedFile) -> None:
        self._file = file
        self._position = 0
        #: The number of bytes that may still be read for the next headers or the next file.
        self.left_bytes = _HEADERS_BYTES_MAX

    def tell(self) -> int:
        return self._position

    def seek(self, position: int) -> None:
        if position < self._position:
            raise ValueError("a header has a wrong size")
        while self._position < position:
            if not self._read(min(position - self._position, CHUNK_BYTES_MAX)):
                return

    def read(self, size: int) -> bytes:
        self.left_bytes -= size
        if self.left_bytes < 0:
            raise TooLargeError("its headers are too large")
        pieces = []
        while size and (data := self._read(size)):
            pieces.append(data)
            size -= len(data)
        return b"".join(pieces)

    def _read(self, size: int) -> bytes:
        data = self._file.read(size)
        self._position += len(data)
        return data


@contextmanager
def _open(path: Path) -> Iterator[tuple[tarfile.TarFile, _Content]]:
    with path.open("rb") as file:
        content = _Content(CompressedFile(file, _CONTENT_BYTES_MAX))
        with tarfile.open(fileobj=cast("IO[bytes]", content), mode="r:") as archive:
            yield archive, content


def is_tarball(path: Path) -> bool:
    """Return whether a file is a tar archive, which can be compressed.

    Raises:
        ClientError: The file is an archive that would need too much memory.
    """
    try:
        with _open(path) as (archive, _):
            return archive.next() is not None
    except TooLargeError as error:
        raise _unreadable(error) from None
    except (tarfile.TarError, OSError, ValueError, RecursionError):
        return False


def unpack(path: Path) -> Generator[Part, None, None]:
    """Yield the files of an archive as an archive that sandboxes accept. Devices are left out.

    Raises:
        ClientError: The archive is damaged, or too large.
    """
    try:
        with _open(path) as (archive, content):
            while (member := archive.next()) is not None:
                # Otherwise `tarfile` would keep every member in memory.
                archive.members.clear()  # type: ignore[attr-defined]
                if len(archive.pax_headers) > _GLOBAL_HEADERS_MAX:
                    raise ValueError("it has too many global PAX headers")
                # A sparse file can be much larger than its data in the archive.
                if member.size > _CONTENT_BYTES_MAX:
                    raise TooLargeError(f"it has a file of {member.size >> 30} GiB")
                content.left_bytes = _HEADERS_BYTES_MAX + member.size
                yield from _unpack(archive, member)
                content.left_bytes = _HEADERS_BYTES_MAX
    # Extended headers can be chained without limit.
    except (tarfile.TarError, OSError, ValueError, RecursionError) as error:
        raise _unreadable(error) from None
    yield Part(END)


def _unpack(archive: tarfile.TarFile, member: tarfile.TarInfo) -> Iterator[Part]:
    name = member.name.strip("/")
    kind = Kind.FILE if member.isreg() else _KINDS.get(member.type)
    if kind is None or name in ("", "."):
        return
    entry = Entry(
        name.encode("utf-8", "surrogateescape"),
        kind,
        mode=member.mode & 0o7777,
        uid=member.uid,
        gid=member.gid,
        modified_ns=int(member.mtime * 1e9),
        size=member.size if kind is Kind.FILE else 0,
        target=member.linkname.encode("utf-8", "surrogateescape"),
    )
    yield Part(encode(entry))
    file = archive.extractfile(member) if kind is Kind.FILE else None
    while file is not None and (data := file.read(CHUNK_BYTES_MAX)):
        yield Part(data)
    if kind is Kind.FILE:
        yield Part(padding(entry.size))


def _unreadable(error: Exception) -> ClientError:
    return ClientError(f"the archive cannot be unpacked: {error}")

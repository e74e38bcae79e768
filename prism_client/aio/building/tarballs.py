"""Archives that ADD unpacks."""

import tarfile
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Final

from prism_client.errors import ClientError
from prism_contract.limits import CHUNK_BYTES_MAX, GIB
from prism_formats.archive.compressed import TooLargeError
from prism_formats.archive.entry import ATTRIBUTE, END, Entry, Kind, encode, padding
from prism_formats.archive.members import TAR_ERRORS, open_archive, read_members
from prism_formats.archive.parts import Part

#: Maximum decompressed size of an archive. Device entries are skipped, so the sandbox's disk limit
#: does not bound their data.
_CONTENT_BYTES_MAX: Final = 256 * GIB
_KINDS: Final = {
    tarfile.DIRTYPE: Kind.DIRECTORY,
    tarfile.SYMTYPE: Kind.SYMLINK,
    tarfile.LNKTYPE: Kind.HARD_LINK,
}


def is_tarball(path: Path) -> bool:
    """Return whether a file is a tar archive, which can be compressed.

    Raises:
        ClientError: The file is an archive that would need too much memory.
    """
    if not path.is_file():  # opening a named pipe would block
        return False
    try:
        with path.open("rb") as file, open_archive(file, _CONTENT_BYTES_MAX) as archive:
            return archive.next() is not None
    except TooLargeError as error:
        raise _unreadable(error) from None
    except TAR_ERRORS:
        return False


def unpack(path: Path) -> Generator[Part, None, None]:
    """Yield the files of an archive as an archive that sandboxes accept. Devices are left out.

    Raises:
        ClientError: The archive is damaged, or too large.
    """
    try:
        with path.open("rb") as file:
            for archive, member in read_members(file, _CONTENT_BYTES_MAX):
                # A sparse file can be much larger than its data in the archive.
                if member.size > _CONTENT_BYTES_MAX:
                    raise TooLargeError(f"it has a file of {member.size >> 30} GiB")
                yield from _unpack(archive, member)
    except TAR_ERRORS as error:
        raise _unreadable(error) from None
    yield Part(END)


def _unpack(archive: tarfile.TarFile, member: tarfile.TarInfo) -> Iterator[Part]:
    name = member.name.strip("/")
    kind = Kind.FILE if member.isreg() else _KINDS.get(member.type)
    if kind is None or name in ("", "."):
        return
    entry = Entry(
        _to_bytes(name),
        kind,
        mode=member.mode & 0o7777,
        uid=member.uid,
        gid=member.gid,
        modified_ns=int(member.mtime * 1e9),
        size=member.size if kind is Kind.FILE else 0,
        target=_to_bytes(member.linkname),
        attributes={
            _to_bytes(key).removeprefix(ATTRIBUTE): _to_bytes(value)
            for key, value in member.pax_headers.items()
            if _to_bytes(key).startswith(ATTRIBUTE)
        },
    )
    yield Part(encode(entry))
    file = archive.extractfile(member) if kind is Kind.FILE else None
    while file is not None and (data := file.read(CHUNK_BYTES_MAX)):
        yield Part(data)
    if kind is Kind.FILE:
        yield Part(padding(entry.size))


def _to_bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def _unreadable(error: Exception) -> ClientError:
    return ClientError(f"the archive cannot be unpacked: {error}")

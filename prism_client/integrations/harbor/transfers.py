"""Limits the compressed archives that Harbor makes in a sandbox, and unpacks on this machine."""

import gzip
import os
import posixpath
import zlib
from pathlib import Path
from typing import Final

from prism_client.aio.copying import ENTRY_BYTES_MIN
from prism_client.errors import ClientError, check_size
from prism_contract.limits import MIB
from prism_formats.archive.compressed import TooLargeError
from prism_formats.archive.members import TAR_ERRORS, read_members

#: The name of such an archive. Harbor uses one for each copy that includes or excludes files.
TRANSFER_PATTERN: Final = ".hb-transfer-*.tar.gz"
#: macOS refuses a symbolic link whose target has this many bytes.
_LONG_LINK_BYTES: Final = 1024


def check_unpacked_size(path: Path, limit_bytes: int) -> None:
    """Raise `ClientError` if an archive is damaged, or exceeds a limit.

    Files count as in `files.download`. If `tarfile` cannot create a link, it copies the target. So
    a hard link counts as a copy, and a symbolic link that may be too long is refused.
    """
    try:
        # Harbor needs valid gzip. `read_members` accepts other formats, and a missing end.
        with gzip.open(path) as stream:
            while stream.read(MIB):
                check_size("the unpacked copy", stream.tell(), limit_bytes)
        _check_members(path, limit_bytes)
    except TooLargeError as error:
        text = f"the unpacked copy is too large: {error}"
        raise ClientError(text, reason="FILE_TOO_LARGE") from None
    except (*TAR_ERRORS, EOFError, zlib.error) as error:
        raise ClientError(f"the archive from the sandbox is damaged: {error}") from None


def _check_members(path: Path, limit_bytes: int) -> None:
    size = 0
    previous: list[str] = []
    # The size of each member, by the hash of its normalized name. Names can be very long.
    sizes: dict[int, int] = {}
    with path.open("rb") as file:
        for _, member in read_members(file, limit_bytes):
            # Directories that the archive leaves out are created too.
            names = member.name.split("/")
            known = os.path.commonprefix([previous, names[:-1]])  # noqa: RUF071 - lists of names
            previous = names
            size += (len(names) - 1 - len(known)) * ENTRY_BYTES_MIN
            if member.issym() and len(os.fsencode(member.linkname)) >= _LONG_LINK_BYTES:
                raise ValueError("the target of a symbolic link is too long")
            member_bytes = max(member.size, ENTRY_BYTES_MIN)
            if member.islnk():
                member_bytes = sizes.get(hash(posixpath.normpath(member.linkname)), member_bytes)
            sizes[hash(posixpath.normpath(member.name))] = member_bytes
            size += member_bytes
            check_size("the unpacked copy", size, limit_bytes)

"""Limits the compressed archives that Harbor makes in a sandbox, and unpacks on this machine."""

import gzip
import os
import zlib
from pathlib import Path
from typing import Final

from prism_client.aio.copying import ENTRY_BYTES_MIN, check_size
from prism_client.errors import ClientError
from prism_contract.limits import MIB
from prism_formats.archive.compressed import TooLargeError
from prism_formats.archive.members import TAR_ERRORS, read_members

#: The name of such an archive. Harbor uses one for each copy that includes or excludes files.
TRANSFER_PATTERN: Final = ".hb-transfer-*.tar.gz"


def check_unpacked_size(path: Path, limit_bytes: int) -> None:
    """Raise `ClientError` if an archive is damaged, or exceeds a limit.

    Files count as in `files.download`.
    """
    try:
        # Harbor needs valid gzip. `read_members` accepts other formats, and stops before the CRC.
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
    with path.open("rb") as file:
        for _, member in read_members(file, limit_bytes):
            # Directories that the archive leaves out are created too.
            names = member.name.split("/")
            known = os.path.commonprefix([previous, names[:-1]])  # noqa: RUF071 - lists of names
            previous = names
            size += (len(names) - 1 - len(known)) * ENTRY_BYTES_MIN
            size += max(member.size, ENTRY_BYTES_MIN)
            check_size("the unpacked copy", size, limit_bytes)

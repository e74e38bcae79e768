"""Limits the compressed archives that Harbor makes in a sandbox, and unpacks on this machine."""

import gzip
import os
import tarfile
from pathlib import Path
from typing import Final

from prism_client.aio.copying import ENTRY_BYTES_MIN, check_size
from prism_contract.limits import MIB

#: The name of such an archive. Harbor uses one for each copy that includes or excludes files.
TRANSFER_PATTERN: Final = ".hb-transfer-*.tar.gz"


def check_unpacked_size(path: Path, limit_bytes: int) -> None:
    """Raise `ClientError` if an archive exceeds a limit. Files count as in `files.download`."""
    subject = "the unpacked copy"
    with gzip.open(path) as stream:
        # This comes first, because tarfile reads a header of any size into memory.
        while stream.read(MIB):
            check_size(subject, stream.tell(), limit_bytes)
    size = 0
    previous: list[str] = []
    with tarfile.open(path, "r:gz") as archive:
        for member in archive:
            # Directories that the archive leaves out are created too.
            names = member.name.split("/")
            known = os.path.commonprefix([previous, names[:-1]])  # noqa: RUF071 - lists of names
            previous = names
            size += (len(names) - 1 - len(known)) * ENTRY_BYTES_MIN
            size += max(member.size, ENTRY_BYTES_MIN)
            check_size(subject, size, limit_bytes)

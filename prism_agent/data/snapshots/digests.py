"""A diff keeps only a digest of the files whose data it does not send (docs/adr/0235)."""

from collections.abc import Callable, Iterable
from typing import Final

from blake3 import blake3

from prism_agent.data.disks.disk_copy import data_ranges
from prism_agent.data.workers.allowance import check_allowance
from prism_contract.limits import KIB, MIB
from prism_formats.archive.system import system

#: Files are hashed in aligned blocks of this size. Blocks of zeros are skipped like holes.
_BLOCK_BYTES: Final = 64 * KIB
_ZEROS: Final = bytes(_BLOCK_BYTES)
#: A pass stores this much data although it is not needed, so that small changes are read once.
_SPARE_BYTES: Final = 4 * MIB


def digest_of(
    size: int, extents: Iterable[tuple[int, int]], read: Callable[[int, int], bytes]
) -> bytes:
    """Return a digest of a file's data. It is the same for zeros and for holes."""
    digest = blake3()
    end = 0
    for offset, length in extents:
        for start in range(max(end, offset - offset % _BLOCK_BYTES), offset + length, _BLOCK_BYTES):
            end = min(size, start + _BLOCK_BYTES)
            if not _ZEROS.startswith(data := read(start, end - start)):
                digest.update(start.to_bytes(8) + data)
    return digest.hexdigest().encode()


class Digester:
    """Chooses the files of one scan pass that get a digest in the place of their data.

    Args:
        needed: The files and directories on the disk whose data is stored. None means all.
            A name without a slash counts in each directory.
        on_part: Called for each block. It raises an error to cancel the pass.
    """

    def __init__(self, needed: Iterable[bytes] | None, on_part: Callable[[], None]) -> None:
        self._prefixes = None if needed is None else tuple(each + b"/" for each in needed)
        self._on_part = on_part
        self._spare_bytes = _SPARE_BYTES

    def is_needed(self, directory: bytes, name: bytes) -> bool:
        """Return whether the data of a file must be stored."""
        if self._prefixes is None or name + b"/" in self._prefixes:
            return True
        return (b"%s/%s/" % (directory, name)).startswith(self._prefixes)

    def digest(self, file: int, size: int) -> bytes:
        """Return the digest of an open file that is not needed; empty means: store it anyway."""
        if size <= self._spare_bytes:
            self._spare_bytes -= size
            return b""

        def read(offset: int, length: int) -> bytes:
            check_allowance()
            self._on_part()
            return system.pread(file, length, offset)

        return digest_of(size, ((at, end - at) for at, end in data_ranges(file, 0, size)), read)

"""Stores the pieces of files as chunks. Small pieces share a chunk, which is called a pack."""

import zlib
from collections.abc import Callable
from typing import Final

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.snapshots.tree import Piece
from prism_contract.limits import KIB

#: Smaller pieces go into a pack.
_OWN_CHUNK_BYTES: Final = 64 * KIB
#: The content ends no pack below this size. Smaller packs lose less to a file that differs, but
#: compress worse.
_PACK_BYTES_MIN: Final = 32 * KIB
#: How much a content-defined pack has beyond the minimum, on average.
_PACK_EXTRA_BYTES: Final = 64 * KIB


class Packer:
    """Turns data into pieces. They are complete after `flush`.

    Args:
        store: Stores a chunk, and returns its digest.
        is_content_defined: Let the data choose where a pack ends. Two similar sequences of files
            then give the same packs, except around their differences.
    """

    def __init__(self, store: Callable[[bytes], bytes], *, is_content_defined: bool) -> None:
        self._store = store
        self._is_content_defined = is_content_defined
        #: The open pack. For each of its pieces: the file's list, the offset, size and start.
        self._pack = bytearray()
        self._packed: list[tuple[list[Piece], int, int, int]] = []

    def add(self, pieces: list[Piece], offset: int, data: bytes) -> None:
        """Store the data at an offset of a file, and add it to the file's pieces, in any order."""
        if (size := len(data)) >= _OWN_CHUNK_BYTES:
            pieces.append(Piece(offset, size, self._store(data), size))
            return
        if len(self._pack) + size > CHUNK_BYTES:
            self.flush()
        self._packed.append((pieces, offset, size, len(self._pack)))
        self._pack += data
        may_end = self._is_content_defined and len(self._pack) >= _PACK_BYTES_MIN
        if may_end and zlib.crc32(data) % _PACK_EXTRA_BYTES < size:
            self.flush()

    def flush(self) -> None:
        """Store the open pack."""
        if self._pack:
            chunk = self._store(bytes(self._pack))
            for pieces, offset, size, start in self._packed:
                pieces.append(Piece(offset, size, chunk, len(self._pack), start))
            self._pack = bytearray()
            self._packed = []

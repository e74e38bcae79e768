"""Disks with holes, and a node that sends their chunks."""

import random
import threading
from collections.abc import Generator, Sequence
from pathlib import Path

from prism_agent.data.chunks.blob import Blob
from prism_agent.data.chunks.disks import DiskBlob, index_disk
from prism_agent.data.chunks.fetcher import SourceError
from prism_contract.limits import MIB

NEVER = threading.Event()


class Sender:
    """A source with one disk. From chunk `breaks_at` on, it fails or lies."""

    name = "sender"
    kind = "neighbour"
    is_sequential = False
    has_failed = False

    def __init__(self, blob: Blob, breaks_at: int = 1 << 32, *, lies: bool = False) -> None:
        self.blob = blob
        self.breaks_at = breaks_at
        self.lies = lies
        self.sent: list[int] = []

    def read_index(self, blob_id: str) -> tuple[bytes, Sequence[int]]:
        return self.blob.index.data, ()

    def read(
        self, blob: Blob, numbers: Sequence[int]
    ) -> Generator[tuple[int, bytes, int], None, None]:
        for number in numbers:
            data = self.blob.read(number) or b""
            if number >= self.breaks_at and not self.lies:
                raise SourceError("it does not answer")
            self.sent.append(number)
            yield number, data if number < self.breaks_at else b"x" * len(data), len(data)


def make_disk(path: Path, *changes: tuple[int, bytes]) -> DiskBlob:
    """Return a disk with holes, written zeros, and a last part that is shorter than a chunk."""
    parts = (0, b"begin"), (MIB, bytes(MIB)), (3 * MIB - 9, random.Random(1).randbytes(20 * MIB))
    with path.open("wb") as file:
        for offset, data in (*parts, (64 * MIB + 5000, b"end"), *changes):
            file.seek(offset)
            file.write(data)
    return index_disk(path, NEVER)

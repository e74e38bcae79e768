"""Disks as blobs."""

import errno
import random
import threading
from array import array
from collections.abc import Generator, Sequence
from pathlib import Path

import pytest

from prism_agent.data.chunks.blob import CHUNK_BYTES, Blob, Index
from prism_agent.data.chunks.disks import DiskBlob, index_disk, receive_disk
from prism_agent.data.chunks.fetcher import DataUnavailableError, Fetcher, SourceError
from prism_agent.data.chunks.store import ChunkStore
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


@pytest.fixture
def fetcher(tmp_path: Path) -> Fetcher:
    return Fetcher(ChunkStore(tmp_path / "chunks"), lambda _: ())


def test_a_disk_arrives_with_its_holes_and_nothing_else_is_stored(
    tmp_path: Path, fetcher: Fetcher
) -> None:
    sender = Sender(make_disk(tmp_path / "old"))
    new = DiskBlob(tmp_path / "new", fetcher.read_index(sender.blob.id, [sender]))
    receive_disk(fetcher, new, [sender], NEVER)
    assert (tmp_path / "new").read_bytes() == (tmp_path / "old").read_bytes()
    assert len(sender.sent) == 20 * MIB // CHUNK_BYTES + 3
    assert (tmp_path / "new").stat().st_blocks * 512 < 20 * MIB + CHUNK_BYTES // 2
    assert index_disk(tmp_path / "new", NEVER).id == sender.blob.id
    assert not [each for each in (tmp_path / "chunks").rglob("*") if each.is_file()]


@pytest.mark.parametrize(("lies", "problem"), [(True, "wrong data"), (False, "does not answer")])
def test_the_next_source_replaces_one_that_fails_or_lies(
    tmp_path: Path, fetcher: Fetcher, lies: bool, problem: str
) -> None:
    blob = make_disk(tmp_path / "old")
    bad = Sender(blob, 40, lies=lies)
    with pytest.raises(DataUnavailableError, match=problem):
        receive_disk(fetcher, DiskBlob(tmp_path / "failed", blob.index.data), [bad], NEVER)
    receive_disk(fetcher, DiskBlob(tmp_path / "new", blob.index.data), [bad, Sender(blob)], NEVER)
    assert (tmp_path / "new").read_bytes() == (tmp_path / "old").read_bytes()


def test_the_index_of_another_disk_is_refused(tmp_path: Path, fetcher: Fetcher) -> None:
    wanted = make_disk(tmp_path / "one")
    other = make_disk(tmp_path / "two", (9, b"evil"))
    with pytest.raises(DataUnavailableError, match="wrong data"):
        fetcher.read_index(wanted.id, [Sender(other)])


@pytest.mark.parametrize(
    "extents", [(0, 0, 5), (MIB, 0, 10), (1, 0, 10), (0, 0, 10, CHUNK_BYTES, 0, 10), (0, 50, 10)]
)
def test_an_index_must_put_each_chunk_once_on_the_disk(extents: tuple[int, ...]) -> None:
    index = Index.encode(array("Q", [10]), bytes(32), 10, MIB, array("Q", extents).tobytes())
    with pytest.raises(ValueError, match="not that of a disk"):
        DiskBlob(Path("disk"), index)


def test_the_work_can_be_stopped(tmp_path: Path) -> None:
    make_disk(tmp_path / "disk")
    stop = threading.Event()
    stop.set()
    with pytest.raises(OSError, match="cancelled") as raised:
        index_disk(tmp_path / "disk", stop)
    assert raised.value.errno == errno.ECANCELED

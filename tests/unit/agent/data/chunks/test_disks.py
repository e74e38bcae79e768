"""Disks as blobs."""

import errno
import threading
from array import array
from pathlib import Path

import pytest

from prism_agent.data.chunks.blob import CHUNK_BYTES, Index
from prism_agent.data.chunks.disks import DiskBlob, index_disk, receive_disk
from prism_agent.data.chunks.fetcher import DataUnavailableError, Fetcher
from prism_agent.data.chunks.store import ChunkStore
from prism_contract.limits import MIB
from tests.unit.agent.data.chunks.senders import NEVER, Sender, make_disk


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

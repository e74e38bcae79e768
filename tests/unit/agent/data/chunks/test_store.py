"""A store whose disk changes the content of chunks."""

import errno
import os
from pathlib import Path
from unittest.mock import patch

import pytest

from prism_agent.data.chunks.blob import Blob
from prism_agent.data.chunks.fetcher import Fetcher
from prism_agent.data.chunks.files import open_regular
from prism_agent.data.chunks.store import ChunkStore, Draft
from prism_agent.data.snapshots.levels import Levels
from prism_agent.data.snapshots.tree import Piece
from prism_agent.data.workers.allowance import check_allowance
from prism_agent.data.workers.jobs import job
from prism_agent.data.workers.runner import JobRunner
from tests.rigs.stores import damage
from tests.unit.agent.data.chunks.senders import Sender


def add(store: ChunkStore, *chunks: bytes) -> Blob:
    draft = Draft(store)
    for each in chunks:
        draft.add(each)
    store.keep(draft.directory, blob_id := draft.finish(draft.size_bytes))
    return store.open(blob_id)


def test_new_data_replaces_a_damaged_chunk_instead_of_sharing_it(tmp_path: Path) -> None:
    old = add(store := ChunkStore(tmp_path), b"shared")
    damage(Path(old.path, old.index.name(0)))
    assert add(store, b"shared", b"new").read(0) == b"shared"
    assert old.missing() == [0]
    assert store.link_chunk(old, 0)
    assert old.read(0) == b"shared"
    assert not [*tmp_path.rglob("*.damaged")]


def test_a_reader_that_cannot_unlink_sets_a_damaged_chunk_aside(tmp_path: Path) -> None:
    blob = add(ChunkStore(tmp_path), b"data")
    damage(path := Path(blob.path, blob.index.name(0)))
    path.with_suffix(".damaged").mkdir()
    with patch("os.unlink", side_effect=PermissionError):
        assert blob.read(0) is None
    assert blob.missing() == [0]


def test_a_temporary_fault_loses_no_data(tmp_path: Path) -> None:
    blob = add(store := ChunkStore(tmp_path), b"only copy")
    damage(path := Path(blob.path, blob.index.name(0)))
    assert blob.read(0) is None
    assert not store.link_chunk(blob, 0)
    damage(path.with_suffix(".damaged"))
    assert store.link_chunk(blob, 0)
    assert blob.read(0) == b"only copy"
    assert store.used_bytes == blob.index.stored_bytes


def test_the_removal_of_a_blob_frees_its_damaged_chunks(tmp_path: Path) -> None:
    blob = add(store := ChunkStore(tmp_path), b"data")
    damage(Path(blob.path, blob.index.name(0)))
    assert blob.read(0) is None
    store.remove(store.discard(blob.id))
    assert store.used_bytes == 0
    assert [*tmp_path.glob("*/*/*")] == []


@job()
def read(levels: Levels, blob_id: str, piece: Piece, work_bytes: int) -> bytes:
    check_allowance(work_bytes)
    return levels.read([blob_id], piece)


@pytest.mark.parametrize("work_bytes", [0, 1 << 30], ids=["agent", "worker"])
def test_reads_without_a_sandbox_repair_chunks_too(tmp_path: Path, work_bytes: int) -> None:
    blob = add(store := ChunkStore(tmp_path), b"data")
    damage(Path(blob.path, name := blob.index.name(0)))
    replica = add(ChunkStore(tmp_path / "other"), b"data")
    Fetcher(store, lambda _: [Sender(replica, 0, lies=True), Sender(replica)])
    piece = Piece(0, 4, bytes.fromhex(name), 4)
    assert JobRunner("").call(read, Levels(store), blob.id, piece, work_bytes) == b"data"


def test_an_unsynced_index_replaces_only_a_damaged_one(tmp_path: Path) -> None:
    index = Path(add(store := ChunkStore(tmp_path), b"data").path, "index")
    before = index.stat().st_ino, store.used_bytes
    add(store, b"data")
    assert (index.stat().st_ino, store.used_bytes) == before
    damage(index)
    assert Blob(add(store, b"data").path).read(0) == b"data"
    assert store.used_bytes == before[1]


def test_chunks_that_an_interrupted_draft_has_shared_count_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    add(old := ChunkStore(tmp_path), b"data")
    Draft(old).add(b"data")
    with monkeypatch.context() as patch:
        patch.setattr("time.time", lambda: 0.0)  # the times of files are too coarse
        new = ChunkStore(tmp_path)
    new.recover()
    new.measure()
    assert new.used_bytes == old.used_bytes


def test_an_index_on_a_bad_sector_is_fetched_again(tmp_path: Path) -> None:
    blob = add(store := ChunkStore(tmp_path), b"data")
    os.link(Path(blob.path, "index"), bad := tmp_path / "bad sector")
    store.forget_indexes()

    def open_or_fail(path: str, flags: int) -> int:
        if bad.samefile(path):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return open_regular(path, flags)

    with patch("prism_agent.data.chunks.blob.open_regular", open_or_fail):
        assert Fetcher(store, lambda _: [Sender(blob)]).open(blob.id).read(0) == b"data"
    assert store.used_bytes == blob.index.stored_bytes

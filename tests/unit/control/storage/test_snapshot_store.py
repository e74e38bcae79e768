"""Snapshot files: damage is detected, and interrupted transfers can be resumed."""

from collections.abc import Iterator
from pathlib import Path

import google_crc32c
import pytest

from prism_contract.errors import StartupError
from prism_control.storage.directory import DataDirectory
from prism_control.storage.errors import CorruptStoreError
from prism_control.storage.incoming import OutOfOrderError, SnapshotIdentity
from prism_control.storage.snapshots import SnapshotStore

CHUNKS = [b"header", b"x" * 5000, bytes(range(256)), b"end"]


@pytest.fixture
def store(tmp_path: Path) -> SnapshotStore:
    return SnapshotStore(tmp_path / "snapshots")


def test_every_truncation_and_every_flipped_bit_is_detected(store: SnapshotStore) -> None:
    store.write(5, [b"abc", b"defgh"])
    whole = store.file(5).read_bytes()
    number = int.from_bytes(whole)
    size = len(whole)
    flipped = [(number ^ 1 << bit).to_bytes(size) for bit in range(size * 8)]
    for damaged in (*flipped, *(whole[:length] for length in range(size)), whole + b"x"):
        store.file(5).write_bytes(damaged)
        with pytest.raises(CorruptStoreError):
            list(store.read(5))
    with pytest.raises(CorruptStoreError, match=r"00000000000000000006.snapshot"):
        list(store.read(6))


def test_failed_write_leaves_no_file(store: SnapshotStore, tmp_path: Path) -> None:
    def chunks() -> Iterator[bytes]:
        yield b"some"
        raise OSError(28, "No space left on device")

    with pytest.raises(OSError, match="No space"):
        store.write(5, chunks())
    assert list((tmp_path / "snapshots").iterdir()) == []


def test_prune_keeps_the_current_snapshot(store: SnapshotStore) -> None:
    """Newer ones may have been received; only at startup they can be deleted."""
    for index in (5, 7, 9, 11):
        store.write(index, CHUNKS)
    store.prune(7)
    assert [store.file(index).exists() for index in (5, 7, 9, 11)] == [False, True, True, True]
    store.prune(7, newer=True)
    assert [store.file(index).exists() for index in (5, 7, 9, 11)] == [False, True, False, False]


def test_prune_ignores_files_with_other_names(store: SnapshotStore) -> None:
    copy = store.file(5).with_name("copy.snapshot")
    copy.touch()
    store.prune(7, newer=True)
    assert copy.exists()


def identity_of(whole: bytes, index: int = 5) -> SnapshotIdentity:
    return SnapshotIdentity(index, 2, len(whole), google_crc32c.value(whole))


@pytest.fixture
def whole(tmp_path: Path) -> bytes:
    other = SnapshotStore(tmp_path / "other")
    other.write(5, CHUNKS)
    return other.file(5).read_bytes()


def test_second_stream_continues_where_the_first_one_stopped(
    store: SnapshotStore, whole: bytes
) -> None:
    """The sender has reconnected while its first stream is still open here."""
    first = store.receive(identity_of(whole))
    first.write(0, whole[:50])
    second = store.receive(identity_of(whole))
    assert second.offset == 50
    second.write(50, whole[50:80])
    with pytest.raises(OutOfOrderError):
        first.write(50, whole[50:90])
    second.write(80, whole[80:])
    store.finish(second)
    with pytest.raises(OutOfOrderError):
        first.write(len(whole), b"x")
    assert list(store.read(5)) == CHUNKS


def test_new_snapshot_replaces_an_incomplete_one(
    store: SnapshotStore, whole: bytes, tmp_path: Path
) -> None:
    first = store.receive(identity_of(whole, 5))
    first.write(0, whole[:50])
    second = store.receive(identity_of(whole, 6))
    assert store.received_bytes(identity_of(whole, 5)) == second.offset == 0
    with pytest.raises(OutOfOrderError):
        first.write(50, whole[50:])
    assert len(list((tmp_path / "snapshots").iterdir())) == 1
    SnapshotStore(tmp_path / "snapshots")  # a restart deletes the other one
    assert list((tmp_path / "snapshots").iterdir()) == []


def test_data_that_differs_from_the_announcement_is_refused(
    store: SnapshotStore, whole: bytes
) -> None:
    incoming = store.receive(SnapshotIdentity(5, 2, len(whole), crc32c=0))
    with pytest.raises(CorruptStoreError, match=f"more than {len(whole)}"):
        incoming.write(0, whole + b"x")
    incoming.write(0, whole)
    with pytest.raises(CorruptStoreError, match="CRC-32C differs"):
        store.finish(incoming)
    assert not store.file(5).exists()


def test_data_directory_is_locked_by_one_process(tmp_path: Path) -> None:
    path = tmp_path / "a" / "b"
    first = DataDirectory(path)
    assert path.stat().st_mode & 0o777 == 0o700
    with pytest.raises(StartupError, match="in use by another process"):
        DataDirectory(path)
    first.close()
    DataDirectory(path).close()

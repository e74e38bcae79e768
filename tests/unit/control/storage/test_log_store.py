"""LogStore keeps what was written, and detects damaged or missing data."""

import errno
import os
import random
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import lmdb
import pytest

from prism_control.raft import entry_codec
from prism_control.raft.types import (
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Member,
    SnapshotMeta,
)
from prism_control.storage.errors import CorruptStoreError, DiskFullError, StorageError
from prism_control.storage.log import LogStore
from prism_control.storage.records import Formation, Identity
from prism_control.storage.tail import PAYLOAD_BYTES_MAX
from tests import needs
from tests.rigs.seeds import seeds

ME = Member(7, "n1", "127.0.0.1:1", "127.0.0.1:2")
CONFIGURATION = Configuration(voters=(7,), members=(ME,))


def entries(first: int, last: int, term: int = 1, size: int = 10) -> tuple[Entry, ...]:
    return tuple(
        Entry(index, term, EntryKind.NORMAL, bytes([index % 251]) * size)
        for index in range(first, last + 1)
    )


class Store(LogStore):
    """A store that tests can open again."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, lambda seconds: None)
        self.path = path


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with closing(Store(tmp_path / "log")) as made:
        yield made


def crashed_copy(store: Store) -> Store:
    """Copy the files of an open store and open the copy, as after a crash."""
    path = Path(tempfile.mkdtemp(dir=store.path.parent))
    subprocess.run(["cp", "-r", "--sparse=always", f"{store.path}/.", str(path)], check=True)
    return Store(path)


def reopened(store: Store) -> Store:
    """Close the store and open it again."""
    store.close()
    return Store(store.path)


def test_member_is_bootstrapped_only_once(store: Store) -> None:
    entry = Entry(1, 1, EntryKind.CONFIGURATION, entry_codec.encode_configuration(CONFIGURATION))
    with pytest.raises(StorageError):
        store.bootstrap("cl-1", HardState(1, 0, 1), entry)
    store.set_identity(Identity(7, "n1"))
    store.set_formation(Formation("cl-1", b"x"))
    store.bootstrap("cl-1", HardState(1, 0, 1), entry)
    with pytest.raises(StorageError):
        store.bootstrap("cl-2", HardState(1, 0, 1), entry)
    again = reopened(store)
    assert again.identity == Identity(7, "n1", "cl-1")
    assert again.formation is None
    assert again.load().entries == (entry,)
    again.close()


# ── The tail ─────────────────────────────────────────────────────────────────────────────────────


@dataclass
class Model:
    """The expected content of a store."""

    hard_state: HardState = field(default_factory=HardState)
    snapshot: SnapshotMeta = field(default_factory=SnapshotMeta)
    entries: list[Entry] = field(default_factory=list)

    def persist(
        self, state: HardState | None, snapshot: SnapshotMeta | None, new: Sequence[Entry]
    ) -> None:
        self.hard_state = state or self.hard_state
        if snapshot is not None:
            self.snapshot = snapshot
            self.entries = []
        if new:
            self.entries = [e for e in self.entries if e.index < new[0].index] + list(new)

    def content(self) -> tuple[HardState, SnapshotMeta, tuple[Entry, ...]]:
        return self.hard_state, self.snapshot, tuple(self.entries)


def content(store: Store) -> tuple[HardState, SnapshotMeta, tuple[Entry, ...]]:
    stored = store.load()
    return stored.hard_state, stored.snapshot, stored.entries


@pytest.mark.parametrize("seed", seeds(range(6)))
def test_crash_at_any_moment_keeps_all_writes(tmp_path: Path, seed: int) -> None:
    """Runs random operations, with crashes and clean restarts in between."""
    chosen = random.Random(seed)
    store = Store(tmp_path / "log")
    model = Model()
    term = 1
    for _ in range(60):
        last = model.entries[-1].index if model.entries else model.snapshot.index
        match chosen.choices(("append", "cut", "vote", "install", "compact"), (12, 3, 2, 1, 1))[0]:
            case "append":
                size = chosen.choice((10, 10, 400, 5000, 40_000, LARGE))
                new = entries(last + 1, last + chosen.randint(1, 8), term, size)
                state = chosen.choice((None, HardState(term, 7, last)))
                store.persist(state, None, new)
                model.persist(state, None, new)
            case "cut":
                term += 1
                first = chosen.randint(max(model.hard_state.commit, model.snapshot.index), last) + 1
                new = entries(first, first + chosen.randint(0, 3), term)
                state = HardState(term, 0, model.hard_state.commit)
                store.persist(state, None, new)
                model.persist(state, None, new)
            case "vote":
                term += 1
                state = HardState(term, chosen.randint(1, 3), model.hard_state.commit)
                store.persist(state, None, ())
                model.persist(state, None, ())
            case "install":
                meta = SnapshotMeta(last + chosen.randint(1, 50), term, CONFIGURATION)
                state = HardState(term, 0, meta.index)
                new = entries(meta.index + 1, meta.index + chosen.randint(0, 2), term)
                store.persist(state, meta, new)
                model.persist(state, meta, new)
            case "compact" if model.entries:
                index = chosen.choice(model.entries).index
                meta = SnapshotMeta(index, term, CONFIGURATION)
                first_kept = chosen.randint(model.entries[0].index, index + 1)
                store.compact(meta, first_kept)
                model.snapshot = meta
                model.entries = [e for e in model.entries if e.index >= first_kept]
        match chosen.random():
            case x if x < 0.1:
                old = store
                store = crashed_copy(store)
                old.close()
                shutil.rmtree(old.path)
            case x if x < 0.15:
                store = reopened(store)
        assert content(store) == model.content()
    crashed = crashed_copy(store)
    assert content(crashed) == model.content()
    assert content(reopened(crashed)) == model.content()


@pytest.mark.parametrize("size", [100, 6000])
def test_write_cut_short_by_a_power_loss_is_ignored(store: Store, size: int) -> None:
    """Any one sector of the write may still have its old content."""
    path = store.path / "tail"
    for index in range(1, 4):
        store.persist(HardState(1, 7, 0), None, entries(index, index, size=size))
    before = path.read_bytes()
    store.persist(HardState(2, 7, 0), None, entries(4, 4, term=2, size=size))
    after = path.read_bytes()
    changed = [
        at for at in range(0, len(after), 512) if after[at : at + 512] != before[at : at + 512]
    ]
    assert changed
    for lost in changed:
        torn = after[:lost] + before[lost : lost + 512] + after[lost + 512 :]
        path.write_bytes(torn)
        crashed = crashed_copy(store)
        assert content(crashed)[::2] == (HardState(1, 7, 0), entries(1, 3, size=size))
        crashed.persist(HardState(3, 7, 0), None, entries(4, 4, term=3, size=size))
        again = crashed_copy(crashed)
        assert again.load().entries[-1].term == 3
    path.write_bytes(after)
    assert crashed_copy(store).load().entries[-1].term == 2


def test_flipped_bit_in_the_tail_names_the_record(store: Store) -> None:
    for index in range(1, 9):
        store.persist(HardState(1, 7, 0), None, entries(index, index, size=700 * index))
    path = store.path / "tail"
    whole = path.read_bytes()
    # The first seven records. Damage to the last one looks like an incomplete write.
    for number, block in enumerate((0, 1, 2, 3, 4, 5, 7)):
        # Generation, number, length, digest, and the last byte of the payload.
        for offset in (0, 20, 27, 30, 44 + 700 * (number + 1)):
            damaged = bytearray(whole)
            damaged[block * 4096 + offset] ^= 1 << number
            path.write_bytes(damaged)
            with pytest.raises(CorruptStoreError, match=f"record {number} is corrupt"):
                crashed_copy(store)


def test_payload_cannot_imitate_a_tail_record(store: Store) -> None:
    """An entry contains copies of real tail blocks, of this and of an earlier generation."""
    store.persist(HardState(1, 7, 0), None, entries(1, 3))
    record = (store.path / "tail").read_bytes()[:4096]
    sent = Entry(4, 1, EntryKind.NORMAL, b"".join(record[i:] + record[:i] for i in range(8)))
    store.persist(None, None, [sent])
    assert crashed_copy(store).load().entries == (*entries(1, 3), sent)
    store.compact(SnapshotMeta(3, 1, CONFIGURATION), 1)
    store.persist(None, None, entries(5, 5))
    assert crashed_copy(store).load().entries == (*entries(1, 3), sent, *entries(5, 5))


@pytest.mark.parametrize("size", [0, 4096, (1 << 20) - 1])
def test_truncated_or_missing_tail_is_refused(store: Store, size: int) -> None:
    store.persist(HardState(1, 7, 0), None, entries(1, 3))
    os.truncate(store.path / "tail", size)
    with pytest.raises(CorruptStoreError, match="tail was truncated"):
        crashed_copy(store)
    (store.path / "tail").unlink()
    with pytest.raises(CorruptStoreError, match="tail was truncated: it has 0 bytes"):
        crashed_copy(store)


def test_last_tail_record_is_flushed_again_after_a_crash(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The record may be readable without being durable, so it is written and flushed again."""
    store.persist(HardState(1, 7, 0), None, entries(1, 1))
    store.persist(None, None, entries(2, 2))
    calls: list[tuple[str, int]] = []
    write = os.pwrite
    flush = os.fdatasync

    def record_write(file: int, data: bytes, offset: int) -> int:
        calls.append(("write", offset))
        return write(file, data, offset)

    def record_flush(file: int) -> None:
        calls.append(("flush", 0))
        flush(file)

    before = (store.path / "tail").read_bytes()
    with monkeypatch.context() as patch:
        patch.setattr("prism_control.storage.tail.os.pwrite", record_write)
        patch.setattr("prism_control.storage.tail.os.fdatasync", record_flush)
        crashed = crashed_copy(store)
        assert calls == [("write", 4096), ("flush", 0)]
        assert (crashed.path / "tail").read_bytes() == before
        # The database page that names the generation may not be durable either.
        crashed.persist(None, None, entries(3, 3))
        assert calls[2:] == [("write", 0), ("flush", 0)]
        crashed.persist(None, None, entries(4, 4))
        assert calls[4:] == [("write", 4096), ("flush", 0)]
    assert crashed_copy(crashed).load().entries == entries(1, 4)


def test_without_space_for_a_tail_writes_go_to_the_database(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(path: Path, flags: int, mode: int) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr("prism_control.storage.tail.os.open", fail)
        store.persist(HardState(1, 7, 0), None, entries(1, 3))
    assert not (store.path / "tail").exists()
    assert crashed_copy(store).load().entries == entries(1, 3)
    store.persist(None, None, entries(4, 4))
    assert (store.path / "tail").exists()
    assert crashed_copy(store).load().entries == entries(1, 4)


@pytest.mark.parametrize("size", [1, 4096 * 256, 4096 * 300])
def test_tail_file_of_any_size_is_replaced_by_a_complete_one(store: Store, size: int) -> None:
    """A process may have been killed while it created the file."""
    path = store.path / "tail"
    path.touch()
    os.truncate(path, size)
    store.persist(HardState(1, 7, 0), None, entries(1, 3))
    assert path.stat().st_size == 4096 * 256
    assert crashed_copy(store).load().entries == entries(1, 3)
    if size != 4096 * 256:
        assert path.stat().st_blocks * 512 >= 4096 * 256


# ── Damage ───────────────────────────────────────────────────────────────────────────────────────


def tamper(store: Store, change: Callable[[Any, object, object], None]) -> Store:
    """Close the store, change its database with LMDB, and open the store again."""
    path = store.path
    store.close()
    with lmdb.open(str(path), map_size=1 << 30, max_dbs=2) as environment:
        meta = environment.open_db(b"meta")
        log = environment.open_db(b"entries")
        with environment.begin(write=True) as txn:
            change(txn, meta, log)
    return Store(path)


def key(index: int) -> bytes:
    return index.to_bytes(8, "big")


@pytest.mark.parametrize("position", [0, 5, -1])
@pytest.mark.parametrize(
    ("name", "message"),
    [(b"hard_state", "hard_state"), (b"snapshot", "snapshot"), (key(3), "log entry 3 is corrupt")],
)
def test_flipped_bit_in_the_database_is_detected(
    store: Store, name: bytes, message: str, position: int
) -> None:
    """With a wrong term or vote, the member could vote twice in one term."""
    store.persist(HardState(5, 7, 5), None, entries(1, 5))
    store.compact(SnapshotMeta(3, 1, CONFIGURATION), 2)

    def flip(txn: Any, meta: object, log: object) -> None:
        table = log if name == key(3) else meta
        value = bytearray(txn.get(name, db=table))
        value[position] ^= 4
        txn.put(name, bytes(value), db=table)

    with closing(tamper(store, flip)) as damaged, pytest.raises(CorruptStoreError, match=message):
        damaged.load()


@pytest.mark.parametrize(
    ("kept", "message"),
    [
        pytest.param({3: 3, 4: 4, 6: 6}, "entry 5 is missing", id="a gap"),
        pytest.param({6: 6}, "entries are missing", id="begins after the snapshot"),
        pytest.param({3: 3, 4: 4, 5: 5}, "entries are missing", id="ends before the commit index"),
        pytest.param({3: 3}, "entries are missing", id="ends before the snapshot"),
        pytest.param({}, "entries are missing", id="empty"),
        pytest.param({3: 3, 4: 5, 5: 4, 6: 6}, "found 5 under 4", id="swapped"),
    ],
)
def test_missing_entry_is_detected(store: Store, kept: dict[int, int], message: str) -> None:
    """`kept` says which entry is under each index. It should be 3 to 6."""
    store.persist(HardState(1, 7, 6), None, entries(1, 6))
    store.compact(SnapshotMeta(4, 1, CONFIGURATION), 3)

    def change(txn: Any, meta: object, log: object) -> None:
        values = {index: txn.pop(key(index), db=log) for index in range(3, 7)}
        for index, found in kept.items():
            txn.put(key(index), values[found], db=log)

    with closing(tamper(store, change)) as damaged, pytest.raises(CorruptStoreError, match=message):
        damaged.load()


@pytest.mark.parametrize("tenths", [1, 5, 9])
def test_truncated_database_is_refused_without_a_crash(store: Store, tenths: int) -> None:
    for first in range(1, 200, 10):
        store.persist(HardState(1, 7, first), None, entries(first, first + 9, size=2000))
    path = store.path
    store.close()
    with lmdb.open(str(path), max_dbs=2, readonly=True) as environment:
        used = (environment.info()["last_pgno"] + 1) * environment.stat()["psize"]
    os.truncate(path / "data.mdb", used * tenths // 10 // 4096 * 4096)
    with pytest.raises(CorruptStoreError, match=r"was truncated: it has \d+ bytes of \d+"):
        Store(path)


# ── Failures ─────────────────────────────────────────────────────────────────────────────────────


#: Size of an entry that is too large for the tail, so that it goes directly into the database.
LARGE = PAYLOAD_BYTES_MAX + 1


def test_store_refuses_writes_after_a_failed_commit(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(path: Path, size: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    store.persist(HardState(1, 7, 0), None, entries(1, 3))
    with monkeypatch.context() as patch:
        patch.setattr(os, "truncate", fail)  # the database must grow for this entry
        with pytest.raises(StorageError, match="Input/output error"):
            store.persist(HardState(2, 7, 0), None, entries(4, 4, size=10 << 20))
    # Even if the disk works again, its content is unknown.
    with pytest.raises(StorageError, match="Input/output error"):
        store.persist(HardState(2, 7, 0), None, ())
    with closing(reopened(store)) as again:
        assert again.load().entries == entries(1, 3)


def test_store_that_failed_to_load_is_not_modified(store: Store) -> None:
    store.persist(HardState(1, 7, 5), None, entries(1, 5))
    store.compact(SnapshotMeta(2, 1, CONFIGURATION), 1)
    store.persist(HardState(1, 7, 9), None, entries(6, 6))
    crashed = crashed_copy(store)
    with pytest.raises(CorruptStoreError, match="9 was committed: entries are missing"):
        crashed.load()
    before = {path.name: path.read_bytes() for path in crashed.path.iterdir()}
    crashed.close()
    assert {path.name: path.read_bytes() for path in crashed.path.iterdir()} == before


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_store_refuses_writes_after_a_failed_flush_of_the_tail(
    store: Store, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    store.persist(HardState(1, 7, 0), None, entries(1, 3))

    def fail(file: int) -> None:
        raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patch:
        patch.setattr("prism_control.storage.tail.os.fdatasync", fail)
        with pytest.raises(StorageError, match=os.strerror(code)):
            store.persist(HardState(2, 7, 0), None, entries(4, 4))
    with pytest.raises(StorageError, match=os.strerror(code)):
        store.persist(HardState(2, 7, 0), None, entries(4, 4, size=LARGE))
    again = reopened(store)
    # The write was not acknowledged, so it may be there or not.
    assert again.load().entries in (entries(1, 3), entries(1, 4))
    again.close()


def test_full_disk_while_overwriting_the_tail_loses_nothing(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.persist(HardState(1, 7, 0), None, entries(1, 3))
    write = os.pwrite

    def partial_write(file: int, data: bytes, offset: int) -> int:
        if len(data) <= 10:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write(file, data[:10], offset)

    with monkeypatch.context() as patch:
        patch.setattr("prism_control.storage.tail.os.pwrite", partial_write)
        with pytest.raises(DiskFullError):
            store.persist(HardState(2, 7, 0), None, entries(4, 4, term=2))
    crashed = crashed_copy(store).load()
    assert crashed.hard_state == HardState(1, 7, 0)
    assert crashed.entries == entries(1, 3)
    store.persist(HardState(3, 7, 0), None, entries(4, 5, term=3))
    assert crashed_copy(store).load().entries == entries(1, 3) + entries(4, 5, term=3)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    needs.agent_rights.check()
    path = tmp_path / "disk"
    path.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", str(path)]
    subprocess.run(mount, check=True)
    yield path
    subprocess.run(["umount", "-l", str(path)], check=True)


@pytest.mark.parametrize("size", [100, 5000, 70_000])
def test_store_works_again_after_a_real_full_disk(small_disk: Path, size: int) -> None:
    """LMDB reports an input/output error if the disk becomes full in the middle of a write."""
    store = Store(small_disk / "log")
    last = 0
    refused = 0
    while refused < 20:
        wanted = entries(last + 1, last + 1 + refused, size=size)
        try:
            store.persist(HardState(1, 7, last), None, wanted)
            last = wanted[-1].index
        except DiskFullError:
            refused += 1
    assert store.load().entries == entries(1, last, size=size)
    grow = ["mount", "-o", "remount,size=8m", str(small_disk)]
    subprocess.run(grow, check=True)
    store.persist(HardState(1, 7, last), None, entries(last + 1, last + 3, size=size))
    again = reopened(store)
    assert again.load().entries == entries(1, last + 3, size=size)
    again.close()


def test_member_can_vote_after_a_crash_on_a_full_disk(store: Store, small_disk: Path) -> None:
    store.persist(HardState(1, 7, 0), None, entries(1, 9, size=3000))
    path = small_disk / "log"
    subprocess.run(["cp", "-r", "--sparse=always", store.path, path], check=True)
    shutil.copyfile(store.path / "tail", path / "tail")  # it has no holes
    (path / "lock.mdb").write_bytes((store.path / "lock.mdb").read_bytes())
    fill(small_disk)
    with closing(Store(path)) as crashed:
        crashed.persist(HardState(2, 8, 0), None, ())
        assert content(crashed)[::2] == (HardState(2, 8, 0), entries(1, 9, size=3000))


def fill(disk: Path) -> None:
    """Use up all free space."""
    with (disk / "ballast").open("wb") as file:
        status = os.statvfs(disk)
        os.posix_fallocate(file.fileno(), 0, status.f_bavail * status.f_frsize)


def test_new_store_on_a_full_disk_raises_disk_full(small_disk: Path) -> None:
    fill(small_disk)
    with pytest.raises(DiskFullError):
        Store(small_disk / "log")

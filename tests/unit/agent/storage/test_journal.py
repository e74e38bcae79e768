"""Tests of the journal, also with damaged files and failing disks."""

import contextlib
import errno
import os
import random
import sqlite3
import threading
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from prism_agent.storage import journal as journal_module
from prism_agent.storage.journal import Journal, is_safe_id
from prism_agent.storage.record import Record
from prism_contract.errors import StartupError
from tests.unit.agent.storage.journals import make_record, read_journal

#: Size of a page of the database.
PAGE_BYTES = 4096


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "sandboxes"
    path.mkdir()
    return path


def journal_file(path: Path) -> Path:
    return path.with_name("journal")


@pytest.mark.parametrize("sandbox_id", ["", "..", ".", "a/b", "a.b", "x" * 200, "é", "a\0"])
def test_ids_that_are_unsafe_as_file_names_are_refused(path: Path, sandbox_id: str) -> None:
    assert not is_safe_id(sandbox_id)
    with pytest.raises(ValueError, match="not a sandbox id"):
        Journal(path).directory(sandbox_id)


# ── damage ──


def write_many(path: Path, count: int) -> None:
    """Write a journal of many sandboxes with long records, so that it has many pages."""
    with contextlib.closing(Journal(path)) as journal:
        for number in range(count):
            record = make_record(f"sb-{number:03}")
            record.message = f"message-{number:03}" + "x" * 500
            journal.save(record)


@pytest.mark.parametrize(
    ("old", "new"),
    [(b"message-001", b"message-0\xb11"), (b"sb-001", b"sb-\xff01")],
    ids=["value", "key"],
)
def test_a_damaged_record_costs_only_its_sandbox(path: Path, old: bytes, new: bytes) -> None:
    write_many(path, 2)
    journal_file(path).write_bytes(journal_file(path).read_bytes().replace(old, new, 1))
    with contextlib.closing(Journal(path)) as journal:
        records, unknown = journal.load()
        # its directory remains
        assert sorted(records) == ["sb-000"]
        assert unknown == ["sb-001"]
        journal.remove("sb-001")
        journal.remove("sb-001")
    with contextlib.closing(Journal(path)) as journal:
        assert journal.load() == (records, [])
        assert journal.problem is None


@pytest.mark.parametrize("page", [1, 2, 5])
def test_a_damaged_page_costs_only_the_sandboxes_on_it(path: Path, page: int) -> None:
    write_many(path, 100)
    content = bytearray(journal_file(path).read_bytes())
    assert len(content) > 10 * PAGE_BYTES
    content[page * PAGE_BYTES : (page + 1) * PAGE_BYTES] = random.Random(page).randbytes(PAGE_BYTES)
    journal_file(path).write_bytes(content)
    with contextlib.closing(Journal(path)) as journal:
        records, unknown = journal.load()
        assert len(records) + len(unknown) == 100
        # The second page is the root, through which all others are found.
        assert 0 < len(unknown) < 20 or page == 1
        assert "the journal was damaged" in journal.problem
        journal.save(make_record("sb-new"))
    with contextlib.closing(Journal(path)) as journal:
        assert journal.load()[0].keys() == {*records, "sb-new"}
        assert journal.problem is None


def test_a_header_that_forbids_writes_costs_no_record(path: Path) -> None:
    write_many(path, 2)
    content = bytearray(journal_file(path).read_bytes())
    content[18] = 3
    journal_file(path).write_bytes(content)
    with contextlib.closing(Journal(path)) as journal:
        journal.save(make_record("sb-new"))
        assert "the journal was damaged" in journal.problem
    assert sorted(read_journal(path)[0]) == ["sb-000", "sb-001", "sb-new"]


def test_salvaged_records_need_a_sync(path: Path) -> None:
    write_many(path, 100)
    with journal_file(path).open("r+b") as file:
        file.seek(5 * PAGE_BYTES)
        file.write(b"x" * PAGE_BYTES)
    with contextlib.closing(Journal(path)) as journal:
        assert "sb-099" in journal.load()[0]
        assert journal.needs_sync
        journal.sync()
        assert not journal.needs_sync
        assert b"message-099" in journal_file(path).read_bytes()


@pytest.mark.parametrize("content", [b"x" * 10_000, b"SQLite format 3\0" + b"x" * 5000])
def test_a_file_that_is_no_database_is_replaced(path: Path, content: bytes) -> None:
    (path / "sb-1").mkdir()
    journal_file(path).write_bytes(content)
    with contextlib.closing(Journal(path)) as journal:
        assert journal.load() == ({}, ["sb-1"])
        assert "the journal was damaged" in journal.problem


@pytest.mark.parametrize("is_missing", [True, False])
def test_a_loss_of_records_is_known_until_their_disks_are_safe(
    path: Path, is_missing: bool
) -> None:
    (path / "sb-1").mkdir()
    if not is_missing:
        journal_file(path).write_bytes(b"x" * 10_000)
    for is_expected, is_interrupted in ((True, True), (True, False), (False, False)):
        with contextlib.closing(Journal(path)) as journal:
            assert journal.load() == ({}, ["sb-1"])
            assert journal.may_lack_records is is_expected
            if not is_interrupted:
                journal.mark_complete()


def test_a_database_with_a_damaged_schema_is_replaced(path: Path) -> None:
    write_many(path, 1)
    content = journal_file(path).read_bytes()
    journal_file(path).write_bytes(content.replace(b"CREATE TABLE", b"CREATE \xd4ABLE"))
    with contextlib.closing(Journal(path)) as journal:
        assert journal.load() == ({}, ["sb-000"])
        assert "the journal was damaged" in journal.problem


@pytest.mark.parametrize("seed", range(8))
def test_a_crash_of_the_machine_loses_nothing_that_was_synced(path: Path, seed: int) -> None:
    """The file `journal-wal` is cut, as if later pages had not reached the disk."""
    chosen = random.Random(seed)
    journal = Journal(path)
    written: list[dict[str, Record]] = [{}]
    synced = synced_bytes = 0
    wal = journal_file(path).with_name("journal-wal")
    for number in range(30):
        record = make_record(f"sb-{chosen.randrange(10)}")
        record.epoch = number
        journal.write(record)
        written.append({**written[-1], record.sandbox_id: record})
        if chosen.random() < 0.2:
            journal.sync()
            synced = len(written) - 1
            synced_bytes = wal.stat().st_size
    crashed = path.parent / "crashed"
    (crashed / "sandboxes").mkdir(parents=True)
    left = wal.read_bytes()[: chosen.randint(synced_bytes, wal.stat().st_size)]
    (crashed / "journal-wal").write_bytes(left)
    (crashed / "journal").write_bytes(journal_file(path).read_bytes())
    assert read_journal(crashed / "sandboxes")[0] in written[synced:]
    journal.close()


# ── disk errors ──


def failing(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Make transactions fail; return a function that ends the failure."""
    commit = journal_module.commit

    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(journal_module, "commit", fail)
    return lambda: monkeypatch.setattr(journal_module, "commit", commit)


def test_a_record_saved_after_a_failed_forget_is_kept(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = Journal(path)
    journal.save(make_record("sb-1"))
    end_failure = failing(monkeypatch)
    journal.forget("sb-1")
    with pytest.raises(OSError, match="No space left"):
        journal.flush()
    end_failure()
    record = make_record("sb-1")
    record.wanted = replace(record.wanted, placed_epoch=4)
    journal.save(record)
    journal.flush()
    assert read_journal(path)[0] == {"sb-1": record}
    journal.close()


def test_after_a_failed_sync_the_database_gets_all_transactions(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = Journal(path)
    journal.save(make_record("sb-1"))

    def fail(descriptor: int) -> None:
        raise OSError(errno.EIO, "the disk is broken")

    with monkeypatch.context() as broken:
        broken.setattr(os, "fdatasync", fail)
        with pytest.raises(OSError, match="broken"):
            journal.sync()
    assert journal.synced < journal.position
    assert journal.needs_sync
    journal.save(make_record("sb-2"))
    journal.sync()
    assert journal.synced == journal.position
    assert not journal.needs_sync
    # The database has the records without the file whose sync has failed.
    copy = path.parent / "copy"
    (copy / "sandboxes").mkdir(parents=True)
    (copy / "journal").write_bytes(journal_file(path).read_bytes())
    assert list(read_journal(copy / "sandboxes")[0]) == ["sb-1", "sb-2"]
    journal.close()


def test_writes_during_a_sync_are_kept(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_module, "_TRANSACTIONS_MAX", 10)
    journal = Journal(path)
    stop = threading.Event()

    def sync() -> None:
        while not stop.is_set():
            journal.sync()

    syncing = threading.Thread(target=sync)
    syncing.start()
    try:
        for number in range(1000):
            record = make_record(f"sb-{number % 50}")
            record.epoch = number
            journal.put(record)
            journal.flush()
            journal.forget(f"sb-{50 + number % 20}")
    finally:
        stop.set()
        syncing.join()
    journal.flush()
    journal.sync()
    assert journal.synced == journal.position
    records = read_journal(path)[0]
    assert sorted(record.epoch for record in records.values()) == list(range(950, 1000))
    journal.close()


def test_the_file_of_a_node_that_always_writes_does_not_grow_forever(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal_module, "_TRANSACTIONS_MAX", 10)
    monkeypatch.setattr(journal_module, "_PAGES_MAX", 20)
    journal = Journal(path)
    stop = threading.Event()
    journal.write(record := make_record("sb-1"))

    def write() -> None:
        while not stop.wait(0.0001):
            record.epoch += 1
            journal.write(record)

    (writing := threading.Thread(target=write)).start()
    try:
        while journal.position < 4000:
            journal.sync()
    finally:
        stop.set()
        writing.join()
    assert path.with_name("journal-wal").stat().st_size < 4096 * journal.position / 2
    journal.close()


def test_records_that_a_full_disk_refuses_are_written_later(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with contextlib.closing(Journal(path)) as journal:
        journal.save(make_record("sb-1"))
        with monkeypatch.context() as disk:
            disk.setattr(journal_module, "commit", Mock(side_effect=OSError(errno.ENOSPC, "full")))
            journal.put(make_record("sb-2"))
            with pytest.raises(OSError, match="full"):
                journal.flush()
        assert journal.failure("sb-1") is None
        assert journal.failure("sb-2")
        journal.flush()
        assert journal.failure("sb-2") is None
        assert list(read_journal(path)[0]) == ["sb-1", "sb-2"]


def test_a_checkpoint_without_a_free_descriptor_can_be_repeated(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with contextlib.closing(Journal(path)) as journal:
        journal.save(make_record("sb-1"))
        with monkeypatch.context() as broken:
            broken.setattr(os, "fdatasync", Mock(side_effect=OSError(errno.EIO, "broken")))
            with pytest.raises(OSError, match="broken"):
                journal.sync()
            error = sqlite3.OperationalError("unable to open database file")
            broken.setattr(sqlite3, "connect", Mock(side_effect=error))
            with pytest.raises(OSError, match="could not be synced"):
                journal.sync()
        journal.sync()
        assert journal.synced == journal.position


def test_a_name_that_no_sandbox_can_have_is_not_a_leftover(path: Path) -> None:
    (path / "lost+found").mkdir()
    (path / "sb-1").mkdir()
    assert read_journal(path) == ({}, ["sb-1"])


@pytest.mark.parametrize(
    ("old", "new"),
    [(b"sandbox_id", b"sandbox_ie"), (b"\0\0\0\1\0\0\0\4", b"\0\0\0\1\0\0\0\5")],
    ids=["column", "format"],
)
def test_damage_that_sqlite_takes_for_a_wrong_statement_is_repaired(
    path: Path, old: bytes, new: bytes
) -> None:
    write_many(path, 1)
    journal_file(path).write_bytes(journal_file(path).read_bytes().replace(old, new, 1))
    with contextlib.closing(Journal(path)) as journal:
        journal.load()
        journal.forget("sb-000")
        journal.flush()
        assert "the journal was damaged" in journal.problem


def test_an_open_without_a_free_descriptor_can_be_repeated(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_many(path, 1)
    with contextlib.closing(Journal(path)) as journal:
        with monkeypatch.context() as broken:
            broken.setattr(os, "open", Mock(side_effect=OSError(errno.EMFILE, "too many")))
            with pytest.raises(StartupError, match="too many"):
                journal.load()
        journal.save(make_record("sb-1"))
        journal.sync()
        assert journal.synced == journal.position

"""The SQLite database with the records of the content store."""

import contextlib
import errno
import os
import sqlite3
import threading
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

from prism_agent.storage.journal import boot_id
from prism_daemon_base.files import sync_directory

#: The kind and the name of a record.
Key: TypeAlias = tuple[str, str]

#: The `user_version` of the schema. A database with another one is refused.
_VERSION: Final = 1
#: `boot_id` is set while the data of a record is not synced. `writes` counts the transactions.
_SCHEMA: Final = f"""
BEGIN;
CREATE TABLE records (
    id INTEGER PRIMARY KEY, kind TEXT, name TEXT, owner TEXT, cached_bytes INTEGER, used_s REAL,
    boot_id TEXT, body BLOB, UNIQUE (kind, name)
);
CREATE TABLE refs (
    record INTEGER REFERENCES records ON DELETE CASCADE, blob TEXT, PRIMARY KEY (record, blob)
) WITHOUT ROWID;
CREATE INDEX by_blob ON refs (blob);
CREATE INDEX unsynced ON records (boot_id) WHERE boot_id IS NOT NULL;
CREATE INDEX caches ON records (owner, used_s, cached_bytes) WHERE cached_bytes IS NOT NULL;
CREATE TABLE writes AS SELECT 0 AS count;
PRAGMA user_version = {_VERSION};
COMMIT;
"""
_SETTINGS: Final = """
PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA wal_autocheckpoint = 256;
PRAGMA foreign_keys = ON; PRAGMA temp_store = MEMORY;
"""
#: Space that is allocated for the write-ahead log: twice its size at a checkpoint. So records can
#: be deleted on a full disk.
_LOG_BYTES: Final = 2 * 256 * 4096
_SELECT: Final = """
SELECT kind, name, body, (SELECT group_concat(blob, ' ') FROM refs WHERE record = id), owner,
    cached_bytes, used_s FROM records WHERE kind = ?
"""
#: Ranks each cache record by its size together with the newer ones of its owner.
_EVICTION_ORDER: Final = """
SELECT kind, name FROM records WHERE cached_bytes IS NOT NULL
ORDER BY sum(max(cached_bytes, ?)) OVER (PARTITION BY owner ORDER BY used_s DESC, id DESC) DESC
"""


class Record(NamedTuple):
    """An entry of the content store.

    Attributes:
        kind: Such as "image".
        name: Unique within the kind.
        body: Only the code of the kind reads it.
        blobs: The ids of the blobs that it keeps, in any order.
        owner: For a cache: the project, as in `add_owner`.
        cached_bytes: The size of its data if it is a cache. None: it is never evicted.
        used_s: Wall clock time of its last use.
    """

    kind: str
    name: str
    body: bytes
    blobs: tuple[str, ...] = ()
    owner: str = ""
    cached_bytes: int | None = None
    used_s: float = 0.0


class Database:
    """Methods block, and raise an OSError. A read never waits for a write or for an fsync.

    Opening deletes the records whose data was not synced before the last reboot. It fails if
    the database is damaged, because the data of a lost record would look like garbage.

    Args:
        path: The file.
        may_create: Whether the file may be missing or empty.
    """

    def __init__(self, path: Path, *, may_create: bool) -> None:
        self._log = f"{path}-wal"
        self._read_lock = threading.Lock()
        #: A file with the count of durable transactions. It may lag, so it needs no fsync.
        self._flushed = Path(f"{path}-flushed")
        with _as_os_error(), contextlib.ExitStack() as undo:
            self._writer = writer = sqlite3.connect(path, check_same_thread=False)
            undo.callback(writer.close)
            writer.executescript(_SETTINGS)
            (version,) = writer.execute("PRAGMA user_version").fetchone()
            if not version and may_create:
                writer.executescript(_SCHEMA)
            elif version != _VERSION:
                raise OSError(errno.EIO, "its database is missing, or is of another release")
            self._writes: int = writer.execute("SELECT max(count) FROM writes").fetchone()[0] or 0
            if not may_create:
                self._check()
            with writer:
                writer.execute("DELETE FROM records WHERE boot_id != ?", (boot_id(),))
            with contextlib.suppress(OSError), open(self._log, "r+b") as log:
                os.posix_fallocate(log.fileno(), 0, _LOG_BYTES)
            self.flush()
            sync_directory(path.parent)
            address = f"{path.absolute().as_uri()}?mode=ro"
            self._reader = sqlite3.connect(address, uri=True, check_same_thread=False)
            undo.pop_all()

    def _check(self) -> None:
        if self._writer.execute("PRAGMA integrity_check(1)").fetchall() != [("ok",)]:
            raise OSError(errno.EIO, "its database is damaged")
        # SQLite ignores the log from the first damaged byte on, and reports no error.
        if self._flushed.exists() and int.from_bytes(self._flushed.read_bytes()) > self._writes:
            raise OSError(errno.EIO, "its database has lost records")

    def close(self) -> None:
        """Close the reader last. It is read-only, so SQLite keeps the preallocated log."""
        self._writer.close()
        with self._read_lock:
            self._reader.close()

    def _read(self, query: str, *values: object) -> list[Any]:
        with self._read_lock, _as_os_error():
            return self._reader.execute(query, values).fetchall()

    def get(self, key: Key) -> Record | None:
        """Return a record, or None."""
        return next(map(_to_record, self._read(_SELECT + "AND name = ?", *key)), None)

    def all(self, kind: str) -> list[Record]:
        """Return the records of a kind, in the order of their last writes."""
        return [*map(_to_record, self._read(_SELECT + "ORDER BY id", kind))]

    def refers_to(self, blob_id: str) -> bool:
        """Return whether a record keeps a blob."""
        return bool(self._read("SELECT 1 FROM refs WHERE blob = ? LIMIT 1", blob_id))

    def unsynced(self) -> list[Key]:
        """Return the records that a reboot would delete."""
        return self._read("SELECT kind, name FROM records WHERE boot_id IS NOT NULL")

    def count_caches(self) -> int:
        """Return the number of records that may be evicted."""
        return int(self._read("SELECT count(*) FROM records WHERE cached_bytes IS NOT NULL")[0][0])

    def flush(self) -> None:
        """Let all finished writes survive a crash of the machine. Writes go on meanwhile."""
        writes = self._writes
        flags = os.O_WRONLY | os.O_CREAT
        with open(self._log, "rb", buffering=0) as log:
            os.fdatasync(log.fileno())
        with contextlib.suppress(OSError), open(os.open(self._flushed, flags, 0o600), "wb") as file:
            file.write(writes.to_bytes(8))

    # ── only for one thread at a time ──

    def eviction_order(self, size_bytes_min: int) -> list[Key]:
        """Return the cache records, the first to evict first."""
        with _as_os_error():
            return self._writer.execute(_EVICTION_ORDER, (size_bytes_min,)).fetchall()

    def write(self, changes: Mapping[Key, Record | None], unsynced: Collection[Key]) -> set[str]:
        """Replace or delete records in one transaction. Return the blobs that they have lost."""
        released = set[str]()
        execute = self._writer.execute
        with _as_os_error(), self._writer:
            for key, new in changes.items():
                for old in map(_to_record, execute(_SELECT + "AND name = ?", key).fetchall()):
                    released |= {*old.blobs}.difference(new.blobs if new else ())
                    execute("DELETE FROM records WHERE kind = ? AND name = ?", key)
                if new is not None:
                    boot = boot_id() if key in unsynced else None
                    values = *key, new.owner, new.cached_bytes, new.used_s, boot, new.body
                    row = execute("INSERT INTO records VALUES (NULL, ?, ?, ?, ?, ?, ?, ?)", values)
                    refs = [(row.lastrowid, each) for each in {*new.blobs}]
                    self._writer.executemany("INSERT INTO refs VALUES (?, ?)", refs)
            execute("UPDATE writes SET count = count + 1")
        self._writes += 1
        return released

    def write_uses(self, uses: Mapping[Key, float]) -> None:
        """Set `used_s` of records."""
        with _as_os_error(), self._writer:
            self._writer.executemany(
                "UPDATE records SET used_s = max(used_s, ?) WHERE kind = ? AND name = ?",
                [(used_s, *key) for key, used_s in uses.items()],
            )


def _to_record(row: Any) -> Record:
    return Record(*row)._replace(blobs=tuple((row[3] or "").split()))


@contextlib.contextmanager
def _as_os_error() -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_FULL:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)) from None
        raise OSError(errno.EIO, f"its database fails: {error}") from None

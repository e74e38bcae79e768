"""The journal: an SQLite database with a record of each sandbox that the agent has created.

With a record, a restarted agent finds the processes of the sandbox, or removes everything that
belongs to it. The file `journal` is next to the directory with the sandboxes' files. SQLite first
appends each transaction to the file `journal-wal`.

The records that change in one iteration of the event loop share a transaction, which does not wait
for the disk. One sync serves all sandboxes that wait to be reported as READY. LMDB would need a
sync for each transaction, or a crash of the machine could destroy its whole file.

A crash of the machine can cut off the last transactions, so a record may be older than the last
report. It is enough to find the sandbox, and the leader sends the rest again. A damaged record
affects only its sandbox, and a damaged page only the sandboxes on it.
"""

import contextlib
import errno
import functools
import logging
import os
import re
import sqlite3
import threading
import zlib
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

import msgspec

from prism_agent.storage.disk_speed import FILE as SPEED_FILE
from prism_agent.storage.disk_speed import DiskSpeed
from prism_agent.storage.file_remover import remove_tree
from prism_agent.storage.record import Record
from prism_contract.errors import StartupError

logger = logging.getLogger(__name__)

FILE: Final = "journal"
_SETUP: Final = (
    "PRAGMA journal_mode = WAL",
    # A commit does not wait for the disk. `sync` does, in a thread.
    "PRAGMA synchronous = NORMAL",
    "PRAGMA wal_autocheckpoint = 0",
    "CREATE TABLE IF NOT EXISTS records "
    "(sandbox_id TEXT PRIMARY KEY, checksum INTEGER, record BLOB) WITHOUT ROWID",
)
_SELECT_ONE: Final = "SELECT * FROM records WHERE sandbox_id = ?"
_REPLACE: Final = "REPLACE INTO records VALUES (?, ?, ?)"
_DELETE_DAMAGED: Final = "DELETE FROM records WHERE checksum = ? AND record = ?"
_DELETE: Final = "DELETE FROM records WHERE sandbox_id = ?"
#: After this many transactions, `sync` runs a checkpoint, which copies them from `journal-wal` into
#: the database. They need 16 to 32 MiB, which the next agent process reads in less than 0.1 s.
_TRANSACTIONS_MAX: Final = 4096
#: Checkpoints in a row that writes may overtake.
_CHECKPOINTS_MAX: Final = 4
#: If `journal-wal` still has more pages (64 MiB) after those, writes wait for one more checkpoint.
_PAGES_MAX: Final = 16_384
#: The errors of a damaged database. SQLite's message can quote damaged bytes, which are not UTF-8.
_DAMAGE_ERRORS: Final = (sqlite3.DatabaseError, UnicodeDecodeError)
#: The offset of the write version in the header of the database, and its value for a WAL. SQLite
#: finds no damage if the version is higher, but refuses all writes.
_WRITE_VERSION_OFFSET: Final = 18
_WRITE_VERSION_MAX: Final = b"\x02"
_SAFE_ID: Final = re.compile("[-_]*[A-Za-z0-9][A-Za-z0-9_-]*")

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Record)


class Journal:
    """The records of all sandboxes.

    `save`, `write` and `sync` may be called in any thread. A `StartupError` is raised on first use
    if the database cannot be read or created.

    Args:
        path: The directory that contains the sandboxes' directories. The journal is next to it.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file = path.with_name(FILE)
        #: How long syncs take.
        self.disk = DiskSpeed(path.with_name(SPEED_FILE))
        self._connection: sqlite3.Connection | None = None
        #: Descriptor of `journal-wal`, while the database is open.
        self._log = -1
        #: Changes for the next write, by sandbox ID; if None, forget the sandbox.
        self._pending: dict[str, Record | None] = {}
        #: The error of the last write, by sandbox ID, for changes that are still pending.
        self._failures: dict[str, OSError] = {}
        #: Number of transactions, and how many of them survive a crash of the machine.
        self.position = 0
        self.synced = 0
        #: Number of transactions at the last attempt to copy them into the database.
        self._copied = 0
        #: A sync has failed, or records were salvaged. Nothing counts as synced until the database
        #: has all transactions.
        self._is_untrusted = False
        #: Describes the damage that was found when the database was read; None if there was none.
        self.problem: str | None = None
        #: Exists from the loss of records until the agent has looked at all their sandboxes.
        self._loss_marker = path.with_name(f"{FILE}-incomplete")
        #: Guards the connection and the changes. `sync` waits under it only above `_PAGES_MAX`.
        self._lock = threading.Lock()
        #: Held by the one thread that syncs.
        self._sync_lock = threading.Lock()

    def directory(self, sandbox_id: str, *names: str) -> Path:
        """Return the path of a sandbox's directory, or of a file in it. It may not exist.

        Raises:
            ValueError: The ID is not safe to use as a file name.
        """
        return _directory(self.path, sandbox_id, *names)

    # ── writing ──

    def put(self, record: Record) -> None:
        """Write a record with the next `flush`. Changes of the object until then are included."""
        with self._lock:
            self._pending[record.sandbox_id] = record

    def forget(self, sandbox_id: str) -> None:
        """Remove a sandbox's directory now, and its record with the next `flush`.

        Raises:
            OSError: Something in the directory could not be removed, such as a mount.
        """
        # Most sandboxes have no directory. This check is faster than creating a Path for each.
        if os.access(f"{self.path}/{sandbox_id}", os.F_OK):
            remove_tree(self.directory(sandbox_id))
        with self._lock:
            self._pending[sandbox_id] = None

    def flush(self) -> None:
        """Write all pending changes in one transaction. They survive the end of this process.

        Raises:
            OSError: Nothing was written. The changes stay pending for the next `flush`.
        """
        if not self._pending:
            return
        with self._lock:
            self._write(list(self._pending))

    def save(self, record: Record) -> None:
        """Create the sandbox's directory, and write its record now.

        Raises:
            OSError: The directory cannot be created, or the record is not written.
        """
        self.directory(record.sandbox_id).mkdir(mode=0o700, exist_ok=True)
        self.write(record)

    def write(self, record: Record) -> None:
        """Write one record now.

        Raises:
            OSError: The record is not written, and stays pending.
        """
        with self._lock:
            self._pending[record.sandbox_id] = record
            self._write([record.sandbox_id])

    def remove(self, sandbox_id: str) -> None:
        """Forget a sandbox now. If the disk is full, its record is removed by a later write.

        Raises:
            OSError: Something in the sandbox's directory could not be removed.
        """
        self.forget(sandbox_id)
        with contextlib.suppress(OSError):
            self.flush()

    def failure(self, sandbox_id: str) -> OSError | None:
        """Return the error of the last write for a sandbox; None means that it has succeeded."""
        return self._failures.get(sandbox_id)

    def _write(self, keys: Collection[str]) -> None:
        """Write the pending changes of some sandboxes. Call it under `_lock`."""
        connection = self._open()
        records = [(key, self._pending[key]) for key in keys]
        try:
            commit(
                connection,
                [(key, _encoder.encode(record)) for key, record in records if record is not None],
                [key for key, record in records if record is None],
            )
        except OSError as error:
            self._failures.update(dict.fromkeys(keys, error))
            raise
        self.position += 1
        for key in keys:
            del self._pending[key]
            self._failures.pop(key, None)

    # ── syncing ──

    @property
    def needs_sync(self) -> bool:
        """Whether `sync` must copy the transactions: there are many, or the disk had an error."""
        return self._is_untrusted or self.position - self._copied >= _TRANSACTIONS_MAX

    def sync(self) -> None:
        """Make all written transactions survive a crash of the machine. May block for a long time.

        Call this before a sandbox is reported as READY. Otherwise the leader could know a running
        sandbox that the node does not know after a crash. The node would then start the sandbox
        again under the same name, but without its files.

        Raises:
            OSError: The data may not survive a crash.
        """
        target = self.position
        with self._sync_lock:
            if self.needs_sync:
                self._copy_transactions()
            if self.synced >= target:
                return
            with self._lock:
                self._open()
                position = self.position
            try:
                with self.disk.measure():
                    os.fdatasync(self._log)
            except OSError:
                # The kernel may have marked the unwritten pages as clean, so a second sync of this
                # file would succeed without writing them.
                self._is_untrusted = True
                raise
            self.synced = position

    def _copy_transactions(self) -> None:
        """Checkpoint: copy the transactions from `journal-wal` into the database, and sync it.

        The next transaction then overwrites `journal-wal` from its beginning, unless a write has
        happened during the checkpoint. So a busy node needs several, or the file would only grow.

        Raises:
            OSError: An earlier sync has failed, and not all transactions were copied.
        """
        for _ in range(_CHECKPOINTS_MAX):
            pages, is_complete = self._checkpoint()
            with self._lock:
                if self.position == self._copied:
                    self._is_untrusted &= not is_complete
                    break
        else:
            if pages > _PAGES_MAX:
                with self._lock:
                    self._checkpoint()
        if self._is_untrusted:
            raise OSError(errno.EIO, "the journal could not be synced")

    def _checkpoint(self) -> tuple[int, bool]:
        """Return the number of pages in `journal-wal`, and whether all of them were copied."""
        self._copied = self.position
        try:
            # A separate connection, so that the checkpoint does not delay writes.
            with contextlib.closing(sqlite3.connect(self._file)) as connection:
                _, written, copied = connection.execute("PRAGMA wal_checkpoint").fetchone()
        except sqlite3.Error as error:
            logger.warning("cannot shorten the journal", extra={"error": str(error)})
            return 0, False
        return written, written == copied

    # ── reading ──

    def load(self) -> tuple[dict[str, Record], list[str]]:
        """Return the records by sandbox ID, and the IDs of sandboxes without a valid record."""
        with self._lock:
            rows = self._open().execute("SELECT * FROM records").fetchall()
            forgotten = {key for key, record in self._pending.items() if record is None}
        records: dict[str, Record] = {}
        unknown = set(filter(is_safe_id, os.listdir(self.path)))
        for key, checksum, content in rows:
            try:
                if zlib.crc32(content) != checksum:
                    raise ValueError("its checksum is wrong")
                record = _decoder.decode(content)
                if record.sandbox_id != key:
                    raise ValueError("it belongs to another sandbox")
            except (ValueError, TypeError) as error:  # a damaged column can have any type
                self._report_damage(f"the record of sandbox {key} cannot be read: {error}")
                if isinstance(key, str) and is_safe_id(key):
                    unknown.add(key)
                # The ID is damaged too, so nobody will ask to remove the record.
                else:
                    with self._lock, self._open() as connection:
                        connection.execute(_DELETE_DAMAGED, (checksum, content))
                continue
            if key not in forgotten:
                records[key] = record
        return records, sorted(unknown - records.keys())

    @property
    def may_lack_records(self) -> bool:
        """After `load`: whether a sandbox without a record may be one that its user still needs."""
        return self._loss_marker.exists()

    def mark_complete(self) -> None:
        """Note that no sandbox is left whose record may have been lost."""
        self._loss_marker.unlink(missing_ok=True)

    def close(self) -> None:
        """Close the database. It is opened again on the next use."""
        with self._sync_lock, self._lock:
            if self._connection is not None:
                self._connection.close()
                os.close(self._log)
                self._connection = None

    def _open(self) -> sqlite3.Connection:
        """Return the database, which is opened if that was not done yet.

        Raises:
            StartupError: The database cannot be read or created.
        """
        if self._connection is None:
            try:
                with contextlib.ExitStack() as on_error:
                    connection = self._open_database()
                    on_error.callback(connection.close)
                    self._log = os.open(f"{self._file}-wal", os.O_RDONLY | os.O_CLOEXEC)
                    on_error.pop_all()
                self._connection = connection
            except (OSError, sqlite3.Error) as error:
                raise StartupError(f"--data-dir: {self._file}: {error}") from None
        return self._connection

    def _open_database(self) -> sqlite3.Connection:
        """Open or create the database. If it is damaged, replace it by a new one."""
        if not self._file.exists() and any(self.path.glob("*")):
            self._loss_marker.touch(0o600)
        self._file.touch(0o600)
        # Before SQLite opens the file, because closing a descriptor would release its locks.
        with self._file.open("rb") as file:
            file.seek(_WRITE_VERSION_OFFSET)
            is_read_only = file.read(1) > _WRITE_VERSION_MAX
        connection = sqlite3.connect(self._file, check_same_thread=False)
        connection.text_factory = lambda name: name.decode(errors="replace")  # of a damaged record
        try:
            if is_read_only:
                raise sqlite3.DatabaseError("its header has an unknown write version")
            for statement in _SETUP:
                connection.execute(statement)
            connection.execute(_SELECT_ONE, ("",))  # checks the names of the columns
            (result,) = connection.execute("PRAGMA quick_check(1)").fetchone()
            if result == "ok":
                return connection
        except sqlite3.OperationalError as error:
            # SQLITE_ERROR means a damaged column name or format number.
            if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:  # such as a full disk
                connection.close()
                raise
            result = str(error)
        except _DAMAGE_ERRORS as error:
            result = str(error)
        self._report_damage(result)
        rows: list[tuple[str, int, bytes]] = []
        for entry in os.scandir(self.path):
            with contextlib.suppress(*_DAMAGE_ERRORS):
                rows += connection.execute(_SELECT_ONE, (entry.name,))
        connection.close()
        for suffix in ("-wal", "-shm", ""):
            Path(f"{self._file}{suffix}").unlink(missing_ok=True)
        connection = self._open_database()
        with connection:
            connection.executemany(_REPLACE, rows)
        self._is_untrusted = True  # these rows have no other copy now, so a sync is due
        return connection

    def _report_damage(self, what: str) -> None:
        self._loss_marker.touch(0o600)
        logger.error("the journal is damaged", extra={"path": str(self._file), "error": what})
        self.problem = (
            f"the journal was damaged when prism-agent started ({what}); sandboxes without a "
            "readable record were removed, and their disks are in `rescued`; check the disk"
        )


# Cached, because it is called a dozen times for each sandbox, and `pathlib` is slow.
@functools.lru_cache(maxsize=256)
def _directory(parent: Path, sandbox_id: str, *names: str) -> Path:
    if not is_safe_id(sandbox_id):
        raise ValueError(f"not a sandbox id: {sandbox_id!r}")
    return parent.joinpath(sandbox_id, *names)


def commit(
    connection: sqlite3.Connection, records: Sequence[tuple[str, bytes]], forgotten: Sequence[str]
) -> None:
    """Write and remove records in one transaction.

    Raises:
        OSError: Nothing was changed.
    """
    rows = [(key, zlib.crc32(content), content) for key, content in records]
    try:
        with connection:
            connection.executemany(_REPLACE, rows)
            if forgotten:
                connection.executemany(_DELETE, [(key,) for key in forgotten])
    except sqlite3.Error as error:
        if error.sqlite_errorcode == sqlite3.SQLITE_FULL:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)) from None
        raise OSError(errno.EIO, f"the journal cannot be written: {error}") from None


@functools.cache
def boot_id() -> str:
    """Return the ID of the machine's current boot."""
    return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()


def is_safe_id(sandbox_id: str) -> bool:
    """Return whether an ID is safe to use as the name of a directory and of a cgroup."""
    return len(sandbox_id) <= 128 and _SAFE_ID.fullmatch(sandbox_id) is not None

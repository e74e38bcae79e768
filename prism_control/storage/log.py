"""The Raft log and hard state on disk: an LMDB database, with a tail file for the newest writes.

LMDB is copy-on-write, so after a crash each transaction is either complete or absent. LMDB has no
checksums, so each entry and each record has its own CRC-32C.

An LMDB transaction needs two disk flushes, one after the other. A small write therefore goes to the
tail file, which needs one flush. Later it moves into LMDB together with many others.

A member refuses to start with a corrupt log: it checks the size of the database, each CRC, gaps and
the commit index. Damage to LMDB's own pages can stay undetected until the page is used, or end the
process. If LMDB falls back to its previous state, that looks like an older disk. A damaged last
record of the tail file looks like a write that a power failure cut short, and is ignored.
"""

import errno
import logging
import os
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, TypeVar

import google_crc32c
import lmdb
import msgspec

from prism_control.raft import entry_codec
from prism_control.raft.errors import CorruptEntryError
from prism_control.raft.types import Entry, HardState, SnapshotMeta
from prism_control.storage import tail
from prism_control.storage.errors import CorruptStoreError, DiskFullError, StorageError
from prism_control.storage.records import Formation, Identity, LogWrite, StoredLog
from prism_control.storage.tail import LogTail

logger = logging.getLogger(__name__)

#: Address space, not disk space. The file grows with the log, which compaction keeps far smaller.
MAP_BYTES: Final = 64 * 2**30

_KEY: Final = struct.Struct(">Q")
_CRC: Final = struct.Struct(">I")
#: If the disk becomes full in the middle of a write, LMDB reports an input/output error. With less
#: free space than this, such an error means a full disk: nothing was committed, and the partial
#: write has used up the rest.
_FULL_BYTES: Final = 1 * 2**20
#: More than a transaction needs in addition to its new entries: for the writes from the tail, and
#: for LMDB's own pages.
_HEADROOM_BYTES: Final = 8 * 2**20
#: Size of LMDB's lock file, for the default of 126 readers.
_LOCK_FILE_BYTES: Final = 8192
T = TypeVar("T")


class LogStore:
    """Reads and writes the durable state of a Raft member. Only one thread may write at a time.

    After a failed commit or fsync, the content of the disk is unknown, and a second fsync may
    succeed although data was lost (known as "fsyncgate"). So every later call raises StorageError.
    A full disk is different: the transaction did not happen, and can be retried.

    Args:
        path: Directory of the database.
        observe_fsync: Called with the duration of each commit in seconds.

    Raises:
        CorruptStoreError: The database cannot be read.
        DiskFullError: There is no space to open the database.
    """

    def __init__(self, path: Path, observe_fsync: Callable[[float], None]) -> None:
        self._path = path
        self._database = path / "data.mdb"
        self._observe_fsync = observe_fsync
        #: Why the store must not be used any more; None while it works.
        self._failure: str | None = None
        self._tail: LogTail | None = None
        #: Writes that are in the tail file and not in LMDB.
        self._tail_writes: list[LogWrite] = []
        #: Whether the next write must first commit a transaction to LMDB. After a crash, LMDB's
        #: newest page may be readable although it is not durable, and that page names the tail's
        #: generation.
        self._needs_merge = False
        try:
            _reserve_lock_file(path)
            self._env = lmdb.open(
                str(path), map_size=MAP_BYTES, max_dbs=2, sync=True, metasync=True, mode=0o600
            )
            self._check_size()
            self._database_bytes = self._database.stat().st_size
            self._meta = self._env.open_db(b"meta")
            self._entries = self._env.open_db(b"entries")
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise DiskFullError from None
            raise CorruptStoreError(f"--data-dir: {path}: {error.strerror}") from None
        except lmdb.Error as error:
            if self._is_disk_full(error):
                raise DiskFullError from None
            raise CorruptStoreError(f"--data-dir: {path} is not a readable log: {error}") from None
        generation = self._get(b"tail", bytes)
        if generation is not None:
            self._open_tail(generation)

    @property
    def identity(self) -> Identity | None:
        """This member's identity; None in a new data directory."""
        return self._get(b"identity", Identity)

    @property
    def formation(self) -> Formation | None:
        """The first configuration that this member has accepted, until the cluster is formed."""
        return self._get(b"formation", Formation)

    def set_identity(self, identity: Identity) -> None:
        """Save this member's identity."""
        self._write(lambda txn: self._put(txn, b"identity", identity))

    def set_formation(self, formation: Formation) -> None:
        """Save the first configuration that this member has accepted."""
        self._write(lambda txn: self._put(txn, b"formation", formation))

    def bootstrap(self, cluster_id: str, hard_state: HardState, entry: Entry) -> None:
        """Save the cluster's id and its first log entry, in one transaction."""
        identity = self.identity
        if identity is None or identity.cluster_id:
            raise StorageError("a member is bootstrapped once, after it has an identity")

        def write(txn: Any) -> None:
            self._put(txn, b"identity", msgspec.structs.replace(identity, cluster_id=cluster_id))
            self._put(txn, b"hard_state", hard_state)
            txn.put(_KEY.pack(entry.index), entry_codec.encode(entry), db=self._entries)
            txn.delete(b"formation", db=self._meta)

        self._write(write)

    def join(self, cluster_id: str) -> None:
        """Save that this member has joined a running cluster. Its log is still empty."""
        identity = self.identity
        if identity is None or identity.cluster_id:
            raise StorageError("a member joins once, after it has an identity")
        joined = msgspec.structs.replace(identity, cluster_id=cluster_id)
        self._write(lambda txn: self._put(txn, b"identity", joined))

    def restore(self, identity: Identity, hard_state: HardState, snapshot: SnapshotMeta) -> None:
        """Start the log of a new cluster after a snapshot that is on disk."""

        def write(txn: Any) -> None:
            self._put(txn, b"identity", identity)
            self._put(txn, b"hard_state", hard_state)
            self._put(txn, b"snapshot", snapshot)
            txn.delete(b"formation", db=self._meta)

        self._write(write)

    def load(self) -> StoredLog:
        """Read the hard state, the snapshot's metadata and all entries, and check them.

        Raises:
            CorruptStoreError: Data is damaged or missing; the message names the log index. The
                store refuses all later writes.
        """
        try:
            return self._load()
        except CorruptStoreError as error:
            self._failure = str(error)
            raise

    def _load(self) -> StoredLog:
        hard_state = self._get(b"hard_state", HardState) or HardState()
        snapshot = self._get(b"snapshot", SnapshotMeta) or SnapshotMeta()
        try:
            entries = self._read_entries()
        except lmdb.Error as error:
            raise CorruptStoreError(f"the log cannot be read: {error}") from None
        for write in self._tail_writes:
            hard_state = write.hard_state or hard_state
            while write.entries and entries and entries[-1].index >= write.first:
                entries.pop()
            for index, value in enumerate(write.entries, write.first):
                _append_decoded(entries, index, value)
        first, last = (
            (entries[0].index, entries[-1].index)
            if entries
            else (snapshot.index + 1, snapshot.index)
        )
        if first > snapshot.index + 1 or last < max(hard_state.commit, snapshot.index):
            raise CorruptStoreError(
                f"the log holds {first} to {last}, but the snapshot ends at {snapshot.index} and "
                f"{hard_state.commit} was committed: entries are missing"
            )
        return StoredLog(hard_state, snapshot, tuple(entries))

    def _read_entries(self) -> list[Entry]:
        entries: list[Entry] = []
        with self._env.begin(db=self._entries) as txn:
            for key, value in txn.cursor():
                _append_decoded(entries, _KEY.unpack(key)[0], bytes(value))
        return entries

    def persist(
        self, hard_state: HardState | None, snapshot: SnapshotMeta | None, entries: Sequence[Entry]
    ) -> None:
        """Write the changes of one `Ready` atomically, and flush them to disk.

        Args:
            hard_state: The new hard state; None if it is unchanged.
            snapshot: A received snapshot, which replaces the whole log; None if there is none.
            entries: New entries. They replace all existing ones from their first index on.

        Raises:
            DiskFullError: Nothing was written; retry when there is free space.
            StorageError: The write failed; the member must stop.
        """
        first = entries[0].index if entries else 0
        new = LogWrite(hard_state, first, [entry_codec.encode(entry) for entry in entries])
        if snapshot is None and self._append_to_tail(new):
            return

        def write(txn: Any) -> None:
            if snapshot is not None:
                self._put(txn, b"snapshot", snapshot)
                self._delete_entries_from(txn, 0)
            self._put_log_write(txn, new)

        self._write(write, sum(map(len, new.entries)))

    def compact(self, snapshot: SnapshotMeta, first_kept: int) -> None:
        """Save the metadata of a snapshot that is on disk; delete the entries before `first_kept`.

        Raises:
            DiskFullError, StorageError: As `persist`.
        """

        def write(txn: Any) -> None:
            self._put(txn, b"snapshot", snapshot)
            cursor = txn.cursor(db=self._entries)
            while cursor.first() and _KEY.unpack(cursor.key())[0] < first_kept:
                cursor.delete()

        self._write(write)

    def close(self) -> None:
        """Move all writes from the tail into LMDB, if possible, and close the database."""
        if self._tail is not None:
            try:
                self._write(lambda txn: txn.delete(b"tail", db=self._meta))
            except (DiskFullError, StorageError) as error:
                logger.warning("the tail was not merged into the log database: %s", error)
            self._tail.close()
            self._tail = None
        self._env.close()

    # ── The tail ─────────────────────────────────────────────────────────────────────────────

    def _open_tail(self, generation: bytes) -> None:
        """Read the tail that was left by a crash."""
        try:
            self._env.sync(True)
        except lmdb.Error as error:
            raise CorruptStoreError(
                f"--data-dir: {self._path} cannot be flushed: {error}"
            ) from None
        try:
            self._tail, payloads = LogTail.open(self._path / "tail", generation)
        except OSError as error:
            raise CorruptStoreError(f"the log's tail cannot be read: {error}") from None
        self._needs_merge = True
        try:
            self._tail_writes = [
                msgspec.msgpack.decode(payload, type=LogWrite) for payload in payloads
            ]
        except msgspec.MsgspecError as error:
            self._tail.close()
            raise CorruptStoreError(f"the log's tail cannot be read: {error}") from None

    def _append_to_tail(self, new: LogWrite) -> bool:
        """Write to the tail and flush it; return False if the write does not fit."""
        if sum(map(len, new.entries)) > tail.PAYLOAD_BYTES_MAX:
            return False
        if self._needs_merge:
            # On a full disk the merge fails, but `_open_tail` has flushed LMDB's newest page. The
            # tail is then enough for this member to vote and to lead.
            with suppress(DiskFullError):
                self._write(lambda txn: None)
        payload = msgspec.msgpack.encode(new)
        with self._handle_errors():
            log_tail = self._tail or self._create_tail()
            if log_tail is None or not log_tail.has_space(payload):
                return False
            started = time.perf_counter()
            log_tail.append(payload)
        self._tail_writes.append(new)
        self._observe_fsync(time.perf_counter() - started)
        return True

    def _create_tail(self) -> LogTail | None:
        """Create the tail file; return None if the disk is full."""
        generation = tail.new_generation()
        try:
            created = LogTail.create(self._path / "tail", generation)
        except DiskFullError:
            return None
        try:
            self._write(lambda txn: self._put(txn, b"tail", generation))
        except BaseException:
            created.close()
            raise
        self._tail = created
        return created

    def _merge_tail(self, txn: Any) -> bytes | None:
        """Copy the tail's writes into LMDB.

        Returns:
            The tail's next generation, or None if there was nothing to copy.
        """
        if not (self._tail_writes or self._needs_merge):
            return None
        for write in self._tail_writes:
            self._put_log_write(txn, write)
        generation = tail.new_generation()
        self._put(txn, b"tail", generation)
        return generation

    # ── The database ─────────────────────────────────────────────────────────────────────────

    def _check_size(self) -> None:
        """Refuse a truncated database file: access to a page after its end kills the process."""
        needed = self._used_bytes()
        size = self._database.stat().st_size
        # A new database has no pages yet.
        if size < needed > 2 * int(self._env.stat()["psize"]):
            raise CorruptStoreError(
                f"--data-dir: {self._path} was truncated: it has {size} bytes of {needed}"
            )

    def _used_bytes(self) -> int:
        pages: int = self._env.info()["last_pgno"] + 1
        return pages * int(self._env.stat()["psize"])

    def _extend(self, new_bytes: int) -> None:
        """Make the file (sparsely) larger than a transaction with `new_bytes` of entries needs.

        A transaction may allocate pages at the end and free them again without writing them. The
        file would then be shorter than LMDB's metadata says, as if it had been truncated.
        """
        wanted = self._used_bytes() + 2 * new_bytes + _HEADROOM_BYTES
        if wanted > self._database_bytes:
            try:
                os.truncate(self._database, wanted + _HEADROOM_BYTES)
            except OSError as error:
                tail.raise_if_full(error)
                raise
            self._database_bytes = wanted + _HEADROOM_BYTES

    def _put_log_write(self, txn: Any, write: LogWrite) -> None:
        if write.entries:
            self._delete_entries_from(txn, write.first)
            items = [(_KEY.pack(i), entry) for i, entry in enumerate(write.entries, write.first)]
            txn.cursor(db=self._entries).putmulti(items, append=True)
        if write.hard_state is not None:
            self._put(txn, b"hard_state", write.hard_state)

    def _delete_entries_from(self, txn: Any, index: int) -> None:
        cursor = txn.cursor(db=self._entries)
        while cursor.set_range(_KEY.pack(index)):
            cursor.delete()

    def _get(self, key: bytes, kind: type[T]) -> T | None:
        try:
            with self._env.begin(db=self._meta) as txn:
                record = txn.get(key)
        except lmdb.Error as error:
            raise self._corrupt(f"{key.decode()} cannot be read: {error}") from None
        if record is None:
            return None
        value = record[_CRC.size :]
        if record[: _CRC.size] != _CRC.pack(google_crc32c.value(value)):
            raise self._corrupt(f"{key.decode()} on disk is corrupt: CRC-32C differs")
        try:
            return msgspec.msgpack.decode(value, type=kind)
        except msgspec.MsgspecError as error:
            raise self._corrupt(f"{key.decode()} on disk is corrupt: {error}") from None

    def _corrupt(self, message: str) -> CorruptStoreError:
        """Refuse all later writes, also those of `close`; return the error to raise."""
        self._failure = message
        return CorruptStoreError(message)

    def _put(self, txn: Any, key: bytes, value: object) -> None:
        encoded = msgspec.msgpack.encode(value)
        record = _CRC.pack(google_crc32c.value(encoded)) + encoded
        txn.put(key, record, db=self._meta)

    def _write(self, write: Callable[[Any], object], new_bytes: int = 0) -> None:
        """Run `write` in an LMDB transaction, which also merges the tail.

        Args:
            write: Called with the transaction.
            new_bytes: Size of the new entries.
        """
        with self._handle_errors():
            started = time.perf_counter()
            self._extend(new_bytes)
            with self._env.begin(write=True) as txn:
                generation = self._merge_tail(txn)
                write(txn)
            if self._tail is not None and generation is not None:
                self._tail_writes.clear()
                self._tail.restart(generation)
                self._needs_merge = False
        self._observe_fsync(time.perf_counter() - started)

    @contextmanager
    def _handle_errors(self) -> Iterator[None]:
        """Convert errors of a write, and disable the store if the disk's content is unknown.

        Raises:
            DiskFullError, StorageError: As `persist`.
        """
        if self._failure is not None:
            raise StorageError(self._failure)
        try:
            yield
        except (lmdb.Error, OSError) as error:
            if isinstance(error, lmdb.Error) and self._is_disk_full(error) and self._is_usable():
                raise DiskFullError from None
            self._failure = f"the log could not be written: {error}"
            raise StorageError(self._failure) from error

    def _is_disk_full(self, error: lmdb.Error) -> bool:
        if isinstance(error, lmdb.MapFullError):
            return True
        text = str(error)
        if os.strerror(errno.ENOSPC) in text or os.strerror(errno.EDQUOT) in text:
            return True
        if os.strerror(errno.EIO) not in text:
            return False
        try:
            status = os.statvfs(self._path)
        except OSError:
            return False
        return status.f_bavail * status.f_frsize < _FULL_BYTES

    def _is_usable(self) -> bool:
        """Whether LMDB accepts transactions; not if writing the page that commits one failed."""
        try:
            with self._env.begin():
                return True
        except lmdb.Error:
            return False


def _append_decoded(entries: list[Entry], index: int, value: bytes) -> None:
    """Decode the entry stored under `index` and append it; it must follow the last one."""
    try:
        entry = entry_codec.decode(value)
    except CorruptEntryError as error:
        raise CorruptStoreError(f"log entry {index} is corrupt: {error}") from None
    expected = entries[-1].index + 1 if entries else index
    if entry.index != index or index != expected:
        raise CorruptStoreError(
            f"log entry {expected} is missing: found {entry.index} under {index}"
        )
    entries.append(entry)


def _reserve_lock_file(path: Path) -> None:
    """Allocate LMDB's lock file: it is memory-mapped, so on a full disk a write would be fatal."""
    path.mkdir(mode=0o700, exist_ok=True)
    descriptor = os.open(path / "lock.mdb", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.posix_fallocate(descriptor, 0, _LOCK_FILE_BYTES)
    finally:
        os.close(descriptor)

"""Snapshot files of the replicated state.

A snapshot is written to a temporary file, flushed, and then renamed, so a file with its final name
is complete.

Layout: `magic (8)`, then records `length u32 | crc32c u32 | bytes`. The last record has length 0,
and its CRC field holds the number of records. This detects damaged and truncated files.
"""

import itertools
import os
import struct
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, Final

import google_crc32c

from prism_contract.numerals import is_integer, parse_integer
from prism_control.storage.errors import CorruptStoreError
from prism_control.storage.incoming import IncomingSnapshot, SnapshotIdentity
from prism_daemon_base.files import sync_directory

_MAGIC: Final = b"PRISMSN1"
_RECORD: Final = struct.Struct("<II")
#: Protects against a corrupt length. The state machine's chunks, one for each record, are far
#: smaller.
_RECORD_BYTES_MAX: Final = 64 * 2**20


class SnapshotStore:
    """The directory with the snapshot files of one member.

    Args:
        path: The directory; created if it does not exist.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        #: Makes the names of temporary files unique. This member may write a snapshot and receive
        #: another one with the same index at the same time.
        self._numbers = itertools.count(1)
        self._lock = threading.Lock()
        #: The snapshot that is being received, or whose transfer broke.
        self._incoming: IncomingSnapshot | None = None
        path.mkdir(mode=0o700, exist_ok=True)
        for leftover in path.glob("*.partial"):
            leftover.unlink()

    def file(self, index: int) -> Path:
        """Return the path of the snapshot at log index `index`."""
        return self._path / f"{index:020d}.snapshot"

    def write(self, index: int, chunks: Iterable[bytes]) -> int:
        """Write a snapshot and flush it to disk; return its size in bytes.

        This blocks, so call it in a background thread.
        """
        partial = self._partial(index)
        try:
            with partial.open("wb") as file:
                size = _write_records(file, chunks)
            self._publish(partial, index)
        finally:
            # After a failure the partial file would only use space on a disk that may be full.
            partial.unlink(missing_ok=True)
        return size

    def receive(self, identity: SnapshotIdentity) -> IncomingSnapshot:
        """Start or resume receiving a snapshot from another member.

        Only one snapshot is received at a time: another incomplete one is deleted.
        """
        with self._lock:
            incoming = self._incoming
            if incoming is None or incoming.identity != identity:
                self._abort_incoming()
                partial = self._partial(identity.index)
                incoming = IncomingSnapshot(
                    identity, partial, lambda path: self._check_and_publish(path, identity.index)
                )
                self._incoming = incoming
            return incoming

    def received_bytes(self, identity: SnapshotIdentity) -> int:
        """Return how many bytes of an incomplete snapshot were received; 0 if there is none."""
        incoming = self._incoming
        return incoming.offset if incoming is not None and incoming.identity == identity else 0

    def finish(self, incoming: IncomingSnapshot) -> None:
        """Check and publish a completely received snapshot.

        Raises:
            OutOfOrderError, CorruptStoreError: As `IncomingSnapshot.finish`.
            OSError: The file cannot be flushed or renamed.
        """
        try:
            incoming.finish()
        except (CorruptStoreError, OSError):
            # It cannot be resumed, and a caller that was cancelled does not see the error.
            self.discard(incoming)
            raise
        with self._lock:
            if self._incoming is incoming:
                self._incoming = None

    def discard(self, incoming: IncomingSnapshot) -> None:
        """Delete an incomplete snapshot."""
        with self._lock:
            if self._incoming is incoming:
                self._abort_incoming()

    def _abort_incoming(self) -> None:
        incoming = self._incoming
        self._incoming = None
        if incoming is not None:
            incoming.abort()

    def _check_and_publish(self, partial: Path, index: int) -> None:
        with partial.open("rb") as file:
            for _ in read_records(file, partial.name):
                pass
        self._publish(partial, index)

    def prune(self, current: int, *, newer: bool = False) -> None:
        """Delete the snapshots that are not needed any more.

        Args:
            current: Index of the snapshot that the log continues from; it is kept.
            newer: Delete newer snapshots too. Use this only at startup. Later, a newer snapshot may
                be waiting for the Raft core to install it.
        """
        for path in self._path.glob("*.snapshot"):
            if not is_integer(path.stem):
                continue
            index = parse_integer(path.stem)
            if index < current or (newer and index > current):
                path.unlink(missing_ok=True)

    def delete(self, index: int) -> None:
        """Delete the snapshot at log index `index`, if it exists."""
        self.file(index).unlink(missing_ok=True)

    def read(self, index: int) -> Iterator[bytes]:
        """Yield the chunks of the snapshot at log index `index`.

        Raises:
            CorruptStoreError: The file is missing, truncated or damaged.
        """
        path = self.file(index)
        try:
            file = path.open("rb")
        except OSError as error:
            raise CorruptStoreError(f"snapshot {path.name}: {error.strerror}") from None
        with file:
            yield from read_records(file, path.name)

    def _partial(self, index: int) -> Path:
        return self._path / f"{index:020d}-{next(self._numbers)}.partial"

    def _publish(self, partial: Path, index: int) -> None:
        partial.rename(self.file(index))
        sync_directory(self._path)


def encode_records(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the content of a snapshot file, one record at a time. Backups use the same format."""
    yield _MAGIC
    count = 0
    for chunk in filter(None, chunks):
        yield _RECORD.pack(len(chunk), google_crc32c.value(chunk)) + chunk
        count += 1
    yield _RECORD.pack(0, count)


def _write_records(file: BinaryIO, chunks: Iterable[bytes]) -> int:
    for record in encode_records(chunks):
        file.write(record)
    file.flush()
    os.fsync(file.fileno())
    return file.tell()


def read_records(file: BinaryIO, name: str) -> Iterator[bytes]:
    """Yield the chunks of a snapshot file or a backup.

    Raises:
        CorruptStoreError: The file is truncated or damaged.
    """
    if file.read(len(_MAGIC)) != _MAGIC:
        raise CorruptStoreError(f"snapshot {name}: not a snapshot file")
    count = 0
    while True:
        header = file.read(_RECORD.size)
        if len(header) < _RECORD.size:
            raise CorruptStoreError(f"snapshot {name}: truncated after record {count}")
        length, crc = _RECORD.unpack(header)
        if length == 0:
            if crc != count or file.read(1):
                raise CorruptStoreError(f"snapshot {name}: has {count} records instead of {crc}")
            return
        if length > _RECORD_BYTES_MAX:
            raise CorruptStoreError(f"snapshot {name}: record {count} has {length} bytes")
        data = file.read(length)
        if len(data) < length or google_crc32c.value(data) != crc:
            raise CorruptStoreError(f"snapshot {name}: record {count} is corrupt")
        count += 1
        yield data

"""The tail file: holds the newest writes of the log, each durable after one flush.

The file has a fixed size and is written in full when it is created, so later writes allocate no
disk space. Each record has a header, a digest and a payload, and is padded to whole blocks. A block
with a record is not overwritten until the log database holds the record. Then a new generation
starts at the beginning of the file, and the records of the old one are ignored.

Payloads contain data from users, who must not be able to fake records:

- The id of a generation is random, so a payload cannot look like a valid record.
- The digest is a cryptographic hash. With a CRC, a user could build a payload that keeps its
  checksum although a part of it was lost.

Without this file, single creates take 12 to 18 % longer on a disk whose flush takes some
milliseconds. On a full disk, one combination can lose a vote: a write of LMDB's newest page has
failed, its next flush wrongly reports success, and the power fails.
"""

import errno
import hashlib
import os
import secrets
import struct
from pathlib import Path
from typing import Final

from prism_control.storage.errors import CorruptStoreError, DiskFullError
from prism_daemon_base.files import sync_directory

#: A multiple of the disk's sector size, so no two records share a sector.
_BLOCK_BYTES: Final = 4096
#: The fixed size of the file, which is filled with zeros in advance.
_SIZE_BYTES: Final = 256 * _BLOCK_BYTES
#: Larger writes would gain little from saving one flush, and would fill the file quickly.
PAYLOAD_BYTES_MAX: Final = 128 * 1024
#: Length of the random id that tells current records from those of an earlier generation.
_GENERATION_BYTES: Final = 16
#: Generation, number of the record in its generation, length of the payload.
_HEADER: Final = struct.Struct(f">{_GENERATION_BYTES}sQI")
#: Length of the BLAKE2b digest of a record's header and payload.
_DIGEST_BYTES: Final = 16
_START: Final = _HEADER.size + _DIGEST_BYTES


def new_generation() -> bytes:
    """Return a random id for a new generation."""
    return secrets.token_bytes(_GENERATION_BYTES)


class LogTail:
    """Appends records to the tail file. Use `create` or `open` to get an instance."""

    def __init__(self, file: int, generation: bytes) -> None:
        self._file = file
        self._generation = generation
        self._number = 0
        self._offset = 0

    @classmethod
    def create(cls, path: Path, generation: bytes) -> "LogTail":
        """Return an empty tail. An existing file is reused, and its records are ignored.

        Raises:
            DiskFullError: There is no space for the file, and none was created.
            OSError: The file cannot be created.
        """
        try:
            file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise_if_full(error)
            raise
        try:
            if os.fstat(file).st_size != _SIZE_BYTES:
                # Start from an empty file: it reaches the full size only when all is written.
                os.ftruncate(file, 0)
                _write(file, bytes(_SIZE_BYTES), 0)
            # An existing file is flushed too: the process that created it may have been killed
            # before its fsync.
            os.fsync(file)
            sync_directory(path.parent)
        except OSError as error:
            os.close(file)
            path.unlink()
            raise_if_full(error)
            raise
        return cls(file, generation)

    @classmethod
    def open(cls, path: Path, generation: bytes) -> "tuple[LogTail, list[bytes]]":
        """Open the tail after a crash; return it and the payloads of its records.

        An incomplete last record is ignored: it was never acknowledged.

        Raises:
            CorruptStoreError: The file is truncated, or a record is damaged; the message names it.
            DiskFullError, OSError: The file cannot be read or flushed.
        """
        size = path.stat().st_size if path.exists() else 0
        if size != _SIZE_BYTES:
            raise CorruptStoreError(
                f"--data-dir: {path} was truncated: it has {size} bytes of {_SIZE_BYTES}"
            )
        file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            payloads = _records(os.pread(file, _SIZE_BYTES, 0), generation, path)
            tail = cls(file, generation)
            for payload in payloads[:-1]:
                tail._advance(payload)
            # The last record may have been written and not flushed, or its flush may have failed.
            # It can be read now, but a power failure could still lose it, so it must be durable
            # before anything depends on it. After a failed flush the kernel may treat the data as
            # clean, so the record must be written again before the flush.
            for payload in payloads[-1:]:
                tail.append(payload)
        except BaseException:
            os.close(file)
            raise
        return tail, payloads

    def has_space(self, payload: bytes) -> bool:
        """Whether a record with this payload fits into the file."""
        end = self._offset + _blocks_bytes(payload)
        return len(payload) <= PAYLOAD_BYTES_MAX and end <= _SIZE_BYTES

    def append(self, payload: bytes) -> None:
        """Write a record and flush it to disk.

        Raises:
            DiskFullError: The record was not written; it can be retried.
            OSError: The record may have been written or not.
        """
        header = _HEADER.pack(self._generation, self._number, len(payload))
        try:
            _write(self._file, header + _digest(header, payload) + payload, self._offset)
        except OSError as error:
            # Copy-on-write filesystems need free space even to overwrite existing blocks.
            raise_if_full(error)
            raise
        # An error here must not become a DiskFullError, even if it is ENOSPC: after a failed flush,
        # a retry may report success although the data was lost.
        os.fdatasync(self._file)
        self._advance(payload)

    def restart(self, generation: bytes) -> None:
        """Start a new generation at the beginning of the file.

        All records of the old generation must be durable in the log database.
        """
        self._generation = generation
        self._number = self._offset = 0

    def close(self) -> None:
        """Close the file."""
        os.close(self._file)

    def _advance(self, payload: bytes) -> None:
        self._number += 1
        self._offset += _blocks_bytes(payload)


def raise_if_full(error: OSError) -> None:
    """Raise DiskFullError if `error` means that the disk or the quota is full."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        raise DiskFullError from None


def _records(data: bytes, generation: bytes, path: Path) -> list[bytes]:
    """Return the payloads of a generation's records.

    Raises:
        CorruptStoreError: A record is damaged although a later one exists. So it was complete
            once, and may have been acknowledged.
    """
    payloads: list[bytes] = []
    offset = 0
    while (payload := _record_at(data, offset, generation, len(payloads))) is not None:
        payloads.append(payload)
        offset += _blocks_bytes(payload)
    for later in range(offset, len(data), _BLOCK_BYTES):
        found, number, _ = _HEADER.unpack_from(data, later)
        if found != generation or number <= len(payloads):
            continue
        if _record_at(data, later, generation, number) is not None:
            raise CorruptStoreError(
                f"--data-dir: {path}: record {len(payloads)} is corrupt, and record {number} "
                "follows it"
            )
    return payloads


def _record_at(data: bytes, offset: int, generation: bytes, number: int) -> bytes | None:
    """Return the payload of a record; None if there is no such record, or it is incomplete."""
    if offset + _START > len(data):
        return None
    header = data[offset : offset + _HEADER.size]
    found_generation, found_number, length = _HEADER.unpack(header)
    end = offset + _START + length
    if (found_generation, found_number) != (generation, number) or end > len(data):
        return None
    payload = data[offset + _START : end]
    digest = data[offset + _HEADER.size : offset + _START]
    return payload if digest == _digest(header, payload) else None


def _digest(header: bytes, payload: bytes) -> bytes:
    return hashlib.blake2b(header + payload, digest_size=_DIGEST_BYTES).digest()


def _blocks_bytes(payload: bytes) -> int:
    """Return the size of a record in the file, in whole blocks."""
    return -(-(_START + len(payload)) // _BLOCK_BYTES) * _BLOCK_BYTES


def _write(file: int, data: bytes, offset: int) -> None:
    view = memoryview(data)
    while view:
        written = os.pwrite(file, view, offset)
        view = view[written:]
        offset += written

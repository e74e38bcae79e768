"""Sends and receives snapshots: in chunks with checksums, and resumed after a broken connection."""

import asyncio
import errno
import logging
import os
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

import google_crc32c
import grpc
import grpc.aio
from prism.raft.v1 import raft_pb2, raft_pb2_grpc

from prism_contract.backoff import Backoff
from prism_contract.errors import DiskFullError, InvalidArgumentError
from prism_contract.rpc import channels
from prism_contract.rpc.status import from_rpc_error
from prism_contract.threads import run_in_thread
from prism_control.metrics import SnapshotMetrics
from prism_control.raft.types import MemberId, SnapshotMeta, SnapshotRequest
from prism_control.storage.errors import CorruptStoreError
from prism_control.storage.incoming import OutOfOrderError, SnapshotIdentity
from prism_control.storage.snapshots import SnapshotStore
from prism_control.transport import wire

logger = logging.getLogger(__name__)

#: The most of a snapshot's file that one read takes, and that one message carries.
_CHUNK_BYTES: Final = 256 * 1024
#: Ends a transfer to a receiver that hangs. A snapshot of 100,000 sandboxes has tens of megabytes.
_SEND_TIMEOUT_S: Final = 300.0
#: Time for the call that asks the receiver where to resume.
_OFFSET_TIMEOUT_S: Final = 5.0
#: Attempts for a transfer that breaks. After that the core gets a report of the failure. Its next
#: request may be for a newer snapshot, which starts from the beginning.
_ATTEMPTS: Final = 6
#: Pause after the first failed attempt.
_PAUSE_S: Final = 0.25
#: The pause doubles with each failed attempt, up to this time.
_PAUSE_MAX_S: Final = 4.0
#: About half a gigabit per second. The limit leaves network bandwidth for entries and heartbeats,
#: and disk bandwidth for the receiver's log.
RATE_BYTES_S: Final = 64 * 2**20
#: Errors after which another attempt would fail in the same way.
_FINAL_ERRORS: Final = frozenset(
    {"CLUSTER_MISMATCH", "MEMBER_MISMATCH", "VERSION_MISMATCH", "DISK_FULL", "CORRUPT_SNAPSHOT"}
)


@dataclass(frozen=True, slots=True)
class _Transfer:
    """The transfer of one snapshot file to one member."""

    term: int
    meta: SnapshotMeta
    identity: SnapshotIdentity
    file: BinaryIO
    hello: raft_pb2.Hello
    rate_bytes_s: int
    metrics: SnapshotMetrics


async def send_snapshot(
    term: int,
    meta: SnapshotMeta,
    path: Path,
    hello: raft_pb2.Hello,
    address: str,
    metrics: SnapshotMetrics,
    *,
    rate_bytes_s: int = RATE_BYTES_S,
) -> bool:
    """Send the snapshot file at `path` to a peer; return whether the peer has saved it.

    Args:
        term: Current term of the leader.
        meta: Metadata of the snapshot.
        path: The snapshot file. It may be deleted during the transfer.
        hello: Identifies sender and receiver.
        address: host:port of the peer's --raft; empty if it is not known.
        metrics: Counts transfers and bytes.
        rate_bytes_s: Maximum rate in bytes per second.
    """
    if not address:
        return False
    try:
        # Open the file first: it may be deleted at any time, once there is a newer snapshot.
        with path.open("rb") as file:
            size, crc = await run_in_thread(_size_and_crc, file)
            identity = SnapshotIdentity(meta.index, meta.term, size, crc)
            transfer = _Transfer(
                term=term,
                meta=meta,
                identity=identity,
                file=file,
                hello=hello,
                rate_bytes_s=rate_bytes_s,
                metrics=metrics,
            )
            sent = await _send(transfer, address)
    except OSError as error:
        logger.warning("snapshot %d cannot be read: %s", meta.index, error)
        sent = False
    metrics.transfers.labels("sent" if sent else "failed").inc()
    return sent


async def _send(transfer: _Transfer, address: str) -> bool:
    index = transfer.identity.index
    backoff = Backoff(_PAUSE_S, _PAUSE_MAX_S, jitter=0)
    async with channels.open_channel(address) as channel:
        stub = raft_pb2_grpc.RaftServiceStub(channel)
        for attempt in range(_ATTEMPTS):
            if attempt:
                await asyncio.sleep(backoff.next_s())
            try:
                offset = await _get_offset(stub, transfer)
                transfer.metrics.resumed_bytes.inc(offset)
                if offset:
                    logger.info("resuming snapshot %d to %s at byte %d", index, address, offset)
                await stub.InstallSnapshot(_chunks(transfer, offset), timeout=_SEND_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                remote = from_rpc_error(error)
                logger.warning(
                    "sending snapshot %d to %s failed: %s", index, address, remote.message
                )
                if remote.reason in _FINAL_ERRORS:
                    return False
            else:
                logger.info("sent snapshot %d to %s", index, address)
                return True
    return False


async def _get_offset(stub: "raft_pb2_grpc.RaftServiceAsyncStub", transfer: _Transfer) -> int:
    """Ask the peer how many bytes of the snapshot it already has."""
    identity = transfer.identity
    response = await stub.GetSnapshotOffset(
        raft_pb2.GetSnapshotOffsetRequest(
            hello=transfer.hello,
            index=identity.index,
            term=identity.term,
            size_bytes=identity.size_bytes,
            file_crc32c=identity.crc32c,
        ),
        timeout=_OFFSET_TIMEOUT_S,
    )
    return min(response.offset, identity.size_bytes)


def _size_and_crc(file: BinaryIO) -> tuple[int, int]:
    """Return a file's size in bytes and its CRC-32C."""
    crc = 0
    while data := file.read(_CHUNK_BYTES):
        crc = google_crc32c.extend(crc, data)
    return file.tell(), crc


async def _chunks(
    transfer: _Transfer, offset: int
) -> AsyncIterator[raft_pb2.InstallSnapshotRequest]:
    """Yield the file's chunks from `offset` on, at the configured rate.

    There is at least one chunk, because the first one carries the metadata.
    """
    started = time.monotonic()
    begin = offset
    first = True
    while True:
        data = await run_in_thread(os.pread, transfer.file.fileno(), _CHUNK_BYTES, offset)
        if not data and not first:
            return
        chunk = raft_pb2.InstallSnapshotRequest(
            offset=offset, data=data, crc32c=google_crc32c.value(data)
        )
        if first:
            first = False
            chunk.hello.CopyFrom(transfer.hello)
            chunk.term = transfer.term
            chunk.meta.CopyFrom(wire.encode_snapshot_meta(transfer.meta))
            chunk.size_bytes = transfer.identity.size_bytes
            chunk.file_crc32c = transfer.identity.crc32c
        early_s = (offset - begin) / transfer.rate_bytes_s - (time.monotonic() - started)
        if early_s > 0:
            await asyncio.sleep(early_s)
        yield chunk
        offset += len(data)
        transfer.metrics.sent_bytes.inc(len(data))


async def receive_snapshot(
    requests: AsyncIterator[raft_pb2.InstallSnapshotRequest],
    store: SnapshotStore,
    check_hello: Callable[[raft_pb2.Hello], MemberId],
    me: MemberId,
) -> SnapshotRequest:
    """Write a snapshot from another member to disk; return the message for the core.

    If the stream breaks, the received part is kept, so that the sender can resume.

    Args:
        requests: The chunks.
        store: Where to write the snapshot.
        check_hello: Checks the sender's hello and returns the sender's id.
        me: Id of this member.

    Raises:
        InvalidArgumentError: A chunk is missing or corrupt, or the complete file is corrupt.
        DiskFullError: The disk is full.
    """
    first = await anext(requests, None)
    if first is None:
        raise InvalidArgumentError("the request has no snapshot chunks")
    sender = check_hello(first.hello)
    meta = wire.decode_snapshot_meta(first.meta)
    identity = SnapshotIdentity(meta.index, meta.term, first.size_bytes, first.file_crc32c)
    try:
        incoming = await run_in_thread(store.receive, identity)
        try:
            await _write_chunk(first, incoming.write)
            async for request in requests:
                await _write_chunk(request, incoming.write)
            await run_in_thread(store.finish, incoming)
        except (CorruptStoreError, OSError):
            await run_in_thread(store.discard, incoming)
            raise
    except OutOfOrderError as error:
        raise InvalidArgumentError(f"snapshot {meta.index}: {error}") from None
    except CorruptStoreError as error:
        raise InvalidArgumentError(str(error), reason="CORRUPT_SNAPSHOT") from None
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        raise DiskFullError(
            f"the disk is full: snapshot {meta.index} was not saved", retry_after_s=5.0
        ) from None
    return SnapshotRequest(sender, me, first.term, meta)


def received_bytes(request: raft_pb2.GetSnapshotOffsetRequest, store: SnapshotStore) -> int:
    """Return how many bytes of a snapshot this member has already received."""
    return store.received_bytes(
        SnapshotIdentity(request.index, request.term, request.size_bytes, request.file_crc32c)
    )


async def _write_chunk(
    request: raft_pb2.InstallSnapshotRequest, write: Callable[[int, bytes], None]
) -> None:
    if google_crc32c.value(request.data) != request.crc32c:
        raise InvalidArgumentError(f"snapshot chunk at {request.offset}: wrong checksum")
    await run_in_thread(write, request.offset, request.data)

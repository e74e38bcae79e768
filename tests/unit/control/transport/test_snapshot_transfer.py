"""Sending a snapshot to another member: complete and checked, or reported as failed."""

import errno
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from prism.raft.v1 import raft_pb2
from prometheus_client import CollectorRegistry

from prism_common.addresses import Address
from prism_common.errors import DiskFullError, InvalidArgumentError
from prism_control.metrics import SnapshotMetrics
from prism_control.raft.types import Configuration, Member, SnapshotMeta, SnapshotRequest
from prism_control.storage.incoming import IncomingSnapshot, SnapshotIdentity
from prism_control.storage.snapshots import SnapshotStore
from prism_control.transport import snapshots as transfer
from tests.unit.control.transport.peer import Peer

META = SnapshotMeta(
    5, 2, Configuration((1, 2), members=(Member(1, "a", "", ""), Member(2, "b", "", "")))
)
CHUNKS = [bytes([n]) * 100_000 for n in range(20)]


@pytest.fixture
def registry(monkeypatch: pytest.MonkeyPatch) -> CollectorRegistry:
    """Shorten the pauses, and return a registry for the metrics of the sender."""
    monkeypatch.setattr(transfer, "_PAUSE_S", 0.001)
    return CollectorRegistry()


async def send(
    registry: CollectorRegistry,
    path: Path,
    address: Address | str,
    hello: raft_pb2.Hello | None = None,
    rate_bytes_s: int = transfer.RATE_BYTES_S,
) -> bool:
    return await transfer.send_snapshot(
        9,
        META,
        path,
        hello or make_hello(),
        str(address),
        SnapshotMetrics(registry),
        rate_bytes_s=rate_bytes_s,
    )


def make_hello(cluster_id: str = "cl", receiver: int = 2) -> raft_pb2.Hello:
    member = raft_pb2.Member(id=1, name="a", raft_address="127.0.0.1:1")
    return raft_pb2.Hello(
        version=1, cluster_id=cluster_id, sender=1, receiver=receiver, member=member
    )


@pytest.fixture
async def receiver(tmp_path: Path) -> AsyncIterator[Peer]:
    peer = Peer(tmp_path / "receiver")
    await peer.start()
    yield peer
    await peer.stop()


@pytest.fixture
def sender(tmp_path: Path) -> SnapshotStore:
    store = SnapshotStore(tmp_path / "sender")
    store.write(5, CHUNKS)
    return store


async def test_missing_snapshot_file_is_reported_as_failed(
    receiver: Peer, sender: SnapshotStore, registry: CollectorRegistry
) -> None:
    sender.prune(6)
    assert not await send(registry, sender.file(5), receiver.address)
    assert receiver.received == []


async def test_snapshot_deleted_during_the_transfer_still_arrives(
    receiver: Peer,
    sender: SnapshotStore,
    registry: CollectorRegistry,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    original = transfer._chunks

    async def delete_while_sending(*arguments: object) -> AsyncIterator[object]:
        async for chunk in original(*arguments):  # type: ignore[arg-type]
            sender.prune(6)
            yield chunk

    monkeypatch.setattr(transfer, "_chunks", delete_while_sending)
    assert await send(registry, sender.file(5), receiver.address)
    assert list(receiver.snapshots.read(5)) == CHUNKS


@pytest.mark.parametrize("wrong", [make_hello(cluster_id="other"), make_hello(receiver=3)])
async def test_sender_with_a_wrong_hello_is_refused(
    receiver: Peer, sender: SnapshotStore, registry: CollectorRegistry, wrong: raft_pb2.Hello
) -> None:
    assert not await send(registry, sender.file(5), receiver.address, wrong)
    assert receiver.received == []


async def _receive(
    store: SnapshotStore, chunks: list[raft_pb2.InstallSnapshotRequest]
) -> SnapshotRequest:
    async def arriving() -> AsyncIterator[raft_pb2.InstallSnapshotRequest]:
        for chunk in chunks:
            yield chunk

    return await transfer.receive_snapshot(arriving(), store, lambda hello: hello.sender, 2)


async def _chunks(store: SnapshotStore) -> list[raft_pb2.InstallSnapshotRequest]:
    with store.file(5).open("rb") as file:
        size, crc = transfer._size_and_crc(file)
        sending = transfer._Transfer(
            9, META, SnapshotIdentity(5, 2, size, crc), file, make_hello(), 2**30,
            SnapshotMetrics(CollectorRegistry()),
        )  # fmt: skip
        return [chunk async for chunk in transfer._chunks(sending, 0)]


@pytest.mark.parametrize("damage", ["lost", "repeated", "cut", "flipped", "swapped", "none"])
async def test_damaged_transfer_is_refused(
    tmp_path: Path, sender: SnapshotStore, damage: str
) -> None:
    chunks = await _chunks(sender)
    assert len(chunks) > 4
    if damage == "lost":
        del chunks[2]
    elif damage == "repeated":
        chunks.insert(2, chunks[2])
    elif damage == "cut":
        del chunks[3:]
    elif damage == "flipped":
        chunks[2].data = b"\1" + chunks[2].data[1:]
    elif damage == "swapped":
        chunks[2], chunks[3] = chunks[3], chunks[2]
    else:
        chunks.clear()
    store = SnapshotStore(tmp_path / "receiver")
    with pytest.raises(InvalidArgumentError):
        await _receive(store, chunks)
    # Only the part before the damage is kept, and a restart deletes that.
    kept = [path.suffix for path in (tmp_path / "receiver").iterdir()]
    assert kept == ([] if damage == "none" else [".partial"])
    SnapshotStore(tmp_path / "receiver")
    assert list((tmp_path / "receiver").iterdir()) == []


async def test_snapshot_damaged_on_the_senders_disk_is_refused(
    tmp_path: Path, sender: SnapshotStore
) -> None:
    content = bytearray(sender.file(5).read_bytes())
    content[700_000] ^= 8
    sender.file(5).write_bytes(content)
    store = SnapshotStore(tmp_path / "receiver")
    with pytest.raises(InvalidArgumentError, match="corrupt") as caught:
        await _receive(store, await _chunks(sender))
    assert caught.value.reason == "CORRUPT_SNAPSHOT"
    assert list((tmp_path / "receiver").iterdir()) == []


async def test_full_disk_is_reported_and_leaves_no_file(
    tmp_path: Path, sender: SnapshotStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(incoming: IncomingSnapshot, offset: int, data: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(IncomingSnapshot, "write", full)
    store = SnapshotStore(tmp_path / "receiver")
    with pytest.raises(DiskFullError) as caught:
        await _receive(store, await _chunks(sender))
    assert caught.value.retry_after_s
    assert list((tmp_path / "receiver").iterdir()) == []


async def test_broken_transfer_is_resumed(
    receiver: Peer,
    sender: SnapshotStore,
    registry: CollectorRegistry,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    original = IncomingSnapshot.write
    breaks = [2, 5]

    def write(incoming: IncomingSnapshot, offset: int, data: bytes) -> None:
        if breaks and offset >= breaks[0] * transfer._CHUNK_BYTES:
            breaks.pop(0)
            raise InvalidArgumentError("the connection broke")
        original(incoming, offset, data)

    monkeypatch.setattr(IncomingSnapshot, "write", write)
    assert await send(registry, sender.file(5), receiver.address)
    assert breaks == []
    assert list(receiver.snapshots.read(5)) == CHUNKS
    assert receiver.received == [SnapshotRequest(1, 2, 9, META)]
    resumed = registry.get_sample_value("prism_raft_snapshot_resumed_bytes_total")
    assert resumed == 7 * transfer._CHUNK_BYTES


async def test_transfer_respects_the_rate_limit(
    receiver: Peer, sender: SnapshotStore, registry: CollectorRegistry
) -> None:
    size = sender.file(5).stat().st_size
    started = time.monotonic()
    assert await send(registry, sender.file(5), receiver.address, rate_bytes_s=4 * size)
    # The last chunk is sent when the time for all earlier ones has passed.
    assert time.monotonic() - started >= (size - transfer._CHUNK_BYTES) / (4 * size)


async def test_transfer_fails_after_too_many_attempts(
    receiver: Peer,
    sender: SnapshotStore,
    registry: CollectorRegistry,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def write(incoming: IncomingSnapshot, offset: int, data: bytes) -> None:
        raise InvalidArgumentError("the connection broke")

    monkeypatch.setattr(IncomingSnapshot, "write", write)
    monkeypatch.setattr(transfer, "_PAUSE_MAX_S", 0.02)
    assert not await send(registry, sender.file(5), receiver.address)
    failed = {"result": "failed"}
    assert registry.get_sample_value("prism_raft_snapshot_transfers_total", failed) == 1

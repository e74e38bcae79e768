"""Sending a snapshot to another member: complete and checked, or reported as failed."""

import errno
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from prism.raft.v1 import raft_pb2
from prometheus_client import CollectorRegistry

from prism_common.errors import InvalidArgumentError
from prism_control.metrics import SnapshotMetrics
from prism_control.raft.types import Configuration, SnapshotMeta, SnapshotRequest
from prism_control.storage.incoming import IncomingSnapshot
from prism_control.storage.snapshots import SnapshotStore
from prism_control.transport.snapshots import send_snapshot
from tests.unit.control.transport.peer import Peer

META = SnapshotMeta(5, 2, Configuration((1, 2)))
CHUNKS = [bytes([n]) * 100_000 for n in range(20)]


@pytest.fixture
async def receiver(tmp_path: Path) -> AsyncIterator[Peer]:
    peer = Peer(tmp_path / "receiver")
    await peer.start()
    yield peer
    await peer.stop()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    store = SnapshotStore(tmp_path / "sender")
    store.write(5, CHUNKS)
    return store.file(5)


async def send(file: Path, peer: Peer, cluster_id: str = "cl", receiver: int = 2) -> bool:
    member = raft_pb2.Member(id=1, name="a", raft_address="127.0.0.1:1")
    hello = raft_pb2.Hello(
        version=1, cluster_id=cluster_id, sender=1, receiver=receiver, member=member
    )
    metrics = SnapshotMetrics(CollectorRegistry())
    return await send_snapshot(9, META, file, hello, str(peer.address), metrics)


async def test_broken_transfer_is_resumed_although_the_sender_has_deleted_the_file(
    receiver: Peer, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    original, offsets = IncomingSnapshot.write, []

    def write(incoming: IncomingSnapshot, offset: int, data: bytes) -> None:
        offsets.append(offset)
        if len(offsets) == 3:
            file.unlink()
            raise InvalidArgumentError("the connection broke")
        original(incoming, offset, data)

    monkeypatch.setattr(IncomingSnapshot, "write", write)
    assert await send(file, receiver)
    assert offsets[3] == offsets[2] > 0
    assert list(receiver.snapshots.read(5)) == CHUNKS
    assert receiver.received == [SnapshotRequest(1, 2, 9, META)]
    assert not await send(file, receiver), "there is no file any more"


def damage(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[700_000] ^= 8
    file.write_bytes(content)


async def test_wrong_sender_or_damaged_snapshot_is_refused(receiver: Peer, file: Path) -> None:
    assert not await send(file, receiver, cluster_id="other")
    assert not await send(file, receiver, receiver=3)
    damage(file)
    assert not await send(file, receiver)
    assert receiver.received == list(receiver.snapshots.file(5).parent.iterdir()) == []


async def test_full_disk_is_reported_and_leaves_no_file(
    receiver: Peer, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(incoming: IncomingSnapshot, offset: int, data: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(IncomingSnapshot, "write", full)
    assert not await send(file, receiver)
    assert list(receiver.snapshots.file(5).parent.iterdir()) == []

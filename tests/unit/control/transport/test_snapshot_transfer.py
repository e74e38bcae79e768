"""Sending a snapshot to another member: complete and checked, or reported as failed."""

import errno
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import google_crc32c
import pytest
from prism.raft.v1 import raft_pb2
from prometheus_client import CollectorRegistry

from prism_contract.errors import DiskFullError, InvalidArgumentError
from prism_control.metrics import SnapshotMetrics
from prism_control.raft.types import Configuration, SnapshotMeta, SnapshotRequest
from prism_control.storage.incoming import IncomingSnapshot
from prism_control.storage.snapshots import SnapshotStore
from prism_control.transport import wire
from prism_control.transport.snapshots import receive_snapshot, send_snapshot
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
    original = IncomingSnapshot.write
    offsets = []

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


async def test_disk_without_space_for_an_empty_file_is_reported_as_full(tmp_path: Path) -> None:
    async def chunks() -> AsyncIterator[raft_pb2.InstallSnapshotRequest]:
        yield raft_pb2.InstallSnapshotRequest(meta=wire.encode_snapshot_meta(META))

    full = OSError(errno.ENOSPC, "No space left on device")
    with mock.patch.object(Path, "touch", side_effect=full), pytest.raises(DiskFullError):
        await receive_snapshot(chunks(), SnapshotStore(tmp_path), lambda _: 1, 2)


@pytest.mark.parametrize(
    ("order", "message"),
    [
        ((0, 2), "expected 100000"),
        ((0, 1, 1), "expected 200000"),
        ((0, 1), "received 200000 of"),
        ((0, -1), "wrong checksum"),
        ((), "no snapshot chunks"),
    ],
    ids=["lost", "repeated", "cut", "flipped", "empty"],
)
async def test_damaged_chunks_are_refused_and_a_restart_removes_the_others(
    tmp_path: Path, order: tuple[int, ...], message: str
) -> None:
    content = bytes(range(250)) * 2000
    directory = tmp_path / "receiver"

    async def chunks() -> AsyncIterator[raft_pb2.InstallSnapshotRequest]:
        for number in order:
            offset = abs(number) * 100_000
            data = content[offset : offset + 100_000]
            yield raft_pb2.InstallSnapshotRequest(
                meta=wire.encode_snapshot_meta(META),
                size_bytes=len(content),
                offset=offset,
                data=data if number >= 0 else data[::-1],
                crc32c=google_crc32c.value(data),
            )

    with pytest.raises(InvalidArgumentError, match=message):
        await receive_snapshot(chunks(), SnapshotStore(directory), lambda _: 1, 2)
    SnapshotStore(directory)
    assert not list(directory.iterdir())

"""Snapshots that come from other nodes."""

import os
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from prism.image.v1 import image_pb2

from prism_agent.data.chunks.disks import index_disk
from prism_agent.data.images.source import HostImage
from prism_agent.data.snapshots.fetch import SnapshotFetcher
from prism_agent.data.snapshots.messages import from_proto, to_proto
from prism_agent.data.snapshots.snapshot import SnapshotDiskFullError
from prism_agent.data.snapshots.source import ImagesAndSnapshots
from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import MIB
from tests.unit.agent.data.chunks.senders import NEVER, Sender
from tests.unit.agent.data.snapshots.builders import open_store, snapshot


async def test_a_snapshot_that_claims_to_be_empty_does_not_fill_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "disk").write_bytes(b"".join(b"%d".ljust(MIB // 4) % it for it in range(4 * 90)))
    sender = Sender(index_disk(tmp_path / "disk", NEVER))
    layers = ((sender.blob.id, 0),)
    claimed = to_proto(snapshot(is_machine=True, layers=layers))
    found = image_pb2.FindImageResponse(
        config=claimed.SerializeToString(), content_digest=claimed.content_digest
    )
    store = open_store(tmp_path / "snapshots")
    fetcher = SnapshotFetcher(store, AsyncMock(return_value=(found, [sender])), Mock())
    monkeypatch.setattr(
        os, "statvfs", lambda _: Mock(f_frsize=MIB, f_blocks=10_000, f_bavail=100, f_files=0)
    )
    await store.content.records.close()
    async with store.content:
        await fetcher.fetch("ready", lambda _: None)
        with pytest.raises(SnapshotDiskFullError):
            await store.fetch_missing_chunks(*store.all())


def test_a_snapshot_with_a_negative_size_or_an_impossible_time_is_refused() -> None:
    lies = [to_proto(snapshot(layers=(("a" * 64, 1),))) for _ in range(3)]
    lies[0].data_bytes = -1
    lies[1].layers[0].size_bytes = -1
    lies[2].create_time.seconds = 2**63 - 1
    for each in lies:
        with pytest.raises(InvalidArgumentError, match="out of range"):
            from_proto(each)


async def test_a_snapshot_that_needs_a_disk_is_found_only_with_all_its_data(tmp_path: Path) -> None:
    store = open_store(tmp_path / "snapshots")
    host = HostImage()
    images = ImagesAndSnapshots(host, store, AsyncMock(), Mock())
    for number, is_partial in enumerate((True, False)):
        fields = {"needs_disk": True, "is_partial": is_partial}
        await store.put(snapshot(f"s{number}", number, **fields), waits_for_disk=False)
        assert (images.find(f"snapshot://s{number}") is None) == is_partial

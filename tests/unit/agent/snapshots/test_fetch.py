"""Snapshots that come from other nodes."""

import os
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace
from prism.image.v1 import image_pb2

from prism_agent.chunks.disks import index_disk
from prism_agent.chunks.fetcher import Fetcher
from prism_agent.chunks.store import ChunkStore
from prism_agent.snapshots.fetch import SnapshotFetcher
from prism_agent.snapshots.messages import to_proto
from prism_agent.snapshots.snapshot import SnapshotDiskFullError
from prism_agent.snapshots.source import ImagesAndSnapshots
from prism_contract.image_names import SNAPSHOT, paused_copy_name
from prism_contract.limits import MIB
from tests.unit.agent.chunks.test_disks import NEVER, Sender
from tests.unit.agent.snapshots.conftest import open_store, snapshot


async def test_a_snapshot_that_claims_to_be_empty_does_not_fill_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "disk").write_bytes(b"x".ljust(MIB // 4, b"\0") * 4 * 70)
    sender = Sender(index_disk(tmp_path / "disk", NEVER))
    claimed = to_proto(replace(snapshot(), disk_bytes=70 * MIB, data_bytes=0))
    found = image_pb2.FindImageResponse(
        config=claimed.SerializeToString(), content_digest=sender.blob.id
    )
    fetcher = SnapshotFetcher(
        open_store(tmp_path / "snapshots"),
        Fetcher(ChunkStore(tmp_path / "chunks"), lambda _: ()),
        AsyncMock(return_value=(found, [sender])),
    )
    monkeypatch.setattr(os, "statvfs", lambda _: Mock(f_frsize=MIB, f_blocks=10_000, f_bavail=100))
    with pytest.raises(SnapshotDiskFullError):
        await fetcher.fetch("ready", lambda _: None)


@pytest.mark.parametrize("is_paused_copy", [False, True])
async def test_only_the_copy_of_a_saved_sandbox_waits_for_all_of_its_image(
    monkeypatch: pytest.MonkeyPatch, is_paused_copy: bool
) -> None:
    data = Mock(complete=AsyncMock(), record=lambda _: Mock(is_complete=False))
    images = ImagesAndSnapshots(Mock(), Mock(), AsyncMock(), AsyncMock(), data)
    monkeypatch.setattr(images, "_find_snapshot", lambda reference: Mock(reference=reference))
    reference = f"{SNAPSHOT}evals.17/{paused_copy_name('web') if is_paused_copy else 'ready'}"
    # The snapshot can be here already: after a restart of the agent, or as a second copy.
    assert (images.find(reference) is None) == is_paused_copy
    await images.pull(reference, lambda _: None)
    assert data.complete.await_count == is_paused_copy

"""Snapshots on one node: complete or not there, whatever happens during a copy."""

import asyncio
import errno
import os
import stat
import threading
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from prism.snapshot.v1.snapshot_pb2 import SNAPSHOT_KIND_FORK, SNAPSHOT_KIND_PAUSED

from prism_agent.api import commits
from prism_agent.data.chunks.store import Draft
from prism_agent.data.snapshots.filling import NewDisk
from prism_agent.data.snapshots.levels import Levels
from prism_agent.data.snapshots.meter import SnapshotMeter
from prism_agent.data.snapshots.snapshot import SnapshotDiskFullError, SourceDisk
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.data.snapshots.tree import UPPERS, Directory, File
from prism_agent.data.workers.grants import Progress
from prism_contract.errors import AlreadyExistsError, SandboxGoneError
from prism_contract.limits import MIB
from tests.rigs.stores import data_in, query, records_in
from tests.unit.agent.data.snapshots.builders import PLAIN, ROOT, open_store, snapshot


@pytest.fixture
def store(tmp_path: Path) -> SnapshotStore:
    return open_store(tmp_path / "snapshots")


async def test_a_snapshot_is_sparse_and_found_by_the_next_agent(
    store: SnapshotStore, disk: SourceDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = await store.save(snapshot(), disk)
    assert 0 < saved.data_bytes < 2 * MIB < saved.disk_bytes == disk.path.stat().st_size
    with pytest.raises(AlreadyExistsError):
        await store.save(snapshot(number=2), disk)
    await store.save(snapshot("damaged", 4), disk)
    query(tmp_path / "snapshots", "UPDATE records SET body = '{' WHERE name = 'damaged'")
    # The snapshot for a fork is not synced, so it is removed after a reboot.
    await store.save(snapshot("fork", 3, kind=SNAPSHOT_KIND_FORK), disk)
    monkeypatch.setattr("prism_agent.data.content.database.boot_id", lambda: "the next boot")
    assert open_store(tmp_path / "snapshots").all() == [saved]
    assert [*records_in(tmp_path / "snapshots", "snapshot")] == ["ready", "damaged"]


async def test_snapshots_and_other_data_of_a_project_have_one_account(
    store: SnapshotStore, disk: SourceDisk
) -> None:
    SnapshotMeter(store, tuple)
    store.content.accounts.limit_bytes = 8 * MIB
    with store.content.lease(owner="greedy.1") as download:
        await store.content.grow(download, 6 * MIB)
        with pytest.raises(SnapshotDiskFullError, match="its share"):
            await store.save(snapshot("greedy.1/a"), disk)
    await store.save(snapshot("greedy.1/a"), disk)
    with pytest.raises(OSError, match="its share"):
        await store.content.grow(store.content.lease(owner="greedy.1"), 6 * MIB)


async def test_stop_of_the_sandbox_and_a_full_disk_are_clear_errors_and_leave_nothing(
    store: SnapshotStore, disk: SourceDisk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk.stop.set()
    with pytest.raises(SandboxGoneError, match="was stopped during the snapshot"):
        await store.save(snapshot(), disk)
    disk.stop.clear()
    monkeypatch.setattr(
        os, "statvfs", lambda _: Mock(f_frsize=MIB, f_blocks=10_000, f_bavail=100, f_files=0)
    )
    with pytest.raises(SnapshotDiskFullError, match="snapshot ready: the node's disk has no space"):
        await store.save(snapshot(), disk)
    assert store.all() == data_in(tmp_path / "snapshots") == []
    assert store.layers.chunks.used_bytes == 0


async def test_machines_that_stall_snapshots_without_memory_delay_no_other_copy(
    store: SnapshotStore, disk: SourceDisk
) -> None:
    """Each guest is asked to write its disk. These answer only when all have been asked."""
    together = threading.Barrier(5, timeout=60)
    guest = Mock(freeze_disk=lambda: nullcontext(together.wait()))
    source = SourceDisk(disk.path, guest, disk.stop, is_of_guest=True)
    async with asyncio.TaskGroup() as tasks:
        for each in range(together.parties):
            tasks.create_task(store.save(snapshot(f"s{each}", each), source, with_memory=False))
    assert len(store.all()) == together.parties


def disk_with_2_mib(path: Path) -> SourceDisk:
    (upper := path / os.fsdecode(UPPERS[0])).mkdir(parents=True)
    (upper / "file").write_bytes(os.urandom(2 * MIB))
    return SourceDisk(path, None, threading.Event(), False, key="sb-1")


async def test_a_commit_ends_at_the_share_while_it_reads_the_disk(
    store: SnapshotStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    held = Mock(wanted=Mock(project="greedy")), disk_with_2_mib(tmp_path / "files")
    monkeypatch.setattr(commits, "hold_files", lambda *_, **__: nullcontext(held))
    store.content.accounts.limit_bytes = 2 * MIB
    committer = commits.Committer(MagicMock(workers=AsyncMock()), store, Mock())
    with pytest.raises(OSError, match="its share"):
        await committer.commit("sb-1", "greedy.1//app:1")
    assert not store.layers.chunks.ids()


async def after_a_diff(store: SnapshotStore, path: Path) -> SourceDisk:
    """Return a disk whose files are in the store, although no snapshot has them."""
    source = disk_with_2_mib(path)
    store.users = lambda: {"sb-1": ()}
    with store.content.lease() as lease:
        await store.layers.save(source, "greedy", lease.hold)
    return source


async def test_the_base_of_a_next_save_gives_way_to_other_projects(
    store: SnapshotStore, disk: SourceDisk, tmp_path: Path
) -> None:
    source = await after_a_diff(store, tmp_path / "files")
    store.content.accounts.limit_bytes = 2 * MIB
    other = await store.save(snapshot("other.2/a"), disk)
    assert store.layers.chunks.ids() == {*other.blobs}
    store.content.accounts.limit_bytes = 8 * MIB
    assert (await store.save(snapshot("greedy.1/a"), source)).added_bytes > 2 * MIB


async def test_a_snapshot_pays_for_the_layers_that_it_takes_from_a_diff(
    store: SnapshotStore, tmp_path: Path
) -> None:
    SnapshotMeter(store, tuple)
    source = await after_a_diff(store, tmp_path / "files")
    store.content.accounts.limit_bytes = 5 * MIB // 2
    with pytest.raises(SnapshotDiskFullError, match="its share"):
        await store.save(snapshot("greedy.1/a"), source)
    store.content.accounts.limit_bytes = 3 * MIB
    for name in ("greedy.1/a", "greedy.1/b"):  # it pays only once
        await store.save(snapshot(name), source)


async def test_a_paused_sandbox_pays_for_the_data_of_a_removed_snapshot(
    store: SnapshotStore, disk: SourceDisk
) -> None:
    meter = SnapshotMeter(store, tuple)
    first = await store.save(snapshot("a.1/first"), disk)
    await store.save(snapshot("a.1/paused", 2, kind=SNAPSHOT_KIND_PAUSED), disk)
    assert sum(it.size_bytes for it in store.charges()) == first.data_bytes
    assert [*meter.sizes()] == [first.reference]
    await store.delete(first)
    await meter.measure()
    assert sum(it.size_bytes for it in store.charges()) == pytest.approx(first.data_bytes, rel=0.01)
    assert not meter.sizes()


async def test_a_layer_counts_although_an_older_snapshot_has_its_index_as_a_file(
    store: SnapshotStore,
) -> None:
    """The id of a layer is the digest of its index, and a tenant can compute that in advance."""
    chunks = store.layers.chunks
    data = bytes(100_000)
    for name in ("a.1/large", "a.1/older"):
        draft = Draft(chunks)
        draft.add(data)
        blob_id = draft.finish(len(data))
        chunks.keep(draft.directory, blob_id)
        await store.put(snapshot(name, layers=((blob_id, 0),)), waits_for_disk=False)
        data = bytes(chunks.open(blob_id).index.data)
    meter = SnapshotMeter(store, tuple)
    await meter.measure()
    assert meter.sizes()["snapshot://a.1/large"] > 100_000


def test_filling_a_disk_with_empty_files_ends_when_the_node_is_full(tmp_path: Path) -> None:
    (upper := tmp_path / os.fsdecode(ROOT)).mkdir(parents=True)
    files = {b"%d" % it: File(stat.S_IFREG, link=1) for it in range(2000)}
    levels = Mock(tree=lambda _: {ROOT: Directory(PLAIN, b"", files)})
    progress = Progress(Mock(side_effect=OSError(errno.ENOSPC, "the node is full")))
    top = os.open(tmp_path, os.O_RDONLY)
    try:
        with pytest.raises(OSError, match="the node is full"):
            Levels.fill_disk(levels, (), True, NewDisk(top), progress)
    finally:
        os.close(top)
    assert len(os.listdir(upper)) < len(files)

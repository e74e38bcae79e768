"""The content store on a full or damaged disk, and between projects."""

import contextlib
import errno
import os
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_agent.data.chunks.store import Draft
from prism_agent.data.content import collector
from prism_agent.data.content.accounts import Accounts
from prism_agent.data.content.database import Record
from prism_agent.data.content.kind import Charge, Kind
from prism_agent.data.content.store import ContentStore
from prism_agent.data.images.records import Layer
from prism_agent.data.images.retention import SpareLayers
from prism_agent.linux.mounts import mount_tmpfs, unmount_below
from prism_contract.errors import StartupError
from prism_contract.limits import KIB, MIB
from tests import needs
from tests.rigs.stores import damage, query


@contextlib.asynccontextmanager
async def opened(directory: Path) -> AsyncIterator[ContentStore]:
    async with ContentStore(directory, 1000 * KIB) as store:
        store.collector.is_enabled = True
        yield store


async def add(store: ContentStore, name: str, *, is_cache: bool = True) -> None:
    """Add 200 KiB. The first letter of the name is the owner."""
    draft = Draft(store.chunks)
    draft.add(name.encode().ljust(size := 200 * KIB))
    with store.lease([blob_id := draft.finish(size)]):
        store.chunks.keep(draft.directory, blob_id)
        record = Record("test", name, b"", (blob_id,), name[0], size if is_cache else None)
        store.records.put(record, sync_in_s=None)
        await store.collector.make_room(0)
    await store.records.commit()


def names(store: ContentStore) -> list[str]:
    return [each.name for each in store.records.load("test")]


async def test_a_project_with_many_caches_evicts_its_own_first(tmp_path: Path) -> None:
    async with opened(tmp_path) as store:
        for name in ("b1", "a1", "a2", "a3"):
            await add(store, name)
        store.records.touch("test", "a1")
        await add(store, "a4")
        assert names(store) == ["b1", "a1", "a3", "a4"]
        for number in range(5, 10):
            await add(store, f"a{number}")
        assert "b1" in names(store)


async def test_only_copies_stay_and_the_number_of_caches_is_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(collector, "_CACHES_MAX", 1)
    async with opened(tmp_path) as store:
        for number in range(4):
            await add(store, f"a{number}", is_cache=number > 0)
        await store.collector.make_room(200 * KIB)
        assert names(store) == ["a0", "a3"]
        with pytest.raises(OSError, match="--store-disk"):
            await store.collector.make_room(900 * KIB)
        assert names(store) == ["a0"]


@pytest.mark.parametrize("of_other", ["guess", "something else"])
async def test_a_share_does_not_tell_what_another_project_has(
    tmp_path: Path, of_other: str
) -> None:
    async with opened(tmp_path) as store:
        store.lease(owner="other.1").spaces[of_other] = 200 * KIB
        store.accounts.check_share("spy.2", {"guess": 200 * KIB, "more": 400 * KIB})
        with pytest.raises(OSError, match="its share"):
            store.accounts.check_share("spy.2", {"guess": 200 * KIB, "more": 401 * KIB})


def test_the_gauge_of_the_store_shows_the_share_of_its_largest_project(tmp_path: Path) -> None:
    kind = Mock(charges=lambda: [Charge("a.1", "x", 540), Charge("", "y", 200)] * 2)
    accounts = Accounts(Mock(directory=tmp_path, used_bytes=0), Mock(all=list), [kind], 1000)
    assert accounts.limit_use() == ("store", 540, 600, "a")


def test_data_that_is_stored_and_leased_counts_once_for_the_gauge(tmp_path: Path) -> None:
    kind = Mock(charges=lambda: [Charge("a.1", "x", 300, is_stored=True), Charge("b.2", "y", 520)])
    leases = Mock(all=lambda: [Mock(owner="a.1", spaces={"x": 300})])
    accounts = Accounts(Mock(directory=tmp_path, used_bytes=820), leases, [kind], 1000)
    assert accounts.limit_use() == ("store", 520, 525, "b")


@needs.agent_rights
async def test_the_store_opens_and_deletes_on_a_full_disk(tmp_path: Path) -> None:
    (disk := tmp_path / "disk").mkdir()
    mount_tmpfs(disk, 4 * MIB, 0)
    try:
        async with opened(disk) as store:
            await add(store, "a1", is_cache=False)
        with pytest.raises(OSError, match="No space"):
            (disk / "ballast").write_bytes(bytes(4 * MIB))
        async with opened(disk) as store:
            store.records.put(Record("test", "too large", bytes(3 * MIB)), sync_in_s=None)
            store.records.delete("test", "a1")
            await store.collector.collect()
            assert not store.chunks.ids()
    finally:
        unmount_below(tmp_path)


@pytest.mark.parametrize("content", [b"", b"damaged" * 1000], ids=["lost", "damaged"])
async def test_without_its_database_the_store_refuses_to_open_and_keeps_the_data(
    tmp_path: Path, content: bytes
) -> None:
    async with opened(tmp_path) as store:
        await add(store, "a1", is_cache=False)
    (tmp_path / "records.db-wal").unlink()
    (tmp_path / "records.db").write_bytes(content)
    for _ in range(2):
        with pytest.raises(StartupError, match="its database"):
            await ContentStore(tmp_path).__aenter__()
    assert os.listdir(tmp_path / "chunks/blobs")


@pytest.mark.parametrize("fault", ["lost", "damaged"])
async def test_records_that_the_log_has_lost_do_not_make_their_data_garbage(
    tmp_path: Path, fault: str
) -> None:
    async with opened(tmp_path) as store:
        query(tmp_path, "PRAGMA wal_checkpoint(TRUNCATE)")
        await add(store, "a1", is_cache=False)
        await store.records.flush()
    (Path.unlink if fault == "lost" else damage)(tmp_path / "records.db-wal")
    for _ in range(2):
        with pytest.raises(StartupError, match="has lost records"):
            async with opened(tmp_path):
                pass
    (tmp_path / "records.db-flushed").unlink()  # the operator accepts the loss
    async with opened(tmp_path) as store:
        await store.collector.collect()
        assert not store.chunks.ids()


async def test_a_damaged_index_of_the_database_does_not_make_data_garbage(tmp_path: Path) -> None:
    async with opened(tmp_path) as store:
        await add(store, "a1", is_cache=False)
        query(tmp_path, "PRAGMA wal_checkpoint(TRUNCATE)")
        ((page,),) = query(tmp_path, "SELECT rootpage FROM sqlite_master WHERE name = 'by_blob'")
        with (tmp_path / "records.db").open("r+b") as file:
            os.pwrite(file.fileno(), bytes(2), (page - 1) * 4096 + 3)  # the number of its entries
        blobs = store.chunks.ids()
        assert store.records.unreferenced(blobs)
        store.kinds["test"] = Mock(wraps=Kind(), complete_blobs=lambda: blobs)
        await store.collector.collect()
        assert store.chunks.ids() == blobs
    with pytest.raises(StartupError, match="its database"):
        async with opened(tmp_path):
            pass


async def test_caches_leave_room_above_the_reserve_of_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Steps, diffs and moves evict nothing, and fail at the reserve."""
    async with opened(tmp_path) as store:
        await add(store, "a1")
        monkeypatch.setattr("prism_agent.data.content.accounts.bytes_above_reserve", lambda _: 1)
        await store.collector.trim()
        assert not store.chunks.ids()


async def test_the_gauge_of_a_share_counts_leases_as_its_check_does(tmp_path: Path) -> None:
    async with opened(tmp_path) as store:
        await store.grow(store.lease(owner="a.1"), 700 * KIB)
        assert store.accounts.limit_use() == ("store", 700 * KIB, 750 * KIB, "a")


async def test_no_pull_finds_a_spare_layer_that_was_evicted(tmp_path: Path) -> None:
    async with opened(tmp_path) as store:
        spare = SpareLayers(store)
        draft = Draft(store.chunks)
        draft.add(b"x" * (size := 200 * KIB))
        with store.lease([blob_id := draft.finish(size)]):
            store.chunks.keep(draft.directory, blob_id)
            await spare.add("a", layer := Layer("sha256:1", blob_id, size, size))
        assert spare.find("a", layer.digest) == layer
        assert spare.find("b", layer.digest) is None
        await store.collector.make_room(850 * KIB)
        assert spare.find("a", layer.digest) is None


async def test_a_recent_cache_of_a_large_project_does_not_cost_a_small_one_its_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(collector, "_CACHES_MAX", 1)
    async with ContentStore(tmp_path, 1000 * KIB) as store:
        store.collector.is_enabled = True
        store.records.put(Record("test", "small", b"", (), "b", KIB, 1.0), sync_in_s=None)
        store.records.put(Record("test", "large", b"", (), "a", 900 * KIB), sync_in_s=None)
        store.records.touch("test", "large")
        for _ in range(2):
            assert not await store.collector.trim()


async def test_a_removed_blob_frees_its_space_even_if_its_kind_fails(tmp_path: Path) -> None:
    async with opened(tmp_path) as store:
        await add(store, "a1")
        store.records.delete("test", "a1")
        store.collector.on_removed = Mock(side_effect=OSError(errno.EIO, "broken"))
        with pytest.raises(OSError, match="broken"):
            await store.collector.collect()
        assert store.chunks.used_bytes == 0

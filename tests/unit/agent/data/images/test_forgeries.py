"""A node checks the layers that another one has indexed, and a digest gives no right."""

import gzip
import hashlib
import os
from array import array
from pathlib import Path
from typing import Any, Final
from unittest.mock import AsyncMock

import msgspec
import pytest
from prism.image.v1 import image_pb2

from prism_agent.data.chunks.blob import CHUNK_BYTES, Index
from prism_agent.data.chunks.store import Draft, IndexBuilder
from prism_agent.data.images.image import OwnedName
from prism_agent.data.images.layer_files import index_layer
from prism_agent.data.images.store import ImageStore
from prism_agent.data.images.worker.process import WorkerError
from prism_contract.image_names import SHARED, add_owner
from tests.rigs.image_builder import directory, file, layer, link
from tests.rigs.registry import Registry
from tests.rigs.waiting import until
from tests.unit.agent.data.images.nodes import FILES, LOCAL, OtherNode, read_file, run_node
from tests.unit.agent.data.images.small_images import import_layout, refused, small_image

#: The chunk that a forger changes, and the position of the byte in it.
FORGERIES: Final = {"a file": (2, 0), "a header of the archive": (0, 0), "the metadata": (-1, -1)}


def forge(store: ImageStore, what: str) -> None:
    """Change one byte of the only layer of a node."""
    (record,) = store.records()
    draft = Draft(store.chunks)
    real = store.chunks.open(record.layers[0].blob)
    index = real.index
    (number, position) = FORGERIES[what]
    chunks = [bytearray(real.read(each) or b"") for each in range(index.count)]
    chunks[number][position] ^= 1
    for each in chunks:
        draft.add(bytes(each))
    extents = bytes(index.data[32 + 40 * index.count :])
    blob_id = draft.finish(index.content_bytes, index.device_bytes, extents)
    store.content.lease([real.id, blob_id])
    store.chunks.keep(draft.directory, blob_id)
    vars(store)["_loaded"].clear()
    record.layers = [msgspec.structs.replace(record.layers[0], blob=blob_id)]


def watch(store: ImageStore) -> Any:
    store.forgeries.report = AsyncMock()
    store.forgeries.stop_users = AsyncMock()
    return store.forgeries


@pytest.mark.parametrize("what", FORGERIES)
async def test_a_forged_layer_is_removed_and_not_taken_again(
    store: ImageStore, other: OtherNode, tmp_path: Path, what: str
) -> None:
    forge(store, what)
    async with run_node(tmp_path, other) as node:
        hooks = watch(node.store)
        image = await node.fetch()
        with refused("IMAGE_FORGED"):
            await node.store.complete(image)
        hooks.stop_users.assert_called_once_with(image.digest)
        assert hooks.report.call_args.args[0].content_digest == image.content_digest
        with refused("IMAGE_FORGED"):
            await node.fetch()
        assert node.store.list() == []
        assert node.store.chunks.ids() == set()


async def test_a_node_that_loads_whole_images_takes_the_layers_of_the_registry_instead(
    registry: Registry, store: ImageStore, other: OtherNode, tmp_path: Path
) -> None:
    forge(store, "a file")
    async with run_node(tmp_path, other, store.settings) as node:
        hooks = watch(node.store)
        node.store.files.unpack_reason = "a test"
        image = await node.store.pull(registry.push(tmp_path / "layout", "lazy:1"))
        assert await read_file(image, "a") == FILES["a"]
        assert node.store.record(image).is_complete
        assert hooks.report.call_count == 1
        assert hooks.stop_users.call_count == 0


async def test_a_forger_cannot_hide_by_holding_back_chunks(
    registry: Registry,
    store: ImageStore,
    other: OtherNode,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("prism_agent.data.content.loader._COMPLETION_DELAY_S", 0.01)
    forge(store, "a file")
    async with run_node(tmp_path, other, store.settings) as node:
        hooks = watch(node.store)
        image = await node.store.pull(registry.push(tmp_path / "layout", "lazy:1"))
        other.fault = "fail"
        node.store.suspect(image.content_digest)
        await until(lambda: hooks.stop_users.called)


async def test_neither_a_false_report_nor_a_killed_worker_removes_an_image(
    other: OtherNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def killed(*_: object) -> None:
        raise WorkerError("the node ran out of memory")

    monkeypatch.setattr("prism_agent.data.content.loader._COMPLETION_DELAY_S", 0.01)
    async with run_node(tmp_path, other) as node:
        hooks = watch(node.store)
        image = await node.fetch()
        with monkeypatch.context() as patch, refused("IMAGE_INVALID", "cannot be checked"):
            patch.setattr("prism_agent.data.images.checks.index_layer", killed)
            await node.store.complete(image)
        assert not node.store.record(image).is_complete
        node.store.suspect(image.content_digest)
        await until(lambda: node.store.record(image).is_complete)
        assert not hooks.report.called


async def test_a_checked_layer_serves_other_images_too(
    registry: Registry, store: ImageStore, other: OtherNode, tmp_path: Path
) -> None:
    base = layer(file(*each) for each in FILES.items())
    second = small_image(tmp_path / "second", base, layer([file("top")]))
    async with run_node(tmp_path, other, store.settings) as node:
        await node.store.complete(await node.fetch())
        await node.store.pull(registry.push(second, "lazy:2"))
        assert node.received() == {"neighbour": 8, "registry": 0}


@pytest.mark.parametrize("owner", ["", "blue.7", SHARED])
async def test_a_digest_opens_an_image_only_for_projects_that_have_had_its_name(
    store: ImageStore, tmp_path: Path, owner: str
) -> None:
    layout = small_image(tmp_path / "layout", layer([file("a")]))
    projects = {"", "blue.7", "red.8"}
    names = add_owner(owner, LOCAL), add_owner("green.9", LOCAL)
    for name in names:
        digest = (await import_layout(store, layout, name)).image.digest
    for name in names:
        with store.keep(store.list()[0].image):
            await store.remove(name)
        allowed = {each for each in projects if store.load(digest, each)}
        assert allowed == (projects if owner == SHARED else {owner})


async def test_the_genuine_image_replaces_a_forged_one_and_inherits_none_of_its_projects(
    store: ImageStore, other: OtherNode, tmp_path: Path
) -> None:
    (record,) = store.records()
    request = image_pb2.FindImageRequest(image=LOCAL)
    genuine = record.layers
    forge(store, "a file")
    async with run_node(tmp_path, other) as node:
        hooks = watch(node.store)
        found = await other.FindImage(request, None)
        planted = OwnedName.parse("red.8//bait:1")
        await node.store.adopt(planted, found.config, node.offer(found), False, lambda _: None)
        record.layers = genuine
        vars(store)["_loaded"].clear()
        assert await read_file(await node.fetch(), "a") == FILES["a"]
        hooks.stop_users.assert_called_once_with(record.digest)
        assert node.store.load(record.digest, "red.8") is None


def test_an_index_cannot_give_one_chunk_two_sizes() -> None:
    with pytest.raises(ValueError, match="wrong size"):
        Index(Index.encode(array("Q", [100, 199]), bytes(64), 199, 0, b"")).check()


def blob_of(archive: bytes, part_bytes: int) -> str:
    parts = (archive[at : at + part_bytes] for at in range(0, len(archive), part_bytes))
    return index_layer(IndexBuilder(), parts, lambda _: None).blob


def test_the_id_of_a_blob_never_changes() -> None:
    """Otherwise upgraded nodes would take all saved images for forged ones."""
    data = hashlib.shake_128().digest(3 * CHUNK_BYTES + 1)
    files = [file(f"many/{number}", data[: number**2]) for number in range(300)]
    holes = file("holes", data + bytes(9 * CHUNK_BYTES) + data)
    archive = layer([directory("many"), *files, holes, link("link", "holes"), file(".wh.gone")])
    found = {blob_of(archive, 70_001), blob_of(gzip.compress(archive, 1), len(archive))}
    assert found == {"db7ebe357b621e5a14175f4a68a792e24783191d8e083c3a941c5b07d7251ba0"}


@pytest.mark.parametrize("start", [b"BZh91A", b"P*M\x18"])
def test_a_tenant_cannot_make_a_layer_that_fails_the_check_on_honest_nodes(start: bytes) -> None:
    with pytest.raises(WorkerError, match="looks like compressed data"):
        blob_of(gzip.compress(layer([file(os.fsdecode(start))])), CHUNK_BYTES)

"""Images of other nodes: their data comes when it is read, and no read hangs or gets wrong data."""

import asyncio
import contextlib
import errno
import os
import signal
from array import array
from pathlib import Path
from typing import Any

import grpc.aio
import psutil
import pytest
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_agent.data.chunks.blob import CHUNK_BYTES, Index
from prism_agent.data.images.image import Image, OwnedName
from prism_agent.data.images.offers import Offer
from prism_agent.data.images.store import ImageStore
from prism_agent.data.replicas.inventory import Inventory
from prism_contract.errors import CopyInProgressError, PrismError
from prism_contract.limits import MIB
from tests.rigs.image_builder import file, layer
from tests.rigs.registry import Registry, open_registries
from tests.rigs.registry_proxy import run_proxy
from tests.rigs.stores import StoreSettings, records_in
from tests.rigs.waiting import until
from tests.unit.agent.data.images.nodes import (
    FILES,
    LOCAL,
    OtherNode,
    read_file,
    run_node,
)
from tests.unit.agent.data.images.small_images import (
    blobs,
    import_layout,
    mounted,
    refused,
    small_image,
)
from tests.unit.agent.data.snapshots.builders import open_store


def servers(directory: Path) -> list[psutil.Process]:
    """Return the process that watches the chunk server of a node, and the one that serves."""
    found = [
        each
        for each in psutil.process_iter(["cmdline", "ppid"])
        if str(directory / "own/chunks") in (each.info["cmdline"] or ())
    ]
    return sorted(found, key=lambda each: each.info["ppid"] in {it.pid for it in found})


async def test_only_objects_are_kept_and_reported_and_a_node_waits_while_another_gets_one(
    store: ImageStore, other: OtherNode, tmp_path: Path
) -> None:
    reference = "@0123456789ab-1-0"
    snapshots = open_store(tmp_path / "snapshots")
    await store.save_as(store.list()[0].image, reference)
    async with run_node(tmp_path, other) as node:
        record = node.store.record(image := await node.fetch())
        inventory = Inventory(node.store, snapshots)
        assert not inventory.build().objects
        other.refusals = (CopyInProgressError("wait"),)
        await node.cluster.pull(reference, lambda _: None)
        assert record.names == {LOCAL: False, reference: True}
        for is_partial in (True, False):
            assert inventory.build()[:2] == ({reference: is_partial}, 0)
            await node.store.complete(image)
        await node.store.remove(image.digest)  # only the collector removes an object
        assert record.names == {reference: True}
        assert node.store.find(image.digest) is None  # only the catalogue finds an object


async def test_only_what_is_read_comes_and_the_rest_later_if_the_image_is_in_use(
    other: OtherNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_agent.data.content.loader._COMPLETION_DELAY_S", 0.01)
    used = set[str]()
    async with run_node(tmp_path, other, used=used) as node:
        image = await node.fetch()
        assert node.received() == {"neighbour": 0}
        assert await read_file(image, "c") == FILES["c"]
        assert node.received() == {"neighbour": 1}
        assert not node.store.record(image).is_complete
        used.add(image.digest)
        await until(lambda: node.store.record(image).is_complete)
        other.fault = "fail"
        assert {name: await read_file(image, name) for name in FILES} == FILES
        assert node.received() == {"neighbour": 8}
        used.clear()
    assert not servers(tmp_path)


async def test_the_rest_pauses_if_a_link_is_slow_but_a_pull_does_not(
    other: OtherNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_agent.data.content.loader._COMPLETION_DELAY_S", 0.01)
    monkeypatch.setattr("prism_agent.data.content.loader._CHUNKS_PER_REQUEST", 4)
    monkeypatch.setattr(
        "prism_agent.data.content.loader._SLOW_REQUEST_S", -10.0
    )  # each request is slow
    used = set[str]()
    async with run_node(tmp_path, other, used=used) as node:
        image = await node.fetch()
        used.add(image.digest)
        await until(lambda: node.received()["neighbour"])
        assert await read_file(image, "h") == FILES["h"]
        await asyncio.sleep(0.5)  # the time in which the rest would come
        assert node.received()["neighbour"] < len(FILES) / 2
        await asyncio.wait_for(node.store.complete(image), 30)
        used.clear()


async def test_what_the_first_command_has_read_comes_first_on_the_next_node(
    store: ImageStore, other: OtherNode, tmp_path: Path
) -> None:
    await read_file(store.list()[0].image, "f")
    async with run_node(tmp_path, other) as node:
        image = await node.fetch()
        await until(lambda: node.store.chunks.used_bytes > MIB)
        other.fault = "fail"
        assert await read_file(image, "f") == FILES["f"]
        # The first node has read a little ahead, into the next file.
        assert node.received() in ({"neighbour": 1}, {"neighbour": 2})


@pytest.mark.parametrize(("fault", "reason"), [("lie", "wrong data"), ("fail", "does not answer")])
async def test_read_fails_if_no_source_has_the_right_data_and_works_again_later(
    other: OtherNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, reason: str
) -> None:
    monkeypatch.setattr("prism_agent.data.chunks.fetcher._FAIL_FAST_S", 0.0)
    async with run_node(tmp_path, other) as node:
        image = await node.fetch()
        failures = {}
        node.store.fetcher.on_failure = failures.__setitem__
        other.fault = fault
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            await read_file(image, "a")
        assert reason in failures[blobs(image)[0]]
        other.fault = ""
        assert await read_file(image, "a") == FILES["a"]


@pytest.mark.parametrize("fault", ["lie", "fail"])
async def test_registry_sends_the_rest_if_the_neighbour_fails(
    registry: Registry, store: ImageStore, other: OtherNode, tmp_path: Path, fault: str
) -> None:
    reference = registry.push(tmp_path / "layout", "lazy:1")
    async with run_node(tmp_path, other, store.settings) as node:
        image = await node.store.pull(reference)
        assert await read_file(image, "a") == FILES["a"]
        assert node.received() == {"neighbour": 1}
        other.fault = fault
        assert await read_file(image, "h") == FILES["h"]
        assert node.received()["registry"] == 8


async def test_registry_sends_all_if_the_neighbour_sends_a_wrong_index(
    registry: Registry, store: ImageStore, other: OtherNode, tmp_path: Path
) -> None:
    other.fault = "lie"
    async with run_node(tmp_path, other, store.settings) as node:
        image = await node.store.pull(registry.push(tmp_path / "layout", "lazy:1"))
        assert await read_file(image, "a") == FILES["a"]
        assert node.received() == {"registry": 8}


@pytest.mark.parametrize("victim", [0, 1])
async def test_read_goes_on_if_a_process_of_the_chunk_server_is_killed_meanwhile(
    other: OtherNode, tmp_path: Path, victim: int
) -> None:
    async with run_node(tmp_path, other) as node, asyncio.TaskGroup() as tasks:
        image = await node.fetch()
        other.fault = "hold"
        reading = tasks.create_task(read_file(image, "a"))
        await until(lambda: other.held)
        servers(tmp_path)[victim].send_signal(signal.SIGKILL)
        other.fault = ""
        assert await reading == FILES["a"]


async def test_reads_fail_if_the_whole_chunk_server_is_killed_and_new_mounts_work(
    other: OtherNode, tmp_path: Path
) -> None:
    async with run_node(tmp_path, other) as node:
        image = await node.fetch()
        with mounted(image) as (files,):
            for each in servers(tmp_path):
                each.kill()
            await until(lambda: not servers(tmp_path))
            with pytest.raises(OSError, match=os.strerror(errno.EIO)):
                await asyncio.to_thread((files / "a").read_bytes)
        assert await read_file(image, "a") == FILES["a"]


async def test_chunk_server_outlives_the_agent_and_the_next_one_serves_its_reads(
    other: OtherNode, tmp_path: Path
) -> None:
    with contextlib.ExitStack() as stack:
        async with run_node(tmp_path, other, used={"one"}) as node:
            image = await node.fetch()
            (files,) = stack.enter_context(mounted(image))
            layer = node.store.chunks.open(blobs(image)[0])
            await asyncio.to_thread(node.store.fetcher.fetch, layer, range(1 + MIB // CHUNK_BYTES))
        assert await asyncio.to_thread((files / "a").read_bytes) == FILES["a"]
        reading = asyncio.get_running_loop().run_in_executor(None, (files / "h").read_bytes)
        async with run_node(tmp_path, other) as node:
            assert await reading == FILES["h"]
            assert node.received() == {"leader": 1}
    await until(lambda: not servers(tmp_path))


async def test_chunk_that_a_power_failure_has_damaged_is_fetched_again(
    other: OtherNode, tmp_path: Path
) -> None:
    async with run_node(tmp_path, other) as node:
        await node.store.complete(await node.fetch())
    for path in (tmp_path / "own/chunks/pool").glob("*/*"):
        with path.open("r+b") as damaged:
            damaged.write(bytes(100))
        os.utime(path, (0, 0))
    async with run_node(tmp_path, other) as node:
        assert await read_file(node.store.list()[0].image, "a") == FILES["a"]


async def test_image_that_would_not_fit_is_refused_before_it_starts(
    other: OtherNode, tmp_path: Path
) -> None:
    async with run_node(tmp_path, other, StoreSettings(disk_bytes=7 * MIB)) as node:
        with refused("IMAGE_DISK_FULL"):
            await node.fetch()


@pytest.mark.parametrize("owner", ["", "greedy.1//"])
async def test_an_image_of_zeros_leaves_the_space_that_it_does_not_take(
    other: OtherNode, tmp_path: Path, owner: str
) -> None:
    async with run_node(tmp_path, other, StoreSettings(disk_bytes=12 * MIB)) as node:
        layout = small_image(tmp_path / "zeros", layer([file("a", bytes(11 * MIB))]))
        await import_layout(node.store, layout, f"{owner}localhost/zeros:1")
        assert await read_file(await node.fetch(), "a") == FILES["a"]


async def test_later_data_does_not_fail_the_reads_of_an_image_that_was_admitted(
    other: OtherNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_agent.data.content.loader._COMPLETION_DELAY_S", 600.0)
    used = set[str]()
    async with run_node(tmp_path, other, StoreSettings(disk_bytes=9 * MIB), used) as node:
        used.add((image := await node.fetch()).digest)
        layout = small_image(tmp_path / "later", layer([file("a", os.urandom(4 * MIB))]))
        await import_layout(node.store, layout, "localhost/saved:1")
        assert [await read_file(image, name) for name in FILES] == [*FILES.values()]
        with refused("IMAGE_DISK_FULL"):
            await import_layout(node.store, small_image(tmp_path / "more"), "localhost/more:1")


async def test_read_does_not_wait_for_ever_for_a_slow_registry(
    registry: Registry, other: OtherNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_agent.data.chunks.fetcher._STREAM_TIMEOUT_S", 0.05)
    monkeypatch.setattr("prism_agent.data.images.remote._IDLE_TIMEOUT_S", 600.0)
    registry.push(tmp_path / "layout", "lazy:1")
    async with (
        run_proxy(registry.address) as proxy,
        run_node(tmp_path, other, open_registries(proxy.address)) as node,
    ):
        image = await node.store.pull(f"{proxy.address}/lazy:1")
        other.fault = "fail"
        proxy.hold = "/blobs/"
        with pytest.raises(PrismError, match="too slow"):
            await node.store.complete(image)


async def test_layers_of_another_node_serve_only_the_image_that_it_has_pulled(
    registry: Registry, store: ImageStore, other: OtherNode, tmp_path: Path
) -> None:
    base = layer(file(*each) for each in FILES.items())
    second = small_image(tmp_path / "second", base, layer([file("top")]))
    async with run_node(tmp_path, other, store.settings) as node:
        await node.store.pull(registry.push(tmp_path / "layout", "lazy:1"))
        await node.store.pull(registry.push(second, "lazy:2"))
        assert node.received()["registry"] == 8


@pytest.mark.parametrize(
    "extents",
    [(0, 0, 10, 5, 0, 10), (0, 0, 0), [n for at in range(5000) for n in (2 * at, 0, 1)]],
    ids=["overlap", "empty", "many"],
)
def test_index_whose_extents_would_delay_the_chunk_server_is_refused(extents: list[int]) -> None:
    data = Index.encode(array("Q", [100]), bytes(32), 100, MIB, array("Q", extents).tobytes())
    with pytest.raises(ValueError, match="extents"):
        Index(data).check()


async def test_connection_to_a_neighbour_ends_when_it_is_idle(
    other: OtherNode, tmp_path: Path
) -> None:
    """Otherwise it would delay the stop of the neighbour's agent."""
    port = int(other.address.rpartition(":")[2])

    def is_connected() -> bool:
        return any(it.raddr and it.raddr.port == port for it in psutil.Process().net_connections())

    async with run_node(tmp_path, other) as node:
        assert await read_file(await node.fetch(), "a") == FILES["a"]
        await until(lambda: not is_connected())


async def test_node_that_cannot_mount_gets_all_and_unpacks_it(
    other: OtherNode, tmp_path: Path
) -> None:
    async with run_node(tmp_path, other) as node:
        node.store.files.unpack_reason = "a test"
        image = await node.fetch()
        other.fault = "fail"
        assert {name: await read_file(image, name) for name in FILES} == FILES
        assert not servers(tmp_path)


async def test_node_sends_chunks_only_to_who_knows_the_id_of_their_blob(
    store: ImageStore, other: OtherNode, tmp_path: Path
) -> None:
    layout = small_image(tmp_path / "secret", layer([file("secret")]))
    secret = (await import_layout(store, layout, "blue.7//secret:1")).image
    known = store.find(LOCAL)
    assert known is not None
    async with grpc.aio.insecure_channel(other.address) as channel:
        for digest, blob_id in ((secret.digest, blobs(known)[0]), (known.digest, blobs(secret)[0])):
            request = image_pb2.ReadChunksRequest(digest=digest, blob=blob_id)
            call: Any = image_pb2_grpc.ChunkServiceStub(channel).ReadChunks(request)
            with pytest.raises(grpc.aio.AioRpcError) as raised:
                await call.read()
            assert raised.value.code() is grpc.StatusCode.NOT_FOUND


@pytest.mark.parametrize("restarts", [False, True])
async def test_shared_layer_still_comes_after_the_other_image_with_it_was_removed(
    store: ImageStore, other: OtherNode, tmp_path: Path, *, restarts: bool
) -> None:
    base = layer(file(*each) for each in FILES.items())
    second = "registry.invalid/second:v1"
    await import_layout(store, small_image(tmp_path / "second", base, layer([file("x")])), second)
    async with contextlib.AsyncExitStack() as stack:
        node = await stack.enter_async_context(run_node(tmp_path, other))
        for name in (LOCAL, second):
            await node.cluster.pull(name, lambda _: None)
        if restarts:
            await stack.aclose()
            node = await stack.enter_async_context(run_node(tmp_path, other))
        # The image whose sources the node would ask first.
        gone = next(iter(node.store.records())).asked_as if restarts else second
        await store.remove(gone)
        image = node.store.find(LOCAL if gone == second else second)
        assert image is not None
        assert await read_file(image, "h") == FILES["h"]


async def test_chunks_that_a_power_failure_has_damaged_do_not_count_for_a_complete_image(
    store: ImageStore, other: OtherNode, tmp_path: Path
) -> None:
    """Otherwise the cluster would count this copy, and could give up the only good one."""
    async with run_node(tmp_path, other) as node:
        assert await read_file(await node.fetch(), "a") == FILES["a"]
    for path in (tmp_path / "own/chunks/pool").glob("*/*"):
        if path.stat().st_size == CHUNK_BYTES:
            path.write_bytes(b"")
    async with run_node(tmp_path, other) as node:
        image = node.store.list()[0].image
        await node.store.complete(image)
        other.fault = "fail"
        assert await read_file(image, "a") == FILES["a"]


async def test_import_replaces_chunks_that_a_power_failure_has_damaged(
    other: OtherNode, tmp_path: Path
) -> None:
    async with run_node(tmp_path, other) as node:
        assert await read_file(await node.fetch(), "a") == FILES["a"]
    for path in (tmp_path / "own/chunks/pool").glob("*/*"):
        if path.stat().st_size == CHUNK_BYTES:
            path.write_bytes(b"")
    other.fault = "fail"
    async with run_node(tmp_path, other) as node:
        stored = await import_layout(node.store, tmp_path / "layout", "blue.7//app:1")
        assert await read_file(stored.image, "a") == FILES["a"]


async def test_cancelled_copy_leaves_no_data_that_the_cache_cannot_remove(
    store: ImageStore, other: OtherNode, tmp_path: Path
) -> None:
    found = await other.FindImage(image_pb2.FindImageRequest(image=LOCAL), None)
    async with run_node(tmp_path, other) as node, asyncio.TaskGroup() as tasks:
        offer = node.offer(found)._replace(is_far=True)
        copying: asyncio.Task[Image] = tasks.create_task(
            node.store.adopt(
                OwnedName.parse(LOCAL), found.config, offer, True, lambda _: copying.cancel()
            )
        )
        with pytest.raises(asyncio.CancelledError):
            await copying
        assert not node.store.list()
        assert not node.store.chunks.ids()


async def test_project_does_not_get_the_files_that_a_node_has_forged_for_another_one(
    store: ImageStore, other: OtherNode, tmp_path: Path
) -> None:
    """Also if it shares a layer with an image that other nodes have indexed."""
    base = layer(file(*each) for each in FILES.items())
    real = small_image(tmp_path / "real", base, layer([file("tool", b"real")]))
    forged = small_image(tmp_path / "forged", base, layer([file("tool", b"forged")]))
    config = store.read_config((await import_layout(store, real, "real:1")).image)
    await import_layout(store, forged, "forged:1")
    found = await other.FindImage(image_pb2.FindImageRequest(image="forged:1"), None)
    async with run_node(tmp_path, other) as node:
        offer = node.offer(found)
        await node.store.adopt(
            OwnedName.parse("red.6//app:1"), config, offer, False, lambda _: None
        )
        await node.fetch()
        stored = await import_layout(node.store, real, "app:1")
        assert await read_file(stored.image, "tool") == b"real"


@pytest.mark.parametrize("order", [(1, 0), (0, 0)])
async def test_node_can_neither_reorder_the_layers_of_another_project_nor_get_them(
    registry: Registry, store: ImageStore, other: OtherNode, tmp_path: Path, order: tuple[int, int]
) -> None:
    layout = small_image(tmp_path / "two", *(layer([file("tool", it)]) for it in ("old", "new")))
    image = (await import_layout(store, layout, "blue.7//app:1")).image
    real = [each.blob for each in store.record(image).layers]

    async def forge(*_: object) -> Offer:
        return Offer([real[each] for each in order], [], "")

    store.puller.ask_cluster = forge
    await store.pull(f"red.6//{registry.push(layout, 'two:1')}")
    assert [each.blob for each in store.record(image).layers] == real
    assert store.fetcher.received_bytes["registry"]


async def test_image_whose_pull_is_cancelled_in_the_last_moment_survives_a_restart(
    other: OtherNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Sandboxes can find it, and the next agent process would remove its data under them."""
    monkeypatch.setattr("prism_agent.data.content.records._WRITE_INTERVAL_S", 0.01)
    async with run_node(tmp_path, other) as node, asyncio.TaskGroup() as tasks:
        async with node.store.content.records._write_lock:  # noqa: SLF001
            fetching = tasks.create_task(node.fetch())
            await until(lambda: bool(node.store.list()))
            fetching.cancel()
        await asyncio.wait([fetching])
        await until(lambda: bool(records_in(tmp_path / "own", "image")))
    async with run_node(tmp_path, other) as node:
        assert node.store.find(LOCAL) is not None

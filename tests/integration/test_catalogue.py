"""Saved images and snapshots with real agents: copies, lost nodes, drains, and a node that lies."""

import asyncio
import json
import re
import shutil
from functools import partial
from pathlib import Path

import pytest
from prism.image.v1 import image_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_client import AsyncPrism, PrismError
from tests import needs
from tests.rigs.agent.process import received_bytes
from tests.rigs.cluster import Cluster
from tests.rigs.image_builder import busybox_image, file, layer
from tests.rigs.preludes import QUICK_RETRIES, short_lease
from tests.rigs.registry import Registry
from tests.rigs.saved_images import APP, BASE, archive, version_on
from tests.rigs.stores import query, records_in
from tests.rigs.waiting import until, until_result, wait_for

pytestmark = needs.sandboxes


async def test_a_snapshot_and_a_committed_image_survive_the_node_that_made_them(
    tmp_path: Path, slack: int
) -> None:
    lease = short_lease(4 * slack)
    async with Cluster(tmp_path, 2, prelude=lease, agents=["one", "two", "three"]) as cluster:
        prism = cluster.prism
        cluster.run(f"image import {archive(tmp_path, 'v1')} {BASE} --node one")
        sandbox = await prism.create(BASE, node_selector={"n": "one"})
        await sandbox.files.write("/kept", "data")
        await sandbox.commit(APP)
        await sandbox.snapshot("ready")
        saved = (BASE, APP, "snapshot://ready")
        wait_for("second copies", lambda: all(len(cluster.having(each)) >= 2 for each in saved))
        assert "2 of 2" in cluster.run("snapshot ls")
        said = cluster.run(f"backup {tmp_path / 'backup'}")
        assert "snapshots: 1, saved images: 2" in said
        assert "0 with too few copies" in said

        await cluster.agents["one"].kill()
        wait_for(
            "the copies are made again",
            lambda: all(cluster.having(each) == ["three", "two"] for each in saved),
            timeout_s=60,
        )
        for image in (APP, "snapshot://ready"):
            async with prism.create(image) as later:
                assert await later.files.read("/kept") == "data"
        # The first image can also have come with the snapshot.
        made = 'prism_copies_total{result="made"}'
        wait_for("they are counted", lambda: cluster.leader().metric(made) >= 4)
        wait_for("none is missing", lambda: cluster.leader().metric("prism_copies_missing") == 0)


async def test_a_missing_local_image_is_not_blamed_on_a_registry(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        cluster.run(f"image import {archive(tmp_path, 'v1')} localhost/shop:v1")
        text = "there is no such image in the cluster; did you mean localhost/shop:v1?"
        with pytest.raises(PrismError, match=re.escape(text)) as caught:
            await cluster.prism.create("localhost/shop")
        assert caught.value.reason == "IMAGE_NOT_FOUND"
        assert text in cluster.run("image pull localhost/shop", status=1)
        (tmp_path / "build").mkdir()
        (tmp_path / "build/Dockerfile").write_text("FROM localhost/shop\nRUN true\n")
        assert text in cluster.run(f"image build {tmp_path / 'build'} --tag new", status=1)


async def test_lists_show_what_is_on_a_node_that_is_away(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        cluster.run(f"image import {archive(tmp_path, 'v1')} {BASE}")
        sandbox = await cluster.prism.create(BASE, volumes={"data": "/data"})
        await sandbox.snapshot("ready")
        assert "1 of 2" in cluster.run("image ls")
        assert "1 of 1" in cluster.run("volume ls")
        await cluster.agents["one"].kill()
        wait_for("it is away", lambda: not cluster.having(BASE))
        for command in ("image ls", f"image info {BASE}", "snapshot ls", "snapshot info ready"):
            said = cluster.run(command)
            assert "none reachable" in said
            assert "one (unreachable)" in said
        assert "none reachable" in cluster.run("volume ls")
        (snapshot,) = await cluster.prism.snapshots.list()
        assert snapshot.copies == 0
        assert snapshot.copies_wanted == 2


async def test_a_node_that_returns_drops_what_was_removed_or_replaced(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        prism = cluster.prism
        away = cluster.agents["two"]
        cluster.run(f"image import {archive(tmp_path, 'v1')} {APP} --node one")
        cluster.run(f"image import {archive(tmp_path, 'gone')} {BASE} --node one")
        async with prism.create(node_selector={"n": "one"}) as sandbox:
            await sandbox.snapshot("ready")
        saved = (BASE, APP, "snapshot://ready")
        wait_for("second copies", lambda: all(len(cluster.having(each)) >= 2 for each in saved))
        await away.kill()
        cluster.run(f"image import {archive(tmp_path, 'v2')} {APP} --node one")
        await prism.images.delete(BASE)
        await prism.snapshots.delete("ready")
        # This sandbox is there before the node, and must not get its old image.
        async with asyncio.TaskGroup() as tasks:
            version = tasks.create_task(version_on(cluster, APP, "two"))
            await away.start()
        assert version.result() == "v2"

        async def has_dropped() -> bool:
            snapshots = await away.snapshots.ListSnapshots(snapshot_pb2.ListSnapshotsRequest())
            images = await away.images.ListImages(image_pb2.ListImagesRequest())
            names = [name for image in images.images for name in image.references]
            return not snapshots.snapshots and len(names) == len(images.images) == 1

        await until(has_dropped)
        assert await prism.snapshots.list() == []


#: The first transfer of an image creates a file before its end, and waits until that has a text.
_ARRIVES_LATE = """
import asyncio, pathlib
from prism_agent.data.images.assembler import ImageAssembler
take, mark = ImageAssembler.take, pathlib.Path({mark!r})
async def take_slowly(*arguments):
    layers = await take(*arguments)
    if not mark.exists():
        mark.touch()
        while not mark.read_text():
            await asyncio.sleep(0.01)
    return layers
ImageAssembler.take = take_slowly
"""


@pytest.mark.parametrize("kind", ["name", "digest", "shared"])
async def test_a_copy_that_was_on_its_way_does_not_bring_a_removed_image_back(
    tmp_path: Path, kind: str
) -> None:
    mark = tmp_path / "on-its-way"
    prelude = _ARRIVES_LATE.format(mark=str(mark)) + QUICK_RETRIES
    shared = "--shared" if kind == "shared" else ""
    async with Cluster(
        tmp_path, 1, "--copies=1", agents=["one", "two"], agent_prelude=prelude
    ) as cluster:
        cluster.run(f"image import {archive(tmp_path, 'v1')} {APP} --node one {shared}")
        digest = cluster.control.call("GetImage", image=APP).digest
        cluster.control.call("CreateSandbox", spec={"image": APP, "node_selector": {"n": "two"}})
        wait_for("the transfer", mark.exists)
        cluster.run(f"image rm {digest if kind == 'digest' else APP} {shared}")
        mark.write_text("go on")

        def outcome() -> str:
            (sandbox,) = cluster.control.call("ListSandboxes").sandboxes
            return "READY" if sandbox.HasField("ready_time") else sandbox.reason

        wait_for("the end of the start", lambda: outcome() not in ("", "PULLING_IMAGE"))
        assert outcome() == "READY"
        assert not cluster.control.call("ListImages").images
        with pytest.raises(PrismError, match="app:1"):
            await version_on(cluster, APP, "two")


@pytest.mark.parametrize("importer", ["one", "two"])
async def test_a_sandbox_keeps_its_image_if_that_is_replaced_on_its_way(
    tmp_path: Path, importer: str
) -> None:
    mark = tmp_path / "on-its-way"
    prelude = _ARRIVES_LATE.format(mark=str(mark))
    async with Cluster(
        tmp_path, 1, "--copies=1", agents=["one", "two"], agent_prelude=prelude
    ) as cluster:
        cluster.run(f"image import {archive(tmp_path, 'v1')} {APP} --node one")
        async with asyncio.TaskGroup() as tasks:
            version = tasks.create_task(version_on(cluster, APP, "two"))
            await asyncio.to_thread(wait_for, "the transfer", mark.exists)
            cluster.run(f"image import {archive(tmp_path, 'v2')} {APP} --node {importer}")
            mark.write_text("go on")
        assert version.result() == "v1"
        assert [await version_on(cluster, APP, node) for node in ("one", "two")] == ["v2"] * 2


async def test_a_sandbox_that_is_older_than_its_image_pins_it_when_its_node_asks(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one", "two"]) as cluster:
        cluster.control.call("CordonNode", node="two")
        spec = {"image": APP, "node_selector": {"n": "two"}}
        cluster.control.call("CreateSandbox", name="early", spec=spec)
        cluster.run(f"image import {archive(tmp_path, 'v1')} {APP} --node one")
        cluster.control.call("UncordonNode", node="two")
        early = await cluster.prism.connect("early")
        await until_result(early.info, lambda info: info.state == "READY")
        await cluster.prism.images.delete(APP)
        (kept,) = cluster.control.call("ListImages", with_unnamed=True).images
        assert kept.digest == cluster.control.call("GetSandbox", sandbox="early").image_digest
        assert kept.copies[0].in_use
        assert "it has no name any more" in cluster.run(f"image rm {kept.digest}", status=1)


async def test_the_same_image_again_keeps_its_replicas_or_repairs_them(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one", "two", "three"]) as cluster:
        path = archive(tmp_path, "v1")
        for node in ("one", "two"):
            cluster.run(f"image import {path} {APP} --node {node}")
        assert cluster.having(APP) == ["one", "two"]
        cluster.run(f"image rm {APP} --node two")
        wait_for("one replica", lambda: cluster.having(APP) == ["one"])
        cluster.run(f"image import {path} {APP} --node two")
        await cluster.agents["one"].kill()
        assert "only reachable replica" in cluster.run(f"image rm {APP} --node two", status=1)
        await cluster.agents["two"].kill()
        cluster.run(f"image import {path} {APP} --node three")
        assert await version_on(cluster, APP, "three") == "v1"
        # The first name has no owner, and the complete form of the second one is too long.
        async with cluster.prism.create(APP, node_selector={"n": "three"}) as sandbox:
            for name in ("host", "localhost/" + "a" * 500):
                with pytest.raises(PrismError, match=r"choose another name|is longer than"):
                    await sandbox.commit(name)


async def test_a_sandbox_that_was_stopped_during_its_pull_starts_later(
    tmp_path: Path, registry: Registry
) -> None:
    image = registry.push(busybox_image(tmp_path / "app"), "stopped:1")
    mark = tmp_path / "mark"
    prelude = _ARRIVES_LATE.format(mark=str(mark))
    async with Cluster(tmp_path, agents=["one", "two"], agent_prelude=prelude) as cluster:
        await version_on(cluster, image, "one")
        spec = {"image": image, "node_selector": {"n": "two"}}
        cluster.control.call("CreateSandbox", name="slow", spec=spec)
        wait_for("the transfer", mark.exists)
        cluster.run("stop slow")
        cluster.run("start slow")


async def test_one_agent_cannot_give_its_image_to_the_sandboxes_of_other_nodes(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one", "two", "evil"]) as cluster:
        cluster.control.call("CordonNode", node="evil")
        cluster.run(f"image import {archive(tmp_path, 'true')} {APP} --shared --node one")
        # It is newer than the true one. One name exists, and the others do not.
        false = archive(tmp_path, "false").read_bytes()
        names = (f"shared//{APP}", APP, f"shared//{BASE}")
        for number, name in enumerate(names * 2, 1):
            lease = f"{'0' * 12}-{number}" if number <= len(names) else ""  # objects, and tags
            parts = [
                image_pb2.ImportImageRequest(
                    image=name, lease=lease, data=false[begin : begin + 2**20]
                )
                for begin in range(0, len(false), 2**20)
            ]
            await cluster.agents["evil"].images.ImportImage(iter(parts))

        def only_copies() -> list[str]:
            return list(cluster.control.call("GetNode", node="evil").only_copies)

        wait_for("it has reported them", lambda: len(only_copies()) == len(names))
        assert await version_on(cluster, APP, "two") == "true"
        with pytest.raises(PrismError, match="base:1"):
            await version_on(cluster, BASE, "two")
        assert cluster.control.call("GetImage", image=APP).config.env["VERSION"] == "true"
        # Prism does not know where they come from, so it does not discard them.
        assert all(each.endswith("(not in the catalogue)") for each in only_copies())
        assert len(only_copies()) == len(names)


async def test_a_shared_pull_is_recorded_and_the_next_one_replaces_it_on_all_nodes(
    tmp_path: Path, registry: Registry
) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        for version in ("v1", "v2"):
            layout = busybox_image(tmp_path / version, environment={"VERSION": version})
            image = registry.push(layout, "catalogue/shared:1")
            cluster.run(f"image pull {image} --shared --node one")
            assert [await version_on(cluster, image, node) for node in ("two", "one")] == [
                version
            ] * 2
            wait_for("a second copy", lambda image=image: len(cluster.having(image)) == 2)
        assert not cluster.control.call("GetNode", node="two").only_copies


async def test_no_registry_replaces_an_image_whose_nodes_are_away(
    tmp_path: Path, registry: Registry
) -> None:
    image = registry.push(busybox_image(tmp_path / "unrelated"), "catalogue/taken:1")
    async with Cluster(
        tmp_path, 1, "--copies=1", agents=["one", "two"], agent_prelude=QUICK_RETRIES
    ) as cluster:
        cluster.run(f"image import {archive(tmp_path, 'v1')} {image} --node one")
        await cluster.agents["one"].kill()
        with pytest.raises(PrismError, match="IMAGE_NODE_LOST"):
            await version_on(cluster, image, "two")


async def test_a_start_waits_for_a_replica_whose_agent_restarts(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one", "two"]) as cluster:
        cluster.run(f"image import {archive(tmp_path, 'v1')} app --node one")
        await cluster.agents["one"].kill()

        def has_tried() -> bool:
            return "trying again" in str(cluster.control.call("ListSandboxes"))

        async with asyncio.TaskGroup() as tasks:
            starting = tasks.create_task(version_on(cluster, "app", "two"))
            await asyncio.to_thread(wait_for, "the first attempt has failed", has_tried)
            await cluster.agents["one"].start()
        assert starting.result() == "v1"


async def test_a_neighbour_replaces_a_registry_that_has_lost_an_image(
    prism: AsyncPrism, tmp_path: Path, registry: Registry
) -> None:
    text = str(tmp_path)  # no node has a layer with this text
    layout = busybox_image(tmp_path / "layout", layers=[layer([file("own", text)])])
    image = registry.push(layout, "catalogue/lost:1")

    async def read_on(node: str) -> str:
        async with prism.create(image, node_selector={"n": node}) as sandbox:
            return (await sandbox.exec("cat /own", check=True)).stdout

    assert await read_on("one") == text
    shutil.rmtree(registry.directory / "docker/registry/v2/repositories/catalogue/lost")
    assert await read_on("two") == text


async def test_a_drain_moves_snapshots_and_images(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one", "two"]) as cluster:
        cluster.run(f"image import {archive(tmp_path, 'v1')} {BASE} --node one")
        async with cluster.prism.create(BASE) as sandbox:
            await sandbox.files.write("/kept", "data")
            await sandbox.snapshot("ready")
        assert cluster.having("snapshot://ready") == ["one"]
        assert "only copy" not in cluster.run("node drain one --wait")
        await cluster.agents["one"].kill()
        cluster.run("node rm one --force")
        async with cluster.prism.create(snapshot="ready") as later:
            assert await later.files.read("/kept") == "data"


@pytest.mark.usefixtures("local_nodes")
async def test_a_group_returns_to_zero_though_its_node_has_made_a_snapshot_and_an_image(
    tmp_path: Path,
) -> None:
    group = {"name": "cpu", "provider": "local", "nodes_max": 1, "idle": {"nanos": 1_000_000}}
    group["options"] = {"runtime": "namespaces"}
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one"]) as cluster:
        control = cluster.control
        prism = cluster.prism
        cluster.run(f"image import {archive(tmp_path, 'v1')} {BASE}")
        control.call("CordonNode", node="one")
        control.call("CreateNodeGroup", group=group)
        try:
            async with prism.create(BASE) as sandbox:
                assert (await sandbox.info()).node.startswith("cpu-")
                await sandbox.files.write("/kept", "data")
                await sandbox.commit(APP)
                await sandbox.snapshot("ready")
                control.call("UncordonNode", node="one")
            wait_for("it stops", lambda: not control.call("GetNodeGroup", name="cpu").instances, 60)
        finally:
            control.call("UpdateNodeGroup", group={**group, "nodes_max": 0})
            for each in control.call("ListNodes").nodes:
                if each.name != "one":
                    control.call("DeleteNode", node=each.name, force=True)
            wait_for("all leave", lambda: not control.call("GetNodeGroup", name="cpu").instances)
        for image in (APP, "snapshot://ready"):
            async with prism.create(image) as later:
                assert await later.files.read("/kept") == "data"


async def test_a_second_snapshot_sends_only_what_has_changed(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        sandbox = await cluster.prism.create(node_selector={"n": "one"})
        await sandbox.exec("head -c 30000000 /dev/urandom > /opt/data", check=True)
        await sandbox.snapshot("first")
        wait_for("its copy", lambda: len(cluster.having("snapshot://first")) == 2)
        await sandbox.exec("echo new > /opt/more", check=True)
        await sandbox.snapshot("second")
        wait_for("its copy", lambda: len(cluster.having("snapshot://second")) == 2)
        assert 30e6 < received_bytes(cluster.agents["two"], "neighbour") < 32e6
        async with cluster.prism.create(snapshot="second", node_selector={"n": "two"}) as copy:
            show = "cat /opt/more; sha1sum /opt/data"
            assert (await copy.exec(show)).stdout == (await sandbox.exec(show)).stdout


async def test_no_other_node_can_replace_the_files_of_a_snapshot(tmp_path: Path) -> None:
    unchecked = QUICK_RETRIES + (
        "from prism_agent.data.chunks import blob\n"
        "blob.read_chunk = lambda path: blob.Path(path).read_bytes()\n"
    )
    async with Cluster(
        tmp_path, 1, "--copies=1", agents=["one", "two", "three"], agent_prelude=unchecked
    ) as cluster:
        sandbox = await cluster.prism.create(node_selector={"n": "one"})
        await sandbox.exec("echo right-content > /opt/file", check=True)
        await sandbox.snapshot("ready")
        cluster.run("snapshot pull ready --node two")
        await cluster.agents["one"].kill()
        (blob,) = cluster.agents["two"].data_dir.glob("store/chunks/blobs/*")
        for chunk in blob.iterdir():
            if b"right-content" in (data := chunk.read_bytes()):
                chunk.write_bytes(data.replace(b"right-content", b"wrong-content"))
        async with cluster.prism.create(snapshot="ready", node_selector={"n": "three"}) as copy:
            with pytest.raises(PrismError, match=r"Input/output error \(DATA_UNAVAILABLE"):
                await copy.exec("cat /opt/file")
            await until_result(copy.info, lambda it: "node two: it sends wrong" in it.message)


async def test_no_other_node_can_replace_the_image_of_a_snapshot(
    tmp_path: Path, registry: Registry
) -> None:
    images = {}
    for text in ("true", "false"):
        layout = busybox_image(tmp_path / text, layers=[layer([file("base", text)])])
        images[text] = registry.push(layout, f"catalogue/{text}-base:1")
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one", "evil", "three"]) as cluster:
        prism = cluster.prism
        evil = cluster.agents["evil"]

        async def restore(node: str) -> str:
            async with prism.create(snapshot="ready", node_selector={"n": node}) as copy:
                return await copy.files.read("/base")

        async def bring_back(name: str) -> None:
            await cluster.agents[name].start()
            node = partial(cluster.control.call, "GetNode", node=name)
            wait_for("it is back", lambda: node().address == cluster.agents[name].address)

        sandbox = await prism.create(images["true"], node_selector={"n": "one"})
        await sandbox.snapshot("ready")
        assert await restore("evil") == "true"
        cluster.run("snapshot pull ready --node evil")
        cluster.run(f"image pull {images['false']} --node evil")
        digests = [cluster.control.call("GetImage", image=it).digest for it in images.values()]
        wait_for("it has all layers", lambda: len(cluster.having("snapshot://ready")) == 2)
        await evil.kill()
        store = evil.data_dir / "store"
        true, false = (json.loads(records_in(store, "image")[it]) for it in digests)
        body = json.dumps(true | {"layers": false["layers"]})
        query(store, "UPDATE records SET body=? WHERE kind='image' AND name=?", body, digests[0])
        await bring_back("evil")
        with pytest.raises(PrismError, match="this node has other data for the image"):
            await restore("evil")

        # Now it is the only source of the image.
        await cluster.agents["one"].kill()
        shutil.rmtree(registry.directory / "docker/registry/v2/repositories/catalogue/true-base")
        with pytest.raises(PrismError, match="true-base"):
            await restore("three")
        await bring_back("one")
        assert await restore("three") == "true"

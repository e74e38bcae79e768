"""Sandboxes mount images and snapshots read-only, on any node (docs/sandboxes/volumes.md)."""

import asyncio
import os
import tarfile
from collections.abc import Sequence
from pathlib import Path

import pytest

from prism_client import AsyncPrism, AsyncSandbox, PrismError
from tests import needs
from tests.integration.mounted_images import DATA, import_layout, output
from tests.integration.saved_machines import IMAGE, run_machines
from tests.rigs.agent import unprivileged
from tests.rigs.agent.process import received_bytes, running
from tests.rigs.cluster import Cluster
from tests.rigs.image_builder import (
    ImageLayout,
    busybox_image,
    directory,
    file,
    layer,
    link,
    member,
)
from tests.rigs.preludes import short_lease
from tests.rigs.registry import Registry
from tests.rigs.saved_images import BASE, archive
from tests.rigs.shared import Project
from tests.rigs.waiting import until, wait_for

pytestmark = needs.sandboxes

MIB = 1024 * 1024
LOWER = layer(
    [
        directory("set"), file("set/a", "lower"), file("set/gone"),
        file("own", owner=70, mode=0o600), file("tool", "#!/bin/sh\necho tool\n", mode=0o755),
        link("inside", "/set"), link("up", "../../../../../../set"), link("node", "/etc"),
        link("magic", "/proc/self/root"), member("pipe", tarfile.FIFOTYPE),
    ]
)  # fmt: skip


def data_image(path: Path, version: str, *more: bytes) -> Path:
    """Return the layout of an image without programs, whose file /set/a has the version."""
    upper = layer([directory("set"), file("set/a", version), file("set/.wh.gone")])
    ImageLayout(path / f"data-{version}").add_image([LOWER, upper, *more])
    return path / f"data-{version}"


async def wait_until_empty(cluster: Cluster, nodes: Sequence[str]) -> None:
    async def is_empty() -> bool:
        blobs = (cluster.agents[name].data_dir.glob("*/chunks/blobs/*") for name in nodes)
        listed = await cluster.prism.images.list() or await cluster.prism.snapshots.list()
        return not (listed or any(map(any, blobs)))

    await until(is_empty)


async def check_files(prism: AsyncPrism, image: str) -> AsyncSandbox:
    """Check what each runtime must do with DATA in version v1."""
    mounts = [f"{DATA}:/data", f"{DATA}:/a/b:subpath=up", f"{DATA}:/etc/a:subpath=/inside/a"]
    sandbox = await prism.create(image, mounts=mounts)
    shown = await output(sandbox, "ls /a/b; cat /data/set/a /a/b/a /etc/a; /data/tool")
    assert shown == "a\nv1v1v1tool"
    assert await output(sandbox, "stat -c %u:%a /data/own") == "70:600"
    assert await sandbox.files.read("/data/set/a") == "v1"
    for change in (
        "echo x > /data/set/a",
        "echo x > /etc/a",
        "touch /data/new",
        "rm /data/tool",
        "mv /data /other",
        "rm /etc/a",
        "mount -o remount,rw /data; touch /data/new",
        "mknod /data/new p",
        "chmod 777 /data/own",
    ):
        assert (await sandbox.exec(change)).exit_code, change
    with pytest.raises(PrismError, match=r"(?i)read-only"):
        await sandbox.files.write("/data/set/a", "x")
    assert await output(sandbox, "cat /data/set/a; stat -c %a /data/own") == "v1600"
    return sandbox


async def check_directories_above(prism: AsyncPrism) -> None:
    """They keep their names, and are otherwise like all directories."""
    with pytest.raises(PrismError, match="at most 32 names"):
        await prism.create(BASE, mounts=[f"{DATA}:{'/a' * 33}"])
    mounts = [f"{DATA}:/a/b/c:subpath=set", f"{DATA}:/x/file:subpath=set/a"]
    async with prism.create(BASE, mounts=mounts) as sandbox:
        # Hard links work only inside one mount, like rename(2).
        await output(sandbox, "echo 1 > /own; ln /own /a/b/own; mkdir /a/d; mv /a/d /a/e")
        assert await output(sandbox, "stat -c %h /a/b/own; ls -A /dev/.held") == "2"
        async with prism.create(snapshot=await sandbox.snapshot()) as copy:
            for each in (sandbox, copy):
                for change in ("mv /a /new", "mv /a/b /a/new", "mv /x /new"):
                    assert "busy" in (await each.exec(change)).stderr, change
                assert await output(each, "cat /a/b/c/a /x/file /a/b/own") == "v1v11"


async def check_links(cluster: Cluster | Project, prism: AsyncPrism, tmp_path: Path) -> None:
    """Check that root reads a mounted image, and that no link leads to the node."""
    import_layout(cluster, data_image(tmp_path, "v1"))
    outside = tmp_path / "outside"
    outside.mkdir()
    links = [link("out", str(outside)), link("top", "/"), link("kernel", "/proc/sys")]
    import_layout(cluster, busybox_image(tmp_path / "base", layers=[layer(links)]), BASE)
    sandbox = await check_files(prism, BASE)
    await sandbox.stop()
    assert await sandbox.files.read("/a/b/a") == "v1"
    await check_directories_above(prism)

    for subpath in ("node", "magic", "pipe", "missing"):
        with pytest.raises(PrismError, match=f"open /{subpath} in the image to mount"):
            await prism.create(BASE, mounts=[f"{DATA}:/data:subpath={subpath}"])
    for path in ("/out/data", "/top", "/kernel"):
        with pytest.raises(PrismError, match=f"mount an image at {path}"):
            await prism.create(BASE, mounts=[f"{DATA}:{path}"])
    assert not any(outside.iterdir())
    with pytest.raises(PrismError, match=f"did you mean {DATA}"):
        await prism.create(BASE, mounts=[f"{DATA}9:/data"])
    with pytest.raises(PrismError, match="image import --dir"):
        await prism.create(BASE, mounts=["./set:/data"])


async def test_root_reads_a_mounted_image_and_no_link_leads_to_the_node(
    project: Project, prism: AsyncPrism, tmp_path: Path
) -> None:
    await check_links(project, prism, tmp_path)


async def test_no_link_in_a_mounted_image_leads_to_the_node_in_gvisor(tmp_path: Path) -> None:
    flags = [f"--runtime={needs.runtime('gvisor')}"]
    async with Cluster(tmp_path, agents=["one"], agent_flags=flags) as cluster:
        await check_links(cluster, cluster.prism, tmp_path)


@pytest.mark.parametrize("mount", [f"{DATA}:/app/data", "/app/data:seal", "/app/data:file,seal"])
async def test_a_link_cannot_put_a_mount_over_the_directory_above_a_read_only_one(
    project: Project, prism: AsyncPrism, tmp_path: Path, mount: str
) -> None:
    import_layout(project, data_image(tmp_path, "v1"))
    sandbox = await prism.create(mounts=[mount, "/other/out"])
    plant = "mv /other /old && mkdir /other && ln -s /app /other/out"
    await output(sandbox, f"mkdir -p /app; touch /app/data; {plant}")
    with pytest.raises(PrismError, match="another mount hides /app/data"):
        await sandbox.restart()


async def test_mounted_images_can_have_hundreds_of_layers_together(
    project: Project, prism: AsyncPrism, tmp_path: Path
) -> None:
    """The launcher receives a descriptor for each layer, and has fixed numbers for other files."""
    more = (layer([file(f"file-{number}", "x")]) for number in range(13))
    import_layout(project, data_image(tmp_path, "v1", *more))
    sandbox = await prism.create(mounts=[f"{DATA}:/mnt/{number}" for number in range(16)])
    assert await output(sandbox, "cat /mnt/*/file-0") == "x" * 16


async def test_copies_of_a_sandbox_get_its_data_whatever_happens_to_the_name(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        prism = cluster.prism
        cluster.run(f"image import {archive(tmp_path, 'v1')} {BASE}")
        import_layout(cluster, data_image(tmp_path, "v1"))
        mount = f"{DATA}:/data:subpath=set"
        cluster.run(f"create shown --image {BASE} --mount {mount}")
        assert mount in cluster.run("sandbox info shown")
        cluster.run("rm shown")
        sandbox = await prism.create(BASE, mounts=[mount], history="1h", node="one")
        import_layout(cluster, data_image(tmp_path, "v2"))
        await sandbox.exec("echo 1 > /own")
        snapshot = await sandbox.snapshot("ready")
        step = (await sandbox.history())[-1]
        assert (await step.diff()).added == ["/own"]
        assert not any(it.startswith("/data") for it in (await sandbox.diff()).added)
        await sandbox.commit("committed:1")
        async with prism.create("committed:1") as plain:
            assert await output(plain, "ls -A /data 2> /dev/null; cat /own") == "1"
        async with prism.create(snapshot=snapshot, mounts=[f"{DATA}:/data"], history=0) as newer:
            assert await output(newer, "cat /data/set/a") == "v2"
        await prism.images.delete(DATA)

        await sandbox.restart()
        await sandbox.restore(snapshot)
        node = "two" if needs.root.is_met else "one"  # only a node with root fetches snapshots
        (fork,) = await sandbox.fork(node=node, history=0)
        for each in (sandbox, fork):
            assert await output(each, "cat /data/a") == "v1"
            await each.delete()
        # Each of these is the last reference in its turn.
        async with prism.create(snapshot=snapshot, node=node, history=0) as later:
            assert await output(later, "cat /data/a") == "v1"
        await prism.snapshots.delete(snapshot)
        async with prism.create(snapshot=step.snapshot, history=0) as later:
            assert await output(later, "cat /data/a") == "v1"


async def test_a_directory_of_a_snapshot_or_a_step_is_mounted_and_nothing_is_left(
    tmp_path: Path,
) -> None:
    quick = """
from prism_control.data.histories import steps
from prism_control.data import collector
collector._NAMES_S, steps._STEP_SNAPSHOT_TTL_MS = 0.2, 3000
"""
    async with Cluster(tmp_path, prelude=quick, agents=["one", "two"]) as cluster:
        prism = cluster.prism
        import_layout(cluster, busybox_image(tmp_path / "base", layers=[LOWER]), BASE)
        async with prism.create(BASE, node="one", history="1h") as author:
            await author.exec("rm /set/gone; mv /set /tests; echo 1 > /tests/b", check=True)
            await author.snapshot("hidden")
            await author.exec("echo 2 > /tests/b")
            step = (await author.history())[-1].snapshot
        async with prism.create(node="one") as author:
            await author.exec("echo 3 > b")
            await author.snapshot("of-host")
        mounts = [
            "snapshot://hidden:/tests:subpath=/tests",
            f"snapshot://{step}:/step",
            "snapshot://of-host:/third:subpath=/workspace",
        ]
        sandbox = await prism.create(mounts=mounts, node="two")
        await sandbox.snapshot("mounts-them")
        for name in ("hidden", "of-host"):
            await prism.snapshots.delete(name)
        await prism.images.delete(BASE)
        (history,) = await prism.histories.list()
        await prism.histories.delete(history.sandbox_id)
        await cluster.agents["two"].kill()
        await cluster.agents["two"].start()
        await sandbox.restart()
        shown = await output(sandbox, "ls /tests; cat /tests/b /step/tests/b /third/b /tests/a")
        assert shown.split() == ["a", "b", "1", "2", "3", "lower"]
        with pytest.raises(PrismError, match="no snapshot 'hidden'"):
            await prism.create(mounts=mounts[:1])
        await sandbox.delete()
        await prism.snapshots.delete("mounts-them")
        await wait_until_empty(cluster, ["one", "two"])


async def test_a_tag_of_a_registry_keeps_its_data_after_the_loss_of_the_node(
    tmp_path: Path, registry: Registry, slack: int
) -> None:
    lease = short_lease(4 * slack)
    async with Cluster(tmp_path, prelude=lease, agents=["one", "two"]) as cluster:
        prism = cluster.prism
        tag = registry.push(data_image(tmp_path, "v1"), "mounted/data:1")
        sandbox = await prism.create(mounts=[f"{tag}:/data"], on_node_loss="restore")
        node = (await sandbox.info()).node
        (other,) = cluster.agents.keys() - {node}
        async with prism.create(mounts=[f"{tag}:/data"], node=node) as second:
            assert await output(second, "cat /data/set/a") == "v1"
        registry.push(data_image(tmp_path, "v2"), "mounted/data:1")
        await sandbox.exec("echo 1 > a")
        wait_for(
            "a replica begins", lambda: any(cluster.agents[other].data_dir.glob("store/*/blobs/*"))
        )
        wait_for("it is complete", lambda: cluster.leader().metric("prism_copies_missing") == 0)
        await cluster.agents[node].kill()
        assert await output(sandbox, "cat a /data/set/a") == "1\nv1"
        async with prism.create(mounts=[f"{tag}:/data"], node=other) as newer:
            assert await output(newer, "cat /data/set/a") == "v2"
        with pytest.raises(PrismError, match="mounted/missing"):
            await prism.create(mounts=[f"{registry.address}/mounted/missing:1:/data"])


async def test_a_drain_moves_a_stopped_sandbox_which_then_fetches_its_mounts(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one", "two", "three"]) as cluster:
        import_layout(cluster, data_image(tmp_path, "v1"), node="three")
        for name in ("two", "three"):
            cluster.run(f"node cordon {name}")
        sandbox = await cluster.prism.create(mounts=[f"{DATA}:/data"])
        await sandbox.exec("echo 1 > a")
        await sandbox.stop()
        await cluster.prism.images.delete(DATA)
        cluster.run("node uncordon two")
        cluster.run("node drain one --wait")
        await cluster.agents["one"].kill()
        await sandbox.start()
        assert await output(sandbox, "cat a /data/set/a") == "1\nv1"
        assert (await sandbox.info()).node == "two"


async def test_an_agent_without_root_mounts_images_but_no_snapshots(tmp_path: Path) -> None:
    unprivileged.second_user.check()
    with unprivileged.home() as home:
        async with (
            Cluster(tmp_path) as cluster,
            running(
                unprivileged.rootless_agent(home, cluster.api, "--name=one", "--on-exit=delete")
            ),
        ):
            prism = cluster.prism
            cluster.control.wait_for_ready_nodes("one")
            import_layout(cluster, data_image(tmp_path, "v1"))
            import_layout(cluster, busybox_image(tmp_path / "base"), BASE)
            await check_directories_above(prism)
            snapshot = await (await check_files(prism, BASE)).snapshot()
            with pytest.raises(PrismError, match="cannot mount snapshots"):
                await prism.create(mounts=[f"snapshot://{snapshot}:/data"])


async def test_a_node_fetches_what_is_read_once_and_has_one_page_cache(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one", "two"]) as cluster:
        large = layer(file(name, os.urandom(16 * MIB)) for name in ("x", "y", "z"))
        import_layout(cluster, data_image(tmp_path, "v1", large))
        sandboxes = await cluster.prism.create_many(3, mounts=[f"{DATA}:/data"], node="two")
        assert received_bytes(cluster.agents["two"], "neighbour") < 16 * MIB
        await output(sandboxes[0], "cat /data/y > /dev/null")
        cached = "fincore --bytes --noheadings --output RES /data/y"
        for each in sandboxes[1:]:
            # Without a shared cache it would be 0. The kernel may have reclaimed some pages.
            assert int(await output(each, cached)) > 8 * MIB
        await asyncio.gather(*(output(it, "cat /data/[xyz] > /dev/null") for it in sandboxes))
        assert 48 * MIB <= received_bytes(cluster.agents["two"], "neighbour") < 50 * MIB


@needs.time_for_vms
@pytest.mark.timeout(900)
async def test_a_virtual_machine_keeps_its_mounts_when_it_is_paused_to_disk(tmp_path: Path) -> None:
    async with run_machines(tmp_path, "one") as cluster:
        import_layout(cluster, data_image(tmp_path, "v1"))
        sandbox = await check_files(cluster.prism, IMAGE)
        await sandbox.pause(to_disk=True)
        import_layout(cluster, data_image(tmp_path, "v2"))
        assert await output(sandbox, "echo 3 > /proc/sys/vm/drop_caches; cat /data/set/a") == "v1"

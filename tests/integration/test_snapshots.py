"""Snapshots and forks in a real cluster with two nodes, through the SDK."""

import asyncio
from functools import partial
from pathlib import Path

import grpc
import pytest
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_client import AsyncPrism, AsyncSandbox
from prism_contract.errors import AlreadyExistsError, NotFoundError, PrismError
from prism_contract.image_names import forked_from, step_name
from tests import needs
from tests.rigs.image_builder import busybox_image
from tests.rigs.registry import Registry
from tests.rigs.shared import Project
from tests.rigs.waiting import until_result, wait_for


async def node_of(sandbox: AsyncSandbox) -> str:
    return (await sandbox.info()).node


async def test_forks_run_beside_the_original_and_leave_no_snapshot(prism: AsyncPrism) -> None:
    async with prism.create(env={"A": "1"}, labels={"team": "x"}) as web:
        await web.files.write("/opt/file", "original")
        forks = await web.fork(2, name="try", env={"B": "2"})
        assert [each.name for each in forks] == ["try-1", "try-2"]
        for fork in forks:
            info = await fork.info()
            assert info.node == await node_of(web)
            assert info.labels == {"team": "x"}
            assert forked_from(info.image) == web.name
            result = await fork.exec("echo $A $B $(cat /opt/file); echo changed > /opt/file")
            assert result.stdout == "1 2 original\n"
        assert await web.files.read("/opt/file") == "original"
        # It is removed a moment after the first command, which it would delay.
        await until_result(prism.snapshots.list, lambda found: not found)
        await prism.delete_many(forks)


@needs.root
async def test_another_node_fetches_the_snapshot_and_its_image(
    prism: AsyncPrism, project: Project, registry: Registry, tmp_path: Path
) -> None:
    layout = busybox_image(tmp_path / "layout", environment={"FROM": "image"})
    image = registry.push(layout, "snapshots/app:1")
    show = "echo $FROM; busybox sha1sum /data"
    async with prism.create(image) as original:
        await original.exec("head -c 5000000 /dev/urandom > /data", check=True)
        expected = (await original.exec(show, check=True)).stdout
        node = await node_of(original)
        await original.snapshot("ready")
    project.call("DeleteImage", image=image)  # the snapshot keeps it
    for name in ("ready", "snapshot://ready"):
        with pytest.raises(grpc.RpcError, match=r"ready is a snapshot.*sandbox commit"):
            list(project.call("ExportImage", image=name))
    with project.cordoned(node):
        async with prism.create(snapshot="ready") as copy:
            assert (await copy.exec(show)).stdout == expected
            get = partial(project.call, "GetSnapshot", name="ready")
            wait_for("both nodes have all of it", lambda: len(get().copies) == 2)
            found = get()
            # A node reads only what one of its sandboxes needs.
            asked = {"image": "snapshot://ready", "node_id": found.copies[0].node_id}
            channel = project.cluster.control.channel
            read = image_pb2.ReadChunksRequest(blob=found.content_digest, **asked)
            with pytest.raises(grpc.RpcError, match="no sandbox of node"):
                next(image_pb2_grpc.ChunkServiceStub(channel).ReadChunks(read))
            with pytest.raises(grpc.RpcError, match="no sandbox of node"):
                image_pb2_grpc.ImageTransferServiceStub(channel).FindImage(
                    image_pb2.FindImageRequest(**asked)
                )
            # The sandbox has its own disk, and starts again without the snapshot.
            await prism.snapshots.delete("ready")
            await copy.restart()
            assert (await copy.exec(show)).stdout == expected
    with pytest.raises(NotFoundError, match="there is no snapshot 'ready'"):
        await prism.create(snapshot="ready")
    with pytest.raises(PrismError, match="there is no snapshot 'ready'"):
        await prism.create("snapshot://ready")


async def test_snapshot_names_are_unique_in_the_cluster(
    prism: AsyncPrism, project: Project
) -> None:
    async with prism.create() as one:
        with project.cordoned(await node_of(one)):
            other = await prism.create()
        async with other:
            saves = (each.snapshot("same") for each in (one, other))
            results = await asyncio.gather(*saves, return_exceptions=True)
            assert results.count("same") == 1
            assert any(isinstance(each, AlreadyExistsError) for each in results)
            await prism.snapshots.delete("same")
            await one.snapshot("same")  # its name is free at once
            with pytest.raises(AlreadyExistsError, match="there is already a snapshot 'same'"):
                await other.snapshot("same")
    # A sandbox that waits for a node still needs the snapshot.
    with project.cordoned("one", "two"):
        project.call("CreateSandbox", name="waits", spec={"image": "snapshot://same"})
        await prism.snapshots.delete("same")
    waiting = await prism.connect("waits")
    await until_result(waiting.info, lambda info: info.state == "READY")
    await waiting.delete()


async def test_other_nodes_get_committed_images_from_the_node_that_made_them(
    prism: AsyncPrism, project: Project, registry: Registry, tmp_path: Path
) -> None:
    # Nothing listens there, so a pull from this registry cannot work.
    made = "127.0.0.1:1/team/made:v1"
    async with prism.create(registry.push(busybox_image(tmp_path), "commits/app:1")) as original:
        await original.exec("mkdir -p /srv/a && echo kept > /srv/a/file", check=True)
        node = await node_of(original)
        await original.commit(made)
    async with prism.create(made) as committed:
        assert await node_of(committed) == node
        await committed.snapshot("of-made")
    with project.cordoned(node):
        # The snapshot needs the same image, although no sandbox names it.
        async with prism.create(snapshot="of-made") as copy, prism.create(made) as other:
            for each in (copy, other):
                assert await node_of(each) != node
                assert (await each.exec("cat /srv/a/file")).stdout == "kept\n"
    wait_for(
        "the second replica is whole",
        lambda: len(project.call("GetImage", image=made).copies) == 2,
    )
    await prism.snapshots.delete("of-made")


async def test_only_forks_inherit_the_end_of_the_original(
    prism: AsyncPrism, project: Project
) -> None:
    def lifetime(name: str) -> set[str]:
        spec = project.call("GetSandbox", sandbox=name).spec
        return {field.name for field, _ in spec.ListFields()} & {"ttl", "idle_timeout", "on_idle"}

    original = await prism.create(ttl="1h", idle_timeout="1h", on_idle="stop", history="1h")
    await original.exec("touch /workspace/file")
    step = (await original.exec("true")).step
    assert step is not None
    for number, snapshot in enumerate((await original.snapshot(), step_name(original.id, step))):
        assert not lifetime((await prism.create(snapshot=snapshot)).id)
        project.run(f"create copy{number} --snapshot {snapshot}")
        assert not lifetime(f"copy{number}")
    (fork,) = await original.fork()
    assert lifetime(fork.id) == {"ttl", "idle_timeout", "on_idle"}
    (fork,) = await original.fork(reset=["idle_timeout"])
    assert lifetime(fork.id) == {"ttl"}


@needs.root
async def test_a_copy_writes_to_a_volume_only_if_the_caller_names_it(
    prism: AsyncPrism, project: Project
) -> None:
    original = await prism.create(volumes={"data": "/data"})
    await original.exec("echo original >/data/file", check=True)
    snapshot = await original.snapshot()
    refusal = "would write to the original's volume data"
    with pytest.raises(PrismError, match=refusal):
        await original.fork()
    with pytest.raises(PrismError, match=refusal):
        await prism.create(snapshot=snapshot)
    for line in (f"sandbox fork {original.name}", f"create --snapshot {snapshot}"):
        assert refusal in " ".join(project.run(line, status=2).split())
        project.run(f"{line} --volume data:/data")
    (without,) = await original.fork(reset=["volumes"])
    assert (await without.exec("cat /data/file")).exit_code
    (reader,) = await original.fork(volumes={"data": "/data:ro"})
    (of_reader,) = await reader.fork()
    assert (await of_reader.exec("cat /data/file; echo no >/data/file")).stdout == "original\n"
    (writer,) = await original.fork(volumes={"data": "/data"})
    await writer.exec("echo shared >>/data/file", check=True)
    assert await original.files.read("/data/file") == "original\nshared\n"


async def test_a_project_with_data_is_removed_only_on_request(project: Project) -> None:
    name = f"{project.name}-data"
    project.run(f"project create {name}")
    other = Project(project.cluster, name)
    other.call("CreateSecret", name="KEY", value=b"value")
    async with other.client() as prism, prism.create(history="7d") as sandbox:
        await sandbox.exec("true")
    refusal = " ".join(project.run(f"project rm {name}", status=1).split())
    assert "would be lost: 1 history, 1 secret." in refusal
    assert other.run("history ls -o name")
    assert project.run(f"project rm {name} --delete-data") == f"{name}\n"

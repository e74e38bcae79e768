"""Images of two nodes through a control node: real stores, a real registry, and gRPC between."""

from __future__ import annotations

import contextlib
import tarfile
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import pytest
from prism.image.v1 import image_pb2 as pb
from prism.image.v1 import image_pb2_grpc

from prism_agent.api.commits import Committer
from prism_agent.api.images import ImageService
from prism_agent.data.images.store import ImageStore
from prism_contract.rpc.channels import ChannelPool, open_channel
from prism_control.api.images.service import ImageServicer
from prism_control.state.nodes import PULLS_IMAGES_LABEL
from tests.rigs.calls import response_of
from tests.rigs.image_builder import busybox_image
from tests.rigs.leader import Leader
from tests.rigs.registry import Registry, open_registries
from tests.rigs.rpc_servers import failure, serving
from tests.rigs.state_builders import register
from tests.rigs.stores import open_images


@dataclass
class ImageNodes:
    """A control node and the agents of the nodes `name-n1` and `name-n2`.

    Args:
        api: The service on the control node.
        stores: The images of the nodes.
        in_use: Digests of the images that sandboxes use.
    """

    api: image_pb2_grpc.ImageServiceAsyncStub
    stores: list[ImageStore]
    in_use: set[str]

    async def pull(self, **request: Any) -> list[pb.PullImageResponse]:
        """Pull an image, and return the last response of each node."""
        last = {}
        async for response in self.api.PullImage(pb.PullImageRequest(**request), timeout=60):
            last[response.node_name] = response
        return [last[name] for name in sorted(last)]

    async def list(self, **request: Any) -> list[pb.Image]:
        return list((await self.api.ListImages(pb.ListImagesRequest(**request))).images)

    async def import_file(self, path: Path, **request: str) -> pb.ImportImageResponse:
        async def parts() -> AsyncIterator[pb.ImportImageRequest]:
            yield pb.ImportImageRequest(**request)
            with path.open("rb") as file:
                while data := file.read(2**18):
                    yield pb.ImportImageRequest(data=data)

        done: pb.ImportImageResponse = await response_of(self.api.ImportImage(parts(), timeout=60))
        return done


@pytest.fixture
async def nodes(tmp_path: Path, registry: Registry) -> AsyncIterator[ImageNodes]:
    add = image_pb2_grpc.add_ImageServiceServicer_to_server
    pool = ChannelPool()
    stores = []
    leader = Leader(pool)
    in_use: set[str] = set()
    async with contextlib.AsyncExitStack() as stack:
        for node_id in ("n1", "n2"):
            directory = tmp_path / node_id
            images = open_images(directory, open_registries(registry.address), lambda: in_use)
            stores.append(store := await stack.enter_async_context(images))
            service = ImageService(store, (node_id, f"name-{node_id}"), cast("Committer", None))
            address = str((await stack.enter_async_context(serving(add, service))).address)
            leader.run(register(node_id, address=address, labels=((PULLS_IMAGES_LABEL, ""),)))

        api = ImageServicer(leader.api, leader.quota, leader.copies)
        channel = open_channel(str((await stack.enter_async_context(serving(add, api))).address))
        yield ImageNodes(image_pb2_grpc.ImageServiceStub(channel), stores, in_use)
        await channel.close()
        await pool.close()


async def test_image_is_pulled_to_one_node_or_to_all(
    nodes: ImageNodes, registry: Registry, tmp_path: Path
) -> None:
    layout = busybox_image(tmp_path / "layout", command=["sh"], environment={"A": "1"})
    reference = registry.push(layout, "service/app:1")
    (pulled,) = await nodes.pull(image=reference, node="name-n2")
    assert pulled.node_id == "n2"
    assert pulled.node_name == "name-n2"
    assert pulled.image.references == [reference]
    assert pulled.image.config.command == ["sh"]
    # Without a node, one that has the image is chosen.
    (again,) = await nodes.pull(image=reference)
    assert again.node_name == "name-n2"
    assert len(await nodes.pull(image=reference, all_nodes=True)) == 2
    (image,) = await nodes.list()
    assert [copy.node_name for copy in image.copies] == ["name-n1", "name-n2"]
    got = await nodes.api.GetImage(pb.GetImageRequest(image=reference))
    assert dict(got.config.env) == {"PATH": "/bin", "A": "1"}
    assert got == await nodes.api.GetImage(pb.GetImageRequest(image=image.digest))

    other = registry.push(busybox_image(tmp_path / "other", command=["b"]), "service/another:1")
    await nodes.pull(image=other)
    first = await nodes.api.ListImages(pb.ListImagesRequest(page_size=1))
    (second,) = await nodes.list(page_token=first.next_page_token)
    assert [*first.images[0].references, *second.references] == [other, reference]

    failed = await nodes.pull(image=f"{registry.address}/service/missing:1", all_nodes=True)
    assert [each.failure.reason for each in failed] == ["IMAGE_NOT_FOUND"] * 2


async def test_a_removed_image_stays_without_its_name_while_a_sandbox_uses_it(
    nodes: ImageNodes, registry: Registry, tmp_path: Path
) -> None:
    reference = registry.push(busybox_image(tmp_path / "layout"), "service/removed:1")
    pulled = await nodes.pull(image=reference, all_nodes=True)
    nodes.in_use.add(pulled[0].image.digest)
    request = pb.DeleteImageRequest(image=reference)
    await nodes.api.DeleteImage(request)
    assert [store.find(reference) for store in nodes.stores] == [None, None]
    assert all(store.load(pulled[0].image.digest, "") for store in nodes.stores)
    nodes.in_use.clear()
    await nodes.pull(image=reference, all_nodes=True)
    assert (await nodes.api.DeleteImage(request)).node_names == ["name-n1", "name-n2"]
    assert await nodes.list() == []
    error = await failure(nodes.api.DeleteImage(request))
    assert error.reason == "IMAGE_NOT_FOUND"


async def test_archive_is_imported_on_one_node_and_an_invalid_one_leaves_nothing(
    nodes: ImageNodes, tmp_path: Path
) -> None:
    archive = tmp_path / "layout.tar"
    with tarfile.open(archive, "w") as file:
        file.add(busybox_image(tmp_path / "layout"), ".")
    response = await nodes.import_file(archive, image="team/app:1")
    assert not response.failures
    (image,) = response.images
    assert image.references == ["docker.io/team/app:1"]
    assert len(image.copies) == 1

    archive.write_bytes(b"x" * 2**20)
    response = await nodes.import_file(archive, image="a")
    assert [each.reason for each in response.failures] == ["IMAGE_INVALID"]
    assert not [it for store in nodes.stores for it in store.scratch.iterdir()]


async def test_image_is_exported_and_pushed_by_a_node_that_has_it(
    nodes: ImageNodes, registry: Registry, tmp_path: Path
) -> None:
    layout = busybox_image(tmp_path / "layout", command=["one"])
    reference = registry.push(layout, "service/shared:1")
    (pulled,) = await nodes.pull(image=reference, node="name-n2")
    parts = nodes.api.ExportImage(pb.ExportImageRequest(image=reference), timeout=60)
    archive = tmp_path / "image.tar"
    archive.write_bytes(b"".join([part.data async for part in parts]))
    imported = await nodes.import_file(archive, image="other:1", node="name-n1")
    assert imported.images[0].digest == pulled.image.digest
    target = f"{registry.address}/service/copy:2"
    request = pb.PushImageRequest(image="other:1", target=target)
    assert (await nodes.api.PushImage(request, timeout=60)).node_name == "name-n1"
    assert (await nodes.pull(image=target))[0].image.digest == pulled.image.digest
    missing = pb.PushImageRequest(image="none:1", target=target)
    assert (await failure(nodes.api.PushImage(missing))).reason == "IMAGE_NOT_FOUND"

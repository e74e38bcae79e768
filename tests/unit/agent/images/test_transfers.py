"""Images from other nodes."""

from collections.abc import AsyncIterator
from pathlib import Path

import grpc.aio
import pytest
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_agent.api.image_transfers import ImageTransferService
from prism_agent.image_transfers import ClusterImages
from prism_agent.images.image import Image
from prism_agent.images.settings import ImageSettings
from prism_agent.images.source import NodeImages
from prism_agent.images.store import ImageStore
from prism_common.names import HOST_IMAGE
from tests.unit.agent.images.conftest import small_image


@pytest.fixture
async def other_node(store: ImageStore) -> AsyncIterator[str]:
    """Serve the images of `store`, and return the address."""
    server = grpc.aio.server()
    service = ImageTransferService(store, "other")
    image_pb2_grpc.add_ImageTransferServiceServicer_to_server(service, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    yield f"127.0.0.1:{port}"
    await server.stop(0)


@pytest.mark.parametrize("local_only", [False, True])
async def test_image_of_a_registry_does_not_become_one_of_the_cluster(
    store: ImageStore, other_node: str, tmp_path: Path, *, local_only: bool
) -> None:
    """Otherwise other nodes would never ask the registry for a later version."""
    reference = "registry.invalid/app:v1"
    (original,) = await store.import_archive(small_image(tmp_path / "layout"), reference)
    async with ImageStore(tmp_path / "own", ImageSettings()) as own:
        known = NodeImages(Image(HOST_IMAGE, "", ()), own)
        images = ClusterImages(known, own, "node-1", lambda: other_node)
        request = image_pb2.FindImageRequest(image=reference, local_only=local_only)
        image = await images.fetch(request, lambda _: None)
        assert image.digest == original.image.digest
        assert own.is_local(image, reference) == local_only

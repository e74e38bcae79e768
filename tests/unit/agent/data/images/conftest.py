"""Image stores, and small images for them."""

import itertools
import os
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from prism.image.v1 import image_pb2_grpc

from prism_agent.data.images.store import ImageStore
from tests.rigs.image_builder import ImageLayout, Member, file, layer
from tests.rigs.registry import Registry, open_registries
from tests.rigs.stores import open_images
from tests.unit.agent.data.images.nodes import FILES, LOCAL, OtherNode
from tests.unit.agent.data.images.small_images import Push, import_layout, small_image
from tests.unit.agent.data.snapshots.builders import open_store

_numbers = itertools.count()


@pytest.fixture(autouse=True)
def no_network(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use no proxy and no DNS server. Names that end with `.test` lead to loopback."""
    resolve = socket.getaddrinfo

    def without_dns(host: Any, port: Any, *_: Any, **__: Any) -> Any:
        name = host.decode() if isinstance(host, bytes) else host
        address = "127.0.0.1" if name == "localhost" or name.endswith(".test") else host
        return resolve(address, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)

    monkeypatch.setattr(socket, "getaddrinfo", without_dns)
    for name in ("HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"):
        monkeypatch.delenv(name, raising=False)
    # Each client would need a tenth of a second to load the public authorities.
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)


@pytest.fixture
async def store(tmp_path: Path, registry: Registry) -> AsyncIterator[ImageStore]:
    """Return an empty image store, which may use the registry of the tests."""
    async with open_images(tmp_path / "images", open_registries(registry.address)) as created:
        yield created


@pytest.fixture
def push(tmp_path: Path, registry: Registry) -> Push:
    def push_image(*members: Member) -> str:
        name = f"small-{next(_numbers)}"
        # Large files of these tests are random, so compression would only take time.
        ImageLayout(tmp_path / name, level=0).add_image([layer(members)])
        return registry.push(tmp_path / name, f"{name}:1")

    return push_image


@pytest.fixture
async def other(store: ImageStore, tmp_path: Path) -> AsyncIterator[OtherNode]:
    """Return a node that has the image `LOCAL`."""
    layout = small_image(tmp_path / "layout", layer(file(*each) for each in FILES.items()))
    await import_layout(store, layout, LOCAL)
    server = grpc.aio.server()
    service = OtherNode(store, open_store(tmp_path / "snapshots"), None, "other")
    image_pb2_grpc.add_ImageTransferServiceServicer_to_server(service, server)
    image_pb2_grpc.add_ChunkServiceServicer_to_server(service, server)
    service.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    yield service
    await server.stop(0)

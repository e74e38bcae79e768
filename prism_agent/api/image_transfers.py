"""The service from which other nodes get the images of this node."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, TypeAlias

import grpc.aio
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_agent.images.commits.layout import layer_digests
from prism_agent.images.errors import ImageError
from prism_agent.images.image import Image
from prism_agent.images.storage import Layer
from prism_agent.images.store import ImageStore
from prism_common.errors import NotFoundError
from prism_common.image_names import without_owner
from prism_common.names import shorten

_Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]


class ImageTransferService(image_pb2_grpc.ImageTransferServiceServicer):
    """Serves the images of this node to control nodes, which check the requests of other nodes.

    Args:
        store: The images.
        node_name: The node's name.
    """

    def __init__(self, store: ImageStore, node_name: str) -> None:
        self._store = store
        self._node_name = node_name

    async def FindImage(
        self, request: image_pb2.FindImageRequest, context: _Context
    ) -> image_pb2.FindImageResponse:
        """Return the configuration of an image, and the sizes of its layers."""
        image = (
            self._store.load(request.digest) if request.digest else self._store.find(request.image)
        )
        origin = None if image is None else self._store.origin(image, request.image)
        if image is None or (request.local_only and origin is None):
            raise NotFoundError(
                f"image {shorten(without_owner(request.image))} is not on node {self._node_name}",
                reason="IMAGE_NOT_FOUND",
            )
        config, layers = self._read(image)
        named = self._store.get(request.image)
        response = image_pb2.FindImageResponse(
            config=config,
            layer_sizes=[each.size_bytes for each in layers],
            is_local=origin is not None,
            origin=origin or "",
            lacks_reference=named is None or named.image.digest != image.digest,
        )
        response.create_time.FromDatetime(self._store.storage.entry(image).created)
        return response

    async def ReadLayer(
        self, request: image_pb2.ReadLayerRequest, context: _Context
    ) -> AsyncIterator[image_pb2.ReadLayerResponse]:
        """Send the archive of a layer."""
        image = self._store.load(request.digest)
        if image is None:
            raise NotFoundError(
                f"image {shorten(request.digest)} is not on node {self._node_name}",
                reason="IMAGE_NOT_FOUND",
            )
        with self._store.keep(image):
            _, layers = self._read(image)
            for layer in layers:
                if layer.digest == request.layer:
                    break
            else:
                raise NotFoundError(
                    f"image {request.digest} has no layer {shorten(request.layer)}", field="layer"
                )
            parts = self._store.storage.read_layer(layer)
            try:
                while (data := await asyncio.to_thread(next, parts, None)) is not None:
                    yield image_pb2.ReadLayerResponse(data=data)
            except (OSError, ValueError) as error:
                raise ImageError(
                    f"image {shorten(without_owner(request.image))}: node {self._node_name} cannot "
                    f"read its layer {layer.digest}: {error}"
                ) from None

    def _read(self, image: Image) -> tuple[bytes, list[Layer]]:
        """Return the configuration of an image, and its layers, the lowest first."""
        storage = self._store.storage
        entry = storage.entry(image)
        layers = list(storage.layers_of(entry))[::-1]
        try:
            config = storage.read_config(entry)
            if layer_digests(config) != [each.digest for each in layers]:
                raise ValueError("its configuration has other layers")
        except (OSError, ValueError) as error:
            raise ImageError(f"image {image.reference}: it is damaged: {error}") from None
        return config, layers

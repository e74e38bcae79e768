"""Nodes that get images from each other."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import grpc.aio
import zstandard
from prism.image.v1 import image_pb2

from prism_agent.api.copies import ImageTransferService
from prism_agent.data.images.image import Image
from prism_agent.data.images.manifests import digest_of
from prism_agent.data.images.offers import Offer
from prism_agent.data.images.settings import ImageSettings
from prism_agent.data.images.source import NodeImages
from prism_agent.data.images.store import ImageStore
from prism_agent.data.replicas.cluster_images import ClusterImages
from prism_contract.errors import PrismError
from prism_contract.limits import MIB
from prism_contract.names import HOST_IMAGE
from prism_contract.rpc.status import DETAILS_KEY, to_status
from tests.rigs.stores import open_images
from tests.rigs.waiting import until
from tests.unit.agent.data.images.small_images import (
    read,
)

FILES: Final = {name: random.Random(name).randbytes(MIB) for name in "abcdefgh"}
LOCAL: Final = "registry.invalid/app:v1"


class OtherNode(ImageTransferService):
    """A node with images, which also plays the leader."""

    address = ""
    #: What it does with requests for chunks: "", "lie", "fail" or "hold".
    fault = ""
    held = 0
    #: Its next answers to FindImage.
    refusals: tuple[PrismError, ...] = ()

    async def FindImage(self, request: Any, context: Any) -> image_pb2.FindImageResponse:
        if self.refusals:
            status = to_status(self.refusals[0])
            self.refusals = self.refusals[1:]
            details = ((DETAILS_KEY, status.SerializeToString()),)
            await context.abort(grpc.StatusCode.ABORTED, status.message, details)
        found = await super().FindImage(request, context)
        found.neighbours.add(name="other", address=self.address)
        return found

    async def ReadChunks(self, request: Any, context: Any) -> AsyncIterator[Any]:
        if self.fault == "fail":
            await context.abort(grpc.StatusCode.UNAVAILABLE, "gone")
        if self.fault == "hold":
            self.held += 1
        await until(lambda: self.fault != "hold")
        try:
            async for each in super().ReadChunks(request, context):
                if self.fault == "lie":
                    each.data = zstandard.compress(zstandard.decompress(each.data)[::-1])
                yield each
        except PrismError as error:
            await context.abort(grpc.StatusCode.NOT_FOUND, error.message)


@dataclass
class Node:
    """The images of a node."""

    store: ImageStore
    cluster: ClusterImages

    async def fetch(self) -> Image:
        return await self.cluster.pull(LOCAL, lambda _: None)

    def offer(self, found: image_pb2.FindImageResponse) -> Offer:
        sources = self.cluster.sources_of_move("", found.neighbours[0], digest_of(found.config))
        return Offer([*found.layer_blobs], sources, "")

    def received(self) -> dict[str, int]:
        """Return the MiB from each kind of source."""
        return {kind: round(size / MIB) for kind, size in self.store.fetcher.received_bytes.items()}


@contextlib.asynccontextmanager
async def run_node(
    directory: Path, other: OtherNode, settings: ImageSettings | None = None, used: Any = ()
) -> AsyncIterator[Node]:
    async with open_images(directory / "own", settings or ImageSettings(), lambda: used) as store:
        known = NodeImages(Image(HOST_IMAGE, "", ()), store)
        with contextlib.closing(ClusterImages(known, store, "n", lambda: other.address)) as cluster:
            yield Node(store, cluster)


async def read_file(image: Image, name: str) -> bytes | None:
    return await asyncio.to_thread(read, image, name)

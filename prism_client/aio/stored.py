"""The snapshots and the images of a cluster."""

from prism.image.v1 import image_pb2

from prism_client.aio.connection import Connection
from prism_client.aio.images import (
    delete_snapshot,
    get_snapshot,
    list_images,
    list_snapshots,
    pull_image,
)
from prism_client.aio.models import ImageInfo, SnapshotInfo
from prism_client.aio.options import check_text
from prism_client.failures import error_of
from prism_common.image_names import SNAPSHOT


class AsyncSnapshots:
    """The snapshots of a cluster. `Sandbox.snapshot` creates them."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"

    async def list(self) -> list[SnapshotInfo]:
        """Return all snapshots, also those of nodes that are away."""
        found, _ = await list_snapshots(self._connection)
        return [SnapshotInfo.from_proto(each) for each in found]

    async def get(self, name: str) -> SnapshotInfo:
        """Return a snapshot.

        Raises:
            NotFoundError: There is no snapshot with this name.
        """
        return SnapshotInfo.from_proto(await get_snapshot(self._connection, name))

    async def pull(self, name: str) -> None:
        """Let a node fetch a snapshot from another region, so that sandboxes start from it at once.

        Raises:
            NotFoundError: No region has a snapshot with this name.
            WrongStateError: The project's data may not be in this region.
        """
        request = image_pb2.PullImageRequest(image=SNAPSHOT + check_text("name", name))
        async for _ in pull_image(self._connection, request):
            pass

    async def delete(self, name: str) -> None:
        """Delete a snapshot from all nodes. Sandboxes that started from it stay.

        Raises:
            NotFoundError: There is no snapshot with this name.
        """
        await delete_snapshot(self._connection, name)


class AsyncImages:
    """The images on the nodes of a cluster. `Prism.build` creates them."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"

    async def list(self) -> list[ImageInfo]:
        """Return all saved images, and those that the nodes which answer have pulled."""
        found, _ = await list_images(self._connection)
        return [ImageInfo.from_proto(each) for each in found]

    async def pull(self, image: str) -> None:
        """Let a node fetch an image from its registry, so that sandboxes with it start at once.

        Args:
            image: Reference such as "python:3.12-slim".

        Raises:
            PrismError: The node cannot fetch it.
        """
        async for _ in pull_image(
            self._connection, image_pb2.PullImageRequest(image=check_text("image", image))
        ):
            pass

    async def delete(self, image: str) -> None:
        """Delete an image, or one of its references, from all nodes.

        Args:
            image: Reference or digest.

        Raises:
            NotFoundError: No node has it.
            WrongStateError: A sandbox uses it.
            PrismError: A node keeps it for another reason, for example because it is shared.
        """
        request = image_pb2.RemoveImageRequest(image=check_text("image", image))
        answer = await self._connection.call(lambda stubs: stubs.images.RemoveImage, request)
        if answer.failures:
            raise error_of(answer.failures[0])

"""The snapshots and the images of a cluster."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence

from prism.image.v1 import image_pb2

from prism_client.aio.connection import Connection
from prism_client.aio.models import ImageInfo, SnapshotInfo, WarmedImage
from prism_client.aio.operations.data_sets import import_data_set
from prism_client.aio.operations.images import (
    delete_image,
    delete_snapshot,
    get_snapshot,
    list_images,
    list_snapshots,
    pull_image,
)
from prism_client.aio.snapshot_files import AsyncSnapshot
from prism_client.aio.warming import JOBS, JOBS_MAX, warm_images
from prism_client.arguments import check_text, check_texts, to_bytes
from prism_client.data_sets.sources import Links
from prism_client.failures import error_of
from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import SNAPSHOT


class AsyncSnapshots:
    """The snapshots of a cluster. `Sandbox.snapshot` creates them."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"

    async def list(self, *, labels: Mapping[str, str] | None = None) -> list[SnapshotInfo]:
        """Return the snapshots, including those on unreachable nodes.

        Args:
            labels: Return only the snapshots that have all of these labels.
        """
        snapshots, _ = await list_snapshots(self._connection, labels=labels)
        return [SnapshotInfo.from_proto(each) for each in snapshots]

    async def get(self, name: str) -> SnapshotInfo:
        """Return a snapshot.

        Raises:
            NotFoundError: There is no snapshot with this name.
        """
        return SnapshotInfo.from_proto(await get_snapshot(self._connection, name))

    async def open(self, name: str) -> AsyncSnapshot:
        """Return a handle for reading and comparing the files of a snapshot.

        Raises:
            NotFoundError: This region has no snapshot with this name.
        """
        snapshot = await get_snapshot(self._connection, name, here_only=True)
        return AsyncSnapshot(snapshot.name, self._connection)

    async def pull(self, name: str) -> None:
        """Let a node fetch a snapshot from another region, so that sandboxes start from it at once.

        Raises:
            NotFoundError: No region has a snapshot with this name.
            WrongStateError: The project's data is not allowed in this region.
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
        """Return all saved images, and the pulled images of all reachable nodes."""
        images, _ = await list_images(self._connection)
        return [ImageInfo.from_proto(each) for each in images]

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

    async def import_dir(
        self,
        source: str | os.PathLike[str],
        image: str,
        *,
        node: str = "",
        links: Links = "inside",
        on_progress: Callable[[int, int], None] | None = None,
    ) -> ImageInfo:
        """Make a data set of a directory, or of objects in S3. Sandboxes can mount it on any node.

        Only the changes since the last version are read, sent and stored. After an interruption,
        call this method again to resume the import.

        Example:
            await prism.images.import_dir("./imagenet", "data/imagenet:v1")

        Args:
            source: A directory, or "s3://BUCKET/PREFIX". This process reads S3 with its own
                credentials, and needs the extra `s3` for that.
            image: Reference for the data set.
            node: The node that stores the first copy. Default: one that has the last version.
            links: What to do with symbolic links. "inside": keep them, but fail if one leads out of
                the directory. "follow": import their targets instead. "keep": keep all of them.
            on_progress: Called with the bytes that are done, and the total. The function must not
                block.

        Raises:
            ClientError: The source cannot be read, or a file changes meanwhile.
            PrismError: The node does not have enough disk space, or the project's quota is
                exceeded.
        """
        imported = await import_data_set(
            self._connection,
            os.fspath(source),
            check_text("image", image),
            check_text("node", node),
            on_progress or (lambda _done, _total: None),
            links=links,
        )
        return ImageInfo.from_proto(imported.image)

    async def warm(
        self,
        images: Iterable[str],
        *,
        disk: int | str | None = None,
        jobs: int = JOBS,
        node_selector: Mapping[str, str] | None = None,
        on_result: Callable[[WarmedImage], None] | None = None,
    ) -> Sequence[WarmedImage]:
        """Pull many images in advance, so that their sandboxes start within a second.

        Each image is pulled on one node. Other nodes then fetch from that node only the data that
        their sandboxes read. An image that fails or does not fit raises no error: see its `reason`.

        Args:
            images: The image references, with the most important one first.
            disk: Disk space that the images may use on each node, in bytes or such as "200Gi".
                Layers that they share count once. Default: 80 % of the node's disk space for
                images.
            jobs: Number of concurrent pulls.
            node_selector: Labels that the nodes must have.
            on_result: Called when an image is done, to show the progress. It must not block.

        Returns:
            One result for each distinct reference, in the same order.

        Raises:
            PrismError: No node can pull images, or the cluster does not answer.
        """
        if isinstance(images, str):
            raise InvalidArgumentError("images: must be a list of references", field="images")
        if not 1 <= jobs <= JOBS_MAX:
            raise InvalidArgumentError(f"jobs: must be 1 to {JOBS_MAX}", field="jobs")
        if (disk_bytes := to_bytes("disk", disk)) < 0:
            raise InvalidArgumentError("disk: must not be negative", field="disk")
        return await warm_images(
            self._connection,
            [check_text("images", each) for each in images],
            disk_bytes=disk_bytes,
            jobs=jobs,
            node_selector=check_texts("node_selector", node_selector) or {},
            on_result=on_result or (lambda _: None),
        )

    async def delete(self, image: str) -> None:
        """Delete an image, or one of its references, from all nodes.

        Args:
            image: Reference or digest.

        Raises:
            NotFoundError: No node has the image.
            WrongStateError: A sandbox uses the image.
            PrismError: A node keeps the image for another reason, for example because it is shared.
        """
        _, failures = await delete_image(self._connection, check_text("image", image))
        if failures:
            raise error_of(failures[0])

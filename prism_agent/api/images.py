"""The service for the images of this node."""

import asyncio
import contextlib
import posixpath
import tempfile
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import IO, Final, Protocol

from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_agent.api.commits import Committer
from prism_agent.api.pages import cut_page
from prism_agent.api.requests import Context
from prism_agent.data.content.progress import OnProgress, PullProgress
from prism_agent.data.images import data_sets, imports, sending
from prism_agent.data.images.errors import ImageError, RegistryError
from prism_agent.data.images.image import Image, StoredImage
from prism_agent.data.images.store import ImageStore
from prism_agent.data.images.transfers import storing
from prism_agent.data.snapshots.messages import timestamp
from prism_contract.downloads import parse_version
from prism_contract.errors import (
    InvalidArgumentError,
    NotFoundError,
    NotLeaderError,
    PermissionDeniedError,
    PrismError,
)
from prism_contract.image_names import SNAPSHOT, parse_image, split_owner, without_owner
from prism_contract.limits import KIB, MIB
from prism_contract.names import shorten
from prism_contract.threads import run_in_thread
from prism_daemon_base.objects import is_object

#: Time between two messages about the progress of a pull.
_PROGRESS_INTERVAL_S: Final = 0.5
#: The free disk space is checked each time that this much of an archive has arrived.
_SPACE_CHECK_INTERVAL_BYTES: Final = 64 * MIB
#: Limits the instructions of a commit, and separately its excluded paths.
_CHANGES_MAX: Final = 1000
#: Limits all texts in the request for a commit together.
_COMMIT_BYTES_MAX: Final = 512 * KIB


class ObjectFetcher(Protocol):
    """Fetches images and snapshots from other nodes."""

    async def pull(self, reference: str, on_progress: OnProgress) -> Image:
        """Fetch the part of an object that a sandbox needs to start."""

    async def complete(self, image: Image, on_progress: OnProgress) -> None:
        """Fetch the remaining data of an image that `pull` has returned."""


class ImageService(image_pb2_grpc.ImageServiceServicer):
    """Serves the images of this node to control nodes, which serve them to clients.

    Args:
        store: The images.
        node: The node's id and name.
        committer: Creates images from sandboxes.
        objects: Fetches objects from other nodes; None means that this node only pulls from
            registries.
    """

    def __init__(
        self,
        store: ImageStore,
        node: tuple[str, str],
        committer: Committer,
        objects: ObjectFetcher | None = None,
    ) -> None:
        self._store = store
        self._node_id, self._node_name = node
        self._committer = committer
        self._objects = objects

    async def PullImage(  # type: ignore[override]  # uses context.write and yields nothing
        self, request: image_pb2.PullImageRequest, context: Context
    ) -> None:
        """Pull an image, and stream the progress."""
        self._check_node(request.node)
        progress = sent = PullProgress(0, 0)
        registry_problem = None

        def record(latest: PullProgress) -> None:
            nonlocal progress
            progress = latest

        async def pull() -> PrismError | None:
            nonlocal registry_problem
            try:
                image, registry_problem = await self._pull(request, record)
                await (self._objects or self._store).complete(image, record)
                if request.save_as:
                    await self._store.save_as(image, request.save_as)
            except PrismError as error:
                if error.reason == PermissionDeniedError.reason and is_object(request.image):
                    # Only the former leader knows of this pull. The client repeats it.
                    return NotLeaderError("the leader has changed", retry_after_s=1.0)
                return error
            return None

        async with asyncio.TaskGroup() as tasks:
            pulling = tasks.create_task(pull())
            # Only this task writes, because a write that is cancelled midway makes the next write
            # fail.
            while not (await asyncio.wait([pulling], timeout=_PROGRESS_INTERVAL_S))[0]:
                if progress != sent:
                    sent = progress
                    await context.write(self._progress(sent))
        if error := pulling.result():
            raise error
        self._store.content.on_change()  # the leader may be waiting for this copy
        response = self._progress(progress)
        response.registry_problem = registry_problem or ""
        if request.image.startswith(SNAPSHOT):
            response.image.references.append(request.image)
            response.image.copies.add(node_id=self._node_id, node_name=self._node_name)
        else:
            stored = self._find(request.image)
            response.image.CopyFrom(self._to_proto(stored))
            for layer in self._store.record(stored.image).layers:
                response.layer_bytes[layer.digest] = layer.size_bytes
        await context.write(response)

    async def _pull(
        self, request: image_pb2.PullImageRequest, on_progress: OnProgress
    ) -> tuple[Image, str | None]:
        """Return the image for a request, and the `registry_problem`."""
        image = request.image
        accepts_cached = request.accept_cached and not image.startswith(SNAPSHOT)
        try:
            if is_object(image) and self._objects is not None:
                return await self._objects.pull(image, on_progress), None
            cached = None
            with contextlib.suppress(ImageError):  # the registry may replace a damaged image
                cached = self._store.find(image) if accepts_cached else None
            pulled = await self._store.pull(
                image,
                on_progress,
                size_bytes_max=request.size_bytes_max,
                waits_if_busy=cached is None,
            )
            return pulled, None
        except RegistryError as error:
            if not accepts_cached or (cached := self._store.find(image)) is None:
                raise
            return cached, error.message

    def _progress(self, progress: PullProgress) -> image_pb2.PullImageResponse:
        return image_pb2.PullImageResponse(
            node_id=self._node_id,
            node_name=self._node_name,
            done_bytes=progress.done_bytes,
            total_bytes=progress.total_bytes,
        )

    async def ListImages(
        self, request: image_pb2.ListImagesRequest, context: Context
    ) -> image_pb2.ListImagesResponse:
        """Return a page of the images of this node, the most recently used first."""
        self._check_node(request.node)
        page, token = cut_page(self._store.list(), request.page_token)
        images = [self._to_proto(each) for each in page]
        for image in images:
            image.ClearField("config")
        return image_pb2.ListImagesResponse(images=images, next_page_token=token)

    async def GetImage(
        self, request: image_pb2.GetImageRequest, context: Context
    ) -> image_pb2.Image:
        """Return one image."""
        self._check_node(request.node)
        stored = self._find(request.image)
        image = self._to_proto(stored)
        image.config_json = self._store.read_config(stored.image).decode(errors="replace")
        return image

    async def DeleteImage(
        self, request: image_pb2.DeleteImageRequest, context: Context
    ) -> image_pb2.DeleteImageResponse:
        """Remove an object or a tag."""
        self._check_node(request.node)
        await self._store.remove(request.image)
        return image_pb2.DeleteImageResponse(node_names=[self._node_name])

    async def PrepareImport(
        self, request: image_pb2.PrepareImportRequest, context: Context
    ) -> image_pb2.PrepareImportResponse:
        """Return the archives from which the import of a data set can copy."""
        self._check_node(request.node)
        bases = await data_sets.find_bases(self._store, request.image, request.last_version)
        return image_pb2.PrepareImportResponse(node=self._node_id, bases=bases)

    async def ImportImage(
        self, request_iterator: AsyncIterator[image_pb2.ImportImageRequest], context: Context
    ) -> image_pb2.ImportImageResponse:
        """Store the images of an archive."""
        first = await anext(request_iterator, None)
        if first is None:
            raise InvalidArgumentError("data: the archive is missing", field="data")
        self._check_node(first.node)
        owner, name = split_owner(first.image)
        if name:
            parse_image(name)
        elif first.rootfs or first.data_set_bytes:
            raise InvalidArgumentError(
                "image: give the image a name, because a root file system has none", field="image"
            )
        if first.data_set_bytes:
            data_set = await data_sets.receive(self._store, first, request_iterator)
            return image_pb2.ImportImageResponse(images=[self._to_proto(data_set)])
        if first.bases or first.HasField("copy"):
            raise InvalidArgumentError("bases: only a data set can have them", field="bases")
        with (
            storing("archive"),
            self._store.content.accounts.scratch(owner) as count,
            tempfile.NamedTemporaryFile(dir=self._store.scratch) as archive,
        ):
            try:
                size = await self._receive(archive, first.data, request_iterator, count)
                if not size:
                    raise InvalidArgumentError("data: the archive is empty", field="data")
                path = Path(archive.name)
                arguments = (self._store, path, first.image, first.size_bytes_max, first.lease)
                if first.rootfs:
                    stored = [await imports.import_rootfs(*arguments)]
                else:
                    stored = await imports.import_archive(*arguments)
            finally:
                await run_in_thread(archive.close)  # it takes long to remove a large file
        images = [self._to_proto(each) for each in stored]
        if parse_version(first.image)[0]:  # the catalogue gets the gaps of a recording
            for image, each in zip(images, stored, strict=True):
                image.config_json = self._store.read_config(each.image).decode(errors="replace")
        return image_pb2.ImportImageResponse(images=images)

    async def CommitSandbox(
        self, request: image_pb2.CommitSandboxRequest, context: Context
    ) -> image_pb2.Image:
        """Make an image of the disk of a sandbox."""
        _check_commit(request)
        stored = await self._committer.commit(
            request.sandbox,
            request.image,
            request.changes,
            request.settings_json,
            [posixpath.normpath(each) for each in request.exclude],
            request.size_bytes_max,
            is_cache=request.is_cache,
        )
        return self._to_proto(stored)

    async def ExportImage(
        self, request: image_pb2.ExportImageRequest, context: Context
    ) -> AsyncIterator[image_pb2.ExportImageResponse]:
        """Stream an image as an archive."""
        self._check_node(request.node)
        async with contextlib.aclosing(
            sending.export(self._store, request.image, request.tag)
        ) as parts:
            async for data in parts:
                yield image_pb2.ExportImageResponse(data=data)

    async def PushImage(
        self, request: image_pb2.PushImageRequest, context: Context
    ) -> image_pb2.PushImageResponse:
        """Send an image to a registry."""
        self._check_node(request.node)
        target = await sending.push(
            self._store,
            request.image,
            request.target,
            project_logins_only=request.project_logins_only,
        )
        return image_pb2.PushImageResponse(target=target, node_name=self._node_name)

    async def _receive(
        self,
        archive: IO[bytes],
        data: bytes,
        requests: AsyncIterator[image_pb2.ImportImageRequest],
        count: Callable[[int], None],
    ) -> int:
        """Write an archive to a file, and return its size.

        `count` is the callback of `Accounts.scratch`, which accounts for the disk space.

        Raises:
            OSError: The disk is almost full, or the archive is larger than the space for images.
        """
        size = checked_size = 0
        await run_in_thread(archive.write, data)
        size += len(data)
        async for request in requests:
            await run_in_thread(archive.write, request.data)
            size += len(request.data)
            if size - checked_size >= _SPACE_CHECK_INTERVAL_BYTES:
                checked_size = size
                count(size)
                await self._store.content.collector.make_room(0)
        await run_in_thread(archive.flush)
        return size

    def _find(self, reference: str) -> StoredImage:
        """Return an image by its reference or digest."""
        stored = self._store.get(reference)
        if stored is None:
            raise NotFoundError(
                f"image {shorten(without_owner(reference))} is not on node {self._node_name}",
                reason="IMAGE_NOT_FOUND",
                metadata={"resource": "image"},
            )
        return stored

    def _to_proto(self, stored: StoredImage) -> image_pb2.Image:
        config = stored.image.config
        return image_pb2.Image(
            digest=stored.image.digest,
            content_digest=stored.content_digest,
            references=stored.references,
            size_bytes=stored.size_bytes,
            config=image_pb2.ImageConfig(
                user=config.user,
                env=config.environment,
                working_directory=config.working_directory,
                entrypoint=config.entrypoint,
                command=config.command,
                stop_signal=config.stop_signal,
                volumes=config.volumes,
            ),
            copies=[
                image_pb2.ImageCopy(
                    node_id=self._node_id,
                    node_name=self._node_name,
                    references=stored.references,
                    create_time=timestamp(stored.created_s),
                    last_use_time=timestamp(stored.last_used_s),
                    in_use=stored.in_use,
                )
            ],
        )

    def _check_node(self, node: str) -> None:
        if node not in ("", self._node_id, self._node_name):
            raise NotFoundError(
                f"no node {shorten(node)} here: this is node {self._node_name}; send the "
                "request to a control node",
                field="node",
            )


def _check_commit(request: image_pb2.CommitSandboxRequest) -> None:
    """Raise an InvalidArgumentError if a request is too large, or has an invalid excluded path."""
    sizes = {"settings_json": len(request.settings_json)}
    for field, items in (("changes", request.changes), ("exclude", request.exclude)):
        if len(items) > _CHANGES_MAX:
            text = f"{field}: there are {len(items)}; the maximum is {_CHANGES_MAX}"
            raise InvalidArgumentError(text, field=field)
        sizes[field] = sum(map(len, items))
    if (size := sum(sizes.values())) > _COMMIT_BYTES_MAX:
        field = max(sizes, key=sizes.__getitem__)
        raise InvalidArgumentError(
            f"{field}: the request has {size >> 10} KiB; "
            f"the maximum is {_COMMIT_BYTES_MAX >> 10} KiB",
            field=field,
        )
    for path in request.exclude:
        if not path.startswith("/") or not posixpath.normpath(path).strip("/"):
            text = f"exclude: {shorten(path)} cannot be left out: use an absolute path other than /"
            raise InvalidArgumentError(text, field="exclude")

"""Gets images from other nodes and regions: mostly those that were imported or built."""

import asyncio
import errno
import hashlib
import logging
from collections.abc import AsyncIterable, Callable
from functools import partial
from pathlib import Path
from typing import Final

import grpc.aio
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_agent.images.commits.layout import BLOBS, layer_digests, write_layout
from prism_agent.images.errors import ImageDiskFullError, ImageError
from prism_agent.images.fetches import Fetches
from prism_agent.images.image import Image, OwnedName
from prism_agent.images.pull import PullProgress
from prism_agent.images.source import ImageSource
from prism_agent.images.store import ImageStore
from prism_agent.registry.images import ImageCopies
from prism_common.errors import (
    CopyInProgressError,
    NodeUnreachableError,
    NotLeaderError,
    PermissionDeniedError,
    PrismError,
)
from prism_common.image_names import add_owner, parse_image, split_owner, without_owner
from prism_common.limits import MIB
from prism_common.rpc.channels import open_channel
from prism_common.rpc.status import RemoteError, from_rpc_error, to_status

logger = logging.getLogger(__name__)

#: Attempts of a transfer whose connection breaks, and the time between them.
_ATTEMPTS: Final = 4
_RETRY_S: Final = 1.0
#: The leader may have to wait for a node that hangs, and then for a region that does not answer.
_FIND_TIMEOUT_S: Final = 30.0
#: The free disk space is checked each time that this much has arrived.
_CHECK_BYTES: Final = 64 * MIB
_UNAVAILABLE: Final = grpc.StatusCode.UNAVAILABLE.value[0]
_NOT_FOUND: Final = "IMAGE_NOT_FOUND"
#: With these answers of its registry, an image can still be on another node.
_NOT_IN_REGISTRY: Final = frozenset(
    {_NOT_FOUND, "IMAGE_DENIED", "REGISTRY_UNREACHABLE", "REGISTRY_BUSY", "REGISTRY_CLOSED"}
)
#: With these answers of the leader, another region has the image, but this node may not get it.
_REFUSED: Final = frozenset({"REGION_NOT_ALLOWED", "QUOTA_EXCEEDED"})


class ClusterImages:
    """Provides the images of this node, of registries, and of other nodes.

    An image that was imported, committed or built in this or another region comes from a node that
    has it: in a public registry, somebody else could own the same name. For other images the
    registry is asked first.

    Args:
        images: The images of this node and of registries.
        store: Stores the images of other nodes.
        node_id: Id of this node.
        control: Returns the address of the leader; empty: there is no session now.
        copies: The copies of the images of snapshots in a registry; None: there are none.
    """

    def __init__(
        self,
        images: ImageSource,
        store: ImageStore,
        node_id: str,
        control: Callable[[], str],
        copies: ImageCopies | None = None,
    ) -> None:
        self._copies = copies
        self._images = images
        self._store = store
        self._node_id = node_id
        self._control = control
        self._fetches = Fetches()

    def find(self, reference: str) -> Image | None:
        """Return an image that is on this node, or None."""
        return self._images.find(reference)

    def load(self, digest: str, owner: str = "") -> Image | None:
        """Return the image of a sandbox or snapshot, or None if it is not on this node."""
        return self._images.load(digest, owner)

    def disk_copied(self, reference: str) -> None:
        """Do nothing: images of containers have no disks."""

    async def pull(self, reference: str, on_progress: Callable[[PullProgress], None]) -> Image:
        """Fetch an image from another node or from its registry.

        Raises:
            InvalidArgumentError: The reference is invalid.
            ImageError: The image cannot be used.
        """
        return await self.pull_exact(reference, "", on_progress)

    async def pull_exact(
        self,
        reference: str,
        digest: str,
        on_progress: Callable[[PullProgress], None],
        copy_tag: str = "",
    ) -> Image:
        """Fetch an image with a certain digest.

        Args:
            reference: The reference, which can belong to another image meanwhile.
            digest: The digest; empty: any.
            on_progress: Called when the progress changes.
            copy_tag: The tag of its copy in the registry; empty: there is none.

        Returns:
            The image. It has another digest if neither the registry nor a node has the right one.

        Raises:
            InvalidArgumentError: The reference is invalid.
            ImageError: The image cannot be used.
        """
        if self._store.problem or not self._control():
            return await self._images.pull(reference, on_progress)
        name = OwnedName.parse(reference).reference
        wanted = image_pb2.FindImageRequest(image=name, digest=digest)
        if found := await self._find_elsewhere(wanted, on_progress, local_only=True):
            return found
        if copy_tag and self._copies is not None:
            copy = await self._copies.fetch(copy_tag, name, digest, on_progress)
            if copy is not None:
                return copy
        try:
            image = await self._images.pull(reference, on_progress)
        except ImageError as error:
            return await self._replace_registry(wanted, on_progress, error)
        if digest in ("", image.digest):
            return image
        return await self._find_elsewhere(wanted, on_progress) or image

    async def refresh(
        self, reference: str, on_progress: Callable[[PullProgress], None], size_bytes_max: int
    ) -> Image:
        """Fetch the latest image with a reference, also if this node has an older one.

        Args:
            reference: The reference, with its owner.
            on_progress: Called when the progress changes.
            size_bytes_max: What the quota of the project leaves for a new image; 0: no limit.

        Raises:
            InvalidArgumentError: The reference is invalid.
            ImageError: The image cannot be used.
        """
        pull = partial(self._store.pull, reference, on_progress, size_bytes_max=size_bytes_max)
        if self._store.problem:
            return await pull()
        name = OwnedName.parse(reference).reference
        wanted = image_pb2.FindImageRequest(image=name, refresh=True)
        if found := await self._find_elsewhere(wanted, on_progress, local_only=True):
            return found
        try:
            return await pull()
        except ImageError as error:
            return await self._replace_registry(wanted, on_progress, error)

    async def _replace_registry(
        self,
        wanted: image_pb2.FindImageRequest,
        on_progress: Callable[[PullProgress], None],
        failure: ImageError,
    ) -> Image:
        """Fetch an image from another node after its registry has failed, or raise this failure."""
        if failure.reason in _NOT_IN_REGISTRY and (
            found := await self._find_elsewhere(wanted, on_progress, failure=failure)
        ):
            return found
        raise failure

    async def _find_elsewhere(
        self,
        wanted: image_pb2.FindImageRequest,
        on_progress: Callable[[PullProgress], None],
        *,
        local_only: bool = False,
        failure: ImageError | None = None,
    ) -> Image | None:
        """Fetch an image from another node; return None if that is not possible.

        Args:
            wanted: The image.
            on_progress: Called when the progress changes.
            local_only: Only an image that got its reference in a cluster.
            failure: What the registry has answered.

        Raises:
            ImageError: The image cannot be stored, or only a node has it that is lost.
            PrismError: Another region has it, but the project may not have it here.
        """
        request = image_pb2.FindImageRequest(local_only=local_only)
        request.MergeFrom(wanted)
        try:
            return await self.fetch(request, on_progress)
        except ImageError:
            raise
        except PrismError as error:
            if error.reason in _REFUSED or isinstance(error, NotLeaderError):
                raise
            if failure is not None and (note := error.metadata.get("regions")):
                raise type(failure)(f"{failure.message}; {note}", reason=failure.reason) from None
            if failure is not None and error.reason == "IMAGE_NODE_LOST":
                raise type(failure)(
                    f"{error.message} ({failure.message})", reason=error.reason
                ) from None
            if error.reason != _NOT_FOUND:
                # Such as: there is no leader now.
                logger.info(
                    "cannot ask other nodes for an image",
                    extra={"image": wanted.image, "error": error.message},
                )
            return None

    async def fetch(
        self, request: image_pb2.FindImageRequest, on_progress: Callable[[PullProgress], None]
    ) -> Image:
        """Fetch an image from another node. The layers that this node has are not transferred.

        Args:
            request: The image. It gets the reference `image` on this node. If that belongs to
                another image, it gets a tag with its digest, except with `refresh`.
            on_progress: Called when the progress changes.

        Raises:
            ImageError: The image cannot be stored.
            PrismError: No node has it, or the connection breaks again and again.
        """
        request.node_id = self._node_id
        #: The region that has the image, once the leader has named it.
        region = ""

        async def attempt(report: Callable[[PullProgress], None]) -> Image:
            nonlocal region
            if not (address := self._control()):
                raise NodeUnreachableError("this node has no session with the control plane")
            try:
                async with open_channel(address) as channel:
                    stub = image_pb2_grpc.ImageTransferServiceStub(channel)
                    found = await stub.FindImage(request, timeout=_FIND_TIMEOUT_S)
                    region = found.sender or found.origin
                    async with self._fetches.turn(found.sender):
                        return await self._copy(stub, request, found, report)
            except grpc.aio.AioRpcError as error:
                failure = from_rpc_error(error)
                region = failure.metadata.get("region", region)
                raise failure from None
            except OSError as error:
                kind = ImageDiskFullError if error.errno == errno.ENOSPC else ImageError
                raise kind(
                    f"image {without_owner(request.image)}: the node cannot store it: {error}"
                ) from None

        async def with_retries(report: Callable[[PullProgress], None]) -> Image:
            attempts_left = _ATTEMPTS
            while request.refresh or (image := self._find_here(request)) is None:
                try:
                    return await attempt(report)
                except (RemoteError, NodeUnreachableError) as error:
                    attempts_left -= 1
                    if not attempts_left or to_status(error).code != _UNAVAILABLE:
                        raise _final(error, request, region) from None
                await asyncio.sleep(_RETRY_S)
            return image

        return await self._fetches.run(request.SerializeToString(), with_retries, on_progress)

    def _find_here(self, request: image_pb2.FindImageRequest) -> Image | None:
        if request.digest:
            return self._images.load(request.digest)
        return self._images.find(request.image)

    async def _copy(
        self,
        stub: "image_pb2_grpc.ImageTransferServiceAsyncStub",
        request: image_pb2.FindImageRequest,
        found: image_pb2.FindImageResponse,
        on_progress: Callable[[PullProgress], None],
    ) -> Image:
        """Read the layers of an image that this node does not have, and store the image."""
        digest = f"sha256:{hashlib.sha256(found.config).hexdigest()}"
        if request.digest not in ("", digest):
            raise ImageError(
                f"image {without_owner(request.image)}: another node sent the image {digest}"
            )
        image = self._find_here(request)
        if image is not None and (not request.refresh or image.digest == digest):
            return image
        async with self._store.draft(request.image) as (draft, check_size):
            layout = draft / "layout"
            try:
                await asyncio.to_thread(write_layout, layout, found.config, found.layer_sizes)
                sizes = dict(zip(layer_digests(found.config), found.layer_sizes, strict=True))
            except ValueError as error:
                raise ImageError(f"image {without_owner(request.image)}: {error}") from None
            known = {each.digest for each in self._store.storage.layers().values()}
            missing = {key: size for key, size in sizes.items() if key not in known}
            download = _Download(sum(missing.values()), check_size, on_progress)
            for layer in missing:
                responses = stub.ReadLayer(
                    image_pb2.ReadLayerRequest(
                        image=request.image, digest=digest, layer=layer, node_id=self._node_id
                    )
                )
                await download.write(responses, layout / BLOBS / layer.removeprefix("sha256:"))
            reference = request.image
            if not request.refresh and (found.lacks_reference or self._images.find(reference)):
                owner, plain = split_owner(reference)
                other = parse_image(plain)._replace(tag=digest.replace(":", "-"), digest="")
                reference = add_owner(owner, str(other))
            # skopeo checks the digests of the layers.
            (stored,) = await self._store.import_archive(
                layout,
                reference,
                # Other nodes ask the registry first for an image that comes from there.
                is_local=request.local_only or request.refresh or bool(found.origin),
                origin=found.origin,
                is_trusted=True,
            )
        return stored.image


def _final(error: PrismError, request: image_pb2.FindImageRequest, region: str) -> PrismError:
    """Return the error of a transfer that is not tried again.

    Args:
        error: What the leader has answered.
        request: The image.
        region: The region that has it; empty: none is known. The name belongs to that region's
            image, so the result is an ImageError, after which no registry is asked.
    """
    if request.refresh and error.reason == PermissionDeniedError.reason:
        # Only the former leader knows of this pull. The client repeats it.
        return NotLeaderError("the leader has changed", retry_after_s=_RETRY_S)
    if not region or error.reason in (CopyInProgressError.reason, *_REFUSED):
        return error
    return ImageError(
        f"image {without_owner(request.image)}: the copy from the region {region} has failed: "
        f"{error.metadata.get('regions', error.message)}"
    )


class _Download:
    """Writes layers to files.

    Args:
        total_bytes: Size of all layers.
        check_size: Called with the size of what was written from time to time.
        on_progress: Called when the progress changes.
    """

    def __init__(
        self,
        total_bytes: int,
        check_size: Callable[[int], None],
        on_progress: Callable[[PullProgress], None],
    ) -> None:
        self._total_bytes = total_bytes
        self._done_bytes = 0
        self._checked_bytes = -_CHECK_BYTES
        self._check_size = check_size
        self._on_progress = on_progress

    async def write(
        self,
        responses: AsyncIterable[image_pb2.ReadLayerResponse],
        path: Path,
    ) -> None:
        """Write a layer to a new file.

        Raises:
            OSError: It cannot be written.
            ImageDiskFullError: The node has no space for the image.
        """
        with path.open("xb") as file:
            async for response in responses:
                await asyncio.to_thread(file.write, response.data)
                self._done_bytes += len(response.data)
                if self._done_bytes - self._checked_bytes >= _CHECK_BYTES:
                    self._checked_bytes = self._done_bytes
                    await asyncio.to_thread(self._check_size, self._done_bytes)
                self._on_progress(
                    PullProgress(self._done_bytes, max(self._total_bytes, self._done_bytes))
                )

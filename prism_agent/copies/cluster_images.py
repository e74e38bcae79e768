"""Gets images from other nodes and regions: mostly those that were imported or built."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Collection
from functools import partial
from typing import Final

import grpc.aio
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_agent.chunks.fetcher import DataUnavailableError, Source, SourceError
from prism_agent.chunks.neighbours import Channels, NodeSource
from prism_agent.images.errors import ImageError, ImageRemovedError, ImageUnusableError
from prism_agent.images.fetches import Fetches
from prism_agent.images.image import Image, OwnedName
from prism_agent.images.loading import Offer
from prism_agent.images.manifests import digest_of
from prism_agent.images.pull import PullProgress
from prism_agent.images.records import ImageRecord, content_digest
from prism_agent.images.source import ImageSource
from prism_agent.images.store import ImageStore
from prism_agent.object_store.bucket import Bucket
from prism_agent.object_store.folders import FOLDER, StoreSource
from prism_contract.errors import (
    CopyInProgressError,
    NodeUnreachableError,
    NotLeaderError,
    PermissionDeniedError,
    PrismError,
)
from prism_contract.image_names import parse_image, split_owner, without_owner
from prism_contract.rpc.channels import open_channel
from prism_contract.rpc.status import RemoteError, from_rpc_error, to_status
from prism_contract.rpc.tls import PeerRole

logger = logging.getLogger(__name__)

#: Attempts of a transfer whose connection breaks, and the time between them.
_ATTEMPTS: Final = 4
_RETRY_S: Final = 1.0
#: The leader may have to wait for a node that hangs, and then for a region that does not answer.
_FIND_TIMEOUT_S: Final = 30.0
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
        bucket: The object store; None: this node has none.
    """

    def __init__(
        self,
        images: ImageSource,
        store: ImageStore,
        node_id: str,
        control: Callable[[], str],
        bucket: Bucket | None = None,
    ) -> None:
        self._bucket = bucket
        self._images = images
        self._store = store
        self._node_id = node_id
        self._control = control
        self._fetches = Fetches()
        self._channels = Channels()
        store.ask_cluster = self._ask_before_pull
        store.forgeries.report = self._report_forgery
        store.loader.find_sources = self._find_sources

    def find(self, reference: str) -> Image | None:
        """Return an image that is on this node, or None."""
        return self._images.find(reference)

    def load(self, digest: str, owner: str) -> Image | None:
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
        self, reference: str, digest: str, on_progress: Callable[[PullProgress], None]
    ) -> Image:
        """Fetch an image with a certain digest.

        Args:
            reference: The reference, which can belong to another image meanwhile.
            digest: The digest; empty: any.
            on_progress: Called when the progress changes.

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
            note = "; ".join(filter(None, map(error.metadata.get, ("similar", "regions"))))
            if failure is not None and note:
                raise type(failure)(f"{failure.message}; {note}", reason=failure.reason) from None
            # The name belongs to an image of the cluster. In a registry, anybody could own it.
            if error.reason == "IMAGE_NODE_LOST" and (failure is not None or not wanted.digest):
                raise ImageUnusableError(error.message, reason=error.reason) from None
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
        """Fetch an image from another node. The chunks that this node has are not transferred.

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
        #: Whether the leader has said that the name belongs to an image of the cluster.
        is_saved = False

        async def attempt(report: Callable[[PullProgress], None]) -> Image:
            nonlocal region, is_saved
            try:
                # The leader commits a removal before it tells the nodes. So if its answer names
                # an image that is then removed, the order to remove it comes after this line.
                with self._store.watch_removals() as removed:
                    found = await self._ask_leader(request)
                    region = found.sender or found.origin
                    is_saved |= found.is_local and not request.digest
                    return await self._copy(request, found, report, removed)
            except RemoteError as error:
                region = error.metadata.get("region", region)
                raise

        async def with_retries(report: Callable[[PullProgress], None]) -> Image:
            attempts_left = _ATTEMPTS
            while request.refresh or (image := self._find_here(request)) is None:
                try:
                    return await attempt(report)
                except ImageRemovedError:
                    continue  # the name may belong to a new image now
                except (RemoteError, NodeUnreachableError) as error:
                    attempts_left -= 1
                    is_replaced = is_saved and not region and error.reason == _NOT_FOUND
                    may_pass = is_replaced or to_status(error).code == _UNAVAILABLE
                    if not attempts_left or not may_pass:
                        raise _final(error, request, region, is_saved=is_saved) from None
                await asyncio.sleep(_RETRY_S)
            return image

        return await self._fetches.run(request.SerializeToString(), with_retries, on_progress)

    def _find_here(self, request: image_pb2.FindImageRequest) -> Image | None:
        if request.digest:
            return self._images.load(request.digest, split_owner(request.image)[0])
        return self._images.find(request.image)

    async def _copy(
        self,
        request: image_pb2.FindImageRequest,
        found: image_pb2.FindImageResponse,
        on_progress: Callable[[PullProgress], None],
        removed: Collection[OwnedName],
    ) -> Image:
        """Store an image that the leader has found. Most of its data comes when it is read."""
        digest = digest_of(found.config)
        if request.digest not in ("", digest):
            raise ImageError(
                f"image {without_owner(request.image)}: another node sent the image {digest}"
            )
        image = self._find_here(request)
        if image is not None and (not request.refresh or image.digest == digest):
            return image
        name = OwnedName.parse(request.image)
        if not request.refresh and (found.lacks_reference or self._images.find(request.image)):
            other = parse_image(name.name)._replace(tag=digest.replace(":", "-"), digest="")
            name = name._replace(name=str(other))
        # Other nodes ask the registry first for an image that comes from there.
        is_local = request.local_only or request.refresh or bool(found.origin)
        offer, leader = self._offer(request.image, found)
        origin = found.origin if is_local else None
        try:
            return await self._store.adopt(name, found.config, offer, origin, on_progress, removed)
        except DataUnavailableError as error:
            # What the leader has answered says whether it helps to try again.
            if leader.error is not None:
                raise from_rpc_error(leader.error) from None
            raise ImageError(f"image {without_owner(request.image)}: {error.message}") from None

    async def _ask_before_pull(
        self, name: OwnedName, digest: str, on_progress: Callable[[PullProgress], None]
    ) -> Offer | None:
        """Do what `AskCluster` describes."""
        request = image_pb2.FindImageRequest(
            image=name.reference, digest=digest, node_id=self._node_id, before_pull=True
        )

        async def ask(_: object) -> Offer | None:
            try:
                return self._offer(name.reference, await self._ask_leader(request))[0]
            except PrismError as error:
                if error.reason == CopyInProgressError.reason:
                    raise
                return None

        return await self._fetches.run(request.SerializeToString(), ask, on_progress)

    async def locate(self, reference: str) -> tuple[image_pb2.FindImageResponse, list[Source]]:
        """Return what the leader says about a snapshot, and the sources of its disk.

        Raises:
            PrismError: The leader does not find it, or does not answer.
        """
        request = image_pb2.FindImageRequest(image=reference, node_id=self._node_id)
        found = await self._ask_leader(request)
        near = self._near(found, image_pb2.ReadChunksRequest(image=reference))
        return found, [*near, self._leader(reference, "", "region" if found.sender else "leader")]

    async def _ask_leader(self, request: image_pb2.FindImageRequest) -> image_pb2.FindImageResponse:
        async with self._calling_leader() as leader:
            return await leader.FindImage(request, timeout=_FIND_TIMEOUT_S)

    @contextlib.asynccontextmanager
    async def _calling_leader(
        self,
    ) -> AsyncIterator["image_pb2_grpc.ImageTransferServiceAsyncStub"]:
        if not (address := self._control()):
            raise NodeUnreachableError("this node has no session with the control plane")
        try:
            async with open_channel(address) as channel:
                yield image_pb2_grpc.ImageTransferServiceStub(channel)
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error) from None

    async def _report_forgery(self, record: ImageRecord) -> None:
        request = image_pb2.ReportForgeryRequest(
            image=record.asked_as, digest=record.digest, content_digest=record.content_digest,
            node_id=self._node_id,
        )  # fmt: skip
        # The image of a move has no reference. The error of the move says what has happened.
        for _ in range(_ATTEMPTS if record.asked_as else 0):
            with contextlib.suppress(PrismError):  # the log of this node has it too
                async with self._calling_leader() as leader:
                    await leader.ReportForgery(request, timeout=_FIND_TIMEOUT_S)
                return
            await asyncio.sleep(_RETRY_S)

    def _offer(
        self, reference: str, found: image_pb2.FindImageResponse
    ) -> tuple[Offer, NodeSource]:
        """Return the sources of an image, and the last of them, which is the leader.

        Raises:
            ImageError: The layers are not those that the leader has checked.
        """
        digest = digest_of(found.config)
        if content_digest(digest, found.layer_blobs) != found.content_digest:
            raise ImageError(
                f"image {without_owner(reference)}: another node has described it wrongly"
            )
        sources = self._near(found, image_pb2.ReadChunksRequest(digest=digest))
        leader = self._leader(reference, digest, "region" if found.sender else "leader")
        return Offer([*found.layer_blobs], [*sources, leader], reference, not sources), leader

    def _near(
        self, found: image_pb2.FindImageResponse, request: image_pb2.ReadChunksRequest
    ) -> list[Source]:
        """Return the sources that need no leader: the neighbours, and then the object store."""
        sources: list[Source] = []
        for each in found.neighbours:
            node = each.name if each.is_certified else ""
            channel = partial(self._channels.get, each.address, PeerRole.AGENT, node)
            sources.append(NodeSource(f"node {each.name}", "neighbour", channel, request))
        bucket, stored = self._bucket, found.stored
        if bucket is not None and bucket.name == stored.store and FOLDER.fullmatch(stored.folder):
            sources.append(StoreSource(bucket, stored.folder))
        return sources

    def _leader(self, reference: str, digest: str, kind: str = "leader") -> NodeSource:
        """Return the source that asks whichever node has an image."""
        request = image_pb2.ReadChunksRequest(image=reference, digest=digest, node_id=self._node_id)
        return NodeSource("the leader", kind, self._channel_to_leader, request)

    def sources_of_move(
        self, move_id: str, source: image_pb2.Neighbour, digest: str = ""
    ) -> list[Source]:
        """Return the sources of the disks of a move, or of the image with a digest."""
        request = image_pb2.ReadChunksRequest(move_id=move_id, digest=digest, node_id=self._node_id)
        name = source.name if source.is_certified else ""
        channel = partial(self._channels.get, source.address, PeerRole.AGENT, name)
        return [
            NodeSource(f"node {source.name}", "neighbour", channel, request),
            NodeSource("the leader", "leader", self._channel_to_leader, request),
        ]

    def _channel_to_leader(self) -> grpc.Channel:
        if not (address := self._control()):
            raise SourceError("this node has no session with it")
        return self._channels.get(address, PeerRole.CONTROL, "")

    def _find_sources(self, record: ImageRecord) -> list[Source]:
        return [self._leader(record.asked_as, record.digest)] if record.asked_as else []

    def close(self) -> None:
        """End the connections to other nodes."""
        self._channels.close()


def _final(
    error: PrismError, request: image_pb2.FindImageRequest, region: str, *, is_saved: bool
) -> PrismError:
    """Return the error of a transfer that is not tried again.

    Args:
        error: What the leader has answered.
        request: The image.
        region: The region that has it; empty: none is known. The name belongs to that region's
            image, so the result is an ImageError, after which no registry is asked.
        is_saved: Whether the name belongs to an image of the cluster. That has the same effect.
    """
    if request.refresh and error.reason == PermissionDeniedError.reason:
        # Only the former leader knows of this pull. The client repeats it.
        return NotLeaderError("the leader has changed", retry_after_s=_RETRY_S)
    if not (region or is_saved) or error.reason in (CopyInProgressError.reason, *_REFUSED):
        return error
    if not region:
        text = f"image {without_owner(request.image)}: {error.message}"
        return ImageUnusableError(text, reason=error.reason)
    # The image of a snapshot can have lost its name. Its digest keeps any other one out.
    if request.digest and request.local_only and error.reason == _NOT_FOUND:
        return error
    return ImageError(
        f"image {without_owner(request.image)}: the copy from the region {region} has failed: "
        f"{error.metadata.get('regions', error.message)}"
    )

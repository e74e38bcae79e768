"""Gets images from other nodes and regions: mostly those that were imported or built."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Final

import grpc.aio
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_agent.data.chunks.fetcher import DataUnavailableError, Source, SourceError
from prism_agent.data.chunks.neighbours import Channels, NodeSource
from prism_agent.data.content.progress import Fetches, OnProgress, PullProgress
from prism_agent.data.images.errors import ImageError
from prism_agent.data.images.image import Image, OwnedName
from prism_agent.data.images.manifests import digest_of
from prism_agent.data.images.offers import Offer
from prism_agent.data.images.records import ImageRecord, content_digest
from prism_agent.data.images.source import ImageSource
from prism_agent.data.images.store import ImageStore
from prism_agent.data.object_store.bucket import Bucket
from prism_agent.data.object_store.folders import FOLDER, StoreSource
from prism_contract.errors import (
    CopyInProgressError,
    NodeUnreachableError,
    PermissionDeniedError,
    PrismError,
)
from prism_contract.image_names import SNAPSHOT, without_owner
from prism_contract.rpc.channels import open_channel
from prism_contract.rpc.status import RemoteError, from_peer_error, to_status
from prism_contract.rpc.tls import PeerRole
from prism_daemon_base.objects import is_object, replaced_mount

#: Maximum attempts of a transfer whose connection breaks.
_ATTEMPTS: Final = 4
#: Pause before a failed transfer or call is tried again.
_RETRY_S: Final = 1.0
#: The leader may have to wait for a node that hangs, and then for a region that does not respond.
_FIND_TIMEOUT_S: Final = 30.0
#: Timeout of `_has_replica`. It is short, because reads of programs wait for the response.
_REPLICA_TIMEOUT_S: Final = 3.0
_UNAVAILABLE: Final = grpc.StatusCode.UNAVAILABLE.value[0]
_NOT_FOUND: Final = "IMAGE_NOT_FOUND"
#: After these errors of the registry, the image may still be found on another node.
_NOT_IN_REGISTRY: Final = frozenset(
    {_NOT_FOUND, "IMAGE_DENIED", "REGISTRY_UNREACHABLE", "REGISTRY_BUSY", "REGISTRY_CLOSED"}
)
#: Only after these answers of the leader is a name the tag of a registry: no region has it, or no
#: sandbox waits for it to be resolved. After any other error, the name may be that of an object.
_NOT_AN_OBJECT: Final = frozenset({_NOT_FOUND, PermissionDeniedError.reason})


class ClusterImages:
    """Provides the images of this node, of registries, and of other nodes.

    Objects come from other nodes. Other names are tags of registries, unless the leader finds them
    in another region. The leader is asked first, because somebody else could own the name in a
    public registry. So a pull fails while there is no leader.

    Args:
        images: The images of this node and of registries.
        store: Stores the images of other nodes.
        node_id: Id of this node.
        control: Returns the address of the leader; empty if there is no session now.
        bucket: The object store; None means that this node has none.
        is_standalone: Whether this node has no control plane, and so no leader to ask.
    """

    def __init__(
        self,
        images: ImageSource,
        store: ImageStore,
        node_id: str,
        control: Callable[[], str],
        bucket: Bucket | None = None,
        *,
        is_standalone: bool = False,
    ) -> None:
        self._is_standalone = is_standalone
        self._bucket = bucket
        self._images = images
        self._store = store
        self._node_id = node_id
        self._control = control
        #: Called in a thread before a read through the leader. Blocks during an election.
        self.wait_for_leader: Callable[[], None] = lambda: None
        self._fetches = Fetches()
        self._channels = Channels()
        store.puller.ask_cluster = self._ask_before_pull
        store.forgeries.report = self._report_forgery
        store.retention.ask_for_replica = self._has_replica
        store.offers.find_sources = self._find_sources

    def find(self, reference: str) -> Image | None:
        """Return an image that is on this node, or None."""
        return self._images.find(reference)

    def load(self, digest: str, owner: str) -> Image | None:
        """Return the image of a sandbox or snapshot, or None if it is not on this node."""
        return self._images.load(digest, owner)

    async def pull(self, reference: str, on_progress: OnProgress) -> Image:
        """Fetch an object from other nodes, or a tag from its registry.

        If the name now refers to an object, this call waits until a new assignment cancels it.

        Raises:
            InvalidArgumentError: The reference is invalid.
            PrismError: The image cannot be fetched or used.
        """
        wanted = image_pb2.FindImageRequest(image=OwnedName.parse(reference).reference)
        if is_object(reference):
            try:
                return await self._fetch(wanted, on_progress)
            except RemoteError as error:
                if not error.message.startswith("image "):
                    error.message = f"image {without_owner(reference)}: {error.message}"
                raise
        if self._store.problem or self._is_standalone:
            return await self._images.pull(reference, on_progress)
        if found := await self._ask_for_tag(wanted, on_progress):
            return found
        try:
            return await self._images.pull(reference, on_progress)
        except ImageError as error:
            wanted.after_registry = True
            if error.reason in _NOT_IN_REGISTRY and (
                found := await self._ask_for_tag(wanted, on_progress, error)
            ):
                return found
            raise

    async def complete(self, image: Image, on_progress: Callable[[PullProgress], None]) -> None:
        """Get all data of an image that this node lacks."""
        await self._images.complete(image, on_progress)

    async def wait_for_pin(self, name: str, digest: str, on_progress: OnProgress) -> None:
        """Ask the leader to pin the object behind a mounted name. Runs until cancelled.

        Args:
            name: The name of an image or a snapshot, with its owner.
            digest: As in prism.sandbox.v1.Mount.
            on_progress: Called while the image comes from its registry.

        Raises:
            PrismError: Nobody has it, or it cannot be used.
        """
        request = image_pb2.FindImageRequest(
            image=name, digest=digest, node_id=self._node_id, to_mount=True
        )
        if name.startswith(SNAPSHOT):
            await self._ask_for_pin(request)
            return
        image = self._images.find(name)
        if image is None or digest not in ("", image.digest):
            hint = await self._ask_for_pin(request, may_miss=True)
            try:
                image = await self._images.pull(name, on_progress)
            except ImageError as error:
                request.after_registry = True
                if error.reason in _NOT_IN_REGISTRY:
                    await self._ask_for_pin(request, may_miss=True)
                if hint not in error.message:  # all callers of one pull get the same error
                    error.message += f"; {hint}"
                raise
        if digest not in ("", image.digest):
            raise replaced_mount(name)
        request.digest = image.digest
        request.has_pulled = True
        with self._store.keep(image):
            await self._ask_for_pin(request)

    async def _ask_for_pin(
        self, request: image_pb2.FindImageRequest, *, may_miss: bool = False
    ) -> str:
        """Retry until cancelled. With `may_miss`, return a hint if the name is not found."""
        attempts_left = _ATTEMPTS
        while True:
            try:
                key = request.SerializeToString()
                await self._fetches.run(key, lambda _: self._ask_leader(request), lambda _: None)
                attempts_left = _ATTEMPTS
            except PrismError as error:
                if may_miss and error.reason == _NOT_FOUND:
                    return error.metadata.get("similar", "")
                attempts_left -= 1
                if not attempts_left or to_status(error).code != _UNAVAILABLE:
                    raise
            await asyncio.sleep(_RETRY_S)

    async def _ask_for_tag(
        self,
        wanted: image_pb2.FindImageRequest,
        on_progress: OnProgress,
        failure: ImageError | None = None,
    ) -> Image | None:
        """Return the image that the leader has for a tag, or None.

        Raises:
            ImageError: It cannot be stored; or the `failure` of its registry, with a hint.
            PrismError: The leader does not answer; or another region has the image, but is
                unreachable, or may not send it here.
        """
        try:
            return await self._fetch(wanted, on_progress)
        except PrismError as error:
            if isinstance(error, ImageError) or error.reason not in _NOT_AN_OBJECT:
                raise
            note = "; ".join(filter(None, map(error.metadata.get, ("similar", "regions"))))
            if failure is not None and note:
                raise type(failure)(
                    f"{failure.message}; {note}",
                    reason=failure.reason,
                    retry_after_s=failure.retry_after_s,
                ) from None
            return None

    async def _fetch(self, request: image_pb2.FindImageRequest, on_progress: OnProgress) -> Image:
        """Fetch an image from other nodes. The chunks that this node has are not transferred.

        Raises:
            ImageError: The image cannot be stored.
            PrismError: No node has it, or the connection breaks repeatedly.
        """
        request.node_id = self._node_id

        async def with_retries(report: OnProgress) -> Image:
            attempts_left = _ATTEMPTS
            while (image := self._images.find(request.image)) is None:
                try:
                    return await self._copy(request.image, await self._ask_leader(request), report)
                except (RemoteError, NodeUnreachableError) as error:
                    attempts_left -= 1
                    if not attempts_left or to_status(error).code != _UNAVAILABLE:
                        raise
                await asyncio.sleep(_RETRY_S)
            return image

        return await self._fetches.run(request.SerializeToString(), with_retries, on_progress)

    async def _copy(
        self, reference: str, found: image_pb2.FindImageResponse, on_progress: OnProgress
    ) -> Image:
        """Store an image that the leader has found. Most of its data is fetched on demand."""
        name = OwnedName.parse(reference)
        is_kept = is_object(reference) and not found.is_cache
        offer, leader = self._offer(reference, found)
        try:
            return await self._store.adopt(name, found.config, offer, is_kept, on_progress)
        except DataUnavailableError as error:
            # The leader's error determines whether a retry can help.
            if leader.error is not None:
                raise from_peer_error(leader.error, "the leader") from None
            raise ImageError(f"image {name}: {error.message}") from None

    async def _ask_before_pull(
        self, name: OwnedName, digest: str, on_progress: Callable[[PullProgress], None]
    ) -> Offer | None:
        """Return other nodes that have an image; if None, pull it here. See `AskCluster`."""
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
        """Return what the leader says about a snapshot, and the sources of its data.

        Raises:
            PrismError: The leader does not find it, or does not respond.
        """
        request = image_pb2.FindImageRequest(image=reference, node_id=self._node_id)
        found = await self._ask_leader(request)
        direct_sources = self._direct_sources(found, image_pb2.ReadChunksRequest(image=reference))
        return found, [
            *direct_sources,
            self._leader_source(reference, "", "region" if found.sender else "leader"),
        ]

    def find_from_thread(self, reference: str) -> image_pb2.FindImageResponse:
        """Return what the leader says about a snapshot. Blocking. Raises a PrismError."""
        request = image_pb2.FindImageRequest(image=reference, node_id=self._node_id)
        try:
            leader = image_pb2_grpc.ImageTransferServiceStub(self._channel_to_leader())
            return leader.FindImage(request, timeout=_FIND_TIMEOUT_S)
        except grpc.RpcError as error:
            raise from_peer_error(error, "the leader") from None
        except (SourceError, ValueError):  # the channel may be closed
            raise NodeUnreachableError("this node has no session with the control plane") from None

    def through_leader(self, reference: str) -> Source:
        """Return a source that reads a snapshot through the leader, from any node that has it."""
        return self._leader_source(reference, "")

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
            raise from_peer_error(error, "the leader") from None

    async def _has_replica(self, record: ImageRecord) -> bool | None:
        """Return whether another replica of an image exists; None if the leader is unreachable."""
        # Each of its objects has the same data, but a sandbox may pin only one of them.
        has_answered = False
        try:
            async with asyncio.timeout(_REPLICA_TIMEOUT_S):
                for reference in dict.fromkeys((record.asked_as, *filter(is_object, record.names))):
                    request = image_pb2.FindImageRequest(image=reference, node_id=self._node_id)
                    try:
                        if (await self._ask_leader(request)).has_replica:
                            return True
                        has_answered = True
                    except PrismError as error:
                        has_answered |= to_status(error).code != _UNAVAILABLE
        except TimeoutError:
            return None
        return False if has_answered else None

    async def _report_forgery(self, record: ImageRecord) -> None:
        request = image_pb2.ReportForgeryRequest(
            image=record.asked_as,
            digest=record.digest,
            content_digest=record.content_digest,
            node_id=self._node_id,
        )
        # The image of a move has no reference. The error of the move says what has happened.
        for _ in range(_ATTEMPTS if record.asked_as else 0):
            with contextlib.suppress(PrismError):  # this node has also logged the forgery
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
        sources = self._direct_sources(found, image_pb2.ReadChunksRequest(digest=digest))
        leader = self._leader_source(reference, digest, "region" if found.sender else "leader")
        is_far = found.is_cache or not sources
        return Offer([*found.layer_blobs], [*sources, leader], reference, is_far), leader

    def _direct_sources(
        self, found: image_pb2.FindImageResponse, request: image_pb2.ReadChunksRequest
    ) -> list[Source]:
        """Return the sources that need no leader: the neighbours, and then the object store."""
        sources: list[Source] = []
        for each in found.neighbours:
            node = each.name if each.is_certified else ""
            channel = partial(self._channels.get, each.address, PeerRole.AGENT, node)
            sources.append(NodeSource(f"node {each.name}", "neighbour", channel, request))
        bucket = self._bucket
        stored = found.stored
        if bucket is not None and bucket.name == stored.store and FOLDER.fullmatch(stored.folder):
            sources.append(StoreSource(bucket, stored.folder))
        return sources

    def _leader_source(self, reference: str, digest: str, kind: str = "leader") -> NodeSource:
        """Return a source that reads an image through the leader, from any node that has it."""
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
        self.wait_for_leader()
        if not (address := self._control()):
            raise SourceError("this node has no session with it")
        return self._channels.get(address, PeerRole.CONTROL, "")

    def _find_sources(self, record: ImageRecord) -> list[Source]:
        return [self._leader_source(record.cluster_name, record.digest)]

    def close(self) -> None:
        """End the connections to other nodes."""
        self._channels.close()

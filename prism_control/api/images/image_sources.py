"""ImageTransferService and ChunkService: give a node the images of other nodes and regions."""

from collections.abc import AsyncIterator
from typing import Any, NamedTuple

from prism.image.v1 import image_pb2 as pb
from prism.image.v1 import image_pb2_grpc
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.errors import PermissionDeniedError, PrismError
from prism_contract.image_names import (
    SHARED,
    SNAPSHOT,
    add_owner,
    check_digest,
    parse_image,
    short_name,
    snapshot_name,
    split_owner,
    without_owner,
)
from prism_contract.names import shorten
from prism_control.api import records, validation
from prism_control.api.agent_calls import AGENT_TIMEOUT_S, open_call, pass_on
from prism_control.api.context import ApiContext, latest_machine
from prism_control.api.copies.regions import Sender
from prism_control.api.copies.table import Copy, CopyTable
from prism_control.api.forward import Context
from prism_control.api.images.first_pulls import FirstPulls
from prism_control.api.images.forgeries import Forgeries
from prism_control.api.images.references import nearest_name
from prism_control.api.images.search import (
    FoundImages,
    digest_of,
    find_images,
    is_made_here,
    latest,
    not_found,
    read_layer,
)
from prism_control.api.snapshots.disk_sources import DiskSources, authenticate_node
from prism_control.api.snapshots.search import describe_snapshot, row_of
from prism_control.state.machine import Machine
from prism_control.state.model import NodeRow


class _Need(NamedTuple):
    """Why a node may read an image.

    Attributes:
        reference: The image, or the snapshot that needs it. Its owner does not come from the node.
        needed_by: Ids of the sandboxes and pulls that wait for it.
        request: The request for the other nodes.
    """

    machine: Machine
    reader: NodeRow
    reference: str
    needed_by: list[str]
    request: pb.FindImageRequest

    @property
    def owner(self) -> str:
        return split_owner(self.reference)[0]

    @property
    def name(self) -> str:
        """The short reference of the image, with the owner."""
        return add_owner(self.owner, short_name(without_owner(self.request.image)))

    @property
    def snapshot(self) -> str:
        """The reference of the snapshot that needs the image; empty: none does."""
        return self.reference if self.reference.startswith(SNAPSHOT) else ""

    def for_regions(self) -> dict[str, Any]:
        """Return the fields that name the image in a request to another region."""
        return {
            "image": without_owner(self.name),
            "snapshot": snapshot_name(without_owner(self.reference)),
            "shared": self.owner == SHARED,
        }


class ImageTransferServicer(
    image_pb2_grpc.ImageTransferServiceServicer, image_pb2_grpc.ChunkServiceServicer
):
    """Implements ImageTransferService and ChunkService on a control node, for agents."""

    def __init__(self, api: ApiContext, copies: CopyTable) -> None:
        self._api = api
        self._copies = copies
        self._found = FoundImages()
        self._snapshots = DiskSources(api, copies)
        self._first_pulls = FirstPulls(api, lambda node: copies.needs(api.machine(), node))
        self._forgeries = Forgeries(api, self._first_pulls)

    async def FindImage(
        self, request: pb.FindImageRequest, context: Context
    ) -> pb.FindImageResponse:
        """Find an image or a snapshot for a node that needs it."""
        if request.image.startswith(SNAPSHOT):
            return await self._snapshots.find(request, context)
        need = await self._check(request, context)
        if request.before_pull:
            image = await self._first_pulls.find(
                need.machine, need.reader, need.reference, request.digest
            )
        else:
            image = await self._find(need)
        self._found.add(need.reader.id, short_name(request.image), image)
        return image

    async def ReportForgery(
        self, request: pb.ReportForgeryRequest, context: Context
    ) -> pb.ReportForgeryResponse:
        """Take the report of a node that has found a forged image."""
        parse_image(without_owner(request.image))
        machine = await latest_machine(self._api, context)
        reporter = machine.find_node(validation.check_reference(request.node_id, "node_id"))
        authenticate_node(reporter, context)
        await self._forgeries.report(reporter, request)
        return pb.ReportForgeryResponse()

    async def ReadChunks(  # type: ignore[override]  # encoded already
        self, request: pb.ReadChunksRequest, context: Context
    ) -> AsyncIterator[bytes]:
        """Read chunks of a layer or of a disk from a node or a region that has them."""
        request.stored_folder = ""  # the leader chooses what a node reads
        if request.move_id:
            source = await self._source_of_move(request, context)
            call = open_call(self._api.channel_to(source), records.READ_CHUNKS, request, context)
            async for response in pass_on(call, source.name):
                yield response
            return
        if request.image.startswith(SNAPSHOT):
            async for response in self._snapshots.read(request, context):
                yield response
            return
        wanted = pb.FindImageRequest(
            image=request.image, digest=request.digest, node_id=request.node_id
        )
        need = await self._check(wanted, context, is_read=True)
        copy = self._copies.find((need.owner, request.digest))
        if copy is not None and copy.node_id == need.reader.id:
            far = pb.ReadChunksRequest(
                digest=request.digest,
                blob=request.blob,
                chunks=request.chunks,
                **need.for_regions(),
            )
            async for response in self._copies.regions.read(copy.sender, "ReadChunks", far):
                copy.done_bytes += len(response)
                yield response
            return
        found = await self._found.holder(
            self._api, need.machine, need.request, request.blob, need.reader.id, need.snapshot
        )
        async for response in read_layer(self._api, found, request, context):
            yield response

    async def _source_of_move(self, request: pb.ReadChunksRequest, context: Context) -> NodeRow:
        """Return the source of a move, if its target asks. Raises a PermissionDeniedError."""
        machine = await latest_machine(self._api, context)
        move = machine.move(request.move_id)
        if move is None or move.target_id != request.node_id:
            raise PermissionDeniedError("no such move brings data to this node")
        authenticate_node(machine.find_node(move.target_id), context)
        return machine.find_node(move.source_id)

    async def _check(
        self, request: pb.FindImageRequest, context: Context, *, is_read: bool = False
    ) -> _Need:
        """Return why the node that asks may read an image.

        It may read chunks also for sandboxes that have started, because these load them on demand.

        Raises:
            PermissionDeniedError: No sandbox that the node is to start needs the image.
        """
        parse_image(without_owner(request.image))
        check_digest(request.digest)
        request.stored_folder = ""  # the leader chooses what a node reads
        machine = await latest_machine(self._api, context)
        reader = machine.find_node(validation.check_reference(request.node_id, "node_id"))
        authenticate_node(reader, context)
        needs = self._copies.needs(machine, reader.id, with_started=is_read)
        wanted = short_name(request.image)
        is_known = not request.digest or self._found.has(reader.id, wanted, request.digest)
        if wanted in needs and is_known:
            return _Need(machine, reader, wanted, needs[wanted], request)
        # The images of snapshots are fetched by their digest. The image `host` has none.
        # Snapshots of several projects can have the same image.
        owner = split_owner(wanted)[0]
        snapshots = sorted(
            each
            for each in needs
            if request.digest and each.startswith(SNAPSHOT) and split_owner(each)[0] == owner
        )
        for snapshot in snapshots:
            if await self._image_of(machine, snapshot, is_read=is_read) == request.digest:
                return _Need(machine, reader, snapshot, needs[snapshot], request)
        # A sandbox can outlive its snapshot, as each fork does. Then nothing names its image.
        if wanted in needs or (is_read and snapshots):
            reference = wanted if wanted in needs else snapshots[0]
            row = machine.catalogue.resolve(wanted)
            if not (is_known or (is_read and row is not None and row.id == request.digest)):
                # The digest may belong to another project: only find an image of this one.
                request = pb.FindImageRequest(image=add_owner(owner, request.digest))
            return _Need(machine, reader, reference, needs[reference], request)
        raise PermissionDeniedError(
            f"image {shorten(without_owner(request.image))}: no sandbox of node {reader.name} is "
            "to start from it"
        )

    async def _image_of(self, machine: Machine, snapshot: str, *, is_read: bool) -> str:
        """Return the digest of the image of a snapshot; empty if the snapshot is gone or lost."""
        name = snapshot.removeprefix(SNAPSHOT)
        if is_read:  # for each fork whose snapshot is used up, all nodes would be asked
            row = row_of(self._api, machine, name)
            return snapshot_pb2.Snapshot.FromString(row.details).image_digest if row else ""
        try:
            return (await describe_snapshot(self._api, machine, name, AGENT_TIMEOUT_S)).image_digest
        except PrismError:
            return ""

    async def _find(self, need: _Need) -> pb.FindImageResponse:
        """Return the latest image that other nodes have; if they have none, that of a region.

        Raises:
            NotFoundError: No node has it.
            WrongStateError: Only nodes have it that cannot be reached, or it may not be copied.
            CopyInProgressError: Another node gets it from another region.
        """
        machine, request = need.machine, need.request
        found = [
            (image, node)
            for image, node in await find_images(
                self._api, machine, request, snapshot=need.snapshot
            )
            # For a pull, the node's own image may be the latest, and one of a registry will not do.
            if (
                image.is_local
                if request.refresh
                else image.is_from_store or node.id != need.reader.id
            )
        ]
        if not (found or request.digest or request.local_only or request.refresh):
            # The registry has failed.
            found = await self._first_pulls.find_latest(machine, need.reader, need.name)
        near = records.with_neighbours(latest(found)[0], found, need.reader) if found else None
        if near is not None and not (request.refresh and near.origin):
            return near
        if not request.digest and is_made_here(machine, request.image):
            raise not_found(machine, request.image)
        for copy in self._copies.running():  # so that nodes that wait do not ask all regions
            if copy.reference == need.name:
                await self._check_complete(need, copy)
        far = pb.FindImageRequest(
            digest=request.digest,
            local_only=request.local_only or request.refresh,
            **need.for_regions(),
        )
        # With `local_only`, the node asks the registry next, and that must not wait long.
        search = await self._copies.regions.search(
            machine, need.owner, "FindImage", far, is_patient=not request.local_only
        )
        if search.found is not None:
            return await self._begin_copy(need, *search.found)
        if near is None:
            error = not_found(machine, request.image, search.note)
            is_final = not (request.local_only or request.digest)
            if is_final and (similar := nearest_name(machine, need.name)):
                error.metadata["similar"] = f"did you mean {similar}?"
            raise error
        return near

    async def _check_complete(self, need: _Need, copy: Copy | None) -> None:
        """Raise a CopyInProgressError if another node gets an image, and does not have it yet."""
        node = None if copy is None else need.machine.node(copy.node_id)
        if copy is not None and node is not None and node.id != need.reader.id:
            request = pb.FindImageRequest(image=need.name, digest=copy.digest)
            if not await find_images(self._api, need.machine, request, [node]):
                raise copy.in_progress()

    async def _begin_copy(
        self, need: _Need, image: pb.FindImageResponse, sender: Sender
    ) -> pb.FindImageResponse:
        """Return the image of another region. Its layers come from there unless a node has them."""
        digest, size_bytes = digest_of(image), sum(image.layer_sizes)
        for field in ("neighbours", "stored"):  # another region must not choose where a node reads
            image.ClearField(field)
        copy = Copy(need.reader.id, need.name, digest, sender, size_bytes, need.needed_by)
        copy.replaces = need.request.refresh
        await self._check_complete(need, self._copies.find(copy.key))
        # The region has said that the project has this image, so any node that has it will do.
        request = pb.FindImageRequest(image=need.name, digest=digest)
        if await find_images(self._api, need.machine, request):
            await self._copies.check_quota(copy)
        else:
            await self._copies.begin(copy)
            image.sender = sender.region
        if image.is_local and not need.request.digest:
            await records.record_copy(
                self._api, need.name, image, digest, need.reader, sender.region
            )
        return image

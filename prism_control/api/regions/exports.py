"""RegionTransferService: sends images and snapshots to other regions (docs/adr/0120).

This region decides what leaves it: each call checks who asks, and the policy of the project.
"""

from collections.abc import AsyncIterator

from prism.image.v1 import image_pb2
from prism.region.v1 import (
    transfer_pb2,  # noqa: F401 - describes the service, for reflection and the audit log
    transfer_pb2_grpc,
)
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.errors import NotFoundError, PermissionDeniedError
from prism_contract.image_names import (
    SHARED,
    SNAPSHOT,
    add_owner,
    check_digest,
    parse_image,
    short_name,
    snapshot_name,
)
from prism_contract.names import validate_name
from prism_control.api.agent_calls import AGENT_TIMEOUT_S
from prism_control.api.context import (
    ApiContext,
    check_project,
    current_project,
    image_owner,
    latest_machine,
)
from prism_control.api.copies.regions import PROJECT_ID, check_policy
from prism_control.api.forward import Context
from prism_control.api.images.search import FoundImages, find_images, latest, not_found, read_layer
from prism_control.api.snapshots import search
from prism_control.api.snapshots.disk_sources import read_disk
from prism_control.state.machine import Machine
from prism_control.state.model import NODE_LABEL, NodeRow
from prism_daemon_base import caller, tokens


class RegionTransferServicer(transfer_pb2_grpc.RegionTransferServiceServicer):
    """Implements RegionTransferService on a control node. It never asks a third region."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api
        self._found = FoundImages()

    async def FindImage(
        self, request: image_pb2.FindImageRequest, context: Context
    ) -> image_pb2.FindImageResponse:
        """Find an image of a project for another region."""
        image, _ = await self._find_image(request, context)
        image.ClearField("stored")
        image.is_from_store = False
        if image.is_local and not image.origin:
            image.origin = self._api.region()
        return image

    async def ReadChunks(  # type: ignore[override]  # encoded already
        self, request: image_pb2.ReadChunksRequest, context: Context
    ) -> AsyncIterator[bytes]:
        """Read chunks of a layer or of a disk from a node that has them."""
        if name := snapshot_name(request.image):
            machine, snapshot = await self._find_snapshot(name, context)
            request.node_id = ""
            async for response in read_disk(self._api, machine, snapshot.name, request, context):
                yield response
            return
        wanted = image_pb2.FindImageRequest(
            image=request.image,
            digest=request.digest,
            snapshot=request.snapshot,
            shared=request.shared,
        )
        found = await self._find_image(wanted, context)
        async for response in read_layer(self._api, found, request, context):
            yield response

    async def _find_image(
        self, request: image_pb2.FindImageRequest, context: Context
    ) -> tuple[image_pb2.FindImageResponse, NodeRow]:
        parse_image(request.image)
        check_digest(request.digest)
        machine, reader = await self._admit(context)
        owner = SHARED if request.shared else image_owner(machine)
        name = short_name(add_owner(owner, request.image))
        wanted = image_pb2.FindImageRequest(
            image=name, digest=request.digest, local_only=request.local_only
        )
        snapshot = add_owner(owner, SNAPSHOT + request.snapshot) if request.snapshot else ""
        found = await find_images(self._api, machine, wanted, snapshot=snapshot)
        found = [each for each in found if each[0].is_complete]
        if not request.digest:
            # A copy can be older than its original, or the original was removed on purpose.
            found = [each for each in found if not each[0].origin]
        elif found and not self._found.has(reader, name, request.digest):
            found = found if await self._owns(machine, owner, request) else []
        if not found:
            raise not_found(machine, name)
        if not request.shared:
            check_policy(machine, current_project(), reader)
        image, node = latest(found)
        self._found.add(reader, name, image)
        return image, node

    async def _owns(
        self, machine: Machine, owner: str, request: image_pb2.FindImageRequest
    ) -> bool:
        """Return whether the image with a digest has a reference or a snapshot of an owner."""
        own = image_pb2.FindImageRequest(image=add_owner(owner, request.digest))
        if await find_images(self._api, machine, own):
            return True
        if not request.snapshot:
            return False
        name = search.with_owner(owner, validate_name(request.snapshot, "snapshot"))
        snapshot, _ = await search.find_snapshot(self._api, machine, name, AGENT_TIMEOUT_S)
        return snapshot.image_digest == request.digest

    async def GetSnapshot(
        self, request: snapshot_pb2.GetSnapshotRequest, context: Context
    ) -> snapshot_pb2.Snapshot:
        """Find a snapshot of a project for another region."""
        machine, snapshot = await self._find_snapshot(request.name, context)
        if request.with_content_digest:
            snapshot, _ = await search.find_disk(self._api, machine, snapshot.name)
        return self._for_others(snapshot)

    async def _find_snapshot(
        self, name: str, context: Context
    ) -> tuple[Machine, snapshot_pb2.Snapshot]:
        validate_name(name, "name")
        machine, reader = await self._admit(context)
        name = search.with_owner(image_owner(machine), name)
        snapshot, _ = await search.find_snapshot(self._api, machine, name, AGENT_TIMEOUT_S)
        if snapshot.origin:
            raise NotFoundError("this region has only a copy", reason=search.NOT_FOUND)
        check_policy(machine, current_project(), reader)
        return machine, snapshot

    def _for_others(self, snapshot: snapshot_pb2.Snapshot) -> snapshot_pb2.Snapshot:
        """Remove from a snapshot what has a meaning only in this region, and return it."""
        snapshot.origin = self._api.region()
        snapshot.ClearField("copies")
        snapshot.ClearField("redundancy")
        snapshot.spec.node_selector.pop(NODE_LABEL, None)
        return search.without_owners(snapshot)

    async def _admit(self, context: Context) -> tuple[Machine, str]:
        """Return the latest state, and the name of the region that asks.

        The secret is checked here, because a cluster without tokens lets everybody call.

        Raises:
            PermissionDeniedError: The caller is no region.
            NotFoundError: There is no such project.
        """
        machine = await latest_machine(self._api, context)
        authorization = caller.metadata_text(caller.metadata.get(), tokens.AUTHORIZATION)
        digest = tokens.digest(tokens.from_metadata(authorization))
        reader = next((row for row in machine.regions() if row.digest == digest), None)
        if reader is None:
            raise PermissionDeniedError("only other regions may make this call")
        check_project(machine, current_project())
        project_id = caller.metadata_text(caller.metadata.get(), PROJECT_ID)
        if project_id != machine.project_id(current_project()):
            raise NotFoundError("this region has another project with this name", field="project")
        return machine, reader.name

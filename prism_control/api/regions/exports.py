"""RegionTransferService: sends images and snapshots to other regions.

This region decides which data leaves it: each call checks the calling region, and the policy of the
project.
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
    snapshot_name,
)
from prism_contract.names import validate_name
from prism_control.calls.context import (
    ApiContext,
    check_project,
    current_project,
    image_owner,
    latest_machine,
)
from prism_control.calls.forward import Context
from prism_control.data.copies import sources
from prism_control.data.copies.regions import PROJECT_ID, check_policy
from prism_control.data.snapshots.messages import from_row, without_owners
from prism_control.state.machine import Machine
from prism_control.state.nodes import NODE_LABEL
from prism_control.state.objects import Kind, SavedRow
from prism_daemon_base import caller, tokens


class RegionTransferServicer(transfer_pb2_grpc.RegionTransferServiceServicer):
    """Implements RegionTransferService on a control node. It never asks a third region."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api
        self._relay = sources.ChunkRelay(api)

    async def FindImage(
        self, request: image_pb2.FindImageRequest, context: Context
    ) -> image_pb2.FindImageResponse:
        """Find an image of a project for another region."""
        row = await self._find(request.image, context, request.digest, shared=request.shared)
        if row.is_snapshot:
            raise sources.not_found(row.name)
        image = sources.without_leader_fields(await self._describe(row))
        image.create_time.FromMilliseconds(row.create_ms)
        return image

    async def ReadChunks(  # type: ignore[override]  # encoded already
        self, request: image_pb2.ReadChunksRequest, context: Context
    ) -> AsyncIterator[bytes]:
        """Read chunks of a layer from a node that has them."""
        row = await self._find(request.image, context, request.digest, shared=request.shared)
        request.node_id = ""
        async for response in self._relay.read(row.owner, row, request, context):
            yield response

    async def GetSnapshot(
        self, request: snapshot_pb2.GetSnapshotRequest, context: Context
    ) -> snapshot_pb2.Snapshot:
        """Find a snapshot of a project for another region."""
        row = await self._find(SNAPSHOT + validate_name(request.name, "name"), context)
        snapshot = from_row(self._api.machine(), row)
        if request.for_copy:
            await self._describe(row)
        # Set the origin, and remove the fields that have a meaning only in this region.
        snapshot.origin = self._api.region()
        snapshot.ClearField("copies")
        snapshot.ClearField("redundancy")
        snapshot.spec.node_selector.pop(NODE_LABEL, None)
        return without_owners(snapshot)

    async def _find(
        self, name: str, context: Context, digest: str = "", *, shared: bool = False
    ) -> SavedRow:
        """Return the project's object with this digest, or with this name if there is no digest.

        Raises:
            PrismError: There is no such object, or the calling region may not have it.
        """
        check_digest(digest)
        if not (digest or snapshot_name(name)):
            parse_image(name)
        machine, reader = await self._admit(context)
        catalogue = machine.catalogue
        owner = SHARED if shared else image_owner(machine)
        if digest:
            rows = catalogue.with_digest(owner, digest, for_copy=True)
            row = next((row for row in rows if not row.is_snapshot), None)
        else:
            row = catalogue.resolve(add_owner(owner, name))
        # Do not export an imported copy by name: its original may be newer, or may have been
        # removed on purpose. Only the nodes of this region can read the log of a step.
        if row is None or row.kind is Kind.STEP or (row.origin and not digest):
            raise sources.not_found(name)
        if not shared:
            check_policy(machine, current_project(), reader)
        return row

    async def _describe(self, row: SavedRow) -> image_pb2.FindImageResponse:
        """Return the answer of a node that can send all of an object, or raise a PrismError."""
        for found, _ in await sources.find_object(self._api, row):
            if found.is_complete:
                return found
        raise sources.unreachable(self._api.machine(), row)

    async def _admit(self, context: Context) -> tuple[Machine, str]:
        """Return the latest state, and the name of the region that asks.

        The secret is checked here, because a cluster without tokens lets everybody call.

        Raises:
            PermissionDeniedError: The caller is not a region.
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

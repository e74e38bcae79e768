"""ImageTransferService and ChunkService: give a node the data that its sandboxes refer to."""

from collections.abc import AsyncIterator

from prism.image.v1 import image_pb2 as pb
from prism.image.v1 import image_pb2_grpc

from prism_contract.errors import CopyInProgressError, PermissionDeniedError
from prism_contract.image_names import (
    SNAPSHOT,
    check_digest,
    short_name,
    split_owner,
    without_owner,
)
from prism_contract.names import shorten
from prism_control.calls import validation
from prism_control.calls.agent_calls import authenticate_node, open_call, pass_on
from prism_control.calls.context import ApiContext, commit, latest_machine
from prism_control.calls.forward import Context
from prism_control.data.copies import sources
from prism_control.data.copies.table import CopyTable
from prism_control.data.histories.steps import save_step
from prism_control.data.images.forgeries import ForgeryHandler
from prism_control.data.images.mounts import MountPins
from prism_control.data.images.references import nearest_name
from prism_control.state.machine import Machine
from prism_control.state.model import has_unresolved_image, is_pending_or_starting
from prism_control.state.nodes import NodeRow
from prism_control.state.objects import PinSandboxes, SavedRow
from prism_daemon_base.objects import is_object


class ImageTransferServicer(
    image_pb2_grpc.ImageTransferServiceServicer, image_pb2_grpc.ChunkServiceServicer
):
    """Implements ImageTransferService and ChunkService on a control node, for agents."""

    def __init__(self, api: ApiContext, copies: CopyTable) -> None:
        self._api = api
        self._copies = copies
        self._relay = sources.ChunkRelay(api)
        self._mounts = MountPins(api, copies)
        self._forgeries = ForgeryHandler(api, copies.first_pulls)

    async def FindImage(
        self, request: pb.FindImageRequest, context: Context
    ) -> pb.FindImageResponse:
        """Find an image or a snapshot for a node that needs it."""
        # Handle this before `check_digest`: the digest of a mount can be the id of a snapshot.
        if request.to_mount:
            _, reader = await self._authenticate(request.node_id, context)
            await self._mounts.pin(reader, request)
            raise CopyInProgressError("the next assignment says which object the name means")
        check_digest(request.digest)
        machine, reader = await self._authenticate(request.node_id, context)
        wanted = short_name(request.image)
        if not (is_object(wanted) or request.before_pull):
            return await self._find_name(reader, wanted, after_registry=request.after_registry)
        if not (needed_by := self._copies.needs(machine, reader.id).get(wanted)):
            raise _denied(reader, wanted)
        if not is_object(wanted):
            return await self._copies.first_pulls.find(machine, reader, wanted, request.digest)
        if (row := machine.catalogue.rows.get(wanted)) is None:
            raise sources.not_found(wanted)
        await self._copies.imports.check_arrived(row, reader)
        found = await sources.find_object(self._api, row)
        has_complete_replica = any(each.is_complete for each, _ in found)
        if not has_complete_replica and (
            from_region := await self._copies.imports.begin(row, reader, needed_by)
        ):
            return from_region
        if not found:
            raise sources.unreachable(machine, row)
        return sources.with_neighbours(found, reader)

    async def _find_name(
        self, reader: NodeRow, name: str, *, after_registry: bool
    ) -> pb.FindImageResponse:
        """Resolve a name that had no object when the sandboxes of a node were created.

        Raises:
            CopyInProgressError: The name has an object now, which the node's next assignments
                contain.
            NotFoundError: The name has no object, and no other node has pulled it.
        """
        machine, note = self._api.machine(), ""
        waiting = [
            row
            for row in machine.sandboxes_on(reader.id)
            if short_name(row.spec.image) == name
            if has_unresolved_image(row) or (is_pending_or_starting(row) and row.spec.image_object)
        ]
        if not waiting:
            raise _denied(reader, name)
        if unpinned := tuple(row.id for row in waiting if has_unresolved_image(row)):
            pulls = self._copies.first_pulls
            if after_registry and (found := await pulls.find_latest(machine, reader, name)):
                # The node cannot fetch missing data from a registry.
                found[0][0].is_cache = True
                return sources.with_neighbours(found, reader)
            if name.startswith(SNAPSHOT):
                await save_step(self._api, name, self._copies.pulling)
            if not self._api.machine().catalogue.reference_of(name):
                # If the node will try a registry next, do not delay it by waiting for slow regions.
                waits_for_slow_regions = after_registry or name.startswith(SNAPSHOT)
                note = await self._copies.imports.look_up(
                    name, reader, waits_for_slow_regions=waits_for_slow_regions
                )
            if not self._api.machine().catalogue.reference_of(name):
                error = sources.not_found(name, note)
                if after_registry and (similar := nearest_name(machine, name)):
                    error.metadata["similar"] = f"did you mean {similar}?"
                raise error
            await commit(self._api, PinSandboxes(unpinned), 64 * len(unpinned))
        raise CopyInProgressError("the next assignment says which object the name means")

    async def ReportForgery(
        self, request: pb.ReportForgeryRequest, context: Context
    ) -> pb.ReportForgeryResponse:
        """Handle the report of a node that has found a forged image."""
        _, reporter = await self._authenticate(request.node_id, context)
        await self._forgeries.report(reporter, request)
        return pb.ReportForgeryResponse()

    async def ReadChunks(  # type: ignore[override]  # encoded already
        self, request: pb.ReadChunksRequest, context: Context
    ) -> AsyncIterator[bytes]:
        """Read chunks of a layer or of a disk from a node or a region that has them."""
        check_digest(request.digest)
        # Only the leader may choose the folder in the object store.
        request.stored_folder = ""
        machine, reader = await self._authenticate(request.node_id, context)
        request.node_id = reader.id
        responses: AsyncIterator[bytes]
        if request.move_id:
            move = machine.move(request.move_id)
            if move is None or move.target_id != reader.id:
                raise PermissionDeniedError("no such move brings data to this node")
            source = machine.find_node(move.source_id)
            call = open_call(self._api.channel_to(source), sources.READ_CHUNKS, request, context)
            responses = pass_on(call, source.name)
        else:
            owner, row = self._authorize_read(machine, reader, request)
            from_region = None if row is None else self._copies.imports.read(row, request)
            responses = from_region or self._relay.read(owner, row, request, context)
        async for response in responses:
            yield response

    def _authorize_read(
        self, machine: Machine, reader: NodeRow, request: pb.ReadChunksRequest
    ) -> tuple[str, SavedRow | None]:
        """Return the owner of the data in a request, and its object; None means a pulled image.

        A node stores equal images only once. So its request may name another object or tag than the
        one to which its sandbox refers.

        Raises:
            PermissionDeniedError: No sandbox, pull or replica on the node refers to this data.
        """
        needs = self._copies.needs(machine, reader.id, with_started=True)
        wanted, rows = short_name(request.image), machine.catalogue.rows
        # A node may repair its replicas. A false report gains nothing without the ids of the blobs,
        # and other nodes would send the chunks to a node that knows these ids.
        reported = machine.catalogue.reported(reader.id)
        if wanted in rows and (wanted in needs or wanted in reported):
            return rows[wanted].owner, rows[wanted]
        if request.digest:
            for row in filter(None, map(rows.get, needs)):
                if row.id == request.digest:
                    return row.owner, row
            # A node keeps loading the image of a snapshot after the end of its sandboxes.
            for row in filter(None, map(rows.get, reported)):
                if row.id == request.digest:
                    return row.owner, row
                if row.parent and rows[row.parent].id == request.digest:
                    return rows[row.parent].owner, rows[row.parent]
            if wanted in needs:
                return split_owner(wanted)[0], None
            for sandbox in machine.sandboxes_on(reader.id):
                if sandbox.image_digest == request.digest and not sandbox.pin:
                    return machine.image_owner(sandbox.project), None
        raise _denied(reader, wanted)

    async def _authenticate(self, node_id: str, context: Context) -> tuple[Machine, NodeRow]:
        """Return the latest state, and the node that calls."""
        machine = await latest_machine(self._api, context)
        node = machine.find_node(validation.check_reference(node_id, "node_id"))
        authenticate_node(node, context)
        return machine, node


def _denied(reader: NodeRow, reference: str) -> PermissionDeniedError:
    name = shorten(without_owner(reference))
    return PermissionDeniedError(f"{name}: no sandbox of node {reader.name} needs it")

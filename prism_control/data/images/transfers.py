"""Decides which images and snapshots a node may read, and from where it gets them."""

from collections.abc import AsyncIterator

from prism.image.v1 import image_pb2 as pb

from prism_contract.errors import (
    CopyInProgressError,
    NodeUnreachableError,
    PermissionDeniedError,
    WrongStateError,
)
from prism_contract.image_names import SNAPSHOT, short_name, split_owner, without_owner
from prism_contract.names import shorten
from prism_control.calls.agent_calls import open_call, pass_on
from prism_control.calls.context import ApiContext, commit
from prism_control.calls.forward import Context
from prism_control.data.copies import sources
from prism_control.data.copies.table import CopyTable
from prism_control.data.histories.sharing import locate_step
from prism_control.data.histories.steps import save_step
from prism_control.data.images.references import nearest_name
from prism_control.state.machine import Machine
from prism_control.state.model import has_unresolved_image, is_pending_or_starting
from prism_control.state.nodes import NodeRow
from prism_control.state.objects import Kind, PinSandboxes, SavedRow
from prism_daemon_base.objects import is_object


class TransferHandler:
    """Serves FindImage and ReadChunks on the leader, for a node that is authenticated."""

    def __init__(self, api: ApiContext, copies: CopyTable) -> None:
        self._api = api
        self._copies = copies
        self._relay = sources.ChunkRelay(api)

    async def find(
        self, machine: Machine, reader: NodeRow, request: pb.FindImageRequest
    ) -> pb.FindImageResponse:
        """Return an image or a snapshot that a node needs, with its sources."""
        wanted = short_name(request.image)
        if not (is_object(wanted) or request.before_pull):
            return await self._find_name(reader, wanted, after_registry=request.after_registry)
        row = machine.catalogue.rows.get(wanted)
        # The replicas of a log can change while a running sandbox still loads its step.
        is_step = row is not None and row.kind is Kind.STEP
        needs = self._copies.needs(machine, reader.id, with_started=is_step)
        if not (needed_by := needs.get(wanted)):
            raise _denied(reader, wanted)
        if not is_object(wanted):
            return await self._copies.first_pulls.find(machine, reader, wanted, request.digest)
        if row is None:
            raise sources.not_found(wanted)
        if is_step:
            return await locate_step(self._api, row, reader)
        await self._copies.imports.check_arrived(row, reader)
        found = await sources.find_object(self._api, row, reader.id)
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
        """Look up an image that was not in the catalogue when a node's sandboxes were created.

        Raises:
            CopyInProgressError: The catalogue has the image now. The node's next assignments
                contain its reference.
            NotFoundError: The catalogue still lacks the image, and no other node has pulled it.
        """
        machine = self._api.machine()
        note = ""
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
                await save_step(self._api, name, self._copies.pulling, reader)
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

    def read(
        self, machine: Machine, reader: NodeRow, request: pb.ReadChunksRequest, context: Context
    ) -> AsyncIterator[bytes]:
        """Return the encoded responses of a node or a region that has the chunks."""
        if request.move_id:
            move = machine.move(request.move_id)
            if move is None or move.target_id != reader.id:
                raise PermissionDeniedError("no such move brings data to this node")
            source = machine.find_node(move.source_id)
            call = open_call(self._api.channel_to(source), sources.READ_CHUNKS, request, context)
            return pass_on(call, source.name)
        owner, row = self._authorize_read(machine, reader, request)
        from_region = None if row is None else self._copies.imports.read(row, request)
        return from_region or self._read_locally(owner, row, request, context)

    async def _read_locally(
        self, owner: str, row: SavedRow | None, request: pb.ReadChunksRequest, context: Context
    ) -> AsyncIterator[bytes]:
        """Relay chunks within this region. A node may retry an interrupted copy from another one.

        A new leader does not know the transfers of the old one. After a temporary error, the node
        calls FindImage again, which begins a new transfer.
        """
        try:
            async for response in self._relay.read(owner, row, request, context):
                yield response
        except WrongStateError as error:
            if row is None or error.reason != "IMAGE_NODE_LOST":
                raise
            origin = self._copies.imports.origin_of(row)
            needs = self._copies.needs(self._api.machine(), request.node_id)
            if not origin or row.reference not in needs:
                raise
            text = f"image {row.plain_name}: the copy from the region {origin} was interrupted"
            raise NodeUnreachableError(text, retry_after_s=1.0) from None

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
        wanted = short_name(request.image)
        rows = machine.catalogue.rows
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


def _denied(reader: NodeRow, reference: str) -> PermissionDeniedError:
    name = shorten(without_owner(reference))
    return PermissionDeniedError(f"{name}: no sandbox of node {reader.name} needs it")

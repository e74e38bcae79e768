"""SnapshotTransferService: gives a node the snapshots that only other nodes or regions have."""

import contextlib
from collections.abc import AsyncIterator

from prism.snapshot.v1 import snapshot_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2_grpc

from prism_common.errors import CopyInProgressError, PermissionDeniedError, PrismError
from prism_common.image_names import SNAPSHOT, add_owner, without_owner
from prism_common.names import shorten
from prism_common.rpc import tls
from prism_control.api import records, validation
from prism_control.api.agent_calls import AGENT_TIMEOUT_S, open_call, pass_on
from prism_control.api.context import ApiContext, latest_machine
from prism_control.api.copies.table import Copy, CopyTable
from prism_control.api.forward import Context
from prism_control.api.snapshots.search import (
    find_in_regions,
    find_in_registry,
    find_snapshot,
    get_snapshot,
    with_owner,
)
from prism_control.state.machine import Machine
from prism_control.state.model import NodeRow, plain_name
from prism_daemon import caller


class SnapshotTransferServicer(snapshot_pb2_grpc.SnapshotTransferServiceServicer):
    """Implements SnapshotTransferService on a control node, for agents."""

    def __init__(self, api: ApiContext, copies: CopyTable) -> None:
        self._api = api
        self._copies = copies

    async def ReadSnapshot(  # type: ignore[override]  # encoded already
        self, request: pb.ReadSnapshotRequest, context: Context
    ) -> AsyncIterator[bytes | pb.ReadSnapshotResponse]:
        """Read a snapshot from a node or a region that has it."""
        machine = await latest_machine(self._api, context)
        reader = machine.find_node(validation.check_reference(request.node_id, "node_id"))
        authenticate_node(reader, context)
        name, reference = request.name, f"{SNAPSHOT}{request.name}"
        needed_by = self._copies.needs(machine, reader.id).get(reference)
        if not needed_by:
            raise PermissionDeniedError(
                f"snapshot {shorten(plain_name(name))}: no sandbox of node {reader.name} "
                "is to start from it"
            )
        source = await self._find_source(machine, reader, name, needed_by)
        responses: AsyncIterator[bytes | pb.ReadSnapshotResponse]
        if isinstance(source, Copy):
            responses = self._read_from_region(source)
        else:
            path = "/prism.snapshot.v1.SnapshotTransferService/ReadSnapshot"
            wanted = pb.ReadSnapshotRequest(name=name)
            call = open_call(self._api.channel_to(source), path, wanted, context)
            responses = pass_on(call, source.name)
        async for response in responses:
            yield response

    async def _find_source(
        self, machine: Machine, reader: NodeRow, name: str, needed_by: list[str]
    ) -> NodeRow | Copy:
        """Return a node that has a snapshot. If there is none, begin a copy from another region.

        Raises:
            CopyInProgressError: Another node gets it from another region.
            PrismError: No node and no region has it, or it may not be copied.
        """
        try:
            return await self._find_node(machine, reader, name)
        except CopyInProgressError:
            raise
        except PrismError as error:
            failure = error
        # After this error, the node looks into its registry.
        if await find_in_registry(self._api, machine, name, AGENT_TIMEOUT_S) is not None:
            raise failure
        found, sender = await find_in_regions(self._copies.regions, machine, name, failure)
        # Another node may have made a whole copy during the search.
        with contextlib.suppress(PrismError):
            return await self._find_node(machine, reader, name)
        copy = Copy(reader.id, f"{SNAPSHOT}{name}", "", sender, found.data_bytes, needed_by)
        await self._copies.begin(copy)
        known = machine.catalogue.rows.get(copy.reference)
        if known is None or known.id != found.id:
            _add_owners(found, name)
            await records.record(self._api, records.snapshot_row(self._api, name, found, reader))
        return copy

    async def _find_node(self, machine: Machine, reader: NodeRow, name: str) -> NodeRow:
        """Return a node that has a snapshot. Errors are those of `_find_source`."""
        copy = self._copies.find((name.rpartition("/")[0], name))
        node = None if copy is None else machine.node(copy.node_id)
        if copy is None or node is None or node.id == reader.id:
            return (await find_snapshot(self._api, machine, name, AGENT_TIMEOUT_S))[1]
        try:
            await get_snapshot(self._api, node, name, AGENT_TIMEOUT_S)
        except PrismError:
            raise copy.in_progress() from None
        return node

    async def _read_from_region(self, copy: Copy) -> AsyncIterator[bytes | pb.ReadSnapshotResponse]:
        """Yield the responses of another region, with the owner that the project has here."""
        name = copy.key[1]
        request, first = pb.ReadSnapshotRequest(name=plain_name(name)), None
        async for response in self._copies.regions.read(copy.sender, "ReadSnapshot", request):
            if first is None:
                first = pb.ReadSnapshotResponse.FromString(response)
                first.sender = copy.sender.region
                _add_owners(first.snapshot, name)
                yield first
            else:
                copy.done_bytes += len(response)
                yield response


def _add_owners(snapshot: pb.Snapshot, name: str) -> None:
    """Give a snapshot of another region the name and the owner that it has here."""
    owner = name.rpartition("/")[0]
    snapshot.name = name
    snapshot.image = add_owner(owner, without_owner(snapshot.image))
    snapshot.parent = snapshot.parent and with_owner(owner, plain_name(snapshot.parent))


def authenticate_node(node: NodeRow, context: Context) -> None:
    """Check that the caller is the agent of a node, as far as certificates can prove it.

    Raises:
        PermissionDeniedError: Its certificate is for another node, or for none.
    """
    is_named = caller.require_node(context, node.name)
    if tls.is_enabled() and not is_named and node.is_certified:
        raise PermissionDeniedError(f"this certificate does not name the node {node.name}")

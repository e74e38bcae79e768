"""Creates and deletes the named snapshots of users, on the leader."""

import contextlib
import hashlib

from prism.snapshot.v1 import snapshot_pb2 as pb

from prism_contract.errors import AlreadyExistsError, NotFoundError
from prism_contract.image_names import SNAPSHOT, add_owner
from prism_control.calls.agent_calls import ready_nodes
from prism_control.calls.context import ApiContext, current_project, image_owner, latest_machine
from prism_control.calls.forward import Context
from prism_control.calls.gate import use_disk
from prism_control.calls.retried_removals import check_older_than_call
from prism_control.data import records
from prism_control.data.copies.sources import not_found
from prism_control.data.quota import StoredQuota
from prism_control.data.snapshots.messages import from_row, without_owners
from prism_control.data.snapshots.saving import save_disk
from prism_control.state.catalogue_handlers import snapshot_exists
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow
from prism_control.state.nodes import NodeRow
from prism_control.state.objects import FinishSave


async def create_snapshot(
    api: ApiContext, quota: StoredQuota, given: pb.CreateSnapshotRequest, context: Context
) -> pb.Snapshot:
    """Save a sandbox of the current project, and commit the snapshot."""
    machine = await latest_machine(api, context)
    request = pb.CreateSnapshotRequest()
    request.CopyFrom(given)
    # A repeated request gets the same name, and so finds the first snapshot.
    key = f"{image_owner(machine)} {given.sandbox} {given.request_id}"
    snapshot_id = "" if given.name else f"snap-{hashlib.sha256(key.encode()).hexdigest()[:20]}"
    request.name = given.name or snapshot_id
    if (first := _earlier_result(api, request)) is not None:
        return first

    async def create(sandbox: SandboxRow) -> tuple[pb.Snapshot, FinishSave]:
        async with records.leased(api, sandbox.id) as lease:
            saved, save = await save_disk(
                api, lease, sandbox, request, context.time_remaining(), snapshot_id
            )
            await quota.record(save)
        return saved, save

    try:
        request.data_bytes_max = await quota.room_for_snapshot(current_project())
        saved, save = await use_disk(api, context, request.sandbox, create)
    except AlreadyExistsError:
        if (first := _earlier_result(api, request)) is None:
            raise
        return first
    saved.object_id = save.rows[0].reference.rpartition("/")[2]
    saved.redundancy.wanted = save.rows[0].copies
    saved.redundancy.reachable = 1
    return without_owners(saved)


def _earlier_result(api: ApiContext, request: pb.CreateSnapshotRequest) -> pb.Snapshot | None:
    """Return the snapshot of an earlier attempt of this request; None if the name is free.

    Raises:
        AlreadyExistsError: Another snapshot has the name.
    """
    machine = api.machine()
    row = machine.catalogue.named(add_owner(image_owner(machine), SNAPSHOT + request.name))
    if row is None:
        return None
    first = from_row(machine, row)
    is_same = request.sandbox in (first.sandbox_id, first.sandbox_name)
    if request.request_id != row.request_id or not is_same:
        raise snapshot_exists(request.name).error()
    return without_owners(first)


async def delete_snapshot(
    api: ApiContext, owner: str, request: pb.DeleteSnapshotRequest
) -> pb.DeleteSnapshotResponse:
    """Remove the name of an owner's snapshot, or a snapshot that only nodes know."""
    name = add_owner(owner, SNAPSHOT + request.name)
    machine = api.machine()
    if (row := machine.catalogue.named(name)) is not None:
        check_older_than_call(api, f"snapshot {row.plain_name}", row.create_ms)
        holder_names = [node.name for node in records.holders(machine, row)]
        # A concurrent call may have removed the name already.
        with contextlib.suppress(NotFoundError):
            await records.remove_names(api, [row], request)
            return pb.DeleteSnapshotResponse(node_names=holder_names)
    unknown = machine.catalogue.unknown(name)
    if not (nodes := reporting_nodes(machine, {unknown})):
        raise not_found(name)
    for node in nodes:
        await records.drop_copy(api, node, unknown)
    await records.wait_for_report(api, lambda it: not reporting_nodes(it, {unknown}))
    return pb.DeleteSnapshotResponse(node_names=[node.name for node in nodes])


def reporting_nodes(machine: Machine, references: set[str]) -> list[NodeRow]:
    """Return the READY nodes that report at least one of these objects."""
    reporter_ids = {each for it in references for each in machine.catalogue.reporters(it)}
    return [node for node in ready_nodes(machine) if node.id in reporter_ids]

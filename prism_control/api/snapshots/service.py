"""SnapshotService: the snapshots in the catalogue, whose disks the agents store."""

from collections.abc import Sequence
from typing import Final

from prism.snapshot.v1 import snapshot_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2_grpc

from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import SNAPSHOT, add_owner, parse_step_name
from prism_contract.names import validate_labels, validate_name
from prism_control.calls import validation
from prism_control.calls.agent_calls import AGENT_TIMEOUT_S, ask_some, call_agent, call_options
from prism_control.calls.context import (
    ApiContext,
    read_project,
)
from prism_control.calls.forward import Context, time_left_s
from prism_control.calls.once import serve_once
from prism_control.data import records
from prism_control.data.copies.regions import OtherRegions
from prism_control.data.copies.sources import not_found
from prism_control.data.histories.steps import describe_step, find_step
from prism_control.data.quota import StoredQuota
from prism_control.data.snapshots.messages import from_row, position, snapshots_of, without_owners
from prism_control.data.snapshots.named import create_snapshot, delete_snapshot, reporting_nodes
from prism_control.state.nodes import NODE_LABEL, NodeRow
from prism_daemon_base import loop_turns
from prism_daemon_base.objects import unknown_name

#: A snapshot's `ttl` of more than a day is refused.
_TTL_S_MAX: Final = 86_400.0


class SnapshotServicer(snapshot_pb2_grpc.SnapshotServiceServicer):
    """Implements SnapshotService on a control node."""

    def __init__(self, api: ApiContext, quota: StoredQuota, regions: OtherRegions) -> None:
        self._api = api
        self._regions = regions
        self._quota = quota

    async def CreateSnapshot(
        self, request: pb.CreateSnapshotRequest, context: Context
    ) -> pb.Snapshot:
        """Save the disk of a sandbox on its node."""
        validation.check_reference(request.sandbox, "sandbox")
        if request.name:
            validate_name(request.name, "name")
        if parse_step_name(request.name):
            raise InvalidArgumentError(
                "name: such names belong to steps of histories", field="name"
            )
        validate_labels(request.labels, "labels")
        validation.parse_duration_ms(request.ttl, "ttl", 0.0, _TTL_S_MAX)
        is_template = request.kind == pb.SNAPSHOT_KIND_TEMPLATE and request.ttl.ToNanoseconds()
        if request.kind and not is_template:
            raise InvalidArgumentError("kind: can only be TEMPLATE, with a ttl", field="kind")
        request.request_id = validation.ensure_request_id(request.request_id)
        return await self._api.forwarder.call(
            request,
            context,
            lambda request, _timeout_s: create_snapshot(self._api, self._quota, request, context),
        )

    async def ListSnapshots(
        self, request: pb.ListSnapshotsRequest, context: Context
    ) -> pb.ListSnapshotsResponse:
        """List the snapshots of the catalogue, and those that only nodes have."""
        size = validation.parse_page_size(request.page_size)
        after = validation.parse_page_token(request.page_token)
        labels = validate_labels(request.label_selector, "label_selector").items()
        timeout_s = min(time_left_s(context), AGENT_TIMEOUT_S)

        async def ask(node: NodeRow) -> Sequence[pb.Snapshot]:
            request = pb.ListSnapshotsRequest()
            call = snapshots_of(self._api, node).ListSnapshots(request, **call_options(timeout_s))
            snapshots = (await call_agent(call, node.name)).snapshots
            return [_as_unknown(each) for each in snapshots if SNAPSHOT + each.name in unknown]

        machine, owner = await read_project(self._api, context)
        rows = [it for it in machine.catalogue.of_owner(owner) if it.is_snapshot and it.is_listed]
        unknown = records.unknown_snapshots(machine, owner)
        listed = await loop_turns.collect(without_owners(from_row(machine, it)) for it in rows)
        by_name = {each.name: each for each in listed}
        answers, failures = await ask_some(reporting_nodes(machine, unknown), ask)
        for each in (snapshot for answer in answers for snapshot in answer):
            by_name.setdefault(each.name, each)
        by_position = {}
        for each in by_name.values():
            each.ClearField("spec")
            if labels <= dict(each.labels).items() and (place := position(each)) > after:
                by_position[place] = each
            await loop_turns.checkpoint()
        snapshots = (by_position[place] for place in sorted(by_position))
        page, token = validation.cut_page(snapshots, size, position)
        return pb.ListSnapshotsResponse(snapshots=page, next_page_token=token, failures=failures)

    async def GetSnapshot(self, request: pb.GetSnapshotRequest, context: Context) -> pb.Snapshot:
        """Return a snapshot with the nodes that have it, or that of another region."""
        validate_name(request.name, "name")
        machine, owner = await read_project(self._api, context)
        name = add_owner(owner, SNAPSHOT + request.name)
        if (row := machine.catalogue.named(name)) is not None:
            return without_owners(from_row(machine, row))
        if (step := await find_step(self._api, name, must_exist=True)) is not None:
            return without_owners(describe_step(machine, step))
        unknown = machine.catalogue.unknown(name)
        for node in reporting_nodes(machine, {unknown})[:1]:
            wanted = pb.GetSnapshotRequest(name=unknown.removeprefix(SNAPSHOT))
            call = snapshots_of(self._api, node).GetSnapshot(
                wanted, **call_options(AGENT_TIMEOUT_S)
            )
            snapshot = await call_agent(call, node.name)
            snapshot.name = wanted.name
            # Other nodes cannot fetch a snapshot that is not in the catalogue.
            snapshot.spec.node_selector[NODE_LABEL] = node.id
            return _as_unknown(snapshot)
        if request.here_only:
            raise not_found(name)
        wanted = pb.GetSnapshotRequest(name=request.name)
        search = await self._regions.search(
            machine, owner, "GetSnapshot", wanted, waits_for_slow_regions=True
        )
        if search.found is None:
            raise not_found(name, search.note)
        return without_owners(search.found[0])

    async def DeleteSnapshot(
        self, request: pb.DeleteSnapshotRequest, context: Context
    ) -> pb.DeleteSnapshotResponse:
        """Remove the name of a snapshot."""
        validate_name(request.name, "name")
        if parse_step_name(request.name) is not None:
            text = "name: a step cannot be removed alone: see `prismctl history rm`"
            raise InvalidArgumentError(text, field="name")
        return await serve_once(
            self._api,
            request,
            context,
            lambda request, _left_s: self._delete(request, context),
            pb.DeleteSnapshotResponse,
        )

    async def _delete(
        self, request: pb.DeleteSnapshotRequest, context: Context
    ) -> pb.DeleteSnapshotResponse:
        _, owner = await read_project(self._api, context)
        return await delete_snapshot(self._api, owner, request)


def _as_unknown(snapshot: pb.Snapshot) -> pb.Snapshot:
    """Return a snapshot that only a node knows, as clients see it. This changes the message."""
    name = unknown_name(SNAPSHOT + snapshot.name)
    snapshot.name = name.removeprefix(SNAPSHOT)
    snapshot.parent = ""
    snapshot.spec.image = name
    snapshot.ClearField("redundancy")
    snapshot.ClearField("labels")
    snapshot.spec.ClearField("parent")  # the node has stored that of the original
    return without_owners(snapshot)

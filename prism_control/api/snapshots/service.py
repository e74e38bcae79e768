"""SnapshotService: forwards calls to the agents that store snapshots.

The replicated state has no snapshots. Each node reports the names of its snapshots with those of
its images, so that new sandboxes are placed where their snapshot is.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

from prism.image.v1 import image_pb2
from prism.snapshot.v1 import snapshot_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2_grpc

from prism_common.errors import (
    AlreadyExistsError,
    DeadlineError,
    InvalidArgumentError,
    PrismError,
    WrongStateError,
)
from prism_common.image_names import SNAPSHOT, fork_name
from prism_common.names import generate_id, validate_name
from prism_control.api import validation
from prism_control.api.agent_calls import (
    AGENT_TIMEOUT_S,
    ask_nodes,
    call_agent,
    call_options,
)
from prism_control.api.context import (
    ApiContext,
    check_project,
    current_project,
    find_exact_sandbox,
    image_owner,
    latest_machine,
)
from prism_control.api.copies.regions import OtherRegions
from prism_control.api.forward import Context, time_left_s
from prism_control.api.projects.expected_images import WAITING
from prism_control.api.projects.quota import Room, StoredQuota
from prism_control.api.snapshots.search import (
    NOT_FOUND,
    ask_registry,
    find_in_cluster_or_registry,
    find_in_regions,
    find_in_registry,
    get_snapshot,
    merge,
    nodes_with,
    not_found,
    position,
    snapshots_of,
    with_owner,
    without_owners,
)
from prism_control.api.waiter import SandboxWaiter, condition_of, wait_if_leaving
from prism_control.state.machine import Machine
from prism_control.state.model import (
    NodeRow,
    SandboxRow,
    SandboxState,
    plain_name,
)

#: Timeout for the removal of a snapshot. Its disk may be large.
_REMOVE_TIMEOUT_S: Final = 60.0
#: How long to wait until a node's report about its snapshots is committed.
_REPORT_TIMEOUT_S: Final = 2.0
_TTL_S_MAX: Final = 86_400.0


class SnapshotServicer(snapshot_pb2_grpc.SnapshotServiceServicer):
    """Implements SnapshotService on a control node."""

    def __init__(self, api: ApiContext, quota: StoredQuota, regions: OtherRegions) -> None:
        self._api = api
        self._regions = regions
        self._quota = quota
        #: Names of the snapshots that are being created, with the request ids, once for each call.
        #: Only the leader creates snapshots, so two of them cannot get the same name at the same
        #: moment.
        self._new: dict[str, list[str]] = {}

    async def CreateSnapshot(
        self, request: pb.CreateSnapshotRequest, context: Context
    ) -> pb.Snapshot:
        """Save the disk of a sandbox on its node."""
        validation.check_reference(request.sandbox, "sandbox")
        if request.name:
            validate_name(request.name, "name")
        validation.parse_duration_ms(request.ttl, "ttl", 0.0, _TTL_S_MAX)
        if request.uses < 0:
            raise InvalidArgumentError("uses: must not be negative", field="uses")
        if request.uses and (request.name or not request.HasField("ttl")):
            raise InvalidArgumentError("uses: needs a ttl, and no name", field="uses")
        request.request_id = validation.check_request_id(request.request_id)
        return await self._api.forwarder.call(
            request, context, lambda request, _timeout_s: self._create(request, context)
        )

    async def _create(self, given: pb.CreateSnapshotRequest, context: Context) -> pb.Snapshot:
        machine = await latest_machine(self._api, context)
        owner = image_owner(machine)
        request, name = pb.CreateSnapshotRequest(), given.name
        request.CopyFrom(given)
        if given.uses:
            # The sandboxes keep this name as their image, which then says what they are.
            name = fork_name(find_exact_sandbox(machine, given.sandbox).name)
        if owner or given.uses:
            # An agent chooses the name if there is none, but without the owner.
            request.name = with_owner(owner, name or generate_id("snap"))
        key = request.name
        if key and request.request_id not in self._new.get(key, [request.request_id]):
            raise AlreadyExistsError(
                f"name: another snapshot {name!r} is being created: choose another name",
                field="name",
            )
        # A client that repeats its request at once must not free the name for others too early.
        calls = self._new.setdefault(key, [])
        calls.append(request.request_id)
        try:
            async with self._quota.snapshot(machine, current_project()) as room:
                return without_owners(await self._save(request, room, machine, context))
        finally:
            calls.pop()
            if not calls:
                del self._new[key]

    async def _save(
        self, request: pb.CreateSnapshotRequest, room: Room, machine: Machine, context: Context
    ) -> pb.Snapshot:
        sandbox = find_exact_sandbox(machine, request.sandbox)
        sandbox = await SandboxWaiter(self._api).wait_if_starting(sandbox, time_left_s(context))
        node = machine.node(sandbox.node_id)
        if node is None or sandbox.state in (SandboxState.LOST, SandboxState.DELETED):
            text = f"sandbox {sandbox.name} is {sandbox.state.name}"
            error = WrongStateError(f"{text}; a snapshot needs READY, PAUSED or STOPPED")
            raise condition_of(sandbox).explain(error)
        if request.name:
            await self._check_free(machine, request.name, node)
            await self._check_registry(machine, request.name, sandbox)
        request.sandbox, request.data_bytes_max = sandbox.id, room.bytes_max
        call = snapshots_of(self._api, node).CreateSnapshot(
            request, **call_options(context.time_remaining())
        )
        snapshot = await call_agent(call, node.name)
        room.added.add(snapshot.name)
        if request.uses:
            # A fork does not wait for a commit. No other snapshot can get this name.
            self._api.expect_image(node.id, f"{SNAPSHOT}{snapshot.name}")
        else:
            await self._wait_for_report(snapshot.name, [node.name], is_there=True)
        return snapshot

    async def _check_free(self, machine: Machine, name: str, own: NodeRow) -> None:
        """Check that no other node has a snapshot with a name. The sandbox's node checks itself.

        Raises:
            AlreadyExistsError: A node has one, or does not say that it has removed it.
        """
        for node in nodes_with(machine, name):
            if node.id == own.id:
                continue
            try:
                await get_snapshot(self._api, node, name, AGENT_TIMEOUT_S)
            except PrismError as error:
                if error.reason == NOT_FOUND:
                    continue
            plain = plain_name(name)
            raise AlreadyExistsError(
                f"name: there is a snapshot {plain!r} already, on node {node.name}: choose another "
                f"name, or remove it with `prismctl snapshot rm {plain}`",
                field="name",
            )

    async def _check_registry(self, machine: Machine, name: str, sandbox: SandboxRow) -> None:
        """Check that the registry has no snapshot with a name, of a node that was lost.

        If the registry does not answer, the snapshot is created anyway: its node never replaces
        another one in the registry, and says so.

        Raises:
            AlreadyExistsError: It has one.
        """
        found = await find_in_registry(self._api, machine, name, AGENT_TIMEOUT_S)
        # A repeated request gets the snapshot that it has created.
        if found is not None and found.sandbox_id != sandbox.id:
            raise AlreadyExistsError(
                f"name: there is a snapshot {plain_name(name)!r} already, in the registry: choose "
                f"another name, or remove it with `prismctl snapshot rm {plain_name(name)}`",
                field="name",
            )

    async def _wait_for_report(self, name: str, nodes: Sequence[str], *, is_there: bool) -> None:
        """Wait until the state says that nodes have a snapshot, or have it no more.

        Then the next sandbox is placed where the snapshot is, and its name is free after a removal.
        After a timeout, the call goes on: all this still works, but more slowly.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_REPORT_TIMEOUT_S):
                while True:
                    having = {node.name for node in nodes_with(self._api.machine(), name)}
                    if having.issuperset(nodes) if is_there else having.isdisjoint(nodes):
                        return
                    await self._api.changed.wait_in_crowd()

    async def ListSnapshots(
        self, request: pb.ListSnapshotsRequest, context: Context
    ) -> pb.ListSnapshotsResponse:
        """List the snapshots of all nodes."""
        size = validation.parse_page_size(request.page_size)
        after = validation.parse_page_token(request.page_token)
        timeout_s = min(time_left_s(context), AGENT_TIMEOUT_S)

        async def ask(node: NodeRow, in_registry: bool = False) -> Sequence[pb.Snapshot]:
            request = pb.ListSnapshotsRequest(in_registry=in_registry)
            call = snapshots_of(self._api, node).ListSnapshots(request, **call_options(timeout_s))
            snapshots = (await call_agent(call, node.name)).snapshots
            return [
                without_owners(each)
                for each in snapshots
                if each.name == with_owner(owner, plain_name(each.name))
            ]

        machine, owner = await self._read(context)
        answers, failures = await ask_nodes(machine, "", ask)
        found = merge(snapshot for answer in answers for snapshot in answer)
        names = {snapshot.name for snapshot in found}
        stored = await ask_registry(machine, lambda node: ask(node, in_registry=True))
        if isinstance(stored, image_pb2.NodeFailure):
            failures.append(stored)
        elif stored is not None:
            found += (each for each in stored if each.name not in names)
        snapshots = sorted((each for each in found if position(each) > after), key=position)
        page, token = validation.cut_page(snapshots, size, position)
        return pb.ListSnapshotsResponse(snapshots=page, next_page_token=token, failures=failures)

    async def GetSnapshot(self, request: pb.GetSnapshotRequest, context: Context) -> pb.Snapshot:
        """Return a snapshot with the nodes that have it, or that of another region."""
        validate_name(request.name, "name")
        machine, owner = await self._read(context)
        name = with_owner(owner, request.name)
        timeout_s = min(time_left_s(context), AGENT_TIMEOUT_S)
        try:
            found = await find_in_cluster_or_registry(self._api, machine, name, timeout_s)
        except PrismError as error:
            if request.here_only:
                raise
            found, _ = await find_in_regions(self._regions, machine, name, error)
        return without_owners(found)

    async def DeleteSnapshot(
        self, request: pb.DeleteSnapshotRequest, context: Context
    ) -> pb.DeleteSnapshotResponse:
        """Remove a snapshot from all nodes and from their registry."""
        validate_name(request.name, "name")
        timeout_s = min(time_left_s(context), _REMOVE_TIMEOUT_S)
        machine, owner = await self._read(context)
        name = with_owner(owner, request.name)
        reference = f"{SNAPSHOT}{name}"
        counts = machine.counts
        if any(counts.get(state) for state in (*WAITING, SandboxState.DELETING)):
            users = [row for row in machine.sandboxes() if row.spec.image == reference]
            if waiting := next((row for row in users if row.state in WAITING), None):
                raise WrongStateError(
                    f"snapshot {request.name}: sandbox {waiting.name} is still to start from "
                    "it: wait until it is READY, or delete it",
                    reason="SNAPSHOT_IN_USE",
                )
            # A node keeps the snapshot for a sandbox that starts, until it has deleted that one.
            leaving = [r for r in users if r.state is SandboxState.DELETING and not r.ready_ms]
            with contextlib.suppress(DeadlineError):  # then the node says what it needs
                await wait_if_leaving(self._api, leaving, min(timeout_s, AGENT_TIMEOUT_S))

        async def remove(node: NodeRow, in_registry: bool = False) -> str:
            request = pb.DeleteSnapshotRequest(name=name, in_registry=in_registry)
            call = snapshots_of(self._api, node).DeleteSnapshot(request, **call_options(timeout_s))
            await call_agent(call, node.name)
            return node.name

        removed, failures = await ask_nodes(machine, "", remove)
        # Last, because the nodes may still have been sending their copies.
        in_registry = await ask_registry(machine, lambda node: remove(node, in_registry=True))
        if isinstance(in_registry, image_pb2.NodeFailure):
            failures.append(in_registry)
            in_registry = None
        others = [each for each in failures if each.reason != NOT_FOUND]
        if not removed and in_registry is None:
            raise not_found(name, others)
        await self._wait_for_report(name, removed, is_there=False)
        return pb.DeleteSnapshotResponse(node_names=removed, failures=others)

    async def _read(self, context: Context) -> tuple[Machine, str]:
        """Return the latest state, and the owner of the snapshots of the current project.

        Raises:
            NotFoundError: There is no such project.
        """
        machine = await latest_machine(self._api, context)
        check_project(machine, current_project())
        return machine, image_owner(machine)

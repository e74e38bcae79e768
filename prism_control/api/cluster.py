"""ClusterService: status, members and backups of the control plane.

GetCluster, WatchCluster and ListControlNodes work without a leader too.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Any, Final

from prism.cluster.v1 import cluster_pb2, cluster_pb2_grpc
from prism.region.v1 import region_pb2

from prism_contract.addresses import parse_address
from prism_contract.errors import (
    DeadlineError,
    NoLeaderError,
    NotLeaderError,
    PrismError,
    TooManyCallsError,
    TooManyWrongTokensError,
    UnauthenticatedError,
    WrongStateError,
)
from prism_contract.limits import AMOUNT_MAX
from prism_contract.threads import run_in_thread
from prism_control.api.member_removal import Members, remove_member
from prism_control.calls import validation
from prism_control.calls.agent_calls import call_leader
from prism_control.calls.context import wait_for_writes
from prism_control.calls.forward import Context, Forwarder, time_left_s
from prism_control.data.histories.protection import cluster_warnings
from prism_control.data.records import redundancy
from prism_control.state.commands import Command
from prism_control.state.machine import Machine
from prism_control.state.stored import HOLDS_VERSION, HoldFolders

#: For a new member's address without a port: the default port of `prismd --raft`.
_RAFT_PORT: Final = 4200
#: How long the object store keeps the data of a backup. A daily backup may fail once.
_KEEP_DEFAULT_S: Final = 3 * 86_400
#: A hold cannot be ended early, so a mistake must not last for years.
_KEEP_S_MAX: Final = 400 * 86_400
_BACKUP: Final = "/prism.cluster.v1.ClusterService/Backup"
#: Pause between two responses of a watch.
_WATCH_PAUSE_S: Final = 1.0
#: How long a watch waits for the leader, which answers in milliseconds. Without its answer, the
#: watch still shows what this member knows.
_LEADER_TIMEOUT_S: Final = 1.0
#: The status warns if the time of the cluster is further ahead of this member's clock.
_AHEAD_S_MAX: Final = 60.0
#: The leader is asked with the token and the deadline of one watch. These errors end only that
#: watch: otherwise one project could make all others see a cluster without a leader.
#: They are compared by reason, because an error from the leader is a RemoteError. NotLeaderError
#: means that the client has marked its call as forwarded.
_ERRORS_OF_WATCH: Final = frozenset(
    {
        DeadlineError.reason,
        NotLeaderError.reason,
        TooManyCallsError.reason,
        TooManyWrongTokensError.reason,
        UnauthenticatedError.reason,
    }
)
_NO_FINDINGS: Final = cluster_pb2.Finding(
    topic="Protection",
    text="unknown, like speed and disks, because no leader answers",
    runbook="docs/operations/monitoring.md#prismnoleader",
)


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The parts of a control node that ClusterService uses.

    Attributes:
        cluster: Returns the current status of the cluster.
        control_nodes: Returns the current status of each member.
        members: Returns the object that changes the membership, or None if this node is in no
            cluster yet.
        forwarder: Serves a write here or on the leader.
        read_barrier: Returns when this node has applied all writes that were acknowledged before.
        backup: Returns the current state as records. Iterate over them in another thread, because
            each step encodes a record.
        machine: Returns the replicated state.
        share_authority: Returns when the control node at a Raft address has received the
            certificate authority.
        is_region: Returns whether the cluster is a region.
        list_regions: Serves ListRegions, here or on the leader.
        findings: Returns the findings for operators. Works only on the leader.
        commit: Commits a small command, or raises its refusal. Works only on the leader.
    """

    cluster: Callable[[], cluster_pb2.Cluster]
    control_nodes: Callable[[], list[cluster_pb2.ControlNode]]
    members: Callable[[], Members | None]
    forwarder: Forwarder
    read_barrier: Callable[[], Awaitable[None]]
    backup: Callable[[], Iterable[bytes]]
    machine: Callable[[], Machine]
    share_authority: Callable[[str], Awaitable[None]]
    is_region: Callable[[], bool]
    list_regions: Callable[[region_pb2.ListRegionsRequest, Context], Awaitable[Any]]
    findings: Callable[[], Iterable[cluster_pb2.Finding]]
    commit: Callable[[Command], Awaitable[object]]


class ClusterServicer(cluster_pb2_grpc.ClusterServiceServicer):
    """Implements ClusterService on a control node."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._watched = _WatchedStatus()

    async def GetCluster(
        self, request: cluster_pb2.GetClusterRequest, context: Context
    ) -> cluster_pb2.Cluster:
        """Return the status of the cluster as this member sees it."""
        status = self._status()
        if request.with_findings:
            await self._add_view_of_leader(status, context)
        await self._warn_of_unreachable_regions(status, context)
        return status

    async def WatchCluster(
        self, request: cluster_pb2.WatchClusterRequest, context: Context
    ) -> AsyncIterator[cluster_pb2.Cluster]:
        """Stream the status of the cluster when it has changed.

        All watches share one status, so the leader is asked once a second, however many there are.
        """
        watched = self._watched
        sent_changes = 0
        while True:
            async with watched.lock:
                if time.monotonic() >= watched.due_s:
                    status = self._status()
                    await self._add_view_of_leader(status, context, _ERRORS_OF_WATCH)
                    await self._warn_of_unreachable_regions(status, context, _ERRORS_OF_WATCH)
                    watched.update(status)
            if sent_changes != watched.changes:
                sent_changes = watched.changes
                yield watched.status
            await asyncio.sleep(watched.due_s - time.monotonic())

    def _status(self) -> cluster_pb2.Cluster:
        status = self._view.cluster()
        now_ms = time.time_ns() // 1_000_000
        if (ahead_s := (self._view.machine().now_ms - now_ms) / 1000) > _AHEAD_S_MAX:
            status.warnings.append(
                f"the time of the cluster is {validation.format_time(ahead_s)} ahead of the clock "
                "of this control node: correct the clock if it is slow; if a clock was fast, times "
                "to live last longer until the real time has caught up"
            )
        if status.leader_id:  # only a leader keeps the lag up to date
            status.warnings.extend(cluster_warnings(self._view.machine(), now_ms))
        return status

    async def _warn_of_unreachable_regions(
        self, status: cluster_pb2.Cluster, context: Context, raises: Collection[str] = ()
    ) -> None:
        """Add a warning for each region that does not answer. Only the leader calls them."""
        if not status.leader_id or not self._view.is_region():
            return
        try:
            async with asyncio.timeout(_LEADER_TIMEOUT_S):
                answer = await self._view.list_regions(region_pb2.ListRegionsRequest(), context)
        except (PrismError, TimeoutError) as error:
            if isinstance(error, PrismError) and error.reason in raises:
                raise
            return
        # A response that was forwarded from the leader is still encoded.
        if isinstance(answer, bytes):
            answer = region_pb2.ListRegionsResponse.FromString(answer)
        status.warnings.extend(
            f"region {region.name} is unreachable, so its sandboxes cannot be used from here: see "
            f"`prismctl region info {region.name}`"
            for region in answer.regions
            if region.problem
        )

    async def _add_view_of_leader(
        self,
        status: cluster_pb2.Cluster,
        context: Context,
        raises: Collection[str] = (),
    ) -> None:
        """Add the findings and the match indexes, which only the leader knows."""

        async def local(_request: object, _left_s: float) -> cluster_pb2.Cluster:
            members = self._view.control_nodes()
            return cluster_pb2.Cluster(control_nodes=members, findings=self._view.findings())

        request = cluster_pb2.GetClusterRequest(with_findings=True)
        answer: Any = cluster_pb2.Cluster(findings=[_NO_FINDINGS])
        if status.leader_id:
            try:
                async with asyncio.timeout(_LEADER_TIMEOUT_S):
                    answer = await self._view.forwarder.call(request, context, local)
            except (PrismError, TimeoutError) as error:
                if isinstance(error, PrismError) and error.reason in raises:
                    raise
        # A response that was forwarded from the leader is still encoded.
        if isinstance(answer, bytes):
            answer = cluster_pb2.Cluster.FromString(answer)
        status.findings.extend(answer.findings)
        indexes = {node.id: node.match_index for node in answer.control_nodes}
        for node in status.control_nodes:
            node.match_index = indexes.get(node.id, 0)

    async def ListControlNodes(
        self, request: cluster_pb2.ListControlNodesRequest, context: Context
    ) -> cluster_pb2.ListControlNodesResponse:
        """List the members, as this member or the leader sees them."""
        if not request.from_leader:
            control_nodes = self._view.control_nodes()
            # After this error, the client asks another control node.
            if not control_nodes:
                raise NoLeaderError(
                    "this control node has not joined a cluster yet", retry_after_s=0.1
                )
            return cluster_pb2.ListControlNodesResponse(control_nodes=control_nodes)
        return await self._view.forwarder.call(request, context, self._list_control_nodes)

    async def _list_control_nodes(
        self, request: cluster_pb2.ListControlNodesRequest, left_s: float
    ) -> cluster_pb2.ListControlNodesResponse:
        return cluster_pb2.ListControlNodesResponse(control_nodes=self._view.control_nodes())

    async def AddControlNode(
        self, request: cluster_pb2.AddControlNodeRequest, context: Context
    ) -> cluster_pb2.ControlNode:
        """Add a control node that waits to join."""
        address = parse_address(request.raft_address, "raft_address", _RAFT_PORT)
        request.raft_address = str(address)
        return await self._view.forwarder.call(request, context, self._add)

    async def _add(
        self, request: cluster_pb2.AddControlNodeRequest, left_s: float
    ) -> cluster_pb2.ControlNode:
        await self._view.share_authority(request.raft_address)
        member = await self._members().add(request.raft_address)
        member_id = f"{member.id:016x}"
        return next(node for node in self._view.control_nodes() if node.id == member_id)

    async def DeleteControlNode(
        self, request: cluster_pb2.DeleteControlNodeRequest, context: Context
    ) -> cluster_pb2.DeleteControlNodeResponse:
        """Remove a member, and the node of its own agent."""
        validation.check_reference(request.control_node, "control_node")
        return await self._view.forwarder.call(request, context, self._remove)

    async def _remove(
        self, request: cluster_pb2.DeleteControlNodeRequest, left_s: float
    ) -> cluster_pb2.DeleteControlNodeResponse:
        await remove_member(request, self._members(), self._view.machine, self._view.commit)
        return cluster_pb2.DeleteControlNodeResponse()

    async def TransferLeadership(
        self, request: cluster_pb2.TransferLeadershipRequest, context: Context
    ) -> cluster_pb2.TransferLeadershipResponse:
        """Transfer leadership to another voter."""
        if request.control_node:
            validation.check_reference(request.control_node, "control_node")
        return await self._view.forwarder.call(request, context, self._transfer)

    async def _transfer(
        self, request: cluster_pb2.TransferLeadershipRequest, left_s: float
    ) -> cluster_pb2.TransferLeadershipResponse:
        leader = await self._members().transfer(request.control_node)
        return cluster_pb2.TransferLeadershipResponse(leader_id=f"{leader:016x}")

    async def Backup(  # type: ignore[override]  # leaves messages encoded
        self, request: cluster_pb2.BackupRequest, context: Context
    ) -> AsyncIterator[cluster_pb2.BackupResponse | bytes]:
        """Stream a consistent copy of the state that contains all acknowledged writes."""
        keep = request.keep if request.HasField("keep") else None
        keep_ms = validation.parse_duration_ms(keep, "keep", _KEEP_DEFAULT_S, _KEEP_S_MAX)
        await wait_for_writes(self._view.read_barrier, time_left_s(context))
        can_hold = self._view.machine().command_version >= HOLDS_VERSION
        if keep is not None and keep_ms and not can_hold:
            raise WrongStateError("keep: needs all control nodes to be upgraded", field="keep")
        holds = can_hold and keep_ms > 0
        if holds and (leader := await self._view.forwarder.leader_channel(context)):
            async with contextlib.aclosing(call_leader(leader, _BACKUP, request, context)) as parts:
                async for part in parts:
                    yield part
            return
        if holds:
            await self._view.commit(HoldFolders(keep_ms))
        records = iter(self._view.backup())
        summary = _contents(self._view.machine())
        if holds:
            # Folders that were added since the first hold are in the backup too.
            await self._view.commit(HoldFolders(keep_ms))
            summary.keep.FromMilliseconds(keep_ms)
        contents: cluster_pb2.BackupContents | None = summary
        while (data := await run_in_thread(next, records, None)) is not None:
            yield cluster_pb2.BackupResponse(data=data, contents=contents)
            contents = None

    def _members(self) -> Members:
        members = self._view.members()
        if members is None:
            raise NotLeaderError("this control node has not joined a cluster yet")
        return members


def _contents(machine: Machine) -> cluster_pb2.BackupContents:
    rows = [row for row in machine.catalogue.rows.values() if row.is_named and row.is_durable]
    copies = [redundancy(machine, row) for row in rows]
    snapshots = sum(row.is_snapshot for row in rows)
    return cluster_pb2.BackupContents(
        snapshots=snapshots,
        images=len(rows) - snapshots,
        volumes=len(machine.volumes()),
        data_bytes=min(sum({row.id: row.size_bytes for row in rows}.values()), AMOUNT_MAX),
        in_danger=sum(each.reachable < each.wanted for each in copies),
        in_object_store=sum(each.in_object_store for each in copies),
    )


class _WatchedStatus:
    """The status of the cluster that all watches send.

    Attributes:
        lock: Held by the watch that asks for the next status. The others wait for it.
        due_s: Monotonic time at which the status must be renewed.
        status: The latest status.
        changes: How often it has changed.
    """

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.due_s = 0.0
        self.status = cluster_pb2.Cluster()
        self.changes = 0

    def update(self, status: cluster_pb2.Cluster) -> None:
        """Replace the status, and increment `changes` if the new status differs."""
        if not self.changes or _without_times(status) != _without_times(self.status):
            self.changes += 1
        self.status = status
        self.due_s = time.monotonic() + _WATCH_PAUSE_S


def _without_times(status: cluster_pb2.Cluster) -> cluster_pb2.Cluster:
    """Return a copy without the timestamps, which differ even if nothing else has changed."""
    copy = cluster_pb2.Cluster()
    copy.CopyFrom(status)
    copy.ClearField("leader_time")
    for node in copy.control_nodes:
        node.ClearField("last_contact_time")
    return copy

"""DownloadService: lets one node fetch each download, and commits the versions of recordings.

Only the leader's memory records which node has cached which response. A new leader lets one node
download each response again, unless a node finds it on its own disk (docs/adr/0154).
"""

import asyncio
import random
from collections.abc import Iterable
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from msgspec.structs import replace
from prism.agent.v1 import downloads_pb2 as pb
from prism.agent.v1 import downloads_pb2_grpc

from prism_contract.downloads import Downloads, Mode, owned_downloads, parse_version, version_name
from prism_contract.errors import NotLeaderError, PermissionDeniedError
from prism_contract.image_names import add_owner, without_owner
from prism_control.calls import validation
from prism_control.calls.agent_calls import authenticate_node, call_agent, call_options
from prism_control.calls.context import ApiContext, latest_machine
from prism_control.calls.forward import Context
from prism_control.data import records
from prism_control.data.quota import StoredQuota
from prism_control.data.recordings import settle, usable_heads, versions_of
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow, NodeState
from prism_control.state.objects import FinishSave, SavedRow
from prism_control.state.recordings import details_for, heads
from prism_daemon_base.objects import known_as, object_reference

#: Maximum responses to remember; the least recently needed are evicted. Each takes up to 2 KiB.
_ANSWERS_MAX: Final = 100_000
#: Maximum nodes to remember for one response. Each node that reads it becomes a source too.
_HOLDERS_MAX: Final = 8
#: Maximum length of a key or a ticket.
_KEY_LENGTH_MAX: Final = 64
#: Time for a node to store a version. It may have to get the earlier one first.
_EXTEND_TIMEOUT_S: Final = 600.0


class _Holder(NamedTuple):
    """A node that has cached a response, or is downloading it."""

    node_id: str
    ticket: str


class DownloadServicer(downloads_pb2_grpc.DownloadServiceServicer):
    """Implements DownloadService on a control node, for agents."""

    def __init__(self, api: ApiContext, quota: StoredQuota) -> None:
        self._api = api
        self._quota = quota
        #: The nodes that have each response, by scope and key.
        self._holders: dict[tuple[str, str], list[_Holder]] = {}
        #: By scope: a lock that is held while a node stores a version, so that each version builds
        #: on the last one.
        self._save_locks = WeakValueDictionary[str, asyncio.Lock]()

    async def FindAnswer(
        self, request: pb.FindAnswerRequest, context: Context
    ) -> pb.FindAnswerResponse:
        """Return a node that has cached a response, and record that the caller will have it too."""
        machine, node, downloads, _ = await self._check(request, context)
        if request.settle:
            machine = await settle(self._api, downloads)
        response = pb.FindAnswerResponse(versions=_versions(_heads(machine, downloads)))
        if downloads.mode is Mode.REPLAY:
            versions = versions_of(machine, downloads.owner, downloads.recording)
            response.is_incomplete = heads(versions) != usable_heads(machine, versions)
        if not request.key or downloads.mode is Mode.REPLAY:
            return response
        key = downloads.scope, request.key[:_KEY_LENGTH_MAX]
        holders = self._holders.pop(key, [])
        # Forget all holders: each of them may have read the response from the failed node, or may
        # have been its source.
        if any(each.ticket == request.failed_ticket for each in holders):
            holders = []
        holders = [it for it in holders if it.node_id != node.id and _is_ready(machine, it.node_id)]
        if holders:
            holder = random.choice(holders)  # noqa: S311 - spreads the load
            source = machine.find_node(holder.node_id)
            response.ticket = holder.ticket
            response.source.name, response.source.address = source.name, source.address
            response.source.is_certified = source.is_certified
        new_holder = _Holder(node.id, request.ticket[:_KEY_LENGTH_MAX])
        self._holders[key] = [*holders[1 - _HOLDERS_MAX :], new_holder]
        if len(self._holders) > _ANSWERS_MAX:
            del self._holders[next(iter(self._holders))]
        return response

    async def SaveRecording(
        self, request: pb.SaveRecordingRequest, context: Context
    ) -> pb.SaveRecordingResponse:
        """Let a node store the next version of a recording, and commit its row."""
        _, _, downloads, _ = await self._check(request, context)
        if downloads.mode is not Mode.RECORD:
            raise PermissionDeniedError("the sandbox does not record")
        async with self._save_locks.setdefault(downloads.scope, asyncio.Lock()):
            await self._extend(*await self._check(request, context))
            head_rows = _heads(self._api.machine(), downloads)
            return pb.SaveRecordingResponse(versions=_versions(head_rows))

    async def _extend(
        self, machine: Machine, node: NodeRow, downloads: Downloads, project: str
    ) -> None:
        versions = versions_of(machine, downloads.owner, downloads.recording)
        bases = usable_heads(machine, versions)
        number = parse_version(versions[-1].name)[1] + 1 if versions else 1
        name = add_owner(downloads.owner, version_name(downloads.recording, number))
        replaced = without_owner(versions[-1].name) if versions else ""
        stub: downloads_pb2_grpc.RecorderServiceAsyncStub
        stub = downloads_pb2_grpc.RecorderServiceStub(self._api.channel_to(node))
        bytes_max = await self._quota.room_for_image(project, replaced)
        async with records.leased(self._api) as lease:
            request = pb.ExtendRecordingRequest(
                reference=object_reference(downloads.owner, lease),
                recording=downloads.recording,
                bases=_versions(bases),
                size_bytes_max=bytes_max,
            )
            call = stub.ExtendRecording(request, **call_options(_EXTEND_TIMEOUT_S))
            with known_as(name):
                stored = await call_agent(call, node.name)
            if stored.HasField("image"):
                row = records.image_row(self._api, lease, name, stored.image, node)
                row = replace(row, details=details_for(bases, versions) + row.details)
                await self._quota.record(FinishSave(lease, (row,)))

    async def _check(
        self, request: pb.FindAnswerRequest | pb.SaveRecordingRequest, context: Context
    ) -> tuple[Machine, NodeRow, Downloads, str]:
        """Return the state, the node that asks, and the downloads and project of its sandbox.

        Raises:
            PermissionDeniedError: The node has no such sandbox.
            NotLeaderError: This member does not lead.
        """
        if not self._api.forwarder.leads:
            raise NotLeaderError("the leader has changed")
        machine = await latest_machine(self._api, context)
        node = machine.find_node(validation.check_reference(request.node_id, "node_id"))
        authenticate_node(node, context)
        row = machine.sandbox_by_id(request.sandbox_id)
        downloads = owned_downloads("" if row is None else row.spec.downloads)
        if row is None or row.node_id != node.id or downloads.mode is Mode.DIRECT:
            raise PermissionDeniedError(f"node {node.name} has no such sandbox")
        return machine, node, downloads, row.project


def _is_ready(machine: Machine, node_id: str) -> bool:
    node = machine.node(node_id)
    return node is not None and node.state is NodeState.READY


def _heads(machine: Machine, downloads: Downloads) -> list[SavedRow]:
    if not downloads.recording:
        return []
    return usable_heads(machine, versions_of(machine, downloads.owner, downloads.recording))


def _versions(rows: Iterable[SavedRow]) -> list[pb.RecordingVersion]:
    return [
        pb.RecordingVersion(reference=it.reference, digest=it.id, content_digest=it.content_digest)
        for it in rows
    ]

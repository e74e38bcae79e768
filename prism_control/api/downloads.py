"""DownloadService: lets one node fetch each download, and commits the versions of recordings."""

import asyncio
import contextlib
from weakref import WeakValueDictionary

from prism.agent.v1 import downloads_pb2 as pb
from prism.agent.v1 import downloads_pb2_grpc

from prism_contract.downloads import Downloads, Mode, owned_downloads
from prism_contract.errors import NotLeaderError, PermissionDeniedError
from prism_control.calls import validation
from prism_control.calls.agent_calls import authenticate_node
from prism_control.calls.context import ApiContext, latest_machine
from prism_control.calls.forward import Context
from prism_control.data.copies.table import CopyTable
from prism_control.data.recordings import (
    heads,
    save_version,
    settle,
    to_protos,
    usable_heads,
    versions_of,
)
from prism_control.data.response_holders import ResponseHolders
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow
from prism_control.state.objects import SavedRow


class DownloadServicer(downloads_pb2_grpc.DownloadServiceServicer):
    """Implements DownloadService on a control node, for agents."""

    def __init__(self, api: ApiContext, copies: CopyTable) -> None:
        self._api = api
        self._copies = copies
        self._holders = ResponseHolders()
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
        response = pb.FindAnswerResponse(versions=to_protos(_heads(machine, downloads)))
        if downloads.mode is Mode.REPLAY:
            versions = versions_of(machine, downloads.owner, downloads.recording)
            response.is_incomplete = heads(versions) != usable_heads(machine, versions)
        elif request.key:
            response.MergeFrom(self._holders.find(machine, node, downloads.scope, request))
        return response

    async def SaveRecording(
        self, request: pb.SaveRecordingRequest, context: Context
    ) -> pb.SaveRecordingResponse:
        """Let a node store the next version of a recording, and commit its row."""
        _, _, downloads, _ = await self._check(request, context)
        if downloads.mode is not Mode.RECORD:
            raise PermissionDeniedError("the sandbox does not record")
        async with self._save_locks.setdefault(downloads.scope, asyncio.Lock()):
            machine, node, _, project = await self._check(request, context)
            with contextlib.ExitStack() as stack:
                # The node must read the versions that it extends, even if its sandbox has ended.
                for row in _heads(machine, downloads):
                    stack.enter_context(self._copies.pulling(node.id, row.reference))
                await save_version(self._api, self._copies.quota, node, downloads, project)
            head_rows = _heads(self._api.machine(), downloads)
            return pb.SaveRecordingResponse(versions=to_protos(head_rows))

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


def _heads(machine: Machine, downloads: Downloads) -> list[SavedRow]:
    if not downloads.recording:
        return []
    return usable_heads(machine, versions_of(machine, downloads.owner, downloads.recording))

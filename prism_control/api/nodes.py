"""NodeService: reads and changes nodes in the replicated state, and queries their agents."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final, TypeVar

import grpc.aio
from google.protobuf import empty_pb2
from prism.node.v1 import node_pb2, node_pb2_grpc

from prism_contract.errors import InvalidArgumentError, NodeUnreachableError, WrongStateError
from prism_contract.rpc.status import from_peer_error
from prism_control.batching.rates import WatchRates
from prism_control.calls import validation
from prism_control.calls.agent_calls import AGENT_TIMEOUT_S, find_node
from prism_control.calls.context import (
    ApiContext,
    commit,
    current_project,
    image_owner,
    latest_machine,
)
from prism_control.calls.forward import Context, time_left_s
from prism_control.calls.once import once, serve_once
from prism_control.calls.retried_removals import check_older_than_call
from prism_control.data.histories.protection import lag_of_node
from prism_control.encoding.rows import duration, node_proto
from prism_control.scheduler.liveness import LivenessConfig
from prism_control.scheduler.logs import LogPlanner
from prism_control.scheduler.replicas import count_moving
from prism_control.state import commands
from prism_control.state.commands import Command
from prism_control.state.events import NodeChanged, NodeRemoved
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow, NodeState
from prism_control.state.results import NodeOk
from prism_control.state.specs import ResourceAmounts
from prism_daemon_base import caller

Response = TypeVar("Response")

#: Maximum number of events that a watch reads from the state at a time.
_EVENTS_PER_READ_MAX: Final = 500
#: How often a watch looks for changes of allocated resources. They change very often during a burst
#: of creates.
_COMPARE_INTERVAL_S: Final = 1.0
#: Longest deadline of a drain: more than planned maintenance of a machine takes.
_DRAIN_S_MAX: Final = 7 * 24 * 3600.0
#: A crashed node stays away for this time after its loss, so that recoveries cannot rely on it.
_DOWNTIME_S_DEFAULT: Final = 15.0
#: A busy leader declares the loss a little late.
_DOWNTIME_S_MIN: Final = 5.0
#: No call can end the silence early, so a typing error must not take a node away for days.
_DOWNTIME_S_MAX: Final = 3600.0


class NodeServicer(node_pb2_grpc.NodeServiceServicer):
    """Implements NodeService on a control node.

    Args:
        api: The replicated state and the leader.
        add_reported: Sets the fields of a node that its agent reports only to the leader.
    """

    def __init__(self, api: ApiContext, add_reported: Callable[[node_pb2.Node], None]) -> None:
        self._api = api
        self._add_reported = add_reported
        self._watch_rates = WatchRates(lambda: self._api.machine().has_other_projects)

    async def ListNodes(
        self, request: node_pb2.ListNodesRequest, context: Context
    ) -> node_pb2.ListNodesResponse:
        """List nodes by name. The leader serves this: only it knows when each was last seen."""
        size = validation.parse_page_size(request.page_size)
        after = validation.parse_page_token(request.page_token)

        async def page(
            request: node_pb2.ListNodesRequest, left_s: float
        ) -> node_pb2.ListNodesResponse:
            return self._page(await latest_machine(self._api, context), after, size)

        return await self._api.forwarder.call(request, context, page)

    def _page(self, machine: Machine, after: str, size: int) -> node_pb2.ListNodesResponse:
        nodes = (self._proto(machine, row) for row in machine.nodes() if row.name > after)
        page, token = validation.cut_page(nodes, size, lambda node: node.name)
        return node_pb2.ListNodesResponse(nodes=page, next_page_token=token)

    async def GetNode(self, request: node_pb2.GetNodeRequest, context: Context) -> node_pb2.Node:
        """Return one node. The leader serves this: only it knows when the node was last seen."""
        validation.check_reference(request.node, "node")

        async def get(request: node_pb2.GetNodeRequest, left_s: float) -> node_pb2.Node:
            machine = await latest_machine(self._api, context)
            return self._details(machine, find_node(machine, request.node))

        return await self._api.forwarder.call(request, context, get)

    async def GetResources(
        self, request: node_pb2.GetResourcesRequest, context: Context
    ) -> node_pb2.GetResourcesResponse:
        """Return the resources that a node's agent reports."""
        answer: node_pb2.GetResourcesResponse
        answer = await self._ask_agent(request, lambda stub: stub.GetResources, context)
        if caller.identity.get().role < caller.Role.OPERATOR:
            answer.data.CopyFrom(node_pb2.NodeData(limit_bytes=answer.data.limit_bytes))
        return answer

    async def GetHealth(
        self, request: node_pb2.GetHealthRequest, context: Context
    ) -> node_pb2.GetHealthResponse:
        """Return the health that a node's agent reports."""
        return await self._ask_agent(request, lambda stub: stub.GetHealth, context)

    async def _ask_agent(
        self,
        request: node_pb2.GetResourcesRequest | node_pb2.GetHealthRequest,
        choose: Callable[[Any], Callable[..., Awaitable[Response]]],
        context: Context,
    ) -> Response:
        """Return the answer of a node's agent to a request that only names the node."""
        row = find_node(await latest_machine(self._api, context), request.node)
        return await self._call_agent(row, type(request)(), choose, context)

    async def _call_agent(
        self,
        row: NodeRow,
        request: object,
        choose: Callable[[Any], Callable[..., Awaitable[Response]]],
        context: Context,
    ) -> Response:
        call = choose(node_pb2_grpc.NodeServiceStub(self._api.channel_to(row)))
        try:
            return await call(request, timeout=min(time_left_s(context), AGENT_TIMEOUT_S))
        except grpc.aio.AioRpcError as error:
            remote = from_peer_error(error, f"prism-agent on node {row.name}")
            if remote.reason == WrongStateError.reason:  # a retry could crash the node again
                raise remote from None
            raise NodeUnreachableError(remote.message, retry_after_s=1.0) from None

    async def WatchNodes(
        self, request: node_pb2.WatchNodesRequest, context: Context
    ) -> AsyncIterator[node_pb2.WatchNodesResponse]:
        """Stream all nodes, and then each change of a node or of its allocated resources."""
        machine = await latest_machine(self._api, context)
        revision = machine.revision
        #: By node id: the allocated resources that the client has received last.
        shown: dict[str, ResourceAmounts] = {}

        def show(row: NodeRow, *, removed: bool = False) -> node_pb2.WatchNodesResponse:
            shown[row.id] = machine.allocated(row.id)
            if removed:
                del shown[row.id]
            return node_pb2.WatchNodesResponse(node=self._proto(machine, row), removed=removed)

        sent = 0
        for row in machine.nodes():
            yield show(row)
            sent += 1
        loop = asyncio.get_running_loop()
        compare_at = loop.time() + _COMPARE_INTERVAL_S
        is_compared = False
        while True:
            await self._watch_rates.spend(current_project(), sent)
            sent = 0
            machine = self._api.machine()
            events = machine.changes_since(revision, _EVENTS_PER_READ_MAX)
            for event in events:
                revision = event.revision
                if isinstance(event, NodeChanged | NodeRemoved):
                    yield show(event.row, removed=isinstance(event, NodeRemoved))
                    sent += 1
            if events:
                is_compared = False
            elif not is_compared and loop.time() >= compare_at:
                is_compared = True
                compare_at = loop.time() + _COMPARE_INTERVAL_S
                for row in machine.nodes():
                    if shown.get(row.id) != machine.allocated(row.id):
                        yield show(row)
                        sent += 1
            else:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(None if is_compared else compare_at):
                        await self._api.changed.wait_batched()

    async def CordonNode(
        self, request: node_pb2.CordonNodeRequest, context: Context
    ) -> node_pb2.Node:
        """Stop placing new sandboxes on a node."""
        return await self._change(
            request, context, commands.CordonNode(request.node, cordoned=True)
        )

    async def UncordonNode(
        self, request: node_pb2.UncordonNodeRequest, context: Context
    ) -> node_pb2.Node:
        """Allow new sandboxes on a node again, and cancel its drain."""
        return await self._change(
            request, context, commands.CordonNode(request.node, cordoned=False)
        )

    async def DeleteNode(
        self, request: node_pb2.DeleteNodeRequest, context: Context
    ) -> empty_pb2.Empty:
        """Remove a node, and lock its agent out."""
        validation.check_reference(request.node, "node")

        async def remove(request: node_pb2.DeleteNodeRequest, left_s: float) -> empty_pb2.Empty:
            if row := self._api.machine().node(request.node):
                check_older_than_call(self._api, f"node {row.name}", row.create_ms)
            command = commands.RemoveNode(request.node, request.force)
            await commit(self._api, once(self._api, request, command), request.ByteSize())
            return empty_pb2.Empty()

        return await serve_once(self._api, request, context, remove, empty_pb2.Empty)

    async def DrainNode(
        self, request: node_pb2.DrainNodeRequest, context: Context
    ) -> node_pb2.Node:
        """Cordon a node, and move or stop its sandboxes until the deadline."""
        deadline_ms = validation.parse_duration_ms(request.deadline, "deadline", 0, _DRAIN_S_MAX)
        return await self._change(request, context, commands.DrainNode(request.node, deadline_ms))

    async def CrashNode(
        self, request: node_pb2.CrashNodeRequest, context: Context
    ) -> node_pb2.CrashNodeResponse:
        """Let a node crash. The leader is not told, and must notice the silence by itself."""
        validation.check_reference(request.node, "node")
        given = request.downtime if request.HasField("downtime") else None
        downtime_ms = validation.parse_duration_ms(
            given, "downtime", _DOWNTIME_S_DEFAULT, _DOWNTIME_S_MAX
        )
        if downtime_ms < 1000 * _DOWNTIME_S_MIN:
            text = f"downtime: must be at least {_DOWNTIME_S_MIN:g} s"
            raise InvalidArgumentError(text, field="downtime")
        row = find_node(await latest_machine(self._api, context), request.node)
        if request.node not in (row.id, row.name):
            raise InvalidArgumentError(f"node: give the whole name, {row.name}", field="node")
        if row.state is not NodeState.READY:
            raise WrongStateError(f"node {row.name} is {row.state.name} already")
        silence = duration(LivenessConfig().loss_ms(row.lease_ms) + downtime_ms)
        order = node_pb2.CrashNodeRequest(downtime=silence)
        await self._call_agent(row, order, lambda stub: stub.CrashNode, context)
        return node_pb2.CrashNodeResponse(silence=silence)

    async def _change(self, request: Any, context: Context, command: Command) -> node_pb2.Node:
        """Let the leader commit a command for the node of a request, and return the node."""
        validation.check_reference(request.node, "node")

        async def propose(_: object, left_s: float) -> node_pb2.Node:
            result = await commit(self._api, once(self._api, request, command), 256)
            if not isinstance(result, NodeOk):
                raise TypeError(f"{type(command).__name__} was answered by {type(result).__name__}")
            return self._details(self._api.machine(), result.node)

        def current() -> node_pb2.Node:
            machine = self._api.machine()
            return self._details(machine, find_node(machine, request.node))

        return await serve_once(self._api, request, context, propose, current)

    def _details(self, machine: Machine, row: NodeRow) -> node_pb2.Node:
        """Return one node. Only operators see the data on it, which belongs to all projects."""
        node = self._proto(machine, row)
        if caller.identity.get().role >= caller.Role.OPERATOR:
            node.only_copies.extend(machine.only_copies().on(row))
            if node.only_copies:
                # Without a drain, open logs stay open and do not move.
                logs = LogPlanner(machine).count_moving(row.id) if row.drain_ms else 0
                node.moving = count_moving(machine)[row.id] + logs
            elif row.drain_ms:
                node.moving = LogPlanner(machine).count_unchecked(row.id)
            progress = self._api.memory.moves.progress(machine, [row.id])[row.id]
            node.moving += progress.moving
            node.staying.extend(progress.staying)
        elif row.drain_ms and not node.sandboxes and machine.only_copies().on(row):
            # Without this item, the drain would look complete.
            node.only_copies.append("data that only operators can list")
        return node

    def _proto(self, machine: Machine, row: NodeRow) -> node_pb2.Node:
        # Only the leader knows when it last heard from a node. The replicated time is set when the
        # state of the node changes, so it is useful only for nodes that are not READY.
        last_seen_ms = self._api.last_seen_ms(row.id)
        if row.state is not NodeState.READY:
            last_seen_ms = max(row.last_seen_ms, last_seen_ms)
        node = node_proto(
            row,
            machine.allocated(row.id),
            last_seen_ms,
            image_owner(machine),
            machine.catalogue.name_of,
        )
        self._add_reported(node)
        if (lag := lag_of_node(machine, row.id)) is not None:
            node.protection_lag.CopyFrom(lag)
        return node

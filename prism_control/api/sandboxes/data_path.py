"""SandboxService: the calls that an agent must serve, for execs, logs, ports and files.

Any control node serves them: it finds the sandbox's node in its copy of the state, and passes the
call on to that node's agent. They need no Raft round, unless the local copy is outdated.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any, Final

from google.protobuf.message import Message
from prism.agent.v1 import agent_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2, sandbox_pb2_grpc

from prism_contract.backoff import Backoff
from prism_contract.errors import (
    NodeUnreachableError,
    NoLeaderError,
    NotServedError,
    PermissionDeniedError,
)
from prism_contract.rpc.call_end import CallEnd
from prism_contract.specs import settings_of
from prism_control.api.access.hidden import hides_output
from prism_control.api.sandboxes.kept_requests import KeptRequests
from prism_control.api.sandboxes.stored_results import or_stored_result
from prism_control.calls import probes, validation
from prism_control.calls.agent_calls import (
    call_agent,
    call_options,
    chain,
    early_failure,
    only,
    open_call,
    pass_on,
    read_first,
)
from prism_control.calls.context import (
    ApiContext,
    current_project,
    latest_machine,
)
from prism_control.calls.forward import Context, time_left_s
from prism_control.calls.gate import (
    HAS_FILES,
    HAS_PROCESSES,
    ON_NODE,
    RUNNING,
    START_WAIT_S,
    STARTING,
    Gate,
    is_restorable,
    may_sleep,
)
from prism_control.calls.waiter import SandboxWaiter
from prism_control.encoding.rows import sandbox_proto
from prism_control.state.machine import Machine
from prism_control.state.model import (
    SandboxRow,
    SandboxState,
    is_recovering_from_history,
    is_saved_or_saving,
    lets_calls_finish,
)
from prism_control.state.nodes import NodeRow
from prism_daemon_base import caller
from prism_daemon_base.grpc_server.call import ServerCall

#: How long UpdateSandbox waits for the node to apply new settings.
_SETTINGS_WAIT_MAX_S: Final = 20.0
#: First interval between the polls of that wait. It grows by half with each poll.
_SETTINGS_POLL_MIN_S: Final = 0.02
#: The interval stops growing here, which bounds the delay of the response.
_SETTINGS_POLL_MAX_S: Final = 0.5
#: The calls that send data before the node has answered.
_UPLOADS: Final = ("WriteFile", "WriteArchive")


def _check_may_read_logs(me: caller.Caller, row: SandboxRow) -> None:
    """Refuse the logs to a viewer if programs can print secrets there."""
    if hides_output(row.spec):
        raise PermissionDeniedError(
            f"the programs of sandbox {row.name} can print its secrets, so its logs need the role "
            f"user, but {me.name} has the role viewer",
            metadata={"role": "user"},
        )


def _check_knows_condition(request: sandbox_pb2.WriteFileRequest, node: NodeRow | None) -> None:
    """Refuse a conditional write that the agent of its node would take for a plain one."""
    if (request.if_sha256 or request.if_missing) and node and node.ignores_write_conditions:
        raise NotServedError("a conditional write", f"upgrade prism-agent on node {node.name}")


def _agent_method(name: str, states: frozenset[SandboxState]) -> Any:
    """Return the implementation of a method that the agent of the sandbox serves.

    Only the first message of the client is decoded, because it names the sandbox. The table in
    `prism_control/api/access/rules.py` says who may call the method.

    Args:
        name: Name of the method, in SandboxService and in AgentService.
        states: States in which the sandbox must be.
    """
    method = sandbox_pb2.DESCRIPTOR.services_by_name["SandboxService"].methods_by_name[name]

    async def stream(self: DataPath, request: Any, context: ServerCall) -> AsyncIterator[bytes]:
        rest = request if method.client_streaming else None
        if rest is not None:
            request = await read_first(rest, context)
        target = getattr(request, "start", request)
        me = caller.identity.get()
        port = getattr(target, "port", 0)
        # Check before the lookup: a ticket must not reveal whether other sandboxes exist.
        me.check_port(target.sandbox, port)
        needed = states | STARTING if name == "Exec" and target.wait_ready else states
        gate = Gate(self._api, context, needed, is_attach=name == "AttachExec")
        row = await gate.enter(target.sandbox)
        if name == "AttachExec" and is_saved_or_saving(row):
            row = await gate.wake(row, only_waits=target.is_repeated)
        # Check again with the real id, because a name can look like an id.
        me.check_port(row.id, port)
        if name == "StreamLogs":
            _check_may_read_logs(me, row)
        target.sandbox = row.id
        if hasattr(target, "request_id"):
            target.request_id = validation.ensure_request_id(target.request_id)
        if name in _UPLOADS and may_sleep(row):
            row = await gate.call(row, lambda row: self._touch(row, context))
        may_repeat = is_restorable(row) or may_sleep(row)
        kept = KeptRequests(request, rest) if rest is not None and may_repeat else None

        def send(row: SandboxRow) -> AsyncGenerator[bytes, None]:
            if name == "WriteFile":
                _check_knows_condition(request, self._api.machine().node(row.node_id))
            requests = request
            if rest is not None:
                requests = chain(request, rest) if kept is None else kept.read()
            if name == "Exec" and target.wait_ready:
                if row.state is not SandboxState.READY and not is_recovering_from_history(row):
                    return self._exec_early(row, request, requests, gate, context)
                # The agent has reported it as READY. If it is gone by now, the exec must fail.
                target.wait_ready = False
            return pass_on(self._call(row, name, requests, context), row.node_name)

        def send_once(row: SandboxRow) -> AsyncGenerator[bytes, None]:
            return or_stored_result(self._api, target, send(row))

        sender = send_once if is_restorable(row) else send
        try:
            async for response in gate.stream(
                row, sender, lambda: kept is None or kept.take_back()
            ):
                yield response
        finally:
            if kept is not None:
                kept.close()

    async def answer(self: DataPath, request: Any, context: ServerCall) -> bytes:
        return await only(stream(self, request, context))

    return stream if method.server_streaming else answer


class DataPath(sandbox_pb2_grpc.SandboxServiceServicer):
    """Implements the calls of SandboxService that are forwarded to an agent."""

    Exec = _agent_method("Exec", RUNNING)
    AttachExec = _agent_method("AttachExec", ON_NODE)
    ListExecs = _agent_method("ListExecs", ON_NODE)
    WatchExecs = _agent_method("WatchExecs", ON_NODE)
    GetExec = _agent_method("GetExec", ON_NODE)
    KillExec = _agent_method("KillExec", RUNNING)
    StreamLogs = _agent_method("StreamLogs", ON_NODE)
    ListConnections = _agent_method("ListConnections", ON_NODE)
    ForwardPort = _agent_method("ForwardPort", RUNNING)
    ReverseForward = _agent_method("ReverseForward", ON_NODE)
    ReadFile = _agent_method("ReadFile", HAS_FILES)
    WriteFile = _agent_method("WriteFile", HAS_PROCESSES)
    WriteFiles = _agent_method("WriteFiles", HAS_PROCESSES)
    ReadArchive = _agent_method("ReadArchive", HAS_FILES)
    WriteArchive = _agent_method("WriteArchive", HAS_PROCESSES)
    ListFiles = _agent_method("ListFiles", HAS_FILES)
    WatchFiles = _agent_method("WatchFiles", HAS_PROCESSES)
    StatFile = _agent_method("StatFile", HAS_FILES)
    MakeDirectory = _agent_method("MakeDirectory", HAS_PROCESSES)
    MakeLink = _agent_method("MakeLink", HAS_PROCESSES)
    MoveFile = _agent_method("MoveFile", HAS_PROCESSES)
    RemoveFile = _agent_method("RemoveFile", HAS_PROCESSES)

    def __init__(self, api: ApiContext) -> None:
        self._api = api
        self._waiter = SandboxWaiter(api)

    async def _touch(self, row: SandboxRow, context: Context) -> SandboxRow:
        """Begin the idle time of a sandbox again, because a large upload can be sent only once."""
        request = sandbox_pb2.StatFileRequest(sandbox=row.id, path="/")
        await only(pass_on(self._call(row, "StatFile", request, context), row.node_name))
        return row

    async def _exec_early(
        self,
        row: SandboxRow,
        first: Message,
        requests: AsyncIterator[Message | bytes],
        gate: Gate,
        context: Context,
    ) -> AsyncGenerator[bytes, None]:
        """Yield the responses to an exec in a sandbox that does not run yet."""
        deadline_s = gate.deadline_s(START_WAIT_S)
        with self._api.waiting_calls.admit(caller.client.get(), first.ByteSize(), row.project):
            row, call, end = await self._start_early(row, requests, deadline_s, context)
        async for response in pass_on(call, row.node_name, end):
            yield response

    async def _start_early(
        self,
        row: SandboxRow,
        requests: AsyncIterator[Message | bytes],
        deadline_s: float,
        context: Context,
    ) -> tuple[SandboxRow, Any, CallEnd]:
        """Return the placed sandbox, the call to its agent and its status, at the first answer.

        The agent waits until the sandbox runs. This method watches the replicated state in the
        meantime, because only this state shows that the sandbox will not run on this node.

        Raises:
            SandboxGoneError, WrongStateError, NodeUnreachableError: The sandbox will not run there.
            DeadlineError: The deadline passed. The error says what the sandbox waits for.
        """
        row = await self._waiter.wait_placed(row.id, deadline_s)
        call = self._call(row, "Exec", requests, context)
        end = CallEnd(call)
        try:
            async with asyncio.TaskGroup() as tasks:
                answer = tasks.create_task(early_failure(call))
                start_failure = tasks.create_task(self._waiter.wait_start_failure(row, deadline_s))
                await asyncio.wait((answer, start_failure), return_when=asyncio.FIRST_COMPLETED)
                is_answered = answer.done()
                answer.cancel()
                start_failure.cancel()
            if not is_answered:
                raise start_failure.result()
        except BaseException:
            call.cancel()
            raise
        return row, call, end

    async def MeasureSandboxes(
        self, request: sandbox_pb2.MeasureSandboxesRequest, context: Context
    ) -> sandbox_pb2.MeasureSandboxesResponse:
        """Return the resource usage of the caller's sandboxes on a node."""
        node = self._api.machine().find_node(validation.check_reference(request.node, "node"))
        call = self._stub(node).MeasureSandboxes(request, **call_options(time_left_s(context)))
        usages = (await call_agent(call, node.name)).usages
        rows = map(self._api.machine().sandbox_by_id, (each.sandbox_id for each in usages))
        project = current_project()
        own = {row.id for row in rows if row is not None and row.project == project}
        return sandbox_pb2.MeasureSandboxesResponse(
            usages=[each for each in usages if each.sandbox_id in own]
        )

    async def _with_usage(
        self, row: SandboxRow, proto: sandbox_pb2.Sandbox, *, with_history: bool = False
    ) -> sandbox_pb2.Sandbox:
        """Add the resource usage of a sandbox if its agent answers in time."""
        if row.state in HAS_PROCESSES:
            for usage in await probes.usages(self._api, row, with_history=with_history):
                proto.usage.CopyFrom(usage)
        return proto

    async def _wait_for_settings(
        self, changed: sandbox_pb2.Sandbox, context: Context, *, only_network: bool
    ) -> None:
        """Wait until the node applies the changed settings of a sandbox, or newer ones.

        An agent of an older release reports only the network, and cannot apply other settings.

        Raises:
            NodeUnreachableError: The node has not applied the settings in time.
        """
        loop = asyncio.get_running_loop()
        end_s = loop.time() + min(time_left_s(context) - probes.TIMEOUT_S, _SETTINGS_WAIT_MAX_S)
        backoff = Backoff(_SETTINGS_POLL_MIN_S, _SETTINGS_POLL_MAX_S, factor=1.5, jitter=0)
        while True:
            row = self._api.machine().sandbox_by_id(changed.id)
            # The copy of the state on this control node can be behind.
            if row is not None and row.revision >= changed.revision:
                if row.state not in HAS_PROCESSES and not lets_calls_finish(row):
                    return
                wanted = sandbox_proto(row).spec
                settings = settings_of(wanted)
                for usage in await probes.usages(self._api, row):
                    has_network = usage.HasField("network") and usage.network == wanted.network
                    has_others = usage.HasField("settings") and usage.settings == settings
                    if has_network and (only_network or has_others):
                        return
            if loop.time() >= end_s:
                raise NodeUnreachableError(
                    f"the new settings of sandbox {changed.name} are saved, but its node has "
                    "not applied them yet; repeat the call to wait for that"
                )
            await asyncio.sleep(backoff.next_s())

    # ── Finding the sandbox and its agent ────────────────────────────────────────────────────

    async def _read_machine(
        self, consistency: sandbox_pb2.Consistency.ValueType, context: Context
    ) -> Machine:
        """Return the state with the given consistency. Only STALE reads need no leader."""
        if consistency == sandbox_pb2.CONSISTENCY_STALE:
            return self._api.machine()
        try:
            return await latest_machine(self._api, context)
        except NoLeaderError as error:
            raise NoLeaderError(
                f"{error.message}; use consistency STALE (prismctl … --stale) to read this node's "
                "own copy; to run commands, use the id of the sandbox instead of its name",
                retry_after_s=error.retry_after_s,
            ) from None

    def _call(
        self,
        row: SandboxRow,
        method: str,
        requests: Message | AsyncIterator[Message | bytes],
        context: Context,
    ) -> Any:
        """Call a method of AgentService on the node of a sandbox; see `open_call`."""
        node = self._api.machine().node(row.node_id)
        if node is None:
            raise NodeUnreachableError(
                f"node {row.node_name}, where sandbox {row.name} ran, was removed"
            )
        path = f"/prism.agent.v1.AgentService/{method}"
        return open_call(self._api.channel_to(node), path, requests, context)

    def _stub(self, node: NodeRow) -> agent_pb2_grpc.AgentServiceAsyncStub:
        return agent_pb2_grpc.AgentServiceStub(self._api.channel_to(node))

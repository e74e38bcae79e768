"""The service for clients that call this node with a grant (docs/adr/0079).

The node serves only the ordinary case, a sandbox that runs here. It refuses all other calls before
they have an effect. Then the client asks a control node, which waits, wakes or explains.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

from google.protobuf import empty_pb2
from google.protobuf.message import Message
from prism.agent.v1 import agent_pb2, agent_pb2_grpc
from prism.direct.v1 import direct_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import files_pb2

from prism_agent.api.execs import AgentService
from prism_agent.api.snapshot_files import SnapshotFileService
from prism_agent.grants import Grant, Grants
from prism_agent.reconciler.model import Desired, Phase, Sandbox, WantedSandbox
from prism_agent.sandboxes.access import SandboxAccess
from prism_agent.sandboxes.handle import parse_spec
from prism_contract import direct
from prism_contract.errors import NodeUnreachableError, PermissionDeniedError, UnauthenticatedError
from prism_contract.image_names import is_step_of
from prism_contract.rpc.tls import PeerRole
from prism_daemon_base import caller
from prism_daemon_base.audit import AuditLog, level_of
from prism_daemon_base.caller import Caller, Role
from prism_daemon_base.direct_ports import greet
from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.grpc_server.call_guard import end_call
from prism_daemon_base.grpc_server.call_limiter import CallLimiter
from prism_daemon_base.grpc_server.server import RpcServer

#: How long a call waits for the assignment of a new sandbox.
_ASSIGNMENT_WAIT_S: Final = 0.1
#: How long it then waits for the start of the sandbox.
_START_WAIT_S: Final = 2.0
_STARTING: Final = frozenset({Phase.QUEUED, Phase.PULLING, Phase.STARTING, Phase.READY})
_DiffRequest = files_pb2.ListChangesRequest | files_pb2.ReadChangesRequest


class DirectService(agent_pb2_grpc.NodeGrantServiceServicer):
    """Takes grants from control nodes, and checks the calls of clients against them.

    Args:
        grants: The grants of this node.
        sandboxes: The sandboxes of this node.
        direct_port: The port for connections to ports of sandboxes.
        audit: The audit log of this node.
    """

    def __init__(
        self, grants: Grants, sandboxes: SandboxAccess, direct_port: int, audit: AuditLog | None
    ) -> None:
        self._grants = grants
        self._sandboxes = sandboxes
        self._direct_port = direct_port
        self._audit_level = level_of(audit)

    def add_to(self, server: RpcServer, agent: AgentService, files: SnapshotFileService) -> None:
        """Register the services. Clients get the same handlers as control nodes."""
        server.add(agent_pb2_grpc.add_NodeGrantServiceServicer_to_server, self, PeerRole.CONTROL)
        server.check_first_calls(self._check_first_call)
        handlers = {
            name: getattr(agent, name, None) or getattr(files, name)
            for name in direct.METHODS.values()
        }
        server.add(
            direct_pb2_grpc.add_DirectServiceServicer_to_server,
            SimpleNamespace(GetGrant=_get_grant, **handlers),
            # A separate limit, so that clients cannot starve the calls of control nodes.
            limiter=CallLimiter(),
            identify=self._identify,
            route=self._admit,
        )

    async def AddGrant(
        self, request: agent_pb2.AddGrantRequest, context: Any
    ) -> agent_pb2.AddGrantResponse:
        """Allow the calls of the identity on whose behalf a control node calls."""
        if request.audit_level > self._audit_level:
            return agent_pb2.AddGrantResponse()
        port = (request.sandbox, request.port) if request.port else None
        client = Caller(
            request.name,
            Role.VIEWER if request.is_for_node else Role.USER,
            request.project,
            port,
            credential=request.credential,
            expire_s=request.expire_s,
        )
        grant = self._grants.add(client)
        secret = grant.secret if grant else b""
        return agent_pb2.AddGrantResponse(secret=secret, direct_port=self._direct_port)

    def _check_first_call(self, headers: Mapping[str, str]) -> None:
        if self._grants.may_connect(_greeting(headers.get(direct.GRANT, ""))):
            return
        if headers.get(":path", "").startswith("/prism.direct.v1.DirectService/"):
            raise _no_grant()
        raise PermissionDeniedError(
            "this call needs a certificate of this cluster or a valid grant, because nodes accept "
            "no tokens: use the API of a control node, or see `prismctl node grant --help`"
        )

    def _find_grant(self) -> Grant | None:
        text = caller.metadata_text(caller.metadata.get(), direct.GRANT)
        return self._grants.find(_greeting(text))

    def identify_operator(self) -> Caller:
        """Return the operator whose grant for this node the current call has.

        Raises:
            PermissionDeniedError: The grant has ended, or is one for sandboxes.
        """
        grant = self._find_grant()
        if grant is None or grant.caller.role is not Role.VIEWER:
            raise PermissionDeniedError(
                "this call needs a valid grant for the node: get one with `prismctl node grant`"
            )
        return grant.caller

    async def _identify(self, _method: str, context: ServerCall) -> Caller:
        grant = self._find_grant()
        if grant is None or grant.caller.only_port or grant.caller.role is not Role.USER:
            raise _no_grant()
        grant.uses[context] = partial(_interrupt, context)
        context.add_done_callback(grant.uses.__delitem__)
        return grant.caller

    async def _admit(
        self, _method: str, request: Any, context: ServerCall, handler: Any
    ) -> tuple[Any, Any]:
        """Check the first message of a call, which names the sandbox."""
        if handler is _get_grant:
            return request, handler
        first: Any = request
        if not isinstance(request, Message):
            first = await anext(request, None)
            request = _chain(first, request)
        target = getattr(first, "start", first)
        wanted = await self._find_running(getattr(target, "sandbox", ""))
        if isinstance(target, sandbox_pb2.ExecStart):
            target.wait_ready = False
        elif isinstance(target, _DiffRequest):
            _resolve_since(target, wanted)
        if caller.metadata_text(caller.metadata.get(), direct.CONFIRM):
            # This begins the idle time again: after the confirmation, a refusal would be too late.
            with self._sandboxes.keep_awake(wanted.sandbox_id):
                await context.send_initial_metadata(((direct.CONFIRM, "true"),))
        return request, handler

    async def _find_running(self, sandbox_id: str) -> WantedSandbox:
        """Return the assignment of a READY sandbox. Clients get a new sandbox before it runs."""
        sandboxes = self._sandboxes

        def is_started() -> bool:
            found = self._find(sandbox_id)
            return found is None or found.phase not in _STARTING or sandboxes.is_up(sandbox_id)

        if (sandbox := self._find(sandbox_id)) is None or not sandboxes.is_up(sandbox_id):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_ASSIGNMENT_WAIT_S):
                    await sandboxes.wait_until(sandbox_id, lambda: bool(self._find(sandbox_id)))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_START_WAIT_S):
                    await sandboxes.wait_until(sandbox_id, is_started)
            sandbox = self._find(sandbox_id)
        if sandbox is None or sandbox.phase is not Phase.READY or not sandboxes.is_up(sandbox_id):
            raise direct.refusal()
        if sandbox.wanted.desired is not Desired.RUNNING or sandbox.awaits_restore:
            raise direct.refusal()
        return sandbox.wanted

    def _find(self, sandbox_id: str) -> Sandbox | None:
        """Return a sandbox of the caller's project, if it has the epoch of the call."""
        sandbox = self._sandboxes.reconciler.sandboxes.get(sandbox_id)
        if sandbox is None or sandbox.wanted.project != caller.identity.get().project:
            return None
        epoch = caller.metadata_text(caller.metadata.get(), direct.EPOCH)
        return sandbox if epoch == str(sandbox.wanted.epoch) else None


def _greeting(secret: str) -> bytes:
    """Return the hash of a secret in hexadecimal; empty if the text is invalid."""
    try:
        return greet(bytes.fromhex(secret))
    except ValueError:
        return b""


def _no_grant() -> UnauthenticatedError:
    return UnauthenticatedError(
        "this call needs a valid grant: use the API of a control node",
        reason=direct.USE_CONTROL_PLANE,
        metadata={direct.NO_GRANT: "true"},
    )


def _resolve_since(request: _DiffRequest, wanted: WantedSandbox) -> None:
    """Accept only a comparison with the start of the sandbox. Other names need the catalogue."""
    if request.snapshot or wanted.recovery is not None:
        raise direct.refusal()
    if request.since:
        if not wanted.pin or request.since_object_id != wanted.pin.rpartition("/")[2]:
            raise direct.refusal()
        request.since = wanted.pin
    elif is_step_of(parse_spec(wanted.spec).image, wanted.sandbox_id):
        raise direct.refusal()  # the diff starts at an earlier step


def _interrupt(call: ServerCall) -> None:
    text = "the node has ended the call, because the leader has not confirmed its token"
    end_call(call, NodeUnreachableError(text, retry_after_s=0.1))


async def _get_grant(request: empty_pb2.Empty, _context: ServerCall) -> empty_pb2.Empty:
    return empty_pb2.Empty()


async def _chain(first: Message, rest: AsyncIterator[Any]) -> AsyncIterator[Any]:
    yield first
    async for request in rest:
        yield request

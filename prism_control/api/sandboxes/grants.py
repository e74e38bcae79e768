"""GrantService: lets clients call the node of a sandbox themselves (docs/adr/0079).

A control node keeps nothing for a grant. The node has it, and asks the leader with each renewal of
its lease whether the credential is still valid.
"""

from typing import Final

from google.rpc import status_pb2
from msgspec.structs import replace
from prism.agent.v1 import agent_pb2, agent_pb2_grpc
from prism.direct.v1 import direct_pb2 as pb
from prism.direct.v1 import direct_pb2_grpc

from prism_contract import direct
from prism_contract.addresses import Address, parse_address
from prism_contract.errors import InvalidArgumentError, WrongStateError
from prism_contract.rpc import tls
from prism_contract.rpc.status import RemoteError, to_status
from prism_control.calls import validation
from prism_control.calls.agent_calls import AGENT_TIMEOUT_S, call_agent, call_options, find_node
from prism_control.calls.context import (
    ApiContext,
    current_project,
    find_exact_sandbox,
    latest_machine,
)
from prism_control.calls.forward import Context
from prism_control.calls.gate import Gate, comes_back
from prism_control.calls.waiter import gone_error, state_error
from prism_control.state.model import SandboxRow, SandboxState
from prism_daemon_base import caller
from prism_daemon_base.audit import AuditLog, level_of
from prism_daemon_base.direct_ports import SECRET_BYTES

#: Port numbers have 16 bits. A larger number is refused.
_PORT_MAX: Final = 65_535
#: Details of the error that a client reports. They are parsed on the event loop.
_DETAILS_MAX: Final = 8
#: Encoded size of the error that a client reports. It stays in memory during a wait.
_STATUS_BYTES_MAX: Final = 16_384
#: The states in which a sandbox runs on its node, or will run there in a moment.
_GRANTED: Final = frozenset({SandboxState.SCHEDULED, SandboxState.STARTING, SandboxState.READY})


class GrantServicer(direct_pb2_grpc.GrantServiceServicer):
    """Implements GrantService.

    Args:
        api: The parts of this control node.
        audit: The audit log. A node that records less than it gets no direct calls.
    """

    def __init__(self, api: ApiContext, audit: AuditLog | None) -> None:
        self._api = api
        self._audit_level = level_of(audit)

    async def CreateGrant(self, request: pb.CreateGrantRequest, context: Context) -> pb.Grant:
        """Return a grant for the node of a sandbox, or for one port."""
        me = caller.identity.get()
        # Check before the lookup: a ticket must not reveal whether other sandboxes exist.
        me.check_port(request.sandbox, request.port)
        if not 0 <= request.port <= _PORT_MAX:
            raise InvalidArgumentError(f"port: use 1 to {_PORT_MAX}", field="port")
        if not self._may_call_nodes(me):
            return pb.Grant()
        row = await self._find(request.sandbox, context)
        me.check_port(row.id, request.port)  # a name can look like an id
        node = self._api.machine().node(row.node_id)
        if node is None or row.state not in _GRANTED:
            raise gone_error(row) or state_error(row, "READY")
        grant = pb.Grant(node_id=node.id, node_name=node.name, epoch=row.epoch)
        if node.ignores_write_conditions and not request.port:
            return grant  # without a secret, the calls pass a control node, which checks them
        wanted = agent_pb2.AddGrantRequest(
            name=me.name,
            project=row.project,
            credential=me.credential,
            expire_s=me.expire_s,
            sandbox=row.id,
            port=request.port,
            # For a port, this call itself is the entry in the audit log.
            audit_level=0 if request.port else self._audit_level,
        )
        agent = agent_pb2_grpc.NodeGrantServiceStub(self._api.channel_to(node))
        added = await call_agent(agent.AddGrant(wanted, **call_options(AGENT_TIMEOUT_S)), node.name)
        if len(added.secret) == SECRET_BYTES and 0 < added.direct_port <= _PORT_MAX:
            grant.secret = added.secret
            grant.address = node.address
            if request.port:
                host = parse_address(node.address, "address").host
                grant.address = str(Address(host, added.direct_port))
            if tls.is_enabled():
                name = node.name if node.is_certified else ""
                _, grant.certified_name = tls.target_name_option(tls.PeerRole.AGENT, name)
        return grant

    async def CreateNodeGrant(
        self, request: pb.CreateNodeGrantRequest, context: Context
    ) -> pb.NodeGrant:
        """Return a grant that reads the state of one node."""
        me = caller.identity.get()
        if not self._may_call_nodes(me):
            raise WrongStateError("a grant needs a token: send one to the region of the node")
        node = find_node(await latest_machine(self._api, context), request.node)
        wanted = agent_pb2.AddGrantRequest(name=me.name, credential=me.credential, is_for_node=True)
        agent = agent_pb2_grpc.NodeGrantServiceStub(self._api.channel_to(node))
        added = await call_agent(agent.AddGrant(wanted, **call_options(AGENT_TIMEOUT_S)), node.name)
        if len(added.secret) != SECRET_BYTES:
            raise WrongStateError(f"node {node.name} has too many grants: retry in some minutes")
        grant = pb.NodeGrant(secret=added.secret.hex(), address=node.address)
        if tls.is_enabled():
            name = node.name if node.is_certified else ""
            _, grant.certified_name = tls.target_name_option(tls.PeerRole.AGENT, name)
        return grant

    def _may_call_nodes(self, me: caller.Caller) -> bool:
        # In another region, the address of a node may lead nowhere, or to another machine.
        if caller.forwarded_client(caller.metadata.get()):
            return False
        # Only control nodes hide values from viewers. Nobody could revoke a grant of the local
        # socket.
        return me.role >= caller.Role.USER and (bool(me.credential) or not me.name)

    async def _find(self, reference: str, context: Context) -> SandboxRow:
        validation.check_reference(reference, "sandbox")
        row = self._api.machine().sandbox(reference, current_project())
        if row is None or row.id != reference:
            row = find_exact_sandbox(await latest_machine(self._api, context), reference)
        return row

    async def FindCause(
        self, request: pb.FindCauseRequest, context: Context
    ) -> pb.FindCauseResponse:
        """Treat the error of a direct call like that of a call that this node has forwarded."""
        status = status_pb2.Status.FromString(request.status)
        if len(status.details) > _DETAILS_MAX or len(request.status) > _STATUS_BYTES_MAX:
            raise InvalidArgumentError("status: is too large for an error", field="status")
        error = RemoteError(status)
        row = await self._find(request.sandbox, context)
        before = replace(
            row,
            state=SandboxState.READY,
            node_id=request.node_id,
            placed_epoch=min(row.placed_epoch, request.epoch),
        )
        gate = Gate(self._api, context, is_attach=request.method == "AttachExec")
        cause = await gate.explain(before, error)
        if comes_back(row, cause) and not request.has_answered:
            cause = direct.refusal()  # the client repeats the call here, where the gate holds it
        return pb.FindCauseResponse(status=to_status(cause).SerializeToString())

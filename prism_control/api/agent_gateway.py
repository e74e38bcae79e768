"""AgentGateway: checks and authenticates agents, and hands their sessions to the dispatcher."""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final, Protocol

from prism.agent.v1 import agent_pb2, agent_pb2_grpc
from prism.node.v1 import node_pb2

from prism_contract import limits
from prism_contract.addresses import parse_address
from prism_contract.errors import (
    InvalidArgumentError,
    NotServedError,
    PermissionDeniedError,
    TooManyCallsError,
)
from prism_contract.names import validate_device_kind, validate_id, validate_labels, validate_name
from prism_contract.rpc import tls
from prism_control.calls.context import wait_for_writes
from prism_control.calls.forward import (
    Context,
    LeaderView,
    not_leader,
    time_left_s,
    wait_for_leader,
)
from prism_control.scaling.authority import NodeAuthority, admission_of
from prism_control.state.joining import GROUP_ADMISSION
from prism_control.state.machine import Machine
from prism_control.state.nodes import CERTIFIED_LABEL
from prism_control.state.tokens import TokenTable
from prism_daemon_base import caller

#: A registration is refused if a text such as its incarnation or version is longer.
_ID_LENGTH_MAX: Final = 64
#: Maximum names in a certificate. A node that is being renamed has two.
_NAMES_MAX: Final = 16
#: Maximum runtimes of a node, and kinds of its devices. The summary for other regions lists their
#: names.
_KINDS_MAX: Final = 32
#: gRPC would interpret the port after these host names as the name of a socket on the control
#: node's machine.
_SOCKET_HOSTS: Final = frozenset({"unix", "unix-abstract"})
#: Maximum total size of a node's version, images, runtimes and devices. Each response that lists
#: nodes contains them.
_NODE_BYTES_MAX: Final = 64 * 1024
#: Maximum size of a registration with all its parts: enough for 100,000 sandboxes. A registration
#: becomes one log entry, which must fit into one Raft message.
_REGISTER_BYTES_MAX: Final = 16 * limits.MIB
#: Maximum number of sandboxes in a registration. Each takes the leader about 2 µs, even if it is
#: small.
_SANDBOXES_MAX: Final = 200_000
#: Maximum streams of one node. An agent needs one, but the leader may not know yet that earlier
#: ones are dead.
_STREAMS_MAX: Final = 3
#: A stream is closed if the agent has not registered within this time.
_REGISTER_TIMEOUT_S: Final = 10.0
#: How long an agent waits here during an election. Otherwise the agents would ask all control nodes
#: again and again, just when these must elect a leader. This time is shorter than the agents' own
#: timeout.
_ELECTION_WAIT_S: Final = 2.0


class SessionServer(Protocol):
    """Serves sessions while this member leads; see `dispatch.Dispatcher`."""

    async def serve(
        self,
        register: agent_pb2.Register,
        requests: AsyncIterator[agent_pb2.SessionRequest],
        write: Callable[[agent_pb2.SessionResponse], Awaitable[None]],
    ) -> None:
        """Serve a registered agent until its session ends."""

    async def renew_lease(
        self,
        requests: AsyncIterator[agent_pb2.RenewLeaseRequest],
        write: Callable[[agent_pb2.RenewLeaseResponse], Awaitable[None]],
        tokens: Callable[[], TokenTable],
    ) -> None:
        """Answer the renewals of one session."""

    def hold_lease(self, node_id: str, incarnation: str) -> int:
        """Give the keeper of a node a lease, and return its duration in milliseconds."""


class GatewayServicer(agent_pb2_grpc.AgentGatewayServicer):
    """Implements AgentGateway on a control node.

    Args:
        view: Tells which member is the leader.
        sessions: Serves the sessions.
        machine: Returns the replicated state.
        read_barrier: Returns when a majority has confirmed who leads.
        authority: Signs certificates of agents; None means that this node cannot.
    """

    def __init__(
        self,
        view: LeaderView,
        sessions: SessionServer,
        machine: Callable[[], Machine],
        read_barrier: Callable[[], Awaitable[None]],
        authority: NodeAuthority | None = None,
    ) -> None:
        self._read_barrier = read_barrier
        self._authority = authority
        self._view = view
        self._sessions = sessions
        self._machine = machine
        self._streams: Counter[str] = Counter()

    async def Session(  # type: ignore[override]  # uses context.write and yields nothing
        self, request_iterator: AsyncIterator[agent_pb2.SessionRequest], context: Context
    ) -> None:
        """Serve an agent's session while this member leads."""
        with self._count_stream(" ".join(caller.certified_nodes(context))):
            await wait_for_leader(self._view, _ELECTION_WAIT_S)
            async with asyncio.timeout(_REGISTER_TIMEOUT_S):
                register = await _read_register(request_iterator, self._check_leads)
            _validate(register)
            self._check_leads()
            self._authenticate(register, context)
            # Tells the agent that it has found the leader, and should wait for its turn.
            await context.send_initial_metadata(())
            await self._sessions.serve(register, request_iterator, context.write)

    async def RenewLease(  # type: ignore[override]  # uses context.write and yields nothing
        self, request_iterator: AsyncIterator[agent_pb2.RenewLeaseRequest], context: Context
    ) -> None:
        """Renew the lease of a node. The token proves that the caller has the node's session."""
        self._check_leads()
        await self._sessions.renew_lease(
            request_iterator, context.write, lambda: self._machine().tokens
        )

    async def HoldLease(
        self, request: agent_pb2.HoldLeaseRequest, context: Context
    ) -> agent_pb2.HoldLeaseResponse:
        """Extend the lease of a node, for a caller that could also register this node."""
        self._check_leads()
        # The keeper asks all members, and one that has stood still may wrongly think that it leads.
        await wait_for_writes(self._read_barrier, time_left_s(context))
        self._check_leads()
        if (node := self._machine().node(request.node_id)) is not None:
            self._authenticate(agent_pb2.Register(node_id=node.id, name=node.name), context)
        lease_ms = self._sessions.hold_lease(request.node_id, request.incarnation)
        response = agent_pb2.HoldLeaseResponse()
        response.lease.FromMilliseconds(lease_ms)
        return response

    @contextmanager
    def _count_stream(self, node: str) -> Iterator[None]:
        """Count a stream of the node that a certificate names. Each stream can use much memory."""
        if node and self._streams[node] >= _STREAMS_MAX:
            text = f"node {node} has {_STREAMS_MAX} sessions already"
            raise TooManyCallsError(text, retry_after_s=1.0)
        self._streams[node] += 1
        try:
            yield
        finally:
            self._streams[node] -= 1
            if not self._streams[node]:
                del self._streams[node]

    async def RenewCertificate(
        self, request: agent_pb2.RenewCertificateRequest, context: Context
    ) -> agent_pb2.RenewCertificateResponse:
        """Sign a new certificate for the node of the caller."""
        nodes = caller.certified_nodes(context)
        if self._authority is None:
            raise NotServedError("signing certificates without prismd --tls-ca-key")
        if not any(self._machine().node(name) is not None for name in nodes):
            raise PermissionDeniedError("this certificate names no node of the cluster")
        admission = caller.certified_admission(context)
        if admission == GROUP_ADMISSION:
            admission += f"-{admission_of(request.request)}"
        certificate = self._authority.sign(request.request, nodes, admission)
        return agent_pb2.RenewCertificateResponse(certificate=certificate)

    async def CheckPeer(
        self, request: agent_pb2.CheckPeerRequest, context: Context
    ) -> agent_pb2.CheckPeerResponse:
        """Return whether another agent's certificate belongs to a node of this cluster."""
        self._check_leads()
        if len(request.names) > _NAMES_MAX:
            raise _invalid("names", f"has more than {_NAMES_MAX} names")
        machine = self._machine()
        return agent_pb2.CheckPeerResponse(
            is_admitted=any(machine.node(name) is not None for name in request.names)
            and all(machine.admits(name, request.admission) for name in request.names)
        )

    def _authenticate(self, register: agent_pb2.Register, context: Context) -> None:
        """Check that the agent's certificate may register this node.

        If the certificate names the node, the registration is marked with CERTIFIED_LABEL. From
        then on, a certificate that names no node is not accepted for this node.

        Raises:
            PermissionDeniedError: The certificate is for another node; or it names no node, and
                this node has registered with a certificate of its own before.
        """
        is_named = caller.require_node(context, register.name)
        machine = self._machine()
        for known in (machine.node(register.node_id), machine.node(register.name)):
            if known is None:
                continue
            caller.require_node(context, known.name)
            if tls.is_enabled() and not is_named and known.is_certified:
                raise PermissionDeniedError(
                    f"node {known.name} has a certificate of its own, but this certificate names "
                    f"no node: create one with prismctl cert issue agent/{known.name}"
                )
        if tls.is_enabled() and not is_named and register.name in machine.joining.admissions:
            raise PermissionDeniedError(
                f"the name {register.name} belongs to a node that has, or had, a certificate of "
                "its own: use another --name"
            )
        # The label is set here only; one that the agent sent is removed.
        register.labels.pop(CERTIFIED_LABEL, None)
        if is_named:
            register.labels[CERTIFIED_LABEL] = caller.certified_admission(context)

    def _check_leads(self) -> None:
        if not self._view.leads:
            raise not_leader(self._view, retry_after_s=0.5)


async def _read_register(
    requests: AsyncIterator[agent_pb2.SessionRequest], check_leads: Callable[[], None]
) -> agent_pb2.Register:
    """Read the first messages of a session, and return the registration with all its sandboxes.

    An agent with many sandboxes sends them in several `register_part` messages first.

    Raises:
        InvalidArgumentError: There is no registration, or it is too large.
    """
    parts: list[agent_pb2.RegisterPart] = []
    size = count = 0
    async for request in requests:
        kind = request.WhichOneof("request")
        size += request.ByteSize()
        count += len(request.register.sandboxes) + len(request.register_part.sandboxes)
        if size > _REGISTER_BYTES_MAX or count > _SANDBOXES_MAX:
            raise InvalidArgumentError(
                f"register.sandboxes: this node has more sandboxes than allowed: {_SANDBOXES_MAX}, "
                f"or {_REGISTER_BYTES_MAX} bytes",
                field="register.sandboxes",
            )
        if kind == "register_part":
            # Check early. Otherwise the agent would send all parts before it is refused.
            check_leads()
            parts.append(request.register_part)
        elif kind == "register":
            for part in parts:
                request.register.sandboxes.extend(part.sandboxes)
            return request.register
        else:
            break
    raise InvalidArgumentError("register: must be the first message of a session")


def _validate(register: agent_pb2.Register) -> None:
    counts = len(register.runtimes), len(register.capacity.devices)
    if max(counts) > _KINDS_MAX or len(register.images) > _NODE_BYTES_MAX:
        text = f"has more than {_KINDS_MAX} runtimes or kinds of devices, or too many images"
        raise _invalid("register", text)
    size = sum(map(len, (register.version, *register.images)))
    size += sum(each.ByteSize() for each in (register.capacity, register.total))
    size += sum(each.ByteSize() for each in register.runtimes)
    if size > _NODE_BYTES_MAX:
        raise InvalidArgumentError(
            "register: version, images, runtimes and devices must have at most "
            f"{_NODE_BYTES_MAX} bytes together, not {size}",
            field="register",
        )
    validate_id(register.node_id, "nd", "register.node_id")
    validate_name(register.name, "register.name")
    validate_labels(register.labels, "register.labels")
    if parse_address(register.address, "register.address").host in _SOCKET_HOSTS:
        raise _invalid("register.address", "gRPC cannot reach a host with this name")
    if not register.incarnation:
        raise _invalid("register.incarnation", "is missing")
    for field in (
        "incarnation",
        "version",
        "network_volumes",
        "architecture",
        "home_id",
        "lock_id",
    ):
        text = getattr(register, field)
        if len(text) > _ID_LENGTH_MAX or not text.isprintable():
            raise _invalid(f"register.{field}", f"use up to {_ID_LENGTH_MAX} printable characters")
    for runtime in register.runtimes:
        for name in (runtime.name, *runtime.capabilities):
            validate_name(name, "register.runtimes")
    _validate_amounts(register.capacity, "register.capacity", limits.AMOUNT_MAX)
    # The total is only displayed, so it needs no upper limit.
    _validate_amounts(register.total, "register.total", math.inf)


def _validate_amounts(amounts: node_pb2.ResourceAmounts, field: str, maximum: float) -> None:
    for kind in amounts.devices:
        validate_device_kind(kind, f"{field}.devices")
    standard_fields = ("cpu_millicores", "memory_bytes", "disk_bytes", "slots")
    for name, amount in (
        *((e, getattr(amounts, e)) for e in standard_fields),
        *amounts.devices.items(),
    ):
        if not 0 <= amount <= maximum:
            raise _invalid(field, f"no machine has {amount} {name}")


def _invalid(field: str, problem: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"{field}: {problem}", field=field)

"""The agent's session with the leader of the control plane.

The agent tries the control nodes until it finds the leader, and registers there. The leader sends
assignments; the agent sends heartbeats and reports. A second stream only renews the lease of the
node. When the lease expires, the agent freezes the sandboxes that the leader may start elsewhere.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from dataclasses import astuple
from typing import Any, Final, Protocol, TypeVar, cast

import grpc
import grpc.aio
from prism.agent.v1 import agent_pb2, agent_pb2_grpc

from prism_agent.cluster.assignments import read_assignments
from prism_agent.cluster.keeper import LeaseKeeper
from prism_agent.cluster.keeper_process import Contact
from prism_agent.cluster.lease import NodeLease
from prism_agent.cluster.node_state import SessionRefusedError, save_state
from prism_agent.cluster.registration import (
    NodeData,
    ReportedImages,
    ReportedUsage,
    registration_messages,
)
from prism_agent.cluster.rescue import Rescue
from prism_agent.data.disks.volumes import Volumes
from prism_agent.data.images.credentials import Credentials
from prism_agent.errors import first_exception
from prism_agent.grants import Grants
from prism_agent.metrics import AgentMetrics
from prism_agent.reconciler.model import WantedSandbox
from prism_agent.sandboxes.manager import SandboxManager
from prism_agent.sandboxes.reports import ReportQueue
from prism_agent.storage.directory import DataDirectory
from prism_contract import __version__
from prism_contract import limits as common_limits
from prism_contract.addresses import parse_address
from prism_contract.backoff import Backoff
from prism_contract.errors import NodeLockedOutError, PrismError
from prism_contract.rpc import tls
from prism_contract.rpc.channels import CHANNEL_OPTIONS, open_channel
from prism_contract.rpc.status import from_rpc_error
from prism_contract.threads import run_in_thread
from prism_daemon_base import tracing
from prism_daemon_base.cancellation import raise_if_cancelled
from prism_daemon_base.token_bucket import TokenBucket

logger = logging.getLogger(__name__)

#: A control node must accept or refuse a registration within this time.
ACCEPT_TIMEOUT_S: Final = 5.0
#: How long an accepted registration may wait for its welcome. After a change of leader, all agents
#: register at once. One that gives up loses its place in the queue, and the leader works twice.
WELCOME_TIMEOUT_S: Final = 60.0
#: The leader knows that a copy of the data directory is outdated if it is this much older. Each
#: generation costs a flush of the disk.
_GENERATION_S: Final = 10.0
#: The kernel of a frozen leader keeps the connection open. With these pings, the agent closes it
#: within 9 s, and has time to register with the next leader before the lease expires.
_PING_OPTIONS: Final = {"grpc.keepalive_time_ms": 4000, "grpc.http2.ping_timeout_ms": 5000}
SESSION_CHANNEL_OPTIONS: Final = tuple((dict(CHANNEL_OPTIONS) | _PING_OPTIONS).items())
#: Maximum number of control node addresses that a leader can add.
_ADDRESSES_MAX: Final = 32
#: Beyond this rate, changes of the inventory share a heartbeat. So the agent stays below the
#: leader's rate limit, which would delay its reports.
_HEARTBEATS_PER_S: Final = 20.0
#: A snapshot and its removal each wait for a heartbeat. This many in a row need no pause.
_HEARTBEATS_BURST: Final = 10.0
#: Minimum time between the beginnings of two sessions. Each registration is a write for the
#: cluster, and a session can end at once each time, for example if the disk refuses a rescue.
_SESSION_GAP_S: Final = 0.5
#: The fields that are set in the node's state if the control plane has lost writes.
_RESCUE_STATE: Final = {"must_rescue": True, "must_rescue_network_volumes": True}


class Moves(Protocol):
    """The moves of volumes and sandboxes from and to this node."""

    def update(self, move_ids: Collection[str], cancelled_ids: Collection[str]) -> None:
        """Apply the leader's list of moves."""


class Session:
    """Keeps one session with the leader, and reconnects for as long as the agent runs.

    Args:
        control: Addresses of control nodes, as host:port. The leader sends the remaining ones.
        data: The data directory, which stores the term, the cluster ID, the lease and the members.
        sandboxes: Applies the assignments.
        reports: The reports to send.
        load: Returns a new heartbeat with the load of the node.
        metrics: The agent's metrics.
        credentials: Stores the cluster's credentials for image registries.
        volumes: The volumes of this node.
        moves: The moves from and to this node.
        keeper: Holds the lease while this event loop is late. `run` runs it.
    """

    def __init__(
        self,
        control: list[str],
        data: DataDirectory,
        sandboxes: SandboxManager,
        reports: ReportQueue,
        load: Callable[[], agent_pb2.Heartbeat],
        metrics: AgentMetrics,
        credentials: Credentials,
        volumes: Volumes,
        moves: Moves,
        keeper: LeaseKeeper | None = None,
    ) -> None:
        self._keeper = keeper
        self._configured = list(control)
        #: The addresses of all control nodes, as last received from a leader.
        self._members = [each for each in data.read_members() if _is_address(each)]
        self._node = agent_pb2.Register()
        self._images = ReportedImages(NodeData)
        self._usage = ReportedUsage(sandboxes.ledger)
        self._data = data
        self._sandboxes = sandboxes
        self._reports = reports
        self._load = load
        self._metrics = metrics
        self._credentials = credentials
        self._moves = moves
        #: Tells the leader that this is a new agent process.
        self._incarnation = secrets.token_hex(8)
        #: Addresses to try next, the most likely leader first.
        self._candidates = self._all_addresses()
        self._heartbeat_interval_s = 1.0
        self._lease = NodeLease(data, sandboxes, keeper)
        #: The permissions of clients, which the leader confirms with the lease.
        self.grants = Grants()
        self._rescue = Rescue(data, sandboxes, volumes)
        #: Collects the first assignments of a session until all have arrived; None after that.
        self._first_assignments: list[WantedSandbox] | None = []
        #: Address of the leader; empty if there is no session.
        self.connected_to = ""
        #: Monotonic time at which the last session has ended.
        self.lost_s = float("-inf")
        #: Why there is no session; empty if there is one.
        self.last_error = "no session yet"
        #: The certificate with which the session has begun; None without TLS.
        self._certificate: tls.Certificate | None = None
        #: Whether a control node has said that this node was removed.
        self.is_locked_out = False
        #: The last error of each address since the last successful session, to log it only once.
        self._logged_errors: dict[str, str] = {}

    # ── finding the leader ──

    async def run(
        self,
        node: agent_pb2.Register,
        images: Callable[[], NodeData] = NodeData,
    ) -> None:
        """Keep a session until cancelled.

        Args:
            node: The properties of this node. If its devices change, the agent registers again.
            images: Returns the images and snapshots on this node, always in the same order.
        """
        self._node = node
        self._images = ReportedImages(images)
        await self._sandboxes.started.wait()
        self._lease.restore()
        async with asyncio.TaskGroup() as group:
            if self._keeper is not None:
                self._sandboxes.use_keeper(self._keeper)
                group.create_task(self._keeper.run())
            group.create_task(self._lease.watch())
            group.create_task(self._advance_generations())
            await self._connect_forever()

    async def _advance_generations(self) -> None:
        """Count only during a session, so that a copy which the leader refuses cannot catch up."""
        while True:
            await asyncio.sleep(_GENERATION_S)
            if self.connected_to:
                await run_in_thread(self._data.home.advance)

    async def _connect_forever(self) -> None:
        # Much jitter keeps agents from all connecting to a restarted leader at once.
        backoff = Backoff(jitter=0.5)
        while True:
            raise_if_cancelled()
            address = self._candidates.pop(0) if self._candidates else ""
            if not address:
                self._candidates = self._all_addresses()
                await asyncio.sleep(backoff.next_s())
                continue
            began_s = time.monotonic()
            if await self._connect(address):
                backoff.reset()
                await asyncio.sleep(began_s + _SESSION_GAP_S - time.monotonic())

    def _all_addresses(self, *first: str) -> list[str]:
        # A dict removes duplicates and keeps the order.
        return list(dict.fromkeys([*first, *self._members, *self._configured]))

    def _remember_members(self, addresses: Iterable[str]) -> None:
        """Store the addresses of the control nodes. Those in the flags may be gone by now."""
        members = [each for each in addresses if _is_address(each)][:_ADDRESSES_MAX]
        if not members or members == self._members:
            return
        self._members = members
        try:
            self._data.write_members(members)
        except OSError as error:
            logger.warning("cannot store the addresses of the control nodes: %s", error)

    async def _connect(self, address: str) -> bool:
        """Run a session with one control node; return whether it was the leader."""
        channel = open_channel(address, options=SESSION_CHANNEL_OPTIONS)
        self._certificate = tls.current_certificate()
        self.connected_to = ""
        failure: BaseException | None = None
        try:
            await self._run_session(agent_pb2_grpc.AgentGatewayStub(channel), address)
        except* (grpc.aio.AioRpcError, PrismError, OSError) as group:
            failure = first_exception(group)
        finally:
            await channel.close()
        if was_leader := bool(self.connected_to):
            self.lost_s = time.monotonic()
            self.connected_to = ""
        self._metrics.control_session.set(0)
        self._handle_failure(address, failure)
        return was_leader

    def _handle_failure(self, address: str, failure: BaseException | None) -> None:
        """Log why a session ended, and try the leader next if the control node named it."""
        leader = ""
        text = str(failure or "the control node ended the session")
        if isinstance(failure, grpc.aio.AioRpcError):
            remote = from_rpc_error(failure)
            text = remote.message or remote.reason
            leader = remote.metadata.get("leader", "")
            self.is_locked_out |= remote.reason == NodeLockedOutError.reason
            if remote.reason == "UNAVAILABLE":
                # Try it last: a control node that is frozen or cut off costs seconds each time.
                self._candidates.sort(key=lambda each: each == address)
            if remote.reason == "UNAVAILABLE" and "Socket closed" in text and not tls.is_enabled():
                text += "; if the cluster uses TLS, use the command of `prismctl invite agent`"
        elif isinstance(failure, TimeoutError):
            text = "the control node did not answer in time"
        # A redirect to the leader is normal. Any other error is a warning the first time.
        is_warning = not leader and self._logged_errors.get(address) != text
        self._logged_errors[address] = text
        self.last_error = f"{address}: {text}"
        level = logging.WARNING if is_warning else logging.INFO
        logger.log(level, "no session", extra={"control": address, "why": text, "leader": leader})
        if leader and leader != address and _is_address(leader):
            self._candidates = [leader, *(each for each in self._candidates if each != leader)]

    # ── one session ──

    async def _run_session(
        self, stub: "agent_pb2_grpc.AgentGatewayAsyncStub", address: str
    ) -> None:
        """Register, then exchange messages until the session fails."""
        call = stub.Session()
        write = _Writer(call).write
        try:
            sent_s = time.monotonic()
            async with asyncio.timeout(ACCEPT_TIMEOUT_S):
                devices = dict(self._node.capacity.devices)
                for message in registration_messages(self._registration()):
                    await write(message)
                await call.initial_metadata()
            async with asyncio.timeout(WELCOME_TIMEOUT_S):
                first = await _read(call)
            self._handle_welcome(first, address, sent_s)
            self._reports.resend()
            self._usage.restart()
            async with asyncio.TaskGroup() as group:
                group.create_task(self._renew_lease(stub, first.welcome.lease_token))
                group.create_task(self._send_heartbeats(write, devices))
                group.create_task(self._send_reports(write))
                await self._read_responses(call)
        finally:
            call.cancel()
            self._moves.update((), ())  # the next registration cancels them

    def _registration(self) -> agent_pb2.Register:
        images = self._images.current()
        register = agent_pb2.Register(
            node_id=self._data.state.node_id,
            incarnation=self._incarnation,
            home_id=self._data.home.id,
            takes_over=self._data.home.takes_over,
            lock_id=self._data.home.lock_id,
            generation=self._data.home.generation,
            version=__version__,
            images=images.images,
            inventory=images.inventory,
            cluster_id=self._data.state.cluster_id,
            term=self._sandboxes.reconciler.term,
            sandboxes=self._sandboxes.reports(),
        )
        register.MergeFrom(self._node)
        return register

    def _handle_welcome(
        self, first: agent_pb2.SessionResponse, address: str, sent_s: float
    ) -> None:
        """Accept the leader's welcome, which begins the session.

        Args:
            first: The first message of the control node.
            address: The control node's address.
            sent_s: Monotonic time before the registration was sent: the lease begins then.

        Raises:
            SessionRefusedError: The message is not a welcome, the leader has an old term or belongs
                to another cluster, or its term cannot be stored.
        """
        if first.WhichOneof("response") != "welcome":
            raise SessionRefusedError("the first message of the control node is not a welcome")
        welcome = first.welcome
        state = self._data.state
        if state.cluster_id not in ("", welcome.cluster_id):
            raise SessionRefusedError(
                f"the control node belongs to cluster {welcome.cluster_id}, this node to "
                f"{state.cluster_id}; to join another cluster, use a new --data-dir"
            )
        self._accept_term(welcome.term)
        self._accept_leadership(welcome)
        if state.cluster_id != welcome.cluster_id:
            save_state(self._data, cluster_id=welcome.cluster_id)
        self._data.home.confirm()
        self._heartbeat_interval_s = max(0.05, welcome.heartbeat_interval.ToNanoseconds() / 1e9)
        self._first_assignments = []
        self._lease.begin(welcome.lease.ToNanoseconds() / 1e9, sent_s)
        self._remember_members(welcome.control_addresses)
        self._inform_keeper()
        self._candidates = self._all_addresses(address)
        self.connected_to = address
        self.last_error = ""
        self.is_locked_out = False
        self._logged_errors.clear()
        self._metrics.control_session.set(1)
        logger.info("session", extra={"control": address, "term": welcome.term})

    def _accept_term(self, term: int) -> None:
        """Store the leader's term on disk, so that the agent refuses older leaders after a restart.

        Raises:
            SessionRefusedError: A higher term was seen before, or the term cannot be stored.
        """
        reconciler = self._sandboxes.reconciler
        if not reconciler.accepts_term(term):
            raise SessionRefusedError(
                f"the control node has the old term {term}; the latest term is {reconciler.term} "
                "or higher"
            )
        if term != (known := self._data.state.term):
            # A large jump of the term shows that `prismd recover` was run. Half of its jump is
            # enough, because the lost members may have held elections that the survivor does not
            # know of.
            is_recovered = known > 0 and term - known > common_limits.RECOVERY_TERMS // 2
            save_state(self._data, term=term, **(_RESCUE_STATE if is_recovered else {}))

    def _accept_leadership(self, welcome: agent_pb2.Welcome) -> None:
        """Detect a control plane that was rolled back to an older copy without `prismd recover`.

        Normally, a new leader begins with all log entries that earlier leaders have applied.
        """
        state = self._data.state
        if welcome.leadership_id == state.leadership_id:
            return
        if welcome.start_index < state.index:
            logger.warning("the control plane has lost writes: this node keeps what it forgot")
            save_state(self._data, **_RESCUE_STATE)
        # The next renewal of the lease writes these two fields to disk.
        state = self._data.state
        state.leadership_id = welcome.leadership_id
        state.index = welcome.start_index

    async def _read_responses(self, call: "_Call") -> None:
        while True:
            response = await _read(call)
            match response.WhichOneof("response"):
                case "assignments":
                    self._apply_assignments(response.assignments)
                case "heartbeat_ack":
                    self._sandboxes.expiry.set_time(response.heartbeat_ack.time_ms)
                    self._remember_members(response.heartbeat_ack.control_addresses)
                case "report_ack":
                    self._sandboxes.acknowledge(response.report_ack.sequence)
                case "registry_credentials":
                    cluster_logins = response.registry_credentials
                    self._credentials.set_logins(_logins(cluster_logins.credentials))
                    self._credentials.keep_projects(cluster_logins.owners)
                case "project_credentials":
                    project_logins = response.project_credentials
                    self._credentials.set_logins(
                        _logins(project_logins.credentials), project_logins.owner
                    )
                case "secret":
                    secret = response.secret
                    self._sandboxes.secrets.put(secret.name, secret.value, secret.header)
                case "volumes":
                    listed = response.volumes
                    self._data.state.index = listed.index
                    self._moves.update(listed.move_ids, listed.cancelled_move_ids)
                    self._rescue.apply_volume_list(listed)

    def _apply_assignments(self, batch: agent_pb2.AssignmentBatch) -> None:
        """Pass assignments on. The first ones of a session are collected until they are complete.

        The leader begins with all assignments of this node. They may need several batches, of which
        the last one has `complete` set.
        """
        self._accept_term(batch.term)
        self._data.state.index = batch.index
        for sandbox_id, span in batch.traces.items():
            tracing.remember(sandbox_id, span)
        assignments = read_assignments(batch)
        if self._first_assignments is not None:
            self._first_assignments += assignments
            if not batch.complete:
                return
            assignments = self._first_assignments
            self._first_assignments = None
            if self._data.state.must_rescue:
                self._rescue.finish({each.sandbox_id for each in assignments})
                # Report at once. Otherwise a node group could consider this node empty, and stop
                # it.
                self.report_images()
        self._lease.update()  # the batch may be older than the loss of this node
        self._sandboxes.assign(batch.term, assignments, batch.complete)
        if batch.complete:
            self._lease.confirm()

    async def _renew_lease(self, stub: "agent_pb2_grpc.AgentGatewayAsyncStub", token: str) -> None:
        """Renew the lease until the leader refuses. Only one request is in flight at a time."""
        call = stub.RenewLease()
        write = _Writer(call).write
        try:
            while True:
                # Take the time before the write: the lease begins at the send time.
                sent_s = time.monotonic()
                credentials = self.grants.credentials()
                await write(agent_pb2.RenewLeaseRequest(lease_token=token, credentials=credentials))
                renewal = await _read(call)
                if self._lease.needs_registration:
                    raise SessionRefusedError("the lease has run out before it was renewed")
                self._lease.renew(sent_s)
                self._inform_keeper()
                self.grants.renew(self._lease.until_s, set(renewal.revoked), renewal.time_s)
                await asyncio.sleep(sent_s + self._heartbeat_interval_s - time.monotonic())
        finally:
            call.cancel()

    def _inform_keeper(self) -> None:
        if self._keeper is None or not self._lease.until_s:
            return
        identity = tls.current_identity()
        contact = Contact(
            node_id=self._data.state.node_id,
            incarnation=self._incarnation,
            addresses=self._all_addresses(),
            tls_files=list(astuple(identity.files)) if identity else [],
            lease_s=self._lease.lease_s,
        )
        self._keeper.record_renewal(self._lease.until_s, contact)

    async def _send_heartbeats(self, write: "_Write", devices: dict[str, int]) -> None:
        """Send heartbeats until the node's devices or its certificate change."""
        sequence = 0
        pace = TokenBucket(_HEARTBEATS_PER_S, _HEARTBEATS_BURST)
        while True:
            if self._node.capacity.devices != devices:
                raise SessionRefusedError("the devices of this node have changed")
            # On a machine of a node group, registering with the new certificate invalidates the
            # first one.
            if tls.current_certificate() is not self._certificate:
                raise SessionRefusedError("this node has a new certificate")
            sequence += 1
            heartbeat = agent_pb2.Heartbeat(
                sequence=sequence,
                images=self._images.changes(),
                usage=self._usage.changes(),
                generation=self._data.home.generation,
            )
            heartbeat.MergeFrom(self._load())
            await write(agent_pb2.SessionRequest(heartbeat=heartbeat))
            pace.charge(now_s := time.monotonic(), 1)
            await asyncio.sleep(pause_s := pace.debt_s(now_s))
            await self._images.wait_urgent(self._heartbeat_interval_s - pause_s)

    async def _send_reports(self, write: "_Write") -> None:
        while True:
            batch = await self._reports.next_batch()
            await write(agent_pb2.SessionRequest(reports=batch))

    def report_images(self) -> None:
        """Report the images and snapshots of this node now, and not only after some seconds."""
        self._images.report_now()


_Call = grpc.aio.StreamStreamCall[agent_pb2.SessionRequest, agent_pb2.SessionResponse]
_AnyCall = grpc.aio.StreamStreamCall[Any, Any]
_Response = TypeVar("_Response")
_Write = Callable[[agent_pb2.SessionRequest], Awaitable[None]]


class _Writer:
    """Writes to a stream from several tasks: gRPC allows only one write at a time."""

    def __init__(self, call: _AnyCall) -> None:
        self._call = call
        self._lock = asyncio.Lock()

    async def write(self, request: agent_pb2.SessionRequest | agent_pb2.RenewLeaseRequest) -> None:
        async with self._lock:
            try:
                await self._call.write(request)
            except asyncio.InvalidStateError:
                # The stream has ended. Its status says why, and may name the leader.
                raise await _stream_end_error(self._call) from None


async def _read(call: grpc.aio.StreamStreamCall[Any, _Response]) -> _Response:
    """Return the next message of the control node, or raise why the stream has ended."""
    response = await call.read()
    if response is grpc.aio.EOF:
        raise await _stream_end_error(call)
    return cast("_Response", response)


async def _stream_end_error(call: _AnyCall) -> Exception:
    """Return the error for a stream that has ended."""
    code = await call.code()
    if code is grpc.StatusCode.OK:
        return SessionRefusedError("the control node ended the session")
    initial = await call.initial_metadata()
    trailing = await call.trailing_metadata()
    return grpc.aio.AioRpcError(code, initial, trailing, details=await call.details())


def _logins(
    credentials: Iterable[agent_pb2.RegistryCredentials],
) -> Iterator[tuple[str, str, str]]:
    return ((each.registry, each.username, each.password) for each in credentials)


def _is_address(text: str) -> bool:
    try:
        parse_address(text, "control")
    except PrismError:
        return False
    return True

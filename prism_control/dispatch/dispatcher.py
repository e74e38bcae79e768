"""Serves the agents' sessions on the leader: registrations, heartbeats, reports and assignments.

The pure module `scheduler.assignments` decides which assignments each agent gets.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from typing import Final

from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2

from prism_contract.errors import (
    InvalidArgumentError,
    NotLeaderError,
    PrismError,
    QueueFullError,
    WrongStateError,
)
from prism_contract.limits import BATCH_REPORTS_MAX, REPORT_BATCHES_IN_FLIGHT_MAX
from prism_control.batching.admission import AdmissionControl
from prism_control.dispatch.generations import Generations
from prism_control.dispatch.inventory import InventoryTracker
from prism_control.dispatch.leases import LeaseServer
from prism_control.dispatch.messages import parse_images, parse_reports, read_vitals, welcome
from prism_control.dispatch.sender import Sender
from prism_control.dispatch.session import (
    LeaderContext,
    LockedWriter,
    NodePace,
    Session,
    Write,
)
from prism_control.encoding.rows import (
    amounts_of,
    node_labels,
    runtime_of,
    sanitize_agent_text,
)
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.metrics import LeaderMetrics
from prism_control.scheduler.assignments import AgentDispatch, Dispatch
from prism_control.state import commands
from prism_control.state.events import (
    Event,
    MoveChanged,
    NodeRemoved,
    RegistryLoginsChanged,
    SandboxChanged,
    SecretChanged,
    VolumeRemoved,
)
from prism_control.state.nodes import GENERATIONS_VERSION, Home, RecordGenerations, copy_problem
from prism_control.state.project_handlers import PROJECTS_MAX
from prism_control.state.results import Refused
from prism_control.state.tokens import TokenTable

logger = logging.getLogger(__name__)

#: If one commit has assignments for more agents than this, the remaining agents get theirs at a
#: limited rate. Later commits of the burst usually have assignments for the same agents, which can
#: then share one message.
_AGENTS_AT_ONCE: Final = 64
#: The rate for the agents beyond `_AGENTS_AT_ONCE`.
_AGENTS_PER_S: Final = 1000.0
#: Limit for the commit of a registration. After a change of leader all agents register together.
_REGISTER_TIMEOUT_S: Final = 10.0
#: Approximate size of one object in the inventory of a node.
_REPORTED_OBJECT_BYTES: Final = 100
#: Maximum characters of the reason why a node takes no new sandboxes.
_SHORTAGE_LENGTH_MAX: Final = 200


class Dispatcher:
    """Serves the sessions of all agents while this member leads.

    Args:
        metrics: Metrics of the leader.
        cipher: Decrypts secrets for agents.
        admission: Makes agents wait for their turn. After a change of leader, all agents register
            at once.
    """

    def __init__(
        self, metrics: LeaderMetrics, cipher: SecretCipher, admission: AdmissionControl
    ) -> None:
        self._admission = admission
        self._sender = Sender(metrics, cipher, admission)
        self._leases = LeaseServer()
        #: None while this member does not lead.
        self._context: LeaderContext | None = None
        #: The `leadership_id` and the `start_index` for welcomes.
        self._leadership = "", 0
        self._dispatch = Dispatch()
        #: Node id → session.
        self._sessions: dict[str, Session] = {}
        self._pace = NodePace()
        self._generations = Generations()

    # ── Leadership ───────────────────────────────────────────────────────────────────────────

    def open(self, context: LeaderContext) -> None:
        """Accept sessions: this member leads now."""
        self._context = context
        self._leadership = secrets.token_hex(8), context.machine.applied_index
        self._dispatch = Dispatch()
        self._generations = Generations()

    def step_down(self, error: PrismError) -> None:
        """End all sessions with an error: this member does not lead any more."""
        self._context = None
        sessions = self._sessions
        self._sessions = {}
        for session in sessions.values():
            session.end(error)

    def close(self) -> None:
        """End all sessions: this member is stopping."""
        self.step_down(NotLeaderError("this control node is stopping", retry_after_s=0.5))

    def observe(self, events: Sequence[Event]) -> None:
        """Process committed changes, and schedule messages to the agents that they concern."""
        now_s = asyncio.get_running_loop().time()
        for number, node_id in enumerate(self._dispatch.observe(events)):
            session = self._sessions.get(node_id)
            if session is not None:
                session.schedule_send(now_s + max(number - _AGENTS_AT_ONCE, 0) / _AGENTS_PER_S)
                if session.agent.has_prompt_start:
                    session.prompt.notify()
        # Nearly all events are changes of sandboxes, which the rest does not concern.
        if not (events := [each for each in events if type(each) is not SandboxChanged]):
            return
        new_logins = {each.project for each in events if isinstance(each, RegistryLoginsChanged)}
        if new_logins:
            for session in self._sessions.values():
                session.new_logins |= new_logins
                session.wake.notify()
        changed_secrets = {each.name for each in events if isinstance(each, SecretChanged)}
        if changed_secrets:
            for session in self._sessions.values():
                session.changed_secrets |= changed_secrets & session.secrets
                session.wake.notify()
        for event in events:
            if isinstance(event, NodeRemoved) and event.row.id in self._sessions:
                self._sessions[event.row.id].end(WrongStateError("the node was removed"))
            elif isinstance(event, VolumeRemoved) and event.row.directory:
                for session in self._sessions.values():
                    session.needs_volumes = True
                    session.removed_network_volumes.append(event.row.id)
                    session.wake.notify()
            elif isinstance(event, VolumeRemoved) and event.row.node_id in self._sessions:
                session = self._sessions[event.row.node_id]
                session.needs_volumes = True
                session.wake.notify()
            elif isinstance(event, MoveChanged):
                self._move_changed(event)

    def _move_changed(self, event: MoveChanged) -> None:
        for node_id in self._sessions.keys() & {event.row.source_id, event.row.target_id}:
            session = self._sessions[node_id]
            session.needs_volumes = True
            if event.is_cancelled:
                session.cancelled_moves.append(event.row.id)
            session.wake.notify()

    def due_generations(self) -> RecordGenerations | None:
        """Return the command that stores the generations which agents have reported, if due."""
        if self._context is None:
            return None
        return self._generations.due(self._context.machine, self._sessions)

    def short_nodes(self) -> set[str]:
        """Return the ids of the nodes that have reported a shortage, such as of disk space."""
        return {node_id for node_id, session in self._sessions.items() if session.shortage}

    def vitals(self, node_id: str) -> agent_pb2.Vitals | None:
        """Return what a node has last measured; None if this member does not know."""
        session = self._sessions.get(node_id)
        return None if session is None else session.vitals

    def add_reported(self, node: node_pb2.Node) -> None:
        """Set the fields of a node that are not replicated, if its session is on this member."""
        session = self._sessions.get(node.id)
        if session is not None:
            node.architecture = session.architecture
            node.shortage = session.shortage
            node.total.CopyFrom(session.total)
            if session.used is not None:
                node.used.CopyFrom(session.used)

    # ── One session ──────────────────────────────────────────────────────────────────────────

    async def serve(
        self,
        register: agent_pb2.Register,
        requests: AsyncIterator[agent_pb2.SessionRequest],
        write: Write,
    ) -> None:
        """Register an agent and serve its session until the agent closes the stream.

        Args:
            register: The agent's first message.
            requests: The messages after it.
            write: Sends a message to the agent.

        Raises:
            NotLeaderError: This member does not lead, or lost its leadership.
            WrongStateError: The agent has seen a leader of a higher term, has opened another
                session, may be a copy, or must register again because its node is LOST.
            AlreadyExistsError: Another live node has the same name.
            QueueFullError: The node has sent too much.
            PrismError: A batch of reports was not committed.
        """
        context = self._context
        if context is None:
            raise NotLeaderError("this control node does not serve agents now", retry_after_s=0.1)
        # Refuse a node of another cluster here. Otherwise its agent would disconnect after the
        # welcome, but the node would be READY and get sandboxes.
        if register.cluster_id not in ("", context.cluster_id):
            raise WrongStateError(
                f"the node belongs to another cluster than {context.cluster_id}; to join this one, "
                "use a new --data-dir"
            )
        if register.term > context.term:
            raise WrongStateError(
                f"the agent has seen a leader of term {register.term}, and this leader's term is "
                f"{context.term}"
            )
        # Without TLS, no certificate locks out the agent of a removed control node.
        is_orphan = register.control_node not in ("", *context.control_addresses())
        if is_orphan and context.machine.node(register.node_id) is None:
            raise WrongStateError(
                f"the control node at {register.control_node}, which has started this agent, is "
                "not a member: if it was removed from this cluster, stop its prismd"
            )
        # First, so that a copy neither uses up the node's rate limit nor postpones its loss.
        self._refuse_copy(context, register)
        if wait_s := self._pace.wait_s(register.name):
            raise QueueFullError(
                f"node {register.name} exceeds its rate limit", retry_after_s=wait_s
            )
        self._pace.count(register.name, "register", len(register.sandboxes), register.ByteSize())
        inventory = InventoryTracker()
        context.liveness.registration_started(register.node_id)
        try:
            heartbeat_ms, lease_ms = await self._register(context, register, inventory)
        finally:
            context.liveness.registration_ended(register.node_id)
        session = self._open_session(context, register)
        session.inventory = inventory
        session.images = parse_images(agent_pb2.NodeImages(images=register.images))
        session.control_addresses = context.control_addresses()
        write = LockedWriter(write)
        try:
            with self._leases.token(session, context.liveness) as token:
                await write(welcome(context, self._leadership, heartbeat_ms, lease_ms, token))
                async with asyncio.TaskGroup() as tasks:
                    sender = tasks.create_task(self._sender.run(context, session, write))
                    tasks.create_task(self._receive(context, session, requests, write, sender))
                if session.error is not None:
                    raise session.error
        finally:
            self._close_session(session)

    async def renew_lease(
        self,
        requests: AsyncIterator[agent_pb2.RenewLeaseRequest],
        write: Callable[[agent_pb2.RenewLeaseResponse], Awaitable[None]],
        tokens: Callable[[], TokenTable],
    ) -> None:
        """Answer the renewals of one session; see `LeaseServer.serve`."""
        await self._leases.serve(requests, write, tokens)

    def hold_lease(self, node_id: str, incarnation: str) -> int:
        """Give the keeper of a node a lease, and return its duration in milliseconds.

        Raises:
            NotLeaderError: This member does not lead.
            WrongStateError: The node is LOST, or its agent is another one or was silent too long.
        """
        if self._context is None:
            raise NotLeaderError("this control node does not serve agents now", retry_after_s=0.1)
        lease_ms = self._context.liveness.hold(node_id, incarnation, _monotonic_ms())
        if lease_ms is None:
            raise WrongStateError("the lease cannot be held: the agent must register again")
        return lease_ms

    async def _register(
        self, context: LeaderContext, register: agent_pb2.Register, inventory: InventoryTracker
    ) -> tuple[int, int]:
        """Commit a registration when it is its turn; return the node's (heartbeat_ms, lease_ms)."""
        was_known = context.machine.node(register.node_id) is not None
        await self._admission.admit_registration(len(register.sandboxes))
        self._check_leads(context)
        self._refuse_copy(context, register)  # the original may have registered during the wait
        # End the old session now, so that none of its inventory changes is proposed after this
        # complete inventory.
        if (previous := self._sessions.get(register.node_id)) is not None:
            previous.end(WrongStateError(f"node {register.name} has opened another session"))
        heartbeat_ms, lease_ms = context.liveness.intervals(register.node_id)
        inventory.update(register.inventory)
        version = context.machine.command_version
        command = commands.RegisterNode(
            node_id=register.node_id,
            name=register.name,
            incarnation=register.incarnation,
            address=register.address,
            capacity=amounts_of(register.capacity),
            runtimes=tuple(runtime_of(runtime) for runtime in register.runtimes),
            labels=node_labels(register),
            version=register.version,
            lease_ms=lease_ms,
            heartbeat_ms=heartbeat_ms,
            reports=parse_reports(register.sandboxes),
            inventory=inventory.take_changes()[0],
            log_key=register.log_key[:32],
            home=Home(register.home_id, register.lock_id),
            takes_over=register.takes_over,
            generation=register.generation if version >= GENERATIONS_VERSION else 0,
            must_exist=was_known and version >= commands.MUST_EXIST_VERSION,
        )
        async with asyncio.timeout(_REGISTER_TIMEOUT_S):
            result = await context.submit(command, register.ByteSize())
        if isinstance(result, Refused):
            raise result.error()
        context.liveness.registration_committed(register.node_id, _monotonic_ms())
        return heartbeat_ms, lease_ms

    def _refuse_copy(self, context: LeaderContext, register: agent_pb2.Register) -> None:
        """Refuse an agent that may be a copy, before the session of the original is touched."""
        node = context.machine.node(register.node_id)
        if node is None:
            return
        problem = copy_problem(
            node,
            Home(register.home_id, register.lock_id),
            register.address,
            takes_over=register.takes_over,
            has_session=node.id in self._sessions,
        )
        if problem is None and not register.takes_over:
            problem = self._generations.explain_outdated(
                node, register.generation, register.address
            )
        if problem is not None:
            raise WrongStateError(problem)

    def _check_leads(self, context: LeaderContext) -> None:
        if self._context is not context:
            raise NotLeaderError("this control node is no longer the leader", retry_after_s=0.1)

    def _open_session(self, context: LeaderContext, register: agent_pb2.Register) -> Session:
        self._check_leads(context)
        node_id = register.node_id
        previous = self._sessions.get(node_id)
        if previous is not None:
            previous.end(WrongStateError(f"node {register.name} has opened another session"))
        rows = context.machine.sandboxes_on(node_id)
        reported = {report.sandbox_id for report in register.sandboxes}
        agent = AgentDispatch(node_id, rows, reported, weight_of=context.machine.weight)
        logins = context.machine.logins_by_project()
        total = _sanitize_amounts(register.total)
        session = Session(agent, register.name, register.incarnation, total, logins)
        session.architecture = register.architecture
        self._sessions[node_id] = session
        self._dispatch.open(session.agent)
        logger.info(
            "node %s (%s) registered with %d sandboxes",
            register.name,
            node_id,
            len(register.sandboxes),
        )
        return session

    def _close_session(self, session: Session) -> None:
        self._dispatch.close(session.agent)
        if self._sessions.get(session.agent.node_id) is session:
            del self._sessions[session.agent.node_id]
            logger.info("the session of node %s has ended", session.agent.node_id)

    async def _receive(
        self,
        context: LeaderContext,
        session: Session,
        requests: AsyncIterator[agent_pb2.SessionRequest],
        write: Write,
        sender: asyncio.Task[None],
    ) -> None:
        """Process heartbeats and reports until the stream or the sender ends."""
        slots = asyncio.Semaphore(REPORT_BATCHES_IN_FLIGHT_MAX)
        async with asyncio.TaskGroup() as tasks:
            in_flight: set[asyncio.Task[None]] = set()

            def start(work: Coroutine[None, None, None]) -> None:
                task = tasks.create_task(work)
                in_flight.add(task)
                task.add_done_callback(in_flight.discard)

            reader = tasks.create_task(self._read(context, session, requests, write, start, slots))
            await asyncio.wait((reader, sender), return_when=asyncio.FIRST_COMPLETED)
            # The agent sends reports again if they were not acknowledged.
            for task in (reader, sender, *in_flight):
                task.cancel()

    async def _read(
        self,
        context: LeaderContext,
        session: Session,
        requests: AsyncIterator[agent_pb2.SessionRequest],
        write: Write,
        start: Callable[[Coroutine[None, None, None]], None],
        slots: asyncio.Semaphore,
    ) -> None:
        async for request in requests:
            match kind := request.WhichOneof("request"):
                case "heartbeat":
                    await self._on_heartbeat(context, session, request.heartbeat, write)
                    if request.heartbeat.HasField("images"):
                        session.images = parse_images(images := request.heartbeat.images)
                        session.inventory.update(images.inventory, images.gone)
                        session.has_new_images = True
                    if session.has_new_images and not session.records_images:
                        session.records_images = True
                        start(self._record_images(context, session))
                case "reports":
                    await slots.acquire()
                    start(self._report(context, session, request.reports, write, slots))
                case _:
                    raise InvalidArgumentError(
                        "after its registration an agent may send only heartbeats and reports"
                    )
            items = len(request.reports.reports) + len(request.heartbeat.usage.totals)
            self._pace.count(session.name, kind, items, request.ByteSize())
            if wait_s := self._pace.wait_s(session.name):
                await asyncio.sleep(wait_s)

    async def _on_heartbeat(
        self,
        context: LeaderContext,
        session: Session,
        heartbeat: agent_pb2.Heartbeat,
        write: Write,
    ) -> None:
        node_id = session.agent.node_id
        if not context.liveness.is_registered(node_id, session.incarnation):
            session.end(
                WrongStateError("this node is LOST or has registered again: register again")
            )
            return
        self._generations.record(node_id, session.incarnation, heartbeat.generation)
        session.shortage = sanitize_agent_text(heartbeat.shortage, _SHORTAGE_LENGTH_MAX)
        session.used = _sanitize_amounts(heartbeat.used)
        if heartbeat.vitals != session.vitals:
            session.vitals = read_vitals(heartbeat.vitals)
        # A negative load would attract all sandboxes. NaN is not >= 0 either.
        load = heartbeat.load_per_core if heartbeat.load_per_core >= 0 else 1.0
        context.record_load(node_id, load, session.shortage)
        if heartbeat.HasField("usage"):
            # Ignore unknown projects, with which an agent could fill the usage table.
            totals = (
                each
                for each in heartbeat.usage.totals[:PROJECTS_MAX]
                if each.project in session.projects or context.machine.has_project(each.project)
            )
            context.record_usage(node_id, heartbeat.usage.ledger_id, totals)
        ack = agent_pb2.HeartbeatAck(sequence=heartbeat.sequence, time_ms=context.now_ms())
        if (addresses := context.control_addresses()) != session.control_addresses:
            session.control_addresses = addresses
            ack.control_addresses.extend(addresses)
        await write(agent_pb2.SessionResponse(heartbeat_ack=ack))
        session.answered_s = asyncio.get_running_loop().time()

    async def _record_images(self, context: LeaderContext, session: Session) -> None:
        """Propose the images of a node. If this fails, the next heartbeat tries again."""
        node_id = session.agent.node_id
        while session.has_new_images and session.error is None:
            new, gone = session.inventory.take_changes()
            session.has_new_images = False
            command = commands.SetNodeImages(
                node_id, session.incarnation, session.images, new, gone
            )
            count = len(new.listed) + len(gone) + 1
            size = sum(map(len, session.images)) + _REPORTED_OBJECT_BYTES * count
            try:
                await context.submit(command, size)
            except PrismError as error:
                logger.info("the images of node %s are not recorded: %s", node_id, error)
                session.inventory.put_back(new, gone)
                session.has_new_images = True
                break
        session.records_images = False

    async def _report(
        self,
        context: LeaderContext,
        session: Session,
        batch: agent_pb2.ReportBatch,
        write: Write,
        slots: asyncio.Semaphore,
    ) -> None:
        """Propose a batch of reports, and acknowledge it after its commit.

        If it is not committed, the session ends. The agent then registers again and reports all its
        sandboxes.
        """
        try:
            if len(batch.reports) > BATCH_REPORTS_MAX:
                raise InvalidArgumentError(
                    f"reports: {len(batch.reports)} in one batch; at most {BATCH_REPORTS_MAX}"
                )
            command = commands.ReportSandboxes(
                node_id=session.agent.node_id,
                incarnation=session.incarnation,
                reports=parse_reports(batch.reports),
            )
            await context.submit(command, batch.ByteSize())
            await write(
                agent_pb2.SessionResponse(report_ack=agent_pb2.ReportAck(sequence=batch.sequence))
            )
        except PrismError as error:
            session.end(error)
        finally:
            slots.release()


def _sanitize_amounts(amounts: node_pb2.ResourceAmounts) -> node_pb2.ResourceAmounts:
    """Return only CPU, memory and disk, so that an agent cannot inflate the list of nodes."""
    return node_pb2.ResourceAmounts(
        cpu_millicores=max(0, amounts.cpu_millicores),
        memory_bytes=max(0, amounts.memory_bytes),
        disk_bytes=max(0, amounts.disk_bytes),
    )


def _monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000

"""One simulated run of the whole control plane, with faults, healing and checks."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from random import Random
from unittest import mock

from prism_control.raft.membership.configuration import bootstrap
from prism_control.raft.types import Configuration, Member, MemberId
from prism_control.scheduler.holds import CAPACITY_HELD_MESSAGE, TURN_MS
from prism_control.scheduler.liveness import Liveness, LivenessConfig
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow, SandboxState, is_waiting
from prism_control.state.nodes import NodeRow, NodeState
from prism_control.state.search import SandboxFilter
from prism_control.state.snapshot import encode_snapshot
from tests.sim.plane.agent import CAPACITY, SimAgent, current_agent
from tests.sim.plane.agent_outages import AgentOutages
from tests.sim.plane.clients import Clients
from tests.sim.plane.faults import Faults
from tests.sim.plane.impatient_clients import ImpatientClients
from tests.sim.plane.loop import DeadlockError, VirtualLoop, replace_modules
from tests.sim.plane.member import NEXT_VERSION, SimMember
from tests.sim.plane.network import Links
from tests.sim.plane.saved_machines import SavedMachines
from tests.sim.plane.session_stream import SessionCall, SessionChannel, first_error
from tests.sim.raft.invariants import ViolationError

#: Replaced names in the modules under test: see `replace_modules`.
MODULES = {
    "prism_control.batching.batcher": ("time",),
    "prism_control.batching.clock": ("time",),
    "prism_control.batching.request_queue": ("random",),
    "prism_control.dispatch.dispatcher": ("time",),
    "prism_control.dispatch.leases": ("time",),
    "prism_control.driver.clock": ("time",),
    "prism_control.driver.driver": ("time",),
    "prism_control.driver.proposals": ("time",),
    "prism_control.driver.compaction": ("time",),
    "prism_control.node.leader": ("time", "random"),
    "prism_agent.cluster.lease": ("time",),
    "prism_agent.cluster.rescue": ("time",),
    "prism_agent.cluster.session": ("time", "secrets"),
    "prism_agent.sandboxes.leases": ("time",),
    "prism_contract.backoff": ("random",),
}
FAULTS_S = (8.0, 25.0)
HEALED_MAX_S = 60.0
CHECK_INTERVAL_S = 0.1
#: Far less than the lease of a real node, and more than a leader with a slow disk needs to notice.
TWO_LEADERS_MAX_S = 6.0
#: Short times, so that nodes are lost and come back within a run.
LIVENESS = LivenessConfig(
    heartbeat_ms_min=300,
    suspect_heartbeats=3,
    lease_heartbeats=5,
    lease_ms_min=2000,
    margin_ms=2000,
)
#: Shortened in proportion: a sandbox whose lease is not renewed ends before its node is lost.
SUPERVISORS_GRACE_S = 0.25
#: States that do not change without a request.
_STABLE_STATES = frozenset(
    {
        SandboxState.READY,
        SandboxState.PAUSED,
        SandboxState.STOPPED,
        SandboxState.SAVED,
        SandboxState.FAILED,
        SandboxState.LOST,
        SandboxState.DELETED,
    }
)
_RUNNING = frozenset({SandboxState.READY, SandboxState.PAUSED})


class Plane:
    """All members and agents, with their clients and faults.

    Args:
        seed: Decides everything that happens.
        trace: Called with a line of text for each event.
    """

    def __init__(self, seed: int, trace: Callable[[str], None] | None = None) -> None:
        self.random = random = Random(f"plane {seed}")
        self._trace = trace
        self.loop = VirtualLoop(Random(random.getrandbits(64)))
        self.links = Links(Random(random.getrandbits(64)))
        ids = tuple(range(1, random.choice((1, 3, 3, 3, 5)) + 1))
        members = tuple(Member(id_, f"n{id_}", f"n{id_}:4200", f"n{id_}:8008") for id_ in ids)
        hard_state, first = bootstrap(Configuration(ids, members=members))
        self.members = [
            SimMember(self, each, hard_state, first, Random(random.getrandbits(64)))
            for each in members
        ]
        # The seed strings "absences" and "haste" must stay: other strings would change all runs.
        self.agent_outages = AgentOutages(self, Random(f"absences {seed}"))
        agents = random.choice((1, 2, 4))
        #: In a full cluster, few saved sandboxes go on. So some runs have few sandboxes.
        self.is_quiet = seed % 5 == 4
        if self.agent_outages.enabled or self.is_quiet:
            agents = 4
        self.agents = [
            SimAgent(self, number, Random(random.getrandbits(64)))
            for number in range(1, agents + 1)
        ]
        self.clients = Clients(self, Random(random.getrandbits(64)))
        self.impatient_clients = ImpatientClients(self, Random(f"haste {seed}"))
        self.faults = Faults(self, Random(random.getrandbits(64)))
        self.saved_machines = SavedMachines(self, Random(f"saved {seed}"))
        self.calls: list[SessionCall] = []
        self._patches = ExitStack()
        self.is_healed = False
        #: Nodes that have been LOST, as (id, incarnation). Shows that the runs cover this case.
        self.lost_nodes: set[tuple[str, str]] = set()
        self._violation: ViolationError | None = None
        #: When at most one member served as the leader, for the last time.
        self._one_leader_s = 0.0

    def trace(self, what: str, *details: object) -> None:
        """Write one line to the trace, if there is one."""
        if self._trace is not None:
            self._trace(f"{self.loop.now_s:>12.6f} {what} {' '.join(map(str, details))}")

    def member_of(self, member_id: MemberId) -> SimMember:
        """Return the member with this id."""
        return self.members[member_id - 1]

    def member_named(self, name: str) -> SimMember:
        """Return the member with this name."""
        return next(member for member in self.members if member.name == name)

    # ── A run ────────────────────────────────────────────────────────────────────────────────

    def run(self) -> None:
        """Run with faults, heal the control plane, and check that it recovers.

        Raises:
            ViolationError: An invariant was violated.
        """
        logging.disable(logging.CRITICAL)
        patches = [
            mock.patch("prism_control.node.leader.Liveness", partial(Liveness, config=LIVENESS)),
            mock.patch(
                "prism_agent.cluster.session.open_channel",
                lambda address, **_: SessionChannel(self, current_agent.get(), address),
            ),
            mock.patch("prism_agent.limits.LEASE_GRACE_S", SUPERVISORS_GRACE_S),
            # `SimMember` checks the version of each member instead.
            mock.patch("prism_control.state.node_handlers.VERSION", NEXT_VERSION),
            mock.patch("prism_control.state.snapshot.VERSION", NEXT_VERSION),
        ]
        try:
            with replace_modules(MODULES, self.loop, self.random), self._patches:
                for patch in patches:
                    self._patches.enter_context(patch)
                asyncio.set_event_loop(self.loop)
                self.loop.run_until_complete(self._main())
        except DeadlockError as error:
            raise ViolationError(f"liveness: {error}") from None
        finally:
            asyncio.set_event_loop(None)
            self.loop.close()
            logging.disable(logging.NOTSET)

    async def _main(self) -> None:
        for member in self.members:
            member.start()
        for agent in self.agents:
            agent.start()
        clients = [self.loop.create_task(self.clients.run()) for _ in range(3)]
        clients.append(self.loop.create_task(self.impatient_clients.run()))
        faults = self.loop.create_task(self.faults.run())
        outages = self.loop.create_task(self.agent_outages.run())
        saving = self.loop.create_task(self.saved_machines.run())
        checks = self.loop.create_task(self._check_always())
        try:
            heal_s = self.loop.time() + self.random.uniform(*FAULTS_S)
            await self._wait_until("the faults end", lambda: self.loop.time() >= heal_s)
            faults.cancel()
            outages.cancel()
            self._heal()
            await self._wait_until(
                "every client has an answer", lambda: all(c.done() for c in clients)
            )
            await self._wait_until(
                "all sandboxes are stable", lambda: self._is_stable(CAPACITY_HELD_MESSAGE)
            )
            await self._wait_until("no room is kept", self._is_stable, TURN_MS / 1000 + 10)
            self._check_end()
        finally:
            tasks = [*clients, faults, outages, saving, checks]
            for task in tasks:
                task.cancel()
            for member in self.members:
                member.crash()
            for agent in self.agents:
                agent.crash(machine_too=True)
            results = await asyncio.gather(*tasks, return_exceptions=True)
            await self._cancel_all_tasks()
        for result in results:
            if isinstance(result, Exception):
                raise first_error(result)
        if self._violation is not None:
            raise self._violation

    async def _cancel_all_tasks(self) -> None:
        """Cancel all tasks that are left, and wait for their end."""
        me = asyncio.current_task()
        while others := [task for task in asyncio.all_tasks(self.loop) if task is not me]:
            for task in others:
                task.cancel()
            done, _ = await asyncio.wait(others, timeout=1.0)
            for task in done:
                if not task.cancelled():
                    task.exception()

    def _heal(self) -> None:
        self.trace("heal")
        self.is_healed = True
        self.links.heal()
        # Otherwise the scheduler keeps room for large sandboxes for minutes, and small ones wait.
        self._patches.enter_context(mock.patch("prism_control.scheduler.holds.MIN_WAIT_MS", 10**9))
        for member in self.members:
            member.has_free_space = True
            if not member.is_upgraded:
                member.upgrade()
            member.ensure_running()
        for agent in self.agents:
            agent.ensure_running()

    async def _wait_until(
        self, what: str, done: Callable[[], bool], limit_s: float = HEALED_MAX_S
    ) -> None:
        ends = self.loop.time() + limit_s
        while not done():
            if self._violation is not None:
                raise self._violation
            if self.loop.time() > ends:
                raise ViolationError(
                    f"liveness: not within {limit_s:g} s: {what}: {self._describe()}"
                )
            await asyncio.sleep(CHECK_INTERVAL_S)

    # ── Invariants during the run ────────────────────────────────────────────────────────────

    def processes_started(self, agent: SimAgent, sandbox_id: str, placed_epoch: int) -> None:
        """Check that no other machine runs a sandbox that starts or is thawed on this one.

        Machines whose agent is not running count too.
        """
        self.trace("start processes", agent.name, sandbox_id, placed_epoch)
        for other in self.agents:
            for (running_id, running_placed_epoch), supervisor in other.processes.items():
                is_same = running_id == sandbox_id and not supervisor.is_frozen
                if is_same and other is not agent:
                    self.record_violation(
                        f"{sandbox_id} of placement {placed_epoch} starts on {agent.name} while "
                        f"placed_epoch {running_placed_epoch} runs on {other.name}"
                    )

    def check_lease_end(self, sandbox_id: str, lease_left_s: float) -> None:
        """Check that a supervisor ends its sandbox only after the lease of its node is over."""
        if lease_left_s > 0:
            self.record_violation(
                f"{sandbox_id} has ended {lease_left_s:g} s before the lease of its node"
            )

    def check_placement(self, row: SandboxRow, node: NodeRow) -> None:
        """Check that the node of a committed placement was suitable for it."""
        wanted = set(row.spec.node_selector)
        has = set(node.labels)
        if node.state is not NodeState.READY or node.cordoned or not wanted <= has:
            self.record_violation(f"{row.id}, which wants {wanted}, is placed on {node}")

    def check_calls(self) -> None:
        """End the streams whose link is blocked or whose member has restarted."""
        for call in self.calls:
            call.check()
        self.calls = [call for call in self.calls if not call.has_ended]

    async def _check_always(self) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            self.check_calls()
            for member in self.members:
                self._check_task(member)
                self._check_room(member)
            self._check_leaders()

    def _check_leaders(self) -> None:
        """Check that a leader that was replaced soon stops to serve its agents."""
        if sum(member.is_leader for member in self.members) < 2:
            self._one_leader_s = self.loop.time()
        elif self.loop.time() - self._one_leader_s > TWO_LEADERS_MAX_S:
            self.record_violation(f"two members have led for {TWO_LEADERS_MAX_S:g} s")

    def _check_task(self, member: SimMember | SimAgent) -> None:
        task = member.task
        if task is not None and task.done():
            error = None if task.cancelled() else task.exception()
            self.record_violation(f"{member.name} has ended: {error!r}")

    def _check_room(self, member: SimMember) -> None:
        machine = member.replica.machine
        for node in machine.nodes():
            held = machine.allocated(node.id)
            room = node.capacity
            if (
                held.cpu_millicores > room.cpu_millicores
                or held.memory_bytes > room.memory_bytes
                or held.disk_bytes > room.disk_bytes
                or held.slots > CAPACITY.slots
            ):
                self.record_violation(f"{node.name} is over-committed: {held} of {room}")
            if node.state is NodeState.LOST:
                self.lost_nodes.add((node.id, node.incarnation))

    def record_violation(self, what: str) -> None:
        """Let the run fail."""
        if self._violation is None:
            self._violation = ViolationError(what)

    # ── Invariants after the run ─────────────────────────────────────────────────────────────

    def _leader(self) -> SimMember | None:
        leaders = [member for member in self.members if member.is_leader]
        return leaders[0] if len(leaders) == 1 else None

    def _is_stable(self, excuse: str | None = None) -> bool:
        """Return whether no change is in progress and exactly the sandboxes run that should.

        Args:
            excuse: A sandbox with this message may wait although a node has room.
        """
        for member in self.members:
            self._check_task(member)
        for agent in self.agents:
            self._check_task(agent)
        leader = self._leader()
        if leader is None:
            return False
        machine = leader.replica.machine
        rows = _all_sandboxes(machine)
        lost_for_good = {agent.node_id for agent in self.agents if agent.is_gone_forever}
        if not all(_is_settled(node, node.id in lost_for_good) for node in machine.nodes()):
            return False
        if not all(row.state in _STABLE_STATES or _waits_for_capacity(row) for row in rows):
            return False
        waiting = [row for row in rows if _waits_for_capacity(row) and row.message != excuse]
        if any(_fits(row, node, machine) for row in waiting for node in machine.nodes()):
            return False
        wanted = {(row.id, row.placed_epoch, row.node_id) for row in rows if row.state in _RUNNING}
        found = {
            (sandbox_id, placed_epoch, agent.node_id)
            for agent in self.agents
            for sandbox_id, placed_epoch in (
                agent.reschedulable_processes() if agent.is_gone_forever else agent.processes
            )
        }
        return wanted == found and all(
            member.replica.machine.command_version == NEXT_VERSION
            and member.replica.machine.applied_index == machine.applied_index
            for member in self.members
        )

    def _check_end(self) -> None:
        leader = self._leader()
        if leader is None:
            raise ViolationError("there is no leader after the healing")
        machine = leader.replica.machine
        rows = _all_sandboxes(machine)
        ids = {row.id for row in rows}
        for request, sandbox_id in self.clients.created.items():
            if sandbox_id not in ids and sandbox_id not in self.clients.deleted:
                raise ViolationError(
                    f"{sandbox_id} of {request} was acknowledged, but does not exist"
                )
        names = [row.name for row in rows]
        if len(names) != len(set(names)):
            raise ViolationError("two sandboxes have the same name")
        states = {
            b"".join(encode_snapshot(member.replica.machine.snapshot_view()))
            for member in self.members
        }
        if len(states) != 1:
            raise ViolationError("members have different states at the same index")
        self.trace("end", len(rows), self.clients.answers, self.faults.count)

    def _describe(self) -> str:
        leader = self._leader()
        if leader is None:
            return "no leader"
        machine = leader.replica.machine
        rows = _all_sandboxes(machine)
        unstable = [
            f"{row.id} gen {row.placed_epoch} {row.state.name} on {row.node_name}"
            for row in rows
            if not (row.state in _STABLE_STATES or _waits_for_capacity(row))
        ]
        nodes = [f"{node.name} {node.state.name}" for node in machine.nodes()]
        running = {agent.name: sorted(agent.processes) for agent in self.agents}
        wanted = sorted((r.id, r.placed_epoch, r.node_name) for r in rows if r.state in _RUNNING)
        return f"{nodes}; not stable: {unstable}; wanted {wanted}; running {running}"


def _is_settled(node: NodeRow, is_gone_forever: bool) -> bool:
    """Return whether a node has the state that it should have after the healing."""
    return node.state is (NodeState.LOST if is_gone_forever else NodeState.READY)


def _waits_for_capacity(row: SandboxRow) -> bool:
    """Return whether a sandbox waits for capacity, which may never become free."""
    return is_waiting(row) and bool(row.message)


def _fits(row: SandboxRow, node: NodeRow, machine: Machine) -> bool:
    """Return whether a node could take a sandbox that waits for capacity."""
    need = row.spec
    held = machine.allocated(node.id)
    room = node.capacity
    disk_bytes = need.disk_bytes
    if row.state is SandboxState.QUEUED:  # its files are on one node
        if row.node_id == node.id:
            disk_bytes = 0
        elif row.saved is None:  # saved programs move to a node that has room
            return False
    if row.saved is not None and row.memory_format != node.runtimes[0].memory_format:
        return False
    return (
        node.state is NodeState.READY
        and not node.cordoned
        and set(need.node_selector) <= set(node.labels)
        and held.cpu_millicores + need.cpu_millicores <= room.cpu_millicores
        and held.memory_bytes + need.memory_bytes <= room.memory_bytes
        and held.disk_bytes + disk_bytes <= room.disk_bytes
        and held.slots < room.slots
    )


def _all_sandboxes(machine: Machine) -> list[SandboxRow]:
    """Return all sandboxes, including those that are DELETED."""
    rows: list[SandboxRow] = []
    after = 0
    wanted = SandboxFilter(states=frozenset(SandboxState))
    while True:
        page, after = machine.list_page(after, 1000, wanted)
        rows += page
        if not after:
            return rows

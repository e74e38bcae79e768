"""A simulated agent: the real session, report queue and reconciler with simulated processes."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Collection, Coroutine, Iterable
from contextvars import ContextVar
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from msgspec.structs import replace
from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.cluster.session import Session
from prism_agent.data.images.credentials import Credentials
from prism_agent.reconciler.actions import (
    Action,
    Delete,
    Forget,
    Pause,
    Report,
    Resume,
    Save,
    Start,
    Stop,
)
from prism_agent.reconciler.core import Reconciler
from prism_agent.reconciler.model import UP, Phase, Sandbox, WantedSandbox
from prism_agent.sandboxes.expiry import ExpiryTimer
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.leases import Leases
from prism_agent.sandboxes.reporter import build_report
from prism_agent.sandboxes.reports import ReportQueue
from prism_agent.storage.directory import NodeState
from prism_agent.storage.record import Record
from prism_agent.storage.usage_ledger import UsageLedger
from tests.sim.plane.loop import EPOCH_S
from tests.sim.plane.saved_machines import can_save
from tests.sim.plane.supervisor import SimSupervisor

if TYPE_CHECKING:
    from tests.sim.plane.plane import Plane

MIB = 2**20
#: The agent whose code is running. The channels that it opens belong to it.
current_agent: ContextVar[SimAgent] = ContextVar("current_agent")
#: Capacity of each node. A few sandboxes fill it.
CAPACITY = node_pb2.ResourceAmounts(
    cpu_millicores=2000, memory_bytes=1024 * MIB, disk_bytes=2048 * MIB, slots=6
)
_STARTS_MAX = 4
ZONES = ("east", "west")


class _DataDirectory:
    """Replaces `prism_agent.storage.directory.DataDirectory`."""

    def __init__(self, node_id: str) -> None:
        self.state = NodeState(node_id=node_id)
        self.home = SimpleNamespace(
            id=f"home-of-{node_id}",
            takes_over=False,
            lock_id="",
            generation=0,
            confirm=lambda: None,
            advance=self._advance,
        )

    def _advance(self) -> None:
        self.home.generation += 1

    def read_members(self) -> list[str]:
        return []

    def write_members(self, addresses: list[str]) -> None:
        """The simulated clusters keep their members."""

    def save(self, durable: bool) -> None:
        """Do nothing: the state object itself survives a crash."""


class _Gauge:
    def set(self, value: float) -> None:
        """Do nothing: nobody reads this metric."""


class _Metrics:
    control_session = _Gauge()


class _Volumes:
    """Simulated sandboxes have no volumes."""

    network = None

    def find_unlisted(self, _volume_ids: set[str]) -> list[str]:
        return []

    rename_unlisted_for_removal = find_unlisted


class SimAgent:
    """One agent and its machine. The object survives restarts of both."""

    def __init__(self, plane: Plane, number: int, random: Random) -> None:
        self._plane = plane
        self.name = f"a{number}"
        self.zone = ZONES[number % len(ZONES)]
        self._random = random
        self.data = _DataDirectory(f"nd-{number:020x}")
        #: Supervisors by (sandbox id, placement). They keep running when the agent's process ends.
        self.processes: dict[tuple[str, int], SimSupervisor] = {}
        #: Content of the journal, by sandbox id.
        self._journal: dict[str, Sandbox] = {}
        #: The saved programs on its disks, by sandbox id; see `SavedMachines`.
        self.saved: dict[str, int] = {}
        #: The sandboxes and placements that have got the disk of a snapshot.
        self.disks: set[tuple[str, int]] = set()
        self.memory_format = "old" if number == 4 else "new"
        #: Loop time before which the agent's process does not start; infinite: it never starts
        #: again.
        self.down_until_s = 0.0
        #: The latest assignments received: term, assignments, whether the list was complete.
        self.received_assignments: deque[tuple[int, list[WantedSandbox], bool]] = deque(maxlen=50)
        self._sandboxes: _SandboxManager | None = None
        self.task: asyncio.Task[None] | None = None

    @property
    def node_id(self) -> str:
        """The id of the agent's node."""
        return self.data.state.node_id

    @property
    def is_running(self) -> bool:
        """Whether the agent's process is running."""
        return self.task is not None

    def start(self) -> None:
        """Start the agent's process."""
        self._plane.trace("start", self.name)
        token = current_agent.set(self)
        self.task = self._plane.loop.create_task(self._run())
        current_agent.reset(token)

    def crash(self, machine_too: bool) -> None:
        """Kill the agent's process, and with `machine_too` also all sandboxes on the machine."""
        if self.task is None:
            return
        self._plane.trace("crash", self.name, machine_too)
        self.task.cancel()
        self.task = self._sandboxes = None
        if machine_too:
            for supervisor in self.processes.values():
                supervisor.end()
            self.processes.clear()

    def ensure_running(self) -> None:
        """Start the agent's process, unless it is running or has an outage."""
        if not self.is_running and not self.is_down:
            self.start()

    @property
    def is_gone_forever(self) -> bool:
        """Whether the agent's process never starts again. Its machine keeps running."""
        return math.isinf(self.down_until_s)

    @property
    def is_down(self) -> bool:
        """Whether the agent has an outage, so that its process must not start yet."""
        return self._plane.loop.time() < self.down_until_s

    def start_processes(self, sandbox_id: str, placed_epoch: int) -> SimSupervisor:
        """Start the processes of a sandbox on this machine."""
        self._plane.processes_started(self, sandbox_id, placed_epoch)
        key = (sandbox_id, placed_epoch)
        supervisor = SimSupervisor(self._plane.loop, lambda: self._lease_is_over(key))
        self.processes[key] = supervisor
        return supervisor

    def end_processes(self, key: tuple[str, int]) -> None:
        """End the processes of a sandbox, if it has any."""
        supervisor = self.processes.pop(key, None)
        if supervisor is not None:
            supervisor.end()

    def _lease_is_over(self, key: tuple[str, int]) -> None:
        """Handle a supervisor that has ended its sandbox because its lease expired."""
        self._plane.trace("lease over", self.name, *key)
        self.end_processes(key)
        if self._sandboxes is not None:
            self._plane.check_lease_end(key[0], self._sandboxes.lease_left_s)
            self._sandboxes.died(*key)

    def reschedulable_processes(self) -> list[tuple[str, int]]:
        """Return the running sandboxes that may be placed elsewhere once this node is lost."""
        return [
            (sandbox_id, placed_epoch)
            for (sandbox_id, placed_epoch), supervisor in self.processes.items()
            if not supervisor.is_frozen and self._journal[sandbox_id].wanted.reschedules
        ]

    async def _run(self) -> None:
        reports = ReportQueue()
        sandboxes = self._sandboxes = _SandboxManager(self, self._plane, self._random, reports)
        session = Session(
            control=[f"{member.name}:8008" for member in self._plane.members],
            data=cast("Any", self.data),
            sandboxes=cast("Any", sandboxes),
            reports=reports,
            load=lambda: agent_pb2.Heartbeat(load_per_core=self._random.random()),
            metrics=cast("Any", _Metrics()),
            credentials=Credentials(None),
            volumes=cast("Any", _Volumes()),
            moves=cast("Any", sandboxes),
        )
        identity = agent_pb2.Register(
            name=self.name,
            address=f"{self.name}:7117",
            capacity=CAPACITY,
            runtimes=[
                node_pb2.RuntimeStatus(
                    name="fake",
                    ready=True,
                    memory_format=self.memory_format,
                    capabilities=["volumes"],
                )
            ],
            labels={"zone": self.zone},
            pulls_images=True,
            fetches_snapshots=True,
        )
        async with asyncio.TaskGroup() as tasks:
            sandboxes.adopt_all(tasks, self._journal)
            tasks.create_task(session.run(identity))

    def find_stopped(self, sandbox_id: str) -> Sandbox | None:
        """Return a sandbox that is at rest, if the agent runs."""
        found = self._sandboxes and self._sandboxes.reconciler.sandboxes.get(sandbox_id)
        return found if found and found.phase is Phase.STOPPED else None

    def receive(self, move_id: str, sandbox: Sandbox, memory: int | None) -> bool:
        """Take over a sandbox of another node, as `Moves.receive` does; return whether it could."""
        return self._sandboxes is not None and self._sandboxes.receive(move_id, sandbox, memory)

    def write_journal(self, sandboxes: dict[str, Sandbox]) -> None:
        """Replace the content of the journal."""
        self._journal = {key: replace(sandbox) for key, sandbox in sandboxes.items()}


class _SandboxManager:
    """Replaces `SandboxManager`: performs the reconciler's actions on simulated processes."""

    def __init__(self, agent: SimAgent, plane: Plane, random: Random, reports: ReportQueue) -> None:
        self._agent = agent
        self._plane = plane
        self._random = random
        self._reports = reports
        state = agent.data.state
        self.reconciler = Reconciler(
            _STARTS_MAX, state.term, fenced=state.lease_is_over(EPOCH_S + plane.loop.now_s)
        )
        self._handles: dict[str, SandboxHandle] = {}
        self._leases = Leases(self._handles)
        self._lease_until_s: float | None = None
        # The session needs these. Nothing is counted or recorded, and nothing expires.
        self.ledger = UsageLedger(Path("/nonexistent/usage"), "")
        self.expiry = ExpiryTimer({}, lambda *_: None)
        self.histories = SimpleNamespace(due=lambda: ([], []))
        self.started = asyncio.Event()
        self._tasks: asyncio.TaskGroup | None = None
        #: What each move that the leader names has brought.
        self._moves: dict[str, list[str]] = {}

    def adopt_all(self, tasks: asyncio.TaskGroup, journal: dict[str, Sandbox]) -> None:
        """Adopt the sandboxes in the journal."""
        self._tasks = tasks
        adopted = [replace(sandbox) for sandbox in journal.values()]
        # Processes without a journal record are ended.
        known = {(sandbox.sandbox_id, sandbox.placed_epoch) for sandbox in adopted}
        for key in self._agent.processes.keys() - known:
            self._agent.end_processes(key)
        for sandbox in adopted:
            self._adopt(sandbox)
        self.started.set()

    def _adopt(self, sandbox: Sandbox) -> None:
        """Adopt a sandbox of an earlier agent process, as `AdoptHandler` does."""
        key = (sandbox.sandbox_id, sandbox.placed_epoch)
        supervisor = self._agent.processes.get(key)
        fenced = self.reconciler.fenced and sandbox.wanted.reschedules
        sandbox.has_memory = sandbox.sandbox_id in self._agent.saved
        if sandbox.has_memory and sandbox.phase is Phase.SAVING:
            sandbox.phase = Phase.STOPPED
        if supervisor is not None and (
            # An unfinished start is undone and repeated.
            sandbox.phase in (Phase.QUEUED, Phase.STARTING)
            # It cannot be thawed to receive the message that its lease is over.
            or (fenced and sandbox.phase in (Phase.PAUSING, Phase.SAVING))
        ):
            self._agent.end_processes(key)
            supervisor = None
        if supervisor is not None and sandbox.phase in (Phase.PAUSING, Phase.SAVING):
            self._plane.processes_started(self._agent, *key)
            supervisor.thaw()
        if supervisor is not None:
            self._host(sandbox, connected=sandbox.phase not in (Phase.PAUSED, Phase.RESUMING))
        self.perform(self.reconciler.adopt(sandbox, supervisor is not None))

    def _host(self, sandbox: Sandbox, *, connected: bool) -> None:
        """Create the handle of a sandbox. Connect to its supervisor unless that is frozen."""
        supervisor = self._agent.processes[sandbox.sandbox_id, sandbox.placed_epoch]
        handle = SandboxHandle(
            Record(sandbox.wanted, sandbox.phase),
            sandbox_pb2.SandboxSpec(),
            cast("Any", None),
            execs_or_none=cast("Any", supervisor if connected else None),
        )
        self._handles[sandbox.sandbox_id] = handle
        self._leases.extend(handle)

    @property
    def lease_left_s(self) -> float:
        """How long reschedulable sandboxes may still run, in seconds; 0: the lease is over."""
        until_s = self._lease_until_s
        return 0.0 if until_s is None else max(0.0, until_s - self._plane.loop.time())

    def died(self, sandbox_id: str, placed_epoch: int) -> None:
        """Handle a sandbox whose processes have ended by themselves."""
        self._handles.pop(sandbox_id, None)
        sandbox = self.reconciler.sandboxes.get(sandbox_id)
        if sandbox is not None and sandbox.placed_epoch == placed_epoch and sandbox.phase in UP:
            self.perform(self.reconciler.died(sandbox_id, "LEASE_EXPIRED", "its lease is over"))

    # ── called by the session ─────────────────────────────────────────────────────────────────

    def assign(self, term: int, assignments: Iterable[WantedSandbox], complete: bool) -> None:
        received = list(assignments)
        self._agent.received_assignments.append((term, received, complete))
        self.perform(self.reconciler.assign(term, received, complete))
        # Assignments of a replaced leader may arrive late.
        for old in self._agent.received_assignments:
            if old[0] < term and (actions := self.reconciler.assign(*old)):
                self._plane.record_violation(f"{self._agent.name} obeys an old leader: {actions}")

    def update(self, move_ids: Collection[str], cancelled_ids: Collection[str]) -> None:
        """Apply the leader's list of moves, as `Moves` does."""
        for move_id in sorted(self._moves.keys() - move_ids):
            brought = self._moves.pop(move_id)
            if move_id in cancelled_ids:
                self.perform(self.reconciler.give_up(brought))
        for move_id in move_ids:
            self._moves.setdefault(move_id, [])

    def receive(self, move_id: str, sandbox: Sandbox, memory: int | None) -> bool:
        if move_id not in self._moves or sandbox.sandbox_id in self.reconciler.sandboxes:
            return False
        if memory is not None:
            self._agent.saved[sandbox.sandbox_id] = memory
        self._moves[move_id].append(sandbox.sandbox_id)
        self._adopt(sandbox)
        return True

    def acknowledge(self, sequence: int) -> None:
        for report in self._reports.acknowledge(sequence):
            sandbox = self.reconciler.sandboxes.get(report.sandbox_id)
            if (
                report.state == agent_pb2.OBSERVED_STATE_DELETED
                and sandbox is not None
                and report.placed_epoch == sandbox.placed_epoch
            ):
                self.perform(self.reconciler.acknowledged(report.sandbox_id))

    def lease_expired(self) -> None:
        self._plane.trace("fence", self._agent.name)
        self.perform(self.reconciler.lease_expired())

    def lease_regained(self) -> None:
        self.perform(self.reconciler.lease_regained())

    def restore_lease(self, until_s: float) -> None:
        if self._lease_until_s is None:
            self._lease_until_s = until_s
        self._leases.restore(until_s)

    def renew_lease(self, until_s: float) -> None:
        for sandbox_id, handle in self._handles.items():
            handle.record.phase = self.reconciler.sandboxes[sandbox_id].phase
        self._lease_until_s = until_s
        self._leases.renew(until_s)

    def reports(self) -> list[agent_pb2.SandboxReport]:
        return [build_report(sandbox) for sandbox in self.reconciler.sandboxes.values()]

    # ── actions ──────────────────────────────────────────────────────────────────────────────

    def perform(self, actions: Iterable[Action]) -> None:
        """Write the journal, and then begin each action."""
        self.reconciler.check()
        self._agent.write_journal(self.reconciler.sandboxes)
        for action in actions:
            self._plane.trace("action", self._agent.name, action)
            match action:
                case Start():
                    self._spawn(self._start(action.sandbox_id))
                case Stop():
                    self._spawn(self._end(action.sandbox_id, action.grace_s, delete=False))
                case Delete():
                    self._spawn(self._end(action.sandbox_id, action.grace_s, delete=True))
                case Pause():
                    self._spawn(self._pause(action.sandbox_id, pause=True))
                case Resume():
                    self._spawn(self._pause(action.sandbox_id, pause=False))
                case Save():
                    self._spawn(self._save(action))
                case Report():
                    sandbox = self.reconciler.sandboxes.get(action.sandbox_id)
                    if sandbox is not None:
                        self._reports.put(build_report(sandbox))
                case Forget():
                    self._agent.write_journal(self.reconciler.sandboxes)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        if self._tasks is None:
            raise RuntimeError("adopt_all has not been called")
        self._tasks.create_task(work)

    async def _start(self, sandbox_id: str) -> None:
        sandbox = self.reconciler.sandboxes[sandbox_id]
        sandbox.epoch = sandbox.wanted.epoch
        self._agent.write_journal(self.reconciler.sandboxes)
        key = (sandbox_id, sandbox.placed_epoch)
        await asyncio.sleep(self._random.uniform(0.001, 0.05))
        if not self._plane.saved_machines.start(self._agent, sandbox, self._random.random() < 0.03):
            has_memory = sandbox_id in self._agent.saved
            self.perform(
                self.reconciler.start_failed(
                    sandbox_id, "START_FAILED", "simulated failure", has_memory=has_memory
                )
            )
            return
        self._agent.start_processes(*key)
        self._host(sandbox, connected=True)
        await asyncio.sleep(self._random.uniform(0.001, 0.2))
        if key in self._agent.processes:
            memory_format = self._agent.memory_format if can_save(sandbox_id) else ""
            self.perform(self.reconciler.started(sandbox_id, "fake", memory_format))
        else:
            self.perform(self.reconciler.start_failed(sandbox_id, "START_FAILED", "it has ended"))

    async def _end(self, sandbox_id: str, grace_s: float, *, delete: bool) -> None:
        await asyncio.sleep(self._random.uniform(0.001, min(grace_s, 0.5) + 0.05))
        sandbox = self.reconciler.sandboxes[sandbox_id]
        self._agent.end_processes((sandbox_id, sandbox.placed_epoch))
        self._handles.pop(sandbox_id, None)
        self._agent.saved.pop(sandbox_id, None)
        await asyncio.sleep(self._random.uniform(0.001, 0.02))
        outcome = self.reconciler.deleted if delete else self.reconciler.stopped
        self.perform(outcome(sandbox_id))

    async def _save(self, action: Save) -> None:
        key = action.sandbox_id
        await asyncio.sleep(self._random.uniform(0.001, 0.3))
        sandbox = self.reconciler.sandboxes.get(key)
        if sandbox is None or sandbox.phase is not Phase.SAVING:
            return
        if self._random.random() < 0.1:
            self.perform(self.reconciler.save_failed(key, "no space", is_paused=action.is_paused))
            return
        self._agent.saved[key] = self._plane.saved_machines.save(self._agent)
        self._agent.end_processes((key, sandbox.placed_epoch))
        self._handles.pop(key, None)
        await asyncio.sleep(self._random.uniform(0.001, 0.02))
        self.perform(self.reconciler.saved(key))

    async def _pause(self, sandbox_id: str, *, pause: bool) -> None:
        await asyncio.sleep(self._random.uniform(0.001, 0.02))
        sandbox = self.reconciler.sandboxes.get(sandbox_id)
        key = (sandbox_id, sandbox.placed_epoch if sandbox else 0)
        supervisor = self._agent.processes.get(key)
        handle = self._handles.get(sandbox_id)
        if sandbox is None or supervisor is None or handle is None:
            return
        # The same steps as in `PauseHandler`: the agent may be killed between any two.
        if pause and sandbox.phase is Phase.PAUSING:
            supervisor.freeze()
            await asyncio.sleep(self._random.uniform(0.0001, 0.01))
            if handle.execs_or_none is not None:
                handle.execs_or_none.link.set_lease(0)
            self.perform(self.reconciler.paused(sandbox_id))
        elif not pause and sandbox.phase is Phase.RESUMING:
            handle.record.phase = sandbox.phase
            self._leases.extend(handle)
            self._plane.processes_started(self._agent, *key)
            supervisor.thaw()
            await asyncio.sleep(self._random.uniform(0.0001, 0.01))
            if handle.execs_or_none is None:
                handle.execs_or_none = cast("Any", supervisor)
                self._leases.extend(handle)
            self.perform(self.reconciler.resumed(sandbox_id))

"""Saved programs in the simulation: their copies and moves, and that none of them runs twice."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from random import Random
from typing import TYPE_CHECKING

from prism_agent.cluster.assignments import to_wanted
from prism_agent.reconciler.model import Phase, Sandbox
from prism_contract.errors import PrismError
from prism_control.encoding.rows import assignment_proto
from prism_control.scheduler.moves import MovePlanner
from prism_control.scheduler.saved_copies import needing_copy
from prism_control.state.commands import PauseSandbox, ResumeSandbox, SetNodeImages
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow, SandboxState
from prism_control.state.moves import BeginMove, CancelMove, FinishMove, MoveRow
from prism_control.state.nodes import Inventory, ReportedObject
from prism_control.state.objects import BeginSave, FinishSave, Kind, SavedRow
from prism_control.state.results import Applied, Leased
from prism_control.state.saved_copies import PutCopy
from prism_daemon_base.objects import object_reference

if TYPE_CHECKING:
    from tests.sim.plane.agent import SimAgent
    from tests.sim.plane.member import SimMember
    from tests.sim.plane.plane import Plane

#: Longer than the lease of a node.
_AWAY_S = 6.0


def can_save(sandbox_id: str) -> bool:
    """Return whether a sandbox is like a virtual machine. Half of them are like containers."""
    return int(sandbox_id[3:-4], 16) % 2 == 1


class SavedMachines:
    """Stands for the memory on disks, and does what `Mover` and `SavedCopies` do with it.

    Each save has a number. The invariant: a number goes on at most once, on a node of its kind.
    """

    def __init__(self, plane: Plane, random: Random) -> None:
        self._plane = plane
        self._random = random
        #: By number: the kind of node that has saved it.
        self._formats: list[str] = []
        #: By number: where it has gone on.
        self._resumed: dict[int, str] = {}
        #: By the reference of a snapshot: its number, and the id of the node that has it.
        self._copies: dict[str, tuple[int, str]] = {}
        self._last_id = 0
        self._has_ended = False
        #: What has happened. Shows that the runs cover it.
        self.counts = Counter[str]()

    def save(self, agent: SimAgent) -> int:
        """Return the number of programs that were saved just now."""
        self._formats.append(agent.memory_format)
        return len(self._formats) - 1

    def start(self, agent: SimAgent, sandbox: Sandbox, fails: bool) -> bool:
        """Use up saved programs as `StartHandler` does; return whether the sandbox runs."""
        key = sandbox.sandbox_id
        wanted = sandbox.wanted
        if not wanted.resumes:
            agent.saved.pop(key, None)
        if fails or not wanted.resumes:
            return not fails
        number = agent.saved.pop(key, None)
        if wanted.pin in self._copies:
            if (key, wanted.placed_epoch) in agent.disks:
                return False
            agent.disks.add((key, wanted.placed_epoch))
            number = self._copies[wanted.pin][0]
            self.counts["from a copy"] += 1
        if number is None:
            return False
        if number in self._resumed:
            text = f"has gone on twice: on {self._resumed[number]} and on {agent.name}"
            self._plane.record_violation(f"the saved machine of {key} {text}")
        if self._formats[number] != agent.memory_format:
            self._plane.record_violation(f"{agent.name} cannot run the saved machine of {key}")
        self._resumed[number] = agent.name
        self.counts["resumed"] += 1
        return True

    async def run(self) -> None:
        """Do the work for each member that believes that it leads."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._pause_and_resume())
                for member in self._plane.members:
                    group.create_task(self._work_for(member))
        finally:
            self._has_ended = True

    async def _pause_and_resume(self) -> None:
        """Be a client that does nothing else, so that nodes are lost at each step of it."""
        clients = self._plane.clients
        agents = self._plane.agents
        while not self._plane.is_healed:
            machine = self._random.choice(self._plane.members).replica.machine
            saved = sorted(row.id for row in machine.in_state(SandboxState.SAVED))
            running = [key for agent in agents for key, _ in agent.processes if can_save(key)]
            if saved and self._random.random() < 0.5:
                key = self._random.choice(saved)
                await clients.send(ResumeSandbox(clients.new_request_id(), b"f", key))
            elif running:
                key = self._random.choice(running)
                await clients.send(PauseSandbox(clients.new_request_id(), b"f", key, to_disk=True))
            await asyncio.sleep(self._random.uniform(0.0, 0.6))
            # Only a copy can replace the saved machines of a node that is away for so long.
            holders = [agent for agent in agents if agent.saved and not agent.is_down]
            if holders and self._random.random() < 0.1 and not self._plane.is_healed:
                agent = self._random.choice(holders)
                agent.crash(machine_too=False)
                agent.down_until_s = self._plane.loop.time() + _AWAY_S
                self._plane.loop.call_later(_AWAY_S + 0.1, self._bring_back, agent)

    def _bring_back(self, agent: SimAgent) -> None:
        if not self._has_ended:
            agent.ensure_running()

    async def _work_for(self, member: SimMember) -> None:
        planner = MovePlanner()
        while True:
            await asyncio.sleep(self._random.uniform(0.05, 0.5))
            if not member.is_leader:
                continue
            machine = member.replica.machine
            now_ms = int(self._plane.loop.time() * 1000)
            self._check_copies(machine)
            with contextlib.suppress(PrismError, TimeoutError):
                async with asyncio.timeout(5):
                    for move in list(machine.moves()):
                        await member.submit(CancelMove(move.id), 64)
                    for row in needing_copy(machine, 2**62):
                        await self._copy(member, row)
                    for move in planner.plan(machine, now_ms, (), (), self._new_id):
                        is_done = await self._move(member, move)
                        planner.finish(move, now_ms, "" if is_done else "it has failed")

    def _check_copies(self, machine: Machine) -> None:
        """Check the copies that would go on at a resume. In a full cluster, few of them do."""
        for row in (*machine.in_state(SandboxState.SAVED), *machine.pending()):
            if row.saved is not None and not row.node_id:
                self.counts["replaced by a copy"] = 1
                if self._copies[row.saved.copy][0] in self._resumed:
                    text = f"{row.id} is to go on from a copy whose programs have gone on before"
                    self._plane.record_violation(text)

    def _new_id(self) -> str:
        self._last_id += 1
        return f"{self._last_id:012x}"

    def _agent(self, node_id: str) -> SimAgent:
        return next(agent for agent in self._plane.agents if agent.node_id == node_id)

    async def _copy(self, member: SimMember, row: SandboxRow) -> None:
        leased = await member.submit(BeginSave(self._new_id(), "a call", row.id), 128)
        assert isinstance(leased, Leased)
        # The call takes time, in which the sandbox can go on and be saved again.
        await asyncio.sleep(self._random.uniform(0.001, 0.1))
        source = self._agent(row.node_id)
        if source.find_stopped(row.id) is None or row.id not in source.saved:
            return
        target = self._random.choice([each for each in self._plane.agents if each is not source])
        name = f"snapshot://paused-{row.name}-{self._new_id()}"
        reference = object_reference("", leased.lease, is_snapshot=True)
        self._copies[reference] = source.saved[row.id], target.node_id
        copy = FinishSave(leased.lease, (SavedRow(reference, name, Kind.PAUSED, "snap-1"),))
        await member.submit(PutCopy(row.id, row.epoch, copy), 256)
        # Its holder never learns that a copy is outdated.
        if (node := member.replica.machine.node(target.node_id)) is not None:
            held = (ReportedObject(key) for key, (_, at) in self._copies.items() if at == node.id)
            report = SetNodeImages(node.id, node.incarnation, (), Inventory(tuple(held)))
            await member.submit(report, 256)

    async def _move(self, member: SimMember, move: MoveRow) -> bool:
        if not isinstance(await member.submit(BeginMove(move), 64), Applied):
            return False
        (key,) = move.sandbox_ids
        source = self._agent(move.source_id)
        row = member.replica.machine.sandbox_by_id(key)
        offered = source.find_stopped(key)
        memory = source.saved.get(key)
        await asyncio.sleep(self._random.uniform(0.05, 0.5))
        if row is None or offered is None:
            return False
        wanted = to_wanted(assignment_proto(row, with_spec=True))
        arrived = Sandbox(wanted, Phase.STOPPED, wanted.epoch, memory_format=offered.memory_format)
        if not self._agent(move.target_id).receive(move.id, arrived, memory):
            return False
        is_done = isinstance(await member.submit(FinishMove(move.id), 64), Applied)
        self.counts["moved"] += 1 if is_done and memory is not None else 0
        return is_done

"""Idle stops, wakes, stops, starts, drains, losses and deletes of one sandbox, in random orders.

The state machine is real. The files are a number that each write raises. The model's nodes keep it
on disks and in the replicas of logs, and delete a disk as soon as the leader does not assign it.
"""

import random
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from prism_control.state import commands as c
from prism_control.state.histories import DetachSandboxes, ResumeHistory
from prism_control.state.model import (
    IDLE_TIMEOUT,
    DesiredState,
    ObservedState,
    SandboxState,
    is_asleep,
    is_placed,
)
from prism_control.state.nodes import NodeState
from prism_control.state.results import Ok
from prism_control.state.specs import OnNodeLoss
from tests.rigs.state_builders import Driver, create, register, reports, restored

_NODES = ("n1", "n2", "n3")


@dataclass
class Disk:
    placed_epoch: int
    epoch: int
    stream: str
    files: int
    is_running: bool = True
    has_last_step: bool = False
    reason: str = ""

    def report(self) -> c.Report:
        state = ObservedState.READY if self.is_running else ObservedState.STOPPED
        return c.Report(
            "s1",
            self.placed_epoch,
            state,
            reason=self.reason,
            epoch=self.epoch,
            has_last_step=self.has_last_step,
        )


class World:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.state = Driver()
        self.state.run(c.RaiseVersion(c.VERSION), *map(register, _NODES))
        self.state.run(create(on_node_loss=OnNodeLoss.RESTORE, history_ms=1000))
        self.disks: dict[str, Disk] = {}
        #: By the id of a stream: the files of its last step.
        self.steps: dict[str, int] = {}
        #: The nodes that do nothing, whether or not the leader knows it.
        self.down: set[str] = set()
        self.writes = 0
        #: No start may have older files.
        self.protected = 0
        #: The files of the step from which the next placement starts.
        self.recovered = 0
        self.is_deleted = False
        #: Whether a stop of the owner is in force, which no call may undo.
        self.is_stopped = False
        self.wakes = 0

    def running_disk(self) -> Disk | None:
        row = self.state.sandbox()
        disk = None if row.node_id in self.down else self.disks.get(row.node_id)
        return disk if disk and disk.is_running and disk.placed_epoch == row.placed_epoch else None

    def store(self, disk: Disk) -> None:
        self.steps[disk.stream] = self.protected = disk.files

    # ── the owner and the programs ──

    def write_in_background(self) -> Disk | None:
        if disk := self.running_disk():
            disk.files = self.writes = self.writes + 1
        return disk

    def write(self) -> None:
        if disk := self.write_in_background():
            self.store(disk)

    def stop(self) -> None:
        self.is_stopped |= isinstance(self.state.run_one(c.StopSandbox("", b"", "s1")), Ok)

    def start(self) -> None:
        if isinstance(self.state.run_one(c.StartSandbox("", b"", "s1")), Ok):
            self.is_stopped = False

    def wake(self) -> None:
        """Do what the gate does for a call. It waits while the sandbox is STOPPING."""
        before = self.state.sandbox()
        self.state.run(c.StartSandbox("", b"", "s1", only_if_idle=True))
        if before.state is SandboxState.STOPPED:
            has_woken = self.state.sandbox().state is not SandboxState.STOPPED
            assert has_woken != self.is_stopped
            self.wakes += has_woken

    def delete(self) -> None:
        self.state.run(c.DeleteSandbox("", b"", "s1"))
        self.is_deleted = True

    # ── the nodes ──

    def begin_idle_stop(self) -> None:
        """Tell the leader at once. The node can go down before it reports the end."""
        if disk := self.end_programs():
            stopping = replace(disk.report(), state=ObservedState.STOPPING, has_last_step=False)
            self.state.run(reports(stopping, node_id=self.state.sandbox().node_id))

    def end_programs(self, reason: str = IDLE_TIMEOUT) -> Disk | None:
        """Stop the sandbox on its node. The report follows later, if at all."""
        if disk := self.running_disk():
            disk.is_running = False
            disk.reason = reason
            # Otherwise the last step is a gap, and only the disk has the latest writes.
            disk.has_last_step = self.random.random() < 0.8
            if disk.has_last_step:
                self.store(disk)
        return disk

    def reconcile(self) -> None:
        row = self.state.sandbox()
        for node_id in sorted(self.disks.keys() - self.down):
            is_assigned = is_placed(row) and row.node_id == node_id
            if not is_assigned or self.disks[node_id].placed_epoch != row.placed_epoch:
                del self.disks[node_id]
        if not is_placed(row) or row.node_id in self.down:
            return
        if row.desired is DesiredState.DELETED:
            self.state.report(ObservedState.DELETED)
            return
        if row.awaits_history:
            if row.desired is DesiredState.STOPPED:
                self.state.report(ObservedState.FAILED, reason="FILES_LOST")
            return
        if (disk := self.disks.get(row.node_id)) is None:
            stream = self.state.machine.histories.rows["s1"].streams[-1].id
            disk = self.disks[row.node_id] = Disk(row.placed_epoch, 0, stream, self.recovered)
        if row.desired is DesiredState.STOPPED:
            self.end_programs("")
        elif disk.epoch < row.epoch:
            assert disk.files >= self.protected
            disk.is_running = True
            disk.reason = ""
            disk.has_last_step = False
            self.store(disk)
        disk.epoch = row.epoch
        self.state.run(reports(disk.report(), node_id=row.node_id))

    def go_down(self) -> None:
        self.down.add(self.random.choice(_NODES))

    def come_back(self, node_id: str = "") -> None:
        node_id = node_id or self.random.choice(_NODES)
        self.down.discard(node_id)
        found = (self.disks[node_id].report(),) if node_id in self.disks else ()
        self.state.run(register(node_id, reports=found))
        self.reconcile()

    # ── the leader and the operator ──

    def notice_silence(self) -> None:
        for node_id in sorted(self.down):
            command = self.random.choice((c.SuspectNode, c.LoseNode))
            self.state.run(command(node_id, "i1", 0))

    def drain(self) -> None:
        node_id = self.random.choice(_NODES)
        self.state.run(c.DrainNode(node_id, 0), c.MoveSandboxes(node_id, ("s1",)))

    def uncordon(self) -> None:
        self.state.run(*(c.CordonNode(it, False) for it in _NODES))

    def detach(self) -> None:
        node_id = self.state.sandbox().node_id
        self.state.run(DetachSandboxes(node_id, ("s1",)))
        if node_id and not self.state.sandbox().node_id:
            assert self.disks[node_id].files == self.protected, "only the disk had some files"

    def schedule(self, node_id: str = "") -> None:
        row = self.state.sandbox()
        self.state.place("s1", node_id or row.node_id or self.random.choice(_NODES))

    def recover(self) -> None:
        machine = self.state.machine
        if "s1" not in machine.histories.awaited:
            return
        ends = []
        self.recovered = 0
        for stream in reversed(machine.histories.rows["s1"].streams[:-1]):
            if self.down.issuperset(machine.histories.logs.rows[stream.log_id].holders):
                return
            ends.append((stream.id, 0 if stream.id in self.steps else -1))
            if stream.id in self.steps:
                self.recovered = self.steps[stream.id]
                break
        self.state.run(ResumeHistory("s1", self.state.sandbox().epoch, (*ends,)))

    def check(self) -> None:
        row = self.state.sandbox()
        assert row.state not in (SandboxState.LOST, SandboxState.FAILED)
        assert self.is_deleted == (row.state in (SandboxState.DELETING, SandboxState.DELETED))
        assert (row.detached is not None) == (row.state is SandboxState.STOPPED and not row.node_id)
        if row.state is SandboxState.STOPPED:
            assert is_asleep(row) != self.is_stopped
        assert bool(self.state.machine.histories.rows["s1"].expire_ms) == (
            row.state is SandboxState.DELETED
        )


_WEIGHTS = {
    World.write: 8,
    World.write_in_background: 8,
    World.stop: 3,
    World.end_programs: 4,
    World.begin_idle_stop: 4,
    World.wake: 10,
    World.start: 4,
    World.delete: 0.3,
    World.reconcile: 20,
    World.go_down: 5,
    World.come_back: 8,
    World.notice_silence: 8,
    World.drain: 2,
    World.uncordon: 4,
    World.detach: 4,
    World.schedule: 12,
    World.recover: 12,
}


@pytest.mark.parametrize("first_seed", range(0, 200, 50))
def test_no_order_loses_the_sandbox_or_a_protected_write(first_seed: int) -> None:
    wakes = 0
    for seed in range(first_seed, first_seed + 50):
        print("seed", seed)
        world = World(seed)
        for action in world.random.choices([*_WEIGHTS], [*_WEIGHTS.values()], k=150):
            action(world)
            world.check()
        restored(world.state.machine)
        for node_id in _NODES:
            world.come_back(node_id)
        assert all(it.state is NodeState.READY for it in world.state.machine.nodes())
        world.uncordon()
        wakes += world.wakes
        begin = World.start if world.is_stopped else World.wake
        for action in (begin, World.schedule, World.recover, World.reconcile) * 3:
            action(world)
        end = SandboxState.DELETED if world.is_deleted else SandboxState.READY
        assert world.state.sandbox().state is end
    assert wakes > 20

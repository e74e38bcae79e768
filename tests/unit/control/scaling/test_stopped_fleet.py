"""Stopped restorable sandboxes keep no node, and cost the leader nothing.

`python -m tests.unit.control.scaling.test_stopped_fleet 100000` prints the times for that number.
"""

import random
import sys
import time
from collections.abc import Iterable
from functools import partial

import pytest
from msgspec.structs import replace

from prism_control.scaling.policy import Scaler
from prism_control.scheduler.drains import DrainPlanner
from prism_control.scheduler.logs import LogPlanner
from prism_control.scheduler.moves import MovePlanner
from prism_control.scheduler.saved_copies import needing_copy
from prism_control.state import commands as c
from prism_control.state.logs import ChangeLog
from prism_control.state.machine import Machine
from prism_control.state.model import IDLE_TIMEOUT, ObservedState, SandboxState
from prism_control.state.node_groups import (
    ChangeInstances,
    InstanceChange,
    InstanceState,
    PutNodeGroup,
)
from prism_control.state.nodes import OBJECT_STORE_LABEL, RuntimeRow
from prism_control.state.specs import OnNodeLoss, ResourceAmounts
from prism_daemon_base.capabilities import Capability
from tests.rigs.state_builders import MIB, create, register, report, reports
from tests.unit.control.scaling.fleet import MINUTE, group

#: The sandboxes of one node.
_PER_NODE = 500
_CAPACITY = ResourceAmounts(10**9, 10**15, 2 * _PER_NODE * 256 * MIB, _PER_NODE)
_RUNTIMES = (RuntimeRow("fake", True, capabilities=tuple(it.value for it in Capability)),)
_register = partial(
    register, capacity=_CAPACITY, runtimes=_RUNTIMES, labels=((OBJECT_STORE_LABEL, "s"),)
)


class Workspaces:
    """A leader whose sandboxes have all stopped on the nodes of a group, with an object store."""

    def __init__(self, count: int, reason: str = IDLE_TIMEOUT, **group_options: int) -> None:
        self.machine = Machine()
        self.now_ms = 1_000_000
        self.moves = MovePlanner()
        self.drains = DrainPlanner()
        self.scaler = Scaler(random.Random(1).random)
        self.planned_moves = 0
        self.run([c.RaiseVersion(c.VERSION)])
        self.run([PutNodeGroup(group(nodes_max=1000, **group_options), is_new=True)])
        for first in range(0, count, _PER_NODE):
            name = f"cpu-{first:08x}"
            self.run([ChangeInstances((InstanceChange(name, "cpu", InstanceState.WANTED),))])
            self.run([_register(name, name=name)])
            keys = [f"s{it}" for it in range(first, min(count, first + _PER_NODE))]
            options = {
                "on_node_loss": OnNodeLoss.RESTORE,
                "history_ms": 1000,
                "for_agent": bytes(4000),
            }
            self.run(create(it, **options) for it in keys)
            self.run([c.AssignSandboxes(tuple(c.Placement(it, 1, name) for it in keys))])
            stopped = partial(
                report, ObservedState.STOPPED, reason=reason, runtime="fake", has_last_step=True
            )
            self.run([reports(*map(stopped, keys), node_id=name)])
        assert self.machine.counts[SandboxState.STOPPED] == count

    def run(self, commands: Iterable[c.Command]) -> None:
        proposal = c.Proposal(self.now_ms, tuple(commands))
        self.machine.apply(self.machine.applied_index + 1, c.encode(proposal))

    def plan(self) -> list[c.Command]:
        """Do the leader's periodic work."""
        machine = self.machine
        assert not needing_copy(machine, self.now_ms)
        assert not self.drains.due(machine, self.now_ms)
        self.planned_moves += len(self.moves.plan(machine, self.now_ms, (), (), lambda: "move"))
        commands: list[c.Command] = [*self.moves.detachments(machine, self.now_ms, self.now_ms)]
        logs = machine.histories.logs
        planner = LogPlanner(machine)
        # In place of the nodes, which complete and check their logs.
        for log in (it for node in machine.nodes() for it in logs.held_by(node.id)):
            if not machine.histories.is_written(log.id):
                drains = planner.unchecked_drains(log) or log.checked_drains
                commands.append(ChangeLog.to(replace(log, is_complete=True, checked_drains=drains)))
        gone = tuple(it.name for it in machine.instances() if it.state is InstanceState.STOPPING)
        return [*commands, replace(self.scaler.plan(machine, (), self.now_ms), gone=gone)]

    def wait(self, minutes: int) -> None:
        for _ in range(minutes):
            self.now_ms += MINUTE
            self.run(self.plan())

    def count_placed(self) -> int:
        return sum(len(self.machine.sandboxes_on(it.id)) for it in self.machine.nodes())

    def count_lines(self) -> int:
        """Return how many lines of Python one pass of the periodic work executes."""
        count = 0

        def trace(*_: object) -> object:
            nonlocal count
            count += 1
            return trace

        before = sys.gettrace()
        sys.settrace(trace)
        try:
            self.plan()
        finally:
            sys.settrace(before)
        return count


@pytest.mark.parametrize("reason", [IDLE_TIMEOUT, ""])
def test_a_group_shrinks_to_zero_and_then_the_work_does_not_depend_on_the_number(
    reason: str,
) -> None:
    lines = []
    for count in (1, 2000):
        workspaces = Workspaces(count, reason)
        workspaces.wait(15)
        assert not workspaces.machine.nodes()
        assert workspaces.machine.counts[SandboxState.STOPPED] == count
        lines.append(workspaces.count_lines())
    assert lines[0] == lines[1]


@pytest.mark.parametrize(("reason", "placed"), [(IDLE_TIMEOUT, 0), ("", 1)])
def test_a_node_that_stays_keeps_the_disk_of_an_idle_sandbox_for_an_hour(
    reason: str, placed: int
) -> None:
    workspaces = Workspaces(1, reason, nodes_min=1)
    workspaces.wait(59)
    assert workspaces.count_placed() == 1
    workspaces.wait(3)
    assert workspaces.count_placed() == placed


def test_a_node_with_little_room_keeps_no_disk_of_an_idle_sandbox() -> None:
    workspaces = Workspaces(1, nodes_min=1)
    (node,) = workspaces.machine.nodes()
    capacity = replace(_CAPACITY, disk_bytes=300 * MIB)
    stopped = (report(ObservedState.STOPPED, "s0"),)
    workspaces.run([_register(node.id, name=node.name, capacity=capacity, reports=stopped)])
    assert workspaces.count_placed() == 1
    workspaces.wait(1)
    assert workspaces.count_placed() == 0


@pytest.mark.parametrize(("reason", "moves"), [(IDLE_TIMEOUT, 0), ("", 1)])
def test_a_drain_copies_the_disk_only_if_the_owner_has_stopped_the_sandbox(
    reason: str, moves: int
) -> None:
    workspaces = Workspaces(1, reason)
    (node,) = workspaces.machine.nodes()
    workspaces.run([_register("other"), c.DrainNode(node.id, MINUTE)])
    workspaces.wait(1)
    assert workspaces.planned_moves == workspaces.count_placed() == moves


def _measure(count: int) -> None:
    workspaces = Workspaces(count)
    before = len(workspaces.machine.nodes())
    workspaces.wait(15)
    began_s = time.process_time()
    for _ in range(1000):
        workspaces.plan()
    pass_ms = time.process_time() - began_s
    after = len(workspaces.machine.nodes())
    print(f"{count} stopped: {before} nodes, then {after}; {pass_ms:.3f} ms of CPU for each pass")


if __name__ == "__main__":
    _measure(int(sys.argv[1]))

"""Node groups whose policy runs with a real scheduler and without machines."""

import random
from collections import Counter

from msgspec.structs import replace

from prism_control.scaling.policy import Scaler
from prism_control.state import commands as c
from prism_control.state.model import ObservedState
from prism_control.state.node_groups import (
    ChangeInstances,
    InstanceState,
    NodeGroupRow,
    PutNodeGroup,
)
from prism_control.state.nodes import RuntimeRow
from prism_control.state.specs import ResourceAmounts
from tests.rigs.state_builders import create, register
from tests.unit.control.scheduler.harness import Leader

#: Two sandboxes of 500 thousandths of a core fit on a node.
SMALL = ResourceAmounts(1000, 10**12, 10**12, 100)
LARGE = ResourceAmounts(10_000, 10**12, 10**12, 100)
MINUTE = 60_000
FAKE = (RuntimeRow("fake", True),)


class Fleet(Leader):
    """A leader whose provider starts and stops machines at once, when a test says so."""

    def __init__(self, *groups: NodeGroupRow) -> None:
        super().__init__()
        self.scaler = Scaler(random.Random(1).random)
        machine = self.driver.machine
        self.scheduler.explainer.forecast = lambda: self.scaler.forecast(
            machine, self.scheduler.waiting(), machine.now_ms
        )
        self.run(*(PutNodeGroup(group, is_new=True) for group in groups))

    def plan(self, after_ms: int = 0, **options) -> Counter[tuple[str, InstanceState]]:
        """Decide, commit the decision, and return the new states by group."""
        self.step(after_ms)
        self.driver.run(after_ms=after_ms)
        machine = self.driver.machine
        waiting = self.scheduler.waiting()
        plan = self.scaler.plan(machine, waiting, machine.now_ms, **options)
        self.run(replace(plan, waiting=sum(count for _, count in waiting)))
        return Counter((each.group, each.state) for each in plan.changes)

    def boot(self, **changes) -> None:
        """Let the agents of all machines that are starting register, and those that stop go."""
        gone = []
        for row in self.driver.machine.instances():
            group = {each.name: each for each in self.driver.machine.node_groups()}[row.group]
            if row.state is InstanceState.STOPPING:
                gone.append(row.name)
            elif self.driver.machine.node(row.name) is None:
                capacity = LARGE if group.name == "large" else SMALL
                node_id = f"id-{row.name}"
                self.run(register(node_id, name=row.name, capacity=capacity, **changes))
        if gone:
            self.run(ChangeInstances(gone=tuple(gone)))

    def grow_for(self, *keys: str) -> None:
        """Create sandboxes, start nodes for them, and place them."""
        self.run(*map(create, keys))
        self.plan()
        self.boot()
        assert len(self.placed()) == len(keys)

    def end(self, *keys: str) -> None:
        for key in keys:
            self.run(c.DeleteSandbox("", b"", key, grace_ms=0))
            self.report(ObservedState.DELETED, key)

    def states(self) -> list[InstanceState]:
        return [row.state for row in self.driver.machine.instances()]


WANTED, LEAVING, STOPPING, ENDING = InstanceState


def group(name: str = "cpu", nodes_max: int = 10, **changes) -> NodeGroupRow:
    return NodeGroupRow(
        name, "test", nodes_max, **({"capacity": SMALL, "runtimes": FAKE} | changes)
    )

"""Compares policies that start and stop nodes: `python -m tests.sim.scaling`.

The real state machine and scheduler place the sandboxes of a simulated day: people who talk to an
agent, and evaluations that start a thousand sandboxes at once. New machines need 30 to 60 seconds,
and some never come. On another day they need ten times as long, and on a third one the provider
starts none for half an hour, just when evaluations begin. The policies are that of Prism; one like
the cluster-autoscaler of Kubernetes, which looks every 10 seconds and stops nodes that were empty
for 10 minutes; and one that keeps the CPU between two thresholds.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, Protocol

from prism_control.scaling.policy import Scaler
from prism_control.scheduler.views import Shape
from prism_control.state.machine import Machine
from prism_control.state.node_groups import (
    ChangeInstances,
    InstanceChange,
    InstanceState,
    NodeGroupRow,
    PutNodeGroup,
)
from prism_control.state.specs import ResourceAmounts
from tests.rigs.state_builders import register
from tests.sim.day import HOUR, MINUTE, SECOND, Day, Team, noon, p95_s

_NODE: Final = ResourceAmounts(16_000, 10**12, 10**14, 1000)
_NODES_MAX: Final = 80


class Policy(Protocol):
    """What `Scaler` does."""

    def plan(
        self, machine: Machine, waiting: Iterable[tuple[Shape, int]], now_ms: int
    ) -> ChangeInstances: ...


class _Simple:
    """What the other policies have in common: they know nodes, and stop only empty ones."""

    interval_ms = 10 * SECOND

    def __init__(self) -> None:
        self._next_ms = self._made = 0
        self._empty_since: dict[str, int] = {}

    def plan(
        self, machine: Machine, waiting: Iterable[tuple[Shape, int]], now_ms: int
    ) -> ChangeInstances:
        if now_ms < self._next_ms:
            return ChangeInstances()
        self._next_ms = now_ms + self.interval_ms
        rows = [row for row in machine.instances() if row.state is InstanceState.WANTED]
        nodes = {row.name: row for row in machine.nodes()}
        empty = [
            row.name
            for row in rows
            if row.name in nodes and not machine.allocated(nodes[row.name].id).slots
        ]
        self._empty_since = {name: self._empty_since.get(name, now_ms) for name in empty}
        used = sum(machine.allocated(row.id).cpu_millicores for row in nodes.values())
        # Real ones give up nodes that do not come, too.
        young = [row for row in rows if now_ms - row.create_ms < 10 * MINUTE]
        starting = sum(row.name not in nodes for row in young)
        share = used / (max(1, len(nodes)) * _NODE.cpu_millicores)
        more = self.more(list(waiting), starting, share)
        changes = []
        for _ in range(max(0, min(more, _NODES_MAX - len(rows)))):
            self._made += 1
            changes.append(InstanceChange(f"x{self._made}", "cpu", InstanceState.WANTED))
        stopped = [name for name in empty if self.may_stop(now_ms - self._empty_since[name], share)]
        for name in stopped[: len(rows) - 2]:
            changes.append(InstanceChange(name, "cpu", InstanceState.LEAVING))
            changes.append(InstanceChange(name, "cpu", InstanceState.STOPPING))
        return ChangeInstances(tuple(changes))

    def more(self, waiting: list[tuple[Shape, int]], starting: int, share: float) -> int:
        raise NotImplementedError

    def may_stop(self, empty_ms: int, share: float) -> bool:
        raise NotImplementedError


class ClusterAutoscaler(_Simple):
    """Starts nodes for what waits, and stops those that were empty for 10 minutes."""

    def more(self, waiting: list[tuple[Shape, int]], starting: int, share: float) -> int:
        cores = sum(shape.cpu_millicores * count for shape, count in waiting)
        return math.ceil(cores / _NODE.cpu_millicores) - starting

    def may_stop(self, empty_ms: int, share: float) -> bool:
        return empty_ms >= 10 * MINUTE


class CpuThreshold(_Simple):
    """Keeps the CPU between 40 and 70 %."""

    interval_ms = MINUTE

    def more(self, waiting: list[tuple[Shape, int]], starting: int, share: float) -> int:
        return 0 if share < 0.7 or starting else 4

    def may_stop(self, empty_ms: int, share: float) -> bool:
        return share < 0.4


PEOPLE: Final = Team("people", 0, 1, 5 * MINUTE, noon)
EVALUATIONS: Final = Team("evaluations", 0, 1, 6 * MINUTE, lambda _: 0)
#: When evaluations begin. Each creates a thousand sandboxes in two minutes.
_BEGIN_HOURS: Final = 3, 10, 15, 20


class Provider(NamedTuple):
    """How machines start.

    Attributes:
        boot_s: The shortest and the longest time.
        outage: Hours of the day between which none starts.
    """

    boot_s: tuple[int, int] = (30, 60)
    outage: tuple[float, float] = (0, 0)


PROVIDERS: Final = {
    "a normal day": Provider(),
    "slow machines": Provider(boot_s=(300, 600)),
    "the provider fails": Provider(outage=(10, 10.5)),
}


class Fleet(Day):
    """A day of a cluster that starts with two nodes."""

    def __init__(self, seed: int, policy: Policy, provider: Provider) -> None:
        super().__init__(seed, with_priorities=False, teams=(PEOPLE,))
        self._provider = provider
        self._policy = policy
        self._running: dict[str, int] = {}
        self.node_hours = 0.0

    def begin(self) -> None:
        """Create the group. The policy starts its first nodes."""
        group = NodeGroupRow("cpu", "simulated", _NODES_MAX, 2, capacity=_NODE)
        self.apply(PutNodeGroup(group, is_new=True))
        first = ("cpu-a", "cpu-b")
        wanted = (InstanceChange(name, "cpu", InstanceState.WANTED) for name in first)
        self.apply(ChangeInstances(tuple(wanted)))
        self._running = dict.fromkeys(first, 0)
        for name in first:
            self._register(name)
        for hour in _BEGIN_HOURS:
            for number in range(1000):
                self.at(hour * HOUR + number * 120, self.create, EVALUATIONS)
        self.at(0, self._scale)

    def _scale(self) -> None:
        self.at(self.now_ms + 2 * SECOND, self._scale)
        self.apply(self._policy.plan(self.machine, self.scheduler.waiting(), self.now_ms))
        begin, end = self._provider.outage
        is_down = begin <= self.now_ms / HOUR % 24 < end
        stopping = []
        for row in self.machine.instances():
            if row.state is InstanceState.STOPPING:
                stopping.append(row.name)
                begin_ms = self._running.pop(row.name, self.now_ms)
                self.node_hours += (self.now_ms - begin_ms) / HOUR
            elif row.name not in self._running and not is_down:
                self._running[row.name] = self.now_ms
                if self.random.random() > 0.02:  # the others never come
                    boot_s = self.random.randint(*self._provider.boot_s)
                    self.at(self.now_ms + boot_s * SECOND, self._register, row.name)
        if stopping:
            self.apply(ChangeInstances(gone=tuple(stopping)))

    def _register(self, name: str) -> None:
        if name in self._running:
            self.apply(register(name, name=name, capacity=_NODE))

    def finish(self) -> None:
        """Count the nodes that still run."""
        self.node_hours += sum(self.now_ms - since for since in self._running.values()) / HOUR


POLICIES: Final[dict[str, Callable[[], Policy]]] = {
    "Prism": lambda: Scaler(__import__("random").Random(1).random),
    "like cluster-autoscaler": ClusterAutoscaler,
    "CPU threshold": CpuThreshold,
}


def main() -> None:
    """Simulate the same days with each policy."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--hours", type=int, default=24)
    given = parser.parse_args()
    for day, provider in PROVIDERS.items():
        print(f"{day}:")
        for title, make in POLICIES.items():
            fleet = Fleet(given.seed, make(), provider)
            waits = fleet.run(given.hours).waits
            fleet.finish()
            texts = ", ".join(f"{name} {p95_s(items):.0f} s" for name, items in waits.items())
            print(f"  {title:24} {fleet.node_hours:6.0f} node hours; p95 of the wait: {texts}")


if __name__ == "__main__":
    main()

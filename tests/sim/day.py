"""Simulates a day of a shared cluster, with and without priorities.

`python -m tests.sim.day` prints the waiting times and the lost work; `--plot day.png` also draws
them, and needs matplotlib. The real state machine and scheduler place the sandboxes of three teams:
people who talk to an agent, most of them at noon; tests of commits in working hours; and a training
run with jobs of hours that begins in the evening before. One node fails in the morning.
"""

from __future__ import annotations

import argparse
import heapq
import math
from collections import defaultdict
from dataclasses import dataclass, field
from random import Random
from statistics import quantiles
from typing import TYPE_CHECKING, Any, Final

from prism_control.scheduler.core import Scheduler
from prism_control.state import commands as c
from prism_control.state.machine import Machine
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.specs import ResourceAmounts, Spec
from tests.rigs.state_builders import register

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

#: The simulated clock counts milliseconds.
SECOND = 1000
MINUTE = 60_000
HOUR = 3_600_000
_NODES = 10
_CORES = 16
_NODE: Final = ResourceAmounts(_CORES * 1000, 10**12, 10**14, 1000)
#: How long the programs of a sandbox need to end after SIGTERM.
_NOTICE: Final = 5 * SECOND
_FAILURE: Final = 10 * HOUR, 11 * HOUR


@dataclass(frozen=True)
class Team:
    """The sandboxes of a team.

    Attributes:
        length_ms: Their average time to live.
        rate: Takes the hour, and returns how many are created per hour.
    """

    name: str
    priority: int
    cores: int
    length_ms: int
    rate: Callable[[float], float]


def noon(hour: float) -> float:
    """Return how many sandboxes people create per hour: most at noon."""
    return 50 + 1300 * math.exp(-(((hour - 12.5) / 1.5) ** 2))


def _working_hours(hour: float) -> float:
    return 150 if 8 <= hour < 18 else 10


TEAMS: Final = (
    Team("people", 100, 1, 5 * MINUTE, noon),
    Team("tests", 0, 2, 10 * MINUTE, _working_hours),
    Team("training", -100, 4, HOUR, lambda hour: 12 if 7 <= hour < 19 else 35),
)


@dataclass
class Result:
    """What was measured.

    Attributes:
        waits: By team: (time of the create, time until the start) in milliseconds.
        cores: By team: (time, cores in use).
        lost_core_hours: Work that preempted sandboxes had done.
    """

    waits: dict[str, list[tuple[int, int]]] = field(default_factory=lambda: defaultdict(list))
    cores: dict[str, list[tuple[int, int]]] = field(default_factory=lambda: defaultdict(list))
    lost_core_hours: float = 0.0


class Day:
    """One simulated day."""

    def __init__(self, seed: int, *, with_priorities: bool, teams: Sequence[Team] = TEAMS) -> None:
        self.random = Random(seed)
        self._with_priorities = with_priorities
        self.machine = Machine()
        self._index = 0
        self.now_ms = 0
        self.scheduler = Scheduler(self.machine, self.random.random)
        #: Heap of (time, number, function, arguments).
        self._events: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._all_teams = teams
        #: The team of each sandbox.
        self._teams: dict[str, Team] = {}
        self._lengths: dict[str, int] = {}
        #: When the scheduler will be called even if nothing happens.
        self._wake_ms = 0
        #: When a sandbox has started, and how often until then.
        self._started: dict[str, tuple[int, int]] = {}
        self.result = Result()

    def run(self, hours: int = 24) -> Result:
        """Simulate the day, or only its first hours."""
        self.begin()
        for team in self._all_teams:
            self.at(0, self._arrive, team, False)
        while self._events and self._events[0][0] < hours * HOUR:
            self.now_ms, _, function, arguments = heapq.heappop(self._events)
            function(*arguments)
            self._place()
        return self.result

    def begin(self) -> None:
        """Add the nodes, and what happens to them."""
        self.apply(*(register(f"n{number}", capacity=_NODE) for number in range(_NODES)))
        self.at(_FAILURE[0], self._lose_node)
        self.at(_FAILURE[1], self.apply, register("n0", incarnation="i2", capacity=_NODE))
        for minute in range(0, 24 * 60, 5):
            self.at(minute * MINUTE, self._sample)

    def at(self, time_ms: int, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function at a time."""
        self._index += 1
        heapq.heappush(self._events, (time_ms, self._index, function, arguments))

    def apply(self, *commands: c.Command) -> None:
        """Apply commands to the state."""
        self._index += 1
        _, events = self.machine.apply(self._index, c.Proposal(self.now_ms + 1, commands))
        self.scheduler.observe(events)

    def _arrive(self, team: Team, is_new: bool = True) -> None:
        hour_ms = self.random.expovariate(team.rate(self.now_ms / HOUR)) * HOUR
        self.at(self.now_ms + int(hour_ms) + 1, self._arrive, team)
        if is_new:
            self.create(team)

    def create(self, team: Team) -> None:
        """Create a sandbox of a team."""
        key = f"{team.name}-{self._index}"
        self._teams[key] = team
        self._lengths[key] = int(self.random.expovariate(1 / team.length_ms)) + SECOND
        priority = team.priority if self._with_priorities else 0
        spec = Spec("host", team.cores * 1000, 1, 1, 128, priority=priority)
        self.apply(c.CreateSandbox("", b"", key, key, spec))

    def _place(self) -> None:
        while (decision := self.scheduler.decide(self.now_ms)) is not None:
            self.apply(decision)
            for placement in decision.placements:
                self._start(placement.sandbox_id)
            for preemption in decision.preemptions:
                for key in preemption.victims:
                    self.at(self.now_ms + _NOTICE, self._give_way, key)
        next_ms = self.scheduler.next_ms(self.now_ms)
        if next_ms is not None and self._wake_ms <= self.now_ms:
            self._wake_ms = max(next_ms, self.now_ms + MINUTE)
            self.at(self._wake_ms, lambda: None)

    def _start(self, key: str) -> None:
        team = self._teams[key]
        (_, count) = self._started.get(key, (0, 0))
        row = self.machine.sandbox_by_id(key)
        assert row is not None
        if not count:
            self.result.waits[team.name].append((row.create_ms, self.now_ms - row.create_ms))
        self._started[key] = self.now_ms, count + 1
        self._report(key, ObservedState.READY)
        self.at(self.now_ms + self._lengths[key], self._end, key, count + 1)

    def _report(self, key: str, state: ObservedState) -> None:
        row = self.machine.sandbox_by_id(key)
        if row is not None and row.node_id:
            node = self.machine.node(row.node_id)
            report = c.Report(key, row.placed_epoch, state, epoch=row.epoch)
            self.apply(c.ReportSandboxes(row.node_id, node.incarnation, (report,)))

    def _end(self, key: str, count: int) -> None:
        row = self.machine.sandbox_by_id(key)
        if row is not None and row.state is SandboxState.READY and self._started[key][1] == count:
            self.apply(c.DeleteSandbox("", b"", key))
            self._report(key, ObservedState.DELETED)

    def _give_way(self, key: str) -> None:
        """End the programs of a sandbox, which has to begin anew."""
        worked_ms = self.now_ms - self._started[key][0]
        self.result.lost_core_hours += worked_ms / HOUR * self._teams[key].cores
        self._report(key, ObservedState.STOPPED)

    def _lose_node(self) -> None:
        self.apply(c.LoseNode("n0", "i1", self.now_ms))

    def _sample(self) -> None:
        cores = dict.fromkeys((team.name for team in TEAMS), 0)
        for row in self.machine.sandboxes():
            if row.state is SandboxState.READY:
                cores[self._teams[row.id].name] += self._teams[row.id].cores
        for name, count in cores.items():
            self.result.cores[name].append((self.now_ms, count))


def p95_s(waits: list[tuple[int, int]]) -> float:
    """Return the 95th percentile of waits in seconds."""
    return (
        max(0, quantiles([wait for _, wait in waits], n=20)[-1]) / 1000 if len(waits) > 1 else 0.0
    )


def plot(results: dict[str, Result], path: str) -> None:
    """Draw the cores in use, and the waiting times of people."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 6), layout="constrained")
    used, waits = figure.subplots(2, sharex=True)
    with_priorities = results["with priorities"].cores
    hours = [time / HOUR for time, _ in with_priorities["people"]]
    used.stackplot(
        hours,
        *([count for _, count in with_priorities[team.name]] for team in TEAMS),
        labels=[team.name for team in TEAMS],
    )
    used.axvspan(
        *(time / HOUR for time in _FAILURE), color="black", alpha=0.2, label="a node is lost"
    )
    used.set_ylabel("cores in use, with priorities")
    for title, result in results.items():
        by_hour: dict[int, list[tuple[int, int]]] = defaultdict(list)
        for item in result.waits["people"]:
            by_hour[item[0] // (HOUR // 2)].append(item)
        points = sorted((slot / 2, p95_s(items) / 60) for slot, items in by_hour.items())
        waits.plot(*zip(*points, strict=True), label=title)
    waits.set_xlim(0, 24)
    waits.set_ylabel("people wait, p95 in minutes")
    waits.set_xlabel("hour")
    for axes in (used, waits):
        axes.legend(loc="upper left", fontsize="small")
    figure.savefig(path, dpi=100)


def main() -> None:
    """Simulate the same day twice."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--plot", default="", metavar="FILE")
    given = parser.parse_args()
    results = {
        title: Day(given.seed, with_priorities=value).run()
        for title, value in (("with priorities", True), ("without", False))
    }
    for title, result in results.items():
        waits = ", ".join(f"{team.name} {p95_s(result.waits[team.name]):.0f} s" for team in TEAMS)
        print(f"{title}: p95 of the wait: {waits}; lost {result.lost_core_hours:.0f} core hours")
    if given.plot:
        plot(results, given.plot)


if __name__ == "__main__":
    main()

"""Simulates projects that share a full cluster.

The real state machine and scheduler place sandboxes. Each project always has more than fit, and
each sandbox lives for a random time. `ideal_shares` computes what dominant resource fairness gives
to each project if sandboxes could be divided at will (Ghodsi et al., 2011, section 4).
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from random import Random

from prism_control.scheduler.core import Scheduler
from prism_control.state import commands as c
from prism_control.state.machine import Machine
from prism_control.state.model import ObservedState
from prism_control.state.nodes import RuntimeRow
from prism_control.state.projects import NO_QUOTA, CreateProject
from prism_control.state.specs import ResourceAmounts, Spec

GIB = 1 << 30
#: One node: CPU, memory, disk, slots.
NODE = ResourceAmounts(64_000, 256 * GIB, 1000 * GIB, 400)
#: Sandboxes of each project that wait at any time.
_WAITING = 5
_LIFETIME_MS = 60_000.0
#: Simulated time before the shares are measured, in lifetimes.
_WARM_UP = 5
#: Simulated time for which the shares are measured, in lifetimes.
_MEASURED = 6


@dataclass(frozen=True)
class Team:
    """A project, and what each of its sandboxes asks for."""

    name: str
    weight: int
    need: ResourceAmounts


def ideal_shares(teams: Sequence[Team], capacity: ResourceAmounts) -> dict[str, float]:
    """Return the dominant share of each project in an ideal cluster.

    All shares grow in proportion to the weights. When a resource is used up, projects that need it
    stop.
    """
    needs = {
        team: [
            need / total
            for need, total in zip(_amounts(team.need), _amounts(capacity), strict=True)
        ]
        for team in teams
    }
    shares = dict.fromkeys((team.name for team in teams), 0.0)
    left = [1.0] * 4
    growing = set(teams)
    while growing:
        # What the projects take of each resource while the share of weight 1 grows by 1.
        rates = [
            sum(team.weight * needs[team][each] / max(needs[team]) for team in growing)
            for each in range(4)
        ]
        step = min(free / rate for free, rate in zip(left, rates, strict=True) if rate)
        left = [free - step * rate for free, rate in zip(left, rates, strict=True)]
        for team in growing:
            shares[team.name] += step * team.weight
        full = {each for each in range(4) if left[each] < 1e-9}
        growing = {team for team in growing if not any(needs[team][each] for each in full)}
    return shares


def _amounts(amounts: ResourceAmounts) -> tuple[int, int, int, int]:
    return amounts.cpu_millicores, amounts.memory_bytes, amounts.disk_bytes, amounts.slots


class SharedCluster:
    """A cluster whose projects always want more than it has. The first one is alone at first."""

    def __init__(self, seed: int, teams: Sequence[Team], nodes: int) -> None:
        self._random = Random(seed)
        self.teams = {team.name: team for team in teams}
        self.capacity = ResourceAmounts(*(nodes * each for each in _amounts(NODE)))
        self.machine = Machine()
        self.now_ms = 1_000_000
        self._index = self._created = 0
        self._scheduler = Scheduler(self.machine, self._random.random)
        #: Heap of (end of its life, id, project) for the running sandboxes.
        self._running: list[tuple[float, str, str]] = []
        self._counts = dict.fromkeys(self.teams, 0)
        self._apply(*(_register(f"n{number}") for number in range(nodes)))
        self._apply(*(CreateProject(t.name, t.name, NO_QUOTA, t.weight) for t in teams))
        # The others come when the first project has everything.
        for team in teams:
            self._create(team, _WAITING)
            self._place()

    def _apply(self, *commands: c.Command) -> None:
        self._index += 1
        _, events = self.machine.apply(self._index, c.Proposal(self.now_ms, commands))
        self._scheduler.observe(events)

    def _create(self, team: Team, count: int) -> None:
        spec = Spec("host", *_amounts(team.need)[:3], 128)
        first = self._created
        self._created += count
        names = (f"{team.name}-{number}" for number in range(first, self._created))
        self._apply(*(c.CreateSandbox("", b"", name, name, spec, team.name) for name in names))

    def _place(self) -> None:
        while (decision := self._scheduler.decide(self.now_ms)) is not None:
            self._apply(decision)
            for placement in decision.placements:
                project = placement.sandbox_id.rpartition("-")[0]
                end_ms = self.now_ms + self._random.expovariate(1 / _LIFETIME_MS)
                heapq.heappush(self._running, (end_ms, placement.sandbox_id, project))
                self._counts[project] += 1
                self._create(self.teams[project], 1)

    def _end_next(self) -> None:
        """Let the next sandbox end, and its node report that."""
        end_ms, key, project = heapq.heappop(self._running)
        self.now_ms = max(self.now_ms, int(end_ms))
        row = self.machine.sandbox_by_id(key)
        assert row is not None
        ended = c.Report(key, row.placed_epoch, ObservedState.DELETED, epoch=row.epoch)
        self._apply(
            c.DeleteSandbox("", b"", key, project=project),
            c.ReportSandboxes(row.node_id, "i1", (ended,)),
        )
        self._counts[project] -= 1

    def run(self) -> dict[str, float]:
        """Return the number of running sandboxes of each project, on average over time."""
        start_ms = self.now_ms + _WARM_UP * _LIFETIME_MS
        end_ms = start_ms + _MEASURED * _LIFETIME_MS
        sums = dict.fromkeys(self.teams, 0.0)
        while self.now_ms < end_ms:
            before_ms = max(self.now_ms, start_ms)
            counts = dict(self._counts)
            self._end_next()
            for name, count in counts.items():
                sums[name] += count * max(0.0, min(self.now_ms, end_ms) - before_ms)
            self._place()
        return {name: total / (end_ms - start_ms) for name, total in sums.items()}

    def dominant_shares(self, counts: Mapping[str, float]) -> dict[str, float]:
        """Return the dominant shares for numbers of sandboxes."""
        return {
            name: counts[name]
            * max(
                need / total
                for need, total in zip(_amounts(team.need), _amounts(self.capacity), strict=True)
            )
            for name, team in self.teams.items()
        }


def _register(node_id: str) -> c.RegisterNode:
    return c.RegisterNode(
        node_id=node_id,
        name=node_id,
        incarnation="i1",
        address=f"{node_id}:7117",
        capacity=NODE,
        runtimes=(RuntimeRow("fake", True),),
        labels=(),
        version="0",
        lease_ms=15_000,
        heartbeat_ms=1000,
    )


def random_teams(random: Random) -> list[Team]:
    """Return two to five projects with random weights, each with another kind of sandbox."""
    return [
        Team(
            f"p{number}",
            random.choice((1, 1, 2, 3, 5)),
            ResourceAmounts(
                random.choice((250, 500, 1000, 2000, 4000)),
                random.choice((1, 2, 4, 8, 16)) * GIB,
                random.choice((1, 5, 10, 40)) * GIB,
                1,
            ),
        )
        for number in range(random.randint(2, 5))
    ]

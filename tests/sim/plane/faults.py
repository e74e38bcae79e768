"""Faults of members, agents and the links between them."""

from __future__ import annotations

import asyncio
from random import Random
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.sim.plane.agent import SimAgent
    from tests.sim.plane.member import SimMember
    from tests.sim.plane.plane import Plane

NAMES = (
    "crash_member",
    "crash_leader",
    "crash_agent",
    "crash_machine",
    "cut_member",
    "cut_leader",
    "cut_agent",
    "one_way",
    "bad_network",
    "full_disk",
    "hanging_disk",
    "slow_disk",
    "wrong_clock",
    "heal_network",
    "upgrade",
)


class Faults:
    """Injects random faults until the control plane is healed."""

    def __init__(self, plane: Plane, random: Random) -> None:
        self._plane = plane
        self._random = random
        self._kinds = random.sample(NAMES, random.randrange(1, len(NAMES) + 1))
        self._interval_s = random.choice((0.3, 1.0, 3.0))
        self.count = 0

    async def run(self) -> None:
        """Inject faults until the task is cancelled."""
        while True:
            await asyncio.sleep(self._random.uniform(0.1, 2 * self._interval_s))
            kind = self._random.choice(self._kinds)
            self._plane.trace("fault", kind)
            self.count += 1
            getattr(self, f"_{kind}")()

    def _names(self) -> list[str]:
        return [each.name for each in (*self._plane.members, *self._plane.agents)]

    def _member(self) -> SimMember:
        return self._random.choice(self._plane.members)

    def _agent(self) -> SimAgent:
        return self._random.choice(self._plane.agents)

    def _leader(self) -> SimMember:
        leaders = [member for member in self._plane.members if member.is_leader]
        return self._random.choice(leaders or self._plane.members)

    def _crash_member(self) -> None:
        self._crash(self._member())

    def _crash_leader(self) -> None:
        self._crash(self._leader())

    def _crash(self, member: SimMember) -> None:
        if not member.is_running:
            return
        member.crash()
        for other in self._plane.members:
            if other is not member and self._random.random() < 0.7:
                self._plane.loop.call_later(0.001, other.connection_closed, member)
        self._restart_later(self._random.uniform(0.01, 3.0), member)

    def _restart_later(self, delay_s: float, victim: SimMember | SimAgent) -> None:
        self._plane.loop.call_later(delay_s, victim.ensure_running)

    def _crash_agent(self) -> None:
        self._end(self._agent(), machine_too=False)

    def _crash_machine(self) -> None:
        self._end(self._agent(), machine_too=True)

    def _end(self, agent: SimAgent, *, machine_too: bool) -> None:
        if agent.is_running:
            agent.crash(machine_too)
            # Some agents stay down for longer than their node's lease.
            longest_s = 30.0 if self._random.random() < 0.2 else 12.0 if machine_too else 0.5
            self._restart_later(self._random.uniform(0.01, longest_s), agent)

    def _cut_member(self) -> None:
        self._cut(self._member().name)

    def _cut_leader(self) -> None:
        self._cut(self._leader().name)

    def _cut_agent(self) -> None:
        self._cut(self._agent().name)

    def _cut(self, name: str) -> None:
        self._plane.links.isolate(name, [other for other in self._names() if other != name])
        self._plane.check_calls()

    def _one_way(self) -> None:
        sender, receiver = self._random.sample(self._names(), 2)
        self._plane.links.block(sender, receiver)
        self._plane.check_calls()

    def _bad_network(self) -> None:
        self._plane.links.drop = self._random.choice((0.0, 0.01, 0.1))
        self._plane.links.delay_max_s = self._random.choice((0.002, 0.05, 0.3))

    def _full_disk(self) -> None:
        member = self._member()
        member.has_free_space = not member.has_free_space

    def _hanging_disk(self) -> None:
        # Mostly the leader's disk, and sometimes for longer than a node's lease.
        member = self._leader() if self._random.random() < 0.7 else self._member()
        member.hang_disk(self._random.uniform(0.5, self._random.choice((3.0, 40.0))))

    def _slow_disk(self) -> None:
        # The member is mostly isolated too. Its clock must advance all the same.
        member = self._leader()
        member.slow_disk(self._random.uniform(0.05, 1.4), self._random.uniform(1.0, 40.0))
        if self._random.random() < 0.7:
            others = [other.name for other in self._plane.members if other is not member]
            self._plane.links.isolate(member.name, others)
            self._plane.check_calls()

    def _wrong_clock(self) -> None:
        # This takes effect at the member's next start, so the member is restarted now.
        member = self._member()
        member.wall_clock_offset_s = self._random.choice((-900.0, -2.0, 0.0, 2.0, 900.0))
        if member.is_running:
            self._crash(member)

    def _upgrade(self) -> None:
        member = self._member()
        if not member.is_upgraded:
            self._crash(member)
            member.upgrade()

    def _heal_network(self) -> None:
        self._plane.links.heal()

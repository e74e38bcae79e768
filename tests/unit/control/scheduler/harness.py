"""A leader with only a state and a scheduler, and sandboxes for it to place."""

from __future__ import annotations

import random

from prism_control.scheduler.core import Scheduler
from prism_control.state import commands as c
from prism_control.state.model import ObservedState
from prism_control.state.nodes import PULLS_IMAGES_LABEL, SNAPSHOTS_LABEL
from prism_control.state.specs import Gang
from tests.rigs.state_builders import Driver, spec


class Leader:
    def __init__(self, **options) -> None:
        self.driver = Driver()
        self.options = options
        self.now_ms = 0
        self.take_over()

    def take_over(self) -> None:
        uniform = random.Random(1).random
        self.scheduler = Scheduler(self.driver.machine, uniform, now_ms=self.now_ms, **self.options)

    def run(self, *commands: c.Command):
        results = self.driver.run(*commands)
        self.scheduler.observe(self.driver.events)
        return results

    def decide(self, after_ms: int = 0, limit: int = 1000) -> c.AssignSandboxes:
        self.now_ms += after_ms
        return self.scheduler.decide(self.now_ms, limit) or c.AssignSandboxes()

    def step(self, after_ms: int = 0) -> c.AssignSandboxes:
        """Decide, commit the decision and observe its events."""
        decision = self.decide(after_ms)
        if decision != c.AssignSandboxes():
            (result,) = self.run(decision)
            assert result.refused == ()
        return decision

    def placed(self, after_ms: int = 0) -> dict[str, str]:
        return {one.sandbox_id: one.node_id for one in self.step(after_ms).placements}

    def report(self, state: ObservedState, key: str) -> None:
        self.driver.report(state, key)
        self.scheduler.observe(self.driver.events)

    def check(self) -> None:
        """Check that the view is equal to a new one that is created from the machine."""
        fresh = Scheduler(self.driver.machine, random.Random(1).random)
        assert free(self.scheduler) == free(fresh)
        assert self.scheduler.pending_count == fresh.pending_count


def free(scheduler: Scheduler) -> dict[str, tuple[object, ...]]:
    """Return what the scheduler takes to be free on each node."""
    return {
        key: (view.cpu_free, view.memory_free, view.disk_free, view.slots_free, +view.devices_free)
        for key, view in scheduler.cluster.nodes.items()
    }


def gang(name: str, count: int, *, apart: bool = False, **changes) -> c.CreateGang:
    members = tuple(
        c.Member(f"rq-{name}{k}", b"f", f"{name}{k}", f"name-{name}{k}") for k in range(count)
    )
    return c.CreateGang(members, spec(**changes, gang=Gang(name, not apart, apart)))


def ends(leader: Leader, key: str) -> None:
    leader.report(ObservedState.STOPPED, key)


def seconds_until_placed(leader: Leader, key: str) -> int:
    return next(seconds for seconds in range(1, 1000) if key in leader.placed(1000))


LABELS = ((PULLS_IMAGES_LABEL, ""), (SNAPSHOTS_LABEL, ""))

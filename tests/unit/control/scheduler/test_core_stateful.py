"""Random commands: the scheduler loses no capacity and no sandbox, and never over-commits."""

from __future__ import annotations

import itertools
import random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

from prism_control.scheduler.core import Scheduler
from prism_control.state import commands as c
from prism_control.state.model import ObservedState
from prism_control.state.specs import OnNodeLoss, ResourceAmounts
from tests.rigs.seeds import more
from tests.rigs.state_builders import MIB, create, register
from tests.unit.control.scheduler.harness import Leader, free

NODE = st.sampled_from([f"n{k}" for k in range(11)])  # so many that not all are compared
NEEDS = st.fixed_dictionaries(
    {
        "cpu_millicores": st.sampled_from([100, 500, 4000]),
        "priority": st.integers(-1, 1),
        "on_node_loss": st.sampled_from(OnNodeLoss),
        "node_selector": st.sampled_from([(), (("zone", "a"),)]),
    }
)


class Scheduling(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.leader = Leader()
        self.machine = self.leader.driver.machine
        self.numbers = itertools.count()
        #: Entries that are not committed yet: creates, the scheduler's command, and the number of
        #: unplaced creates.
        self.proposals: list[tuple[list[c.CreateSandbox], c.AssignSandboxes, int]] = []
        self.leader.run(register("n0"), register("n1"))  # so that most examples place sandboxes

    @rule(node=NODE, slots=st.integers(0, 3), zone=st.sampled_from("ab"))
    def register(self, node: str, slots: int, zone: str) -> None:
        rows = self.machine.sandboxes_on(node)
        has = tuple(c.Report(r.id, r.placed_epoch, ObservedState.READY, epoch=9) for r in rows)
        capacity = ResourceAmounts(slots * 600, 600 * MIB, 10**10, slots)
        self.leader.run(register(node, capacity=capacity, labels=(("zone", zone),), reports=has))

    @rule(names=st.lists(st.integers(0, 20), max_size=4), needs=NEEDS, at_once=st.booleans())
    def create(self, names: list[int], needs: dict[str, object], at_once: bool) -> None:
        """Some names are taken, so that creates are refused which have a placement already."""
        creates = [create(f"s{next(self.numbers)}", name=str(name), **needs) for name in names]
        if at_once:
            self.leader.run(*creates)
        else:
            self.proposals.append((creates, *self.leader.scheduler.decide_creates(creates)))

    @rule(after_ms=st.sampled_from([0, 100, 1000, 40_000]), limit=st.integers(1, 6))
    def decide(self, after_ms: int, limit: int) -> None:
        self.proposals.append(([], self.leader.decide(after_ms, limit), 0))

    @rule(succeeds=st.booleans())
    def commit(self, succeeds: bool) -> None:
        if not self.proposals:
            return
        creates, decision, unplaced = self.proposals.pop(0)
        if succeeds:
            self.leader.scheduler.cancel_placements(self.leader.run(*creates, decision)[-1].refused)
        else:
            self.leader.scheduler.cancel_command(decision)
        self.leader.scheduler.finish_creates(unplaced)

    @rule()
    def change_leader(self) -> None:
        self.teardown()
        self.leader.take_over()
        self.leader.step()  # with nothing in flight, no decision is refused

    @rule(node=NODE, kind=st.sampled_from([c.SuspectNode, c.LoseNode, c.ReviveNode]))
    def change_node(self, node: str, kind: type) -> None:
        self.leader.run(kind(node, "i1", 5))

    @rule(data=st.data(), state=st.sampled_from(ObservedState))
    def report(self, data: st.DataObject, state: ObservedState) -> None:
        if placed := [row.id for row in self.machine.sandboxes() if row.node_id]:
            self.leader.report(state, data.draw(st.sampled_from(placed)))

    @rule(data=st.data(), kind=st.sampled_from([c.DeleteSandbox, c.StopSandbox, c.StartSandbox]))
    def use(self, data: st.DataObject, kind: type) -> None:
        if keys := [row.id for row in self.machine.sandboxes()]:
            self.leader.run(kind("", b"", data.draw(st.sampled_from(keys))))

    @rule(data=st.data(), cpu_millicores=st.sampled_from([1, 500, 3000]))
    def resize(self, data: st.DataObject, cpu_millicores: int) -> None:
        if keys := [row.id for row in self.machine.sandboxes()]:
            key = data.draw(st.sampled_from(keys))
            self.leader.run(c.UpdateSandbox("", b"", key, cpu_millicores=cpu_millicores))

    def teardown(self) -> None:
        """With nothing in flight, the scheduler knows the same as a new one."""
        while self.proposals:
            self.commit(succeeds=True)
        # Places that are being freed are in flight too. Only one of the two may know them.
        waiting = [row.id for row in self.machine.waiting()]
        self.leader.scheduler.cancel_placements(waiting)
        fresh = Scheduler(self.machine, random.random)
        fresh.cancel_placements(waiting)
        assert free(self.leader.scheduler) == free(fresh)
        assert self.leader.scheduler.pending_count == len(waiting)


@pytest.mark.parametrize("examples", [8, more(30)])
def test_the_scheduler_keeps_its_invariants_after_any_events(examples: int) -> None:
    limits = settings(max_examples=examples, stateful_step_count=40, deadline=None)
    run_state_machine_as_test(Scheduling, settings=limits)

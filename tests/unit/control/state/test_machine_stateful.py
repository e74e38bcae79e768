"""Random commands in any order: the members agree, and the invariants hold."""

from __future__ import annotations

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from prism_control.state import commands as c
from prism_control.state import tables
from prism_control.state.machine import Machine
from prism_control.state.model import ObservedState, PlacementRefusal, SandboxState
from prism_control.state.projects import (
    UNCHANGED,
    CreateProject,
    DeleteProject,
    Quota,
    UpdateProject,
)
from prism_control.state.specs import OnNodeLoss
from prism_control.state.transitions import TRANSITIONS
from tests.rigs.seeds import more
from tests.rigs.state_builders import Driver, register, restored, spec

IDS = st.sampled_from([f"s{k}" for k in range(6)])
NAMES = st.sampled_from(["a", "b", "c"])
NODES = st.sampled_from(["n1", "n2"])
INCARNATIONS = st.sampled_from(["i1", "i2"])
REQUESTS = st.sampled_from(["", "", "r1", "r2", "r3"])
FINGERPRINTS = st.sampled_from([b"f", b"g"])
REFERENCES = IDS | NAMES
PROJECTS = st.sampled_from(["", "p", "q"])
QUOTAS = st.builds(Quota, st.integers(-1, 3), st.sampled_from([UNCHANGED, 0, 1500]))
REPORTS = st.builds(
    c.Report,
    IDS,
    st.integers(1, 3),
    st.sampled_from(ObservedState),
    reason=st.sampled_from(["", "OUT_OF_MEMORY"]),
    epoch=st.integers(1, 2),
)
SPECS = st.builds(
    spec,
    on_node_loss=st.sampled_from(OnNodeLoss),
    ttl_ms=st.sampled_from([0, 100]),
    devices=st.sampled_from([(), (), (("gpu", 2),)]),
)
REPORT_LISTS = st.lists(REPORTS, max_size=4).map(tuple)
COMMANDS = st.one_of(
    st.builds(c.CreateSandbox, REQUESTS, FINGERPRINTS, IDS, NAMES, SPECS, PROJECTS),
    st.builds(c.DeleteSandbox, REQUESTS, FINGERPRINTS, REFERENCES, st.booleans(), project=PROJECTS),
    st.builds(c.StopSandbox, REQUESTS, FINGERPRINTS, REFERENCES, project=PROJECTS),
    st.builds(CreateProject, REQUESTS, PROJECTS.filter(bool), QUOTAS, st.just(1)),
    st.builds(UpdateProject, PROJECTS, QUOTAS, st.sampled_from([UNCHANGED, 2])),
    st.builds(DeleteProject, PROJECTS),
    st.builds(c.StartSandbox, REQUESTS, FINGERPRINTS, REFERENCES),
    st.builds(
        c.UpdateSandbox,
        REQUESTS,
        FINGERPRINTS,
        REFERENCES,
        cpu_millicores=st.sampled_from([0, 100, 500, 3000]),
        memory_bytes=st.sampled_from([0, 2**24, 2**30]),
        reserved_memory_bytes=st.sampled_from([0, 2**24, 2**30]),
        project=PROJECTS,
    ),
    st.builds(
        c.AssignSandboxes,
        st.lists(st.builds(c.Placement, IDS, st.integers(1, 3), NODES), max_size=4).map(tuple),
        st.lists(
            st.builds(
                c.Explanation,
                st.lists(IDS, max_size=3).map(tuple),
                st.just("no room"),
                st.sampled_from([(), (PlacementRefusal("n1", "n1", "full"),)]),
            ),
            max_size=1,
        ).map(tuple),
    ),
    st.builds(c.ReportSandboxes, NODES, INCARNATIONS, REPORT_LISTS),
    st.builds(register, NODES, name=NAMES, incarnation=INCARNATIONS, reports=REPORT_LISTS),
    st.builds(c.SuspectNode, NODES, INCARNATIONS, st.integers(0, 10)),
    st.builds(c.LoseNode, NODES, INCARNATIONS, st.integers(0, 10)),
    st.builds(c.ReviveNode, NODES, INCARNATIONS, st.integers(0, 10)),
    st.builds(c.CordonNode, NODES, st.booleans()),
    st.builds(c.ExpireSandboxes, st.lists(IDS, max_size=3).map(tuple)),
)
ALLOWED = {(old, new) for old, row in TRANSITIONS.items() for new in row.values()}


class Members(RuleBasedStateMachine):
    """One member applies the log, and the other one also restores snapshots."""

    def __init__(self) -> None:
        super().__init__()
        self.driver = Driver()
        self.other = Machine()
        self.driver.run(register("n1"), register("n2"))
        self._apply_to_other()

    def _apply_to_other(self) -> tuple[object, object]:
        index = len(self.driver.log)
        return self.other.apply(index, self.driver.log[-1])

    @rule(
        items=st.lists(COMMANDS, min_size=1, max_size=5),
        after_ms=st.sampled_from([0, 1, 100, tables.TOMBSTONE_KEPT_MS]),
    )
    def apply(self, items: list[c.Command], after_ms: int) -> None:
        results = self.driver.run(*items, after_ms=after_ms)
        assert self._apply_to_other() == (results, self.driver.events)
        for event in self.driver.events:
            if hasattr(event, "previous_state"):
                if event.previous is None:
                    assert event.row.state is SandboxState.PENDING
                    continue
                old = event.previous
                new = event.row
                assert old.state == new.state or (old.state, new.state) in ALLOWED
                assert new.placed_epoch >= old.placed_epoch
                assert old.state is not SandboxState.DELETED

    @rule()
    def restore_the_other(self) -> None:
        self.other = restored(self.other)

    @invariant()
    def members_agree(self) -> None:
        assert self.other.snapshot_view() == self.driver.machine.snapshot_view()
        assert self.other.pending() == self.driver.machine.pending()


@pytest.mark.parametrize("examples", [6, more(30)])
def test_members_agree_after_any_commands(examples: int) -> None:
    limits = settings(max_examples=examples, stateful_step_count=30, deadline=None)
    run_state_machine_as_test(Members, settings=limits)

"""The epoch and the transition of a sandbox (docs/adr/0252)."""

import pytest

from prism_control.encoding.rows import assignment_proto
from prism_control.state import commands as c
from prism_control.state.histories import ResumeHistory
from prism_control.state.model import DesiredState, ObservedState, SandboxState
from tests.rigs.state_builders import Driver, register, reports
from tests.unit.control.state.histories import start


@pytest.fixture
def state() -> Driver:
    """The restorable sandbox s1 runs on n1."""
    (driver := Driver()).run(register("n1"), register("n2"))
    start(driver, "s1")
    return driver


def start_on_n2(state: Driver, outcome: ObservedState, reason: str = "") -> None:
    epoch = state.sandbox().epoch
    state.place("s1", "n2")
    report = c.Report("s1", epoch, outcome, reason, epoch=epoch)
    state.run(ResumeHistory("s1", epoch, ()), reports(report, node_id="n2"))


def test_the_epoch_rises_with_each_start_on_any_node(state: Driver) -> None:
    state.report(ObservedState.STOPPED)
    state.run(c.StartSandbox("", b"", "s1"), c.LoseNode("n1", "i1", 0))
    start_on_n2(state, ObservedState.READY)
    row = state.sandbox()
    assert row.epoch == 3
    assert row.state == SandboxState.READY
    assert row.transition is None


def test_a_paused_sandbox_is_paused_on_its_next_node(state: Driver) -> None:
    state.run(c.PauseSandbox("", b"", "s1"), c.LoseNode("n1", "i1", 0))
    start_on_n2(state, ObservedState.READY)
    assert state.sandbox().desired is DesiredState.PAUSED


def test_a_start_on_its_way_cancels_that_pause(state: Driver) -> None:
    state.run(c.PauseSandbox("", b"", "s1"), c.LoseNode("n1", "i1", 0))
    state.run(c.RaiseVersion(c.WAKES_VERSION), c.StartSandbox("", b"", "s1"))
    start_on_n2(state, ObservedState.READY)
    assert state.sandbox().desired is DesiredState.RUNNING


@pytest.mark.parametrize(
    ("reason", "end"),
    [("START_FAILED", SandboxState.FAILED), ("DATA_UNAVAILABLE", SandboxState.PENDING)],
)
def test_five_failed_starts_end_a_sandbox_unless_its_data_is_away(
    state: Driver, reason: str, end: SandboxState
) -> None:
    state.run(c.LoseNode("n1", "i1", 0))
    for _ in range(5):
        assert state.sandbox().state is SandboxState.PENDING
        start_on_n2(state, ObservedState.FAILED, reason)
    assert state.sandbox().state is end


def test_a_recovery_waits_for_the_lease_of_a_node_that_was_removed_by_force(state: Driver) -> None:
    lease_ms = state.machine.find_node("n1").lease_ms
    state.run(c.RemoveNode("n1", force=True))
    assert state.sandbox().transition.lease_left_ms == lease_ms > 0


def test_a_node_gets_new_limits_and_rules_while_the_calls_of_a_sandbox_finish(
    state: Driver,
) -> None:
    state.run(c.DrainNode("n1", 60_000), c.MoveSandboxes("n1", ("s1",), has_time=True))
    assert state.sandbox().state is SandboxState.STOPPING_TO_RESCHEDULE
    assert assignment_proto(state.sandbox()).HasField("spec")


def test_the_steps_of_a_failed_start_count_because_a_report_of_ready_can_be_lost(
    state: Driver,
) -> None:
    state.run(c.LoseNode("n1", "i1", 0))
    start_on_n2(state, ObservedState.FAILED, "START_FAILED")
    assert len(state.machine.histories.rows["s1"].streams) == 2

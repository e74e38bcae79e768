"""Stopped restorable sandboxes, which need no node."""

import pytest

from prism_contract.image_names import SNAPSHOT
from prism_control.state import commands as c
from prism_control.state.histories import DetachSandboxes, ResumeHistory
from prism_control.state.model import IDLE_TIMEOUT, ObservedState, SandboxState, is_asleep
from prism_control.state.moves import BeginMove, FinishMove, MoveRow
from prism_control.state.results import Ok, Refused
from tests.rigs.state_builders import MIB, Driver, create, register, report, reports, restored
from tests.unit.control.state.histories import first_log, running, wake_on_n3

START = c.StartSandbox("", b"", "s1")
STOP = c.StopSandbox("", b"", "s1")
LOSE = c.LoseNode("n1", "i1", 0)
DETACH = DetachSandboxes("n1", ("s1",))


@pytest.fixture
def state() -> Driver:
    """s1 has stopped on n1, because it was idle."""
    state = running()
    state.report(ObservedState.STOPPED, reason=IDLE_TIMEOUT, has_last_step=True)
    return state


def test_it_outlives_its_node_and_keeps_the_reason_of_its_stop(state: Driver) -> None:
    state.run(LOSE, c.RemoveNode("n1"))
    state.run(after_ms=100 * 24 * 3_600_000)
    row = restored(state.machine).sandbox("s1")
    assert row.state is SandboxState.STOPPED
    assert not row.node_id
    assert row.reason == IDLE_TIMEOUT
    assert not state.machine.histories.rows["s1"].expire_ms
    assert not state.machine.histories.is_written(first_log(state).id), "so the log can complete"
    row = state.run_one(START).sandbox
    assert row.state is SandboxState.PENDING
    assert row.awaits_history
    assert row.recovery.needs_root
    assert not row.transition.lease_left_ms


def test_an_older_log_replays_to_a_lost_sandbox() -> None:
    state = running(c.DETACHES_VERSION - 1)
    state.report(ObservedState.STOPPED, has_last_step=True)
    assert not state.sandbox().has_last_step
    state.run(LOSE)
    assert state.sandbox().state is SandboxState.LOST


def test_a_start_waits_for_the_lease_of_a_node_that_was_removed_during_the_stop() -> None:
    state = running()
    state.run(STOP, c.RemoveNode("n1", force=True))
    assert state.run_one(START, after_ms=5000).sandbox.transition.lease_left_ms == 10_000


@pytest.mark.parametrize("has_last_step", [False, True])
@pytest.mark.parametrize("obstacle", ["none", "silent", "drained", "full"])
def test_a_start_keeps_the_disk_unless_it_would_wait_and_the_history_has_all_files(
    obstacle: str, has_last_step: bool
) -> None:
    state = running()
    state.report(ObservedState.STOPPED, has_last_step=has_last_step)
    if obstacle == "silent":
        state.run(c.SuspectNode("n1", "i1", 0))
    elif obstacle == "drained":
        state.run(c.DrainNode("n1", 1000))
    elif obstacle == "full":
        state.run(create("large", memory_bytes=2048 * MIB))
        state.place("large")
    leaves = has_last_step and obstacle != "none"
    assert state.run_one(START).sandbox.node_id == ("" if leaves else "n1")


def test_the_disk_stays_while_no_other_place_has_the_log(state: Driver) -> None:
    state.run(c.LoseNode("n2", "i1", 0), DETACH)
    assert state.sandbox().node_id == "n1"
    state.run(register("n2"), DETACH)
    assert not state.sandbox().node_id


def test_a_disk_that_has_moved_stays_while_no_place_has_the_log_of_its_stop(state: Driver) -> None:
    state.run(register("n3"), register("n4"), c.LoseNode("n2", "i1", 0), c.CordonNode("n1", True))
    state.run(BeginMove(MoveRow("m", "n1", "n3", ("s1",))), FinishMove("m"), LOSE)
    detach = DetachSandboxes("n3", ("s1",))
    state.run(detach)
    assert state.sandbox().node_id == "n3"
    state.run(register("n2"), detach)
    assert not state.sandbox().node_id


@pytest.mark.parametrize(
    ("version", "is_replicated", "earlier_step"),
    [(2, True, None), (c.DETACHES_VERSION, False, None), (c.DETACHES_VERSION, True, 5)],
)
def test_a_stream_builds_only_on_a_step_with_two_copies(
    version: int, is_replicated: bool, earlier_step: int | None
) -> None:
    state = running(version)
    wake_on_n3(state, is_replicated=is_replicated)
    assert state.machine.histories.rows["s1"].streams[-1].earlier_step == earlier_step


def test_the_disk_stays_while_no_other_place_has_the_log_that_it_builds_on() -> None:
    state = running()
    state.run(register("n4"), c.CordonNode("n2", True))
    wake_on_n3(state, is_replicated=True)
    state.report(ObservedState.STOPPED, has_last_step=True)
    detach = DetachSandboxes("n3", ("s1",))
    state.run(c.LoseNode("n2", "i1", 0), detach)
    assert state.sandbox().node_id == "n3"
    state.run(register("n2"), detach)
    assert not state.sandbox().node_id


def test_a_stream_builds_on_nothing_if_a_node_says_that_the_earlier_one_is_empty() -> None:
    state = running()
    wake_on_n3(state, is_replicated=True)
    assert len(restored(state.machine).histories.built_on) == 1
    first, second = state.machine.histories.rows["s1"].streams
    state.report(ObservedState.READY)
    state.run(c.LoseNode("n3", "i1", 0))
    assert not state.machine.histories.built_on
    state.place("s1", "n2")
    state.run(ResumeHistory("s1", state.sandbox().epoch, ((second.id, 6), (first.id, -1))))
    assert state.machine.histories.rows["s1"].steps_below(second) == []


def test_the_disk_stays_if_it_has_run_since_the_backup_of_the_control_plane(state: Driver) -> None:
    later = report(ObservedState.STOPPED, epoch=state.sandbox().epoch + 1)
    state.run(register(reports=(later,)), DETACH)
    assert state.sandbox().node_id == "n1"


@pytest.mark.parametrize(("version", "node_id"), [(2, "n1"), (c.DETACHES_VERSION, "")])
def test_a_reboot_during_the_stop_makes_it_start_from_its_history(
    version: int, node_id: str
) -> None:
    state = running(version)
    state.report(ObservedState.STOPPING, reason=IDLE_TIMEOUT)
    state.run(reports(report(ObservedState.STOPPED, reason="NODE_REBOOTED")))
    assert is_asleep(state.sandbox()) == (not node_id)
    assert state.run_one(START).sandbox.node_id == node_id


def test_a_late_command_does_not_detach_the_next_stop_without_its_files(state: Driver) -> None:
    state.run(START)
    state.report(ObservedState.STOPPED, reason="OUT_OF_MEMORY")
    state.run(DETACH)
    assert state.sandbox().node_id == "n1"


@pytest.mark.parametrize(
    ("commands", "node_id"), [((LOSE,), "n1"), ((DETACH, LOSE), ""), ((LOSE, START), "")]
)
def test_a_node_gets_back_only_what_it_has_lost_and_nobody_has_started(
    state: Driver, commands: tuple[c.Command, ...], node_id: str
) -> None:
    state.run(*commands, register(reports=(report(ObservedState.STOPPED),)))
    assert state.sandbox().node_id == node_id


def test_it_keeps_no_snapshot_in_the_catalogue_for_a_disk_that_is_gone(state: Driver) -> None:
    saved = state.save(SNAPSHOT + "base", "n1")
    state.run(c.RestoreSandbox("", b"", "s1", saved.reference))
    state.report(ObservedState.STOPPED, restored_epoch=2, has_last_step=True)
    state.remove(saved)
    assert saved.reference in state.machine.catalogue.rows
    state.run(DETACH)
    assert saved.reference not in state.machine.catalogue.rows


def test_it_is_stopped_again_if_its_start_fails(state: Driver) -> None:
    state.run(DETACH, START)
    state.place("s1", "n2")
    ends = ((state.machine.histories.rows["s1"].streams[0].id, 3),)
    state.run(ResumeHistory("s1", state.sandbox().epoch, ends))
    state.report(ObservedState.FAILED, reason="SECRET_MISSING")
    row = state.sandbox()
    assert row.state is SandboxState.STOPPED
    assert not row.node_id
    assert row.reason == "SECRET_MISSING"
    assert state.run_one(START).sandbox.awaits_history


def test_without_a_node_it_is_stopped_resized_and_deleted_but_not_restored(state: Driver) -> None:
    state.run(DETACH)
    assert state.run_one(STOP).sandbox.state is SandboxState.STOPPED
    resized = state.run_one(c.UpdateSandbox("", b"", "s1", memory_bytes=512 * MIB))
    assert isinstance(resized, Ok)
    refused = state.run_one(c.RestoreSandbox("", b"", "s1", "pin"))
    assert isinstance(refused, Refused)
    assert "start it" in refused.message
    assert state.run_one(c.DeleteSandbox("", b"", "s1")).sandbox.state is SandboxState.DELETED
    assert state.machine.histories.rows["s1"].expire_ms

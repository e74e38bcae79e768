"""Histories and logs in the state machine. tests/sim/data checks them with faults."""

import pytest
from msgspec.structs import replace

from prism_control.scheduler.logs import LogPlanner, Progress
from prism_control.state import catalogue, histories
from prism_control.state import commands as c
from prism_control.state.archive_commands import RemoveHistories
from prism_control.state.histories import ResumeHistory
from prism_control.state.logs import ChangeLog, LogRow, PinLogImage
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.objects import Kind
from prism_control.state.results import Applied, RefusalKind
from tests.rigs.state_builders import Driver, create, register, restored
from tests.unit.control.state.histories import delete, first_log, start, three_nodes


@pytest.fixture
def state() -> Driver:
    return three_nodes()


def plan(state: Driver, *progress: object) -> LogRow:
    new = LogPlanner(state.machine).plan(first_log(state), Progress(*progress), (), state.now_ms)
    state.run(ChangeLog.to(new))
    return first_log(state)


def end_check(state: Driver, *, is_damaged: bool = False) -> None:
    drains = LogPlanner(state.machine).unchecked_drains(log := first_log(state))
    state.run(ChangeLog.to(replace(log, checked_drains=drains, is_damaged=is_damaged)))


def test_a_damaged_log_fails_the_drain_of_a_holder_and_takes_no_new_sandbox(state: Driver) -> None:
    state.run(c.DrainNode("n2", 0))
    assert LogPlanner(state.machine).count_moving("n2") == 1
    end_check(state, is_damaged=True)
    assert state.machine.only_copies().on(state.machine.find_node("n2")) == ["histories"]
    start(state, "sb-2")
    assert [it.writer for it in state.machine.histories.logs.rows.values()] == ["n1", "n1"]


def test_a_lost_replica_is_given_up_only_when_its_successor_has_caught_up(state: Driver) -> None:
    state.run(c.LoseNode("n2", "i1", 0))
    for _ in range(2):
        log = plan(state)
        assert log.holders == ("n1", "n2")
        assert log.joining == ("n3",)
        assert log.stale == ()
    log = plan(state, ["n3"])
    assert log.holders == ("n1", "n3")
    assert log.joining == ()
    assert log.stale == ("n2",)
    assert LogPlanner(state.machine).may_remove_stale(log)
    state.run(c.LoseNode("n3", "i1", 0))
    assert not LogPlanner(state.machine).may_remove_stale(log)


def test_a_replica_is_trusted_only_after_an_epoch_in_which_answers_wait_for_it(
    state: Driver,
) -> None:
    state.run(c.LoseNode("n2", "i1", 0), c.SuspectNode("n3", "i1", 0))
    assert not plan(state, (), None, True).behind  # n3 may answer again
    state.run(c.LoseNode("n3", "i1", 0))
    assert not plan(state).behind  # no answer waits
    alone = plan(state, (), None, True)
    assert alone.in_sync.holders == ("n1",)
    assert alone.optional == ("n2",)
    state.run(register("n2"))
    required = plan(state, ["n2"])
    assert required.in_sync.holders == ("n1",)
    assert required.optional == ()
    assert required.epoch > alone.epoch
    assert plan(state, ["n2"]).in_sync.holders == ("n1", "n2")


def test_nothing_changes_while_all_replicas_are_lost(state: Driver) -> None:
    log = first_log(state)
    state.run(c.LoseNode("n2", "i1", 0), c.LoseNode("n1", "i1", 0))
    state.now_ms += 48 * 3600_000
    state.run(register("n4"))
    assert plan(state) == log
    assert state.run_one(c.RemoveNode("n2")).kind is RefusalKind.WRONG_STATE


def test_an_old_lost_node_is_kept_while_the_other_replica_is_behind(state: Driver) -> None:
    state.run(c.LoseNode("n2", "i1", 0), c.LoseNode("n3", "i1", 0))
    assert plan(state, (), None, True).behind == ("n2",)
    state.run(c.LoseNode("n1", "i1", 0), register("n2"))
    state.run(register("n4"), after_ms=48 * 3600_000)
    assert state.machine.node("n1") is not None


def test_a_node_stays_until_its_replica_has_the_last_step(state: Driver) -> None:
    def only_copies() -> list[str]:
        return state.machine.only_copies().on(state.machine.find_node("n1"))

    delete(state, "sb-1")
    late = ChangeLog.to(replace(first_log(state), is_complete=True))
    start(state, "sb-2")
    delete(state, "sb-2")
    state.run(late)
    assert only_copies() == ["histories"]
    plan(state, (), 100)
    assert only_copies() == []


def test_a_log_goes_with_its_last_history_and_a_snapshot_with_its_own(state: Driver) -> None:
    task = state.save("snapshot://task", "n1")
    start(state, "sb-2", image=task.name)
    state.remove(task)
    delete(state, "sb-2")
    assert state.machine.catalogue.is_kept_for_history(task)
    state.run(RemoveHistories(("sb-1", "sb-2")))  # the first sandbox still exists
    assert first_log(state).stale == ()
    assert state.machine.catalogue.rows == {}
    delete(state, "sb-1")
    state.run(RemoveHistories(("sb-1",)))
    assert first_log(state).holders == ()
    assert first_log(state).stale == ("n1", "n2")


def test_no_name_shows_a_step_that_a_recovery_has_left_out(state: Driver) -> None:
    (stream,) = state.machine.histories.rows["sb-1"].streams
    step = {"kind": Kind.STEP, "sandbox_id": "sb-1", "stream": stream.id}
    kept, _ = (state.save(f"snapshot://sb-1-step-{it}", "n2", **step) for it in (5, 6))
    late = state.begin_save("snapshot://sb-1-step-7", **step)
    state.run(c.LoseNode("n1", "i1", 0))
    state.place("sb-1", "n2")

    # A member that has loaded a snapshot of the state does the same.
    original = state.machine
    state.machine = restored(state.machine)
    resume = ResumeHistory("sb-1", 2, ((stream.id, 5),), 5, kept.reference)
    assert state.run_one(resume) == Applied()
    original.apply(len(state.log), c.encode(state.log[-1]))
    assert state.machine.snapshot_view() == original.snapshot_view()

    assert state.run_one(late).kind is RefusalKind.NOT_FOUND
    assert [*state.machine.catalogue.rows] == [kept.reference]
    row = state.sandbox("sb-1")
    assert row.state == SandboxState.SCHEDULED
    assert row.recovery.step == 5
    assert row.next_step == 6


def test_a_history_without_room_is_refused_at_the_create(
    state: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    state.run(c.RaiseVersion(histories.LARGE_TABLE_VERSION))
    monkeypatch.setattr(histories, "OWNER_HISTORIES_BYTES_MAX", 1000)
    assert state.run_one(create("sb-2", history_ms=1)).kind is RefusalKind.QUOTA_EXCEEDED


@pytest.mark.parametrize(("version", "count"), [(2, 127), (histories.LARGE_TABLE_VERSION, 1022)])
def test_the_room_of_a_project_depends_on_the_command_version(version: int, count: int) -> None:
    state = Driver()
    state.run(c.RaiseVersion(version))
    agent_part = bytes(512 * 1024)  # as much as 100 sandboxes with specs of 4 KiB
    for number in range(count + 1):
        result = state.run_one(create(f"s{number}", history_ms=1, for_agent=agent_part))
    assert len(state.machine.histories.rows) == count
    assert result.kind is RefusalKind.QUOTA_EXCEEDED


def test_a_full_catalogue_still_keeps_the_pulled_image_of_a_history(
    state: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    state.machine.histories.note_image(state.sandbox("sb-1"), "sha256:a", state.now_ms)
    monkeypatch.setattr(catalogue, "OWNER_BYTES_MAX", 0)
    save = state.begin_save("snapshot://unused", base="sha256:a")
    state.run(PinLogImage(first_log(state).id, save.lease, save.base))
    assert first_log(state).images[0].pin in state.machine.catalogue.rows
    assert state.run_one(create("sb-2", history_ms=1)).kind is RefusalKind.QUOTA_EXCEEDED


def test_a_second_recovery_releases_the_snapshot_of_the_first(state: Driver) -> None:
    (stream,) = state.machine.histories.rows["sb-1"].streams
    step = state.save("snapshot://sb-1-step-5", kind=Kind.STEP, sandbox_id="sb-1", stream=stream.id)
    state.run(c.LoseNode("n1", "i1", 0))
    state.place("sb-1", "n2")
    state.run(ResumeHistory("sb-1", 2, ((stream.id, 5),), 5, step.reference))
    state.run(c.LoseNode("n2", "i1", 0))
    state.remove(step)
    assert not state.machine.catalogue.rows


def test_a_recovery_cannot_start_from_a_step_after_the_end_of_its_stream(state: Driver) -> None:
    (stream,) = state.machine.histories.rows["sb-1"].streams
    step = state.save("snapshot://sb-1-step-5", kind=Kind.STEP, sandbox_id="sb-1", stream=stream.id)
    state.run(c.LoseNode("n1", "i1", 0))
    state.place("sb-1", "n2")
    resume = ResumeHistory("sb-1", 2, ((stream.id, -1),), 5, step.reference)
    assert state.run_one(resume).kind is RefusalKind.WRONG_STATE


def test_a_lost_sandbox_does_not_keep_a_node_that_has_returned_without_it(state: Driver) -> None:
    delete(state, "sb-1")
    state.create_in_state(SandboxState.LOST, "sb-2", history_ms=1000)
    assert not plan(state, (), 100).is_complete
    state.machine = restored(state.machine)
    state.run(register("n1"), c.DrainNode("n1", 0))
    for _ in range(2):
        plan(state, ["n3"], 100)
    assert state.machine.only_copies().on(state.machine.find_node("n1")) == []
    end_check(state)
    assert LogPlanner(state.machine).count_moving("n1") == 0


def test_a_drain_does_not_wait_for_the_log_of_a_stopped_sandbox_that_stays(state: Driver) -> None:
    state.report(ObservedState.STOPPED, "sb-1")
    state.run(c.DrainNode("n1", 0))
    for _ in range(3):
        plan(state, ["n3"], 100)
    end_check(state)
    assert LogPlanner(state.machine).count_moving("n1") == 0
    delete(state, "sb-1")
    assert LogPlanner(state.machine).count_moving("n1") == 1


def test_a_branch_keeps_the_stream_of_its_step_after_that_history_is_removed(state: Driver) -> None:
    def garbage() -> bytes:
        return state.machine.histories.logs.garbage_of(first_log(state))

    start(state, "sb-2")
    (stream,) = state.machine.histories.rows["sb-1"].streams
    fields = {"sandbox_id": "sb-1", "stream": stream.id, "log_id": stream.log_id}
    step = state.save("snapshot://sb-1-step-5", kind=Kind.STEP, **fields)
    state.run(create("branch", image=step.name))
    state.place("branch", "n3")
    delete(state, "sb-1")
    delete(state, "sb-2")
    state.machine = restored(state.machine)
    state.run(RemoveHistories(("sb-1", "sb-2")))
    assert first_log(state).holders == ("n1", "n2")
    assert garbage() == b"\2"
    assert not state.machine.histories.may_release(replace(first_log(state), expire_ms=1), 2)
    delete(state, "branch")
    assert first_log(state).holders == ()

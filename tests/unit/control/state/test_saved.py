"""Sandboxes whose programs are saved: pauses to disk, moves, copies, and that none runs twice."""

from __future__ import annotations

import random
from typing import Any

import pytest
from msgspec.structs import replace
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.errors import InvalidArgumentError, WrongStateError
from prism_control.api.sandboxes.explaining import explain
from prism_control.api.sandboxes.name_holders import wait_created
from prism_control.api.sandboxes.requests import create_command, row_of
from prism_control.calls.waiter import SandboxWaiter
from prism_control.dispatch.messages import parse_reports
from prism_control.encoding.rows import assignment_proto
from prism_control.scaling.policy import Scaler
from prism_control.scheduler.core import Scheduler
from prism_control.scheduler.drains import DrainPlanner
from prism_control.scheduler.moves import MovePlanner
from prism_control.scheduler.saved_copies import COPY_AFTER_MS, needing_copy
from prism_control.scheduler.views import NodeView, shape_of
from prism_control.state import commands as c
from prism_control.state.histories import ResumeHistory
from prism_control.state.model import NO_SUITABLE_NODE, DesiredState
from prism_control.state.model import ObservedState as O
from prism_control.state.model import SandboxState as S
from prism_control.state.moves import BeginMove, FinishMove, MoveRow
from prism_control.state.node_groups import (
    ChangeInstances,
    InstanceChange,
    InstanceState,
    NodeGroupRow,
    PutNodeGroup,
)
from prism_control.state.nodes import NODE_LABEL, PULLS_IMAGES_LABEL, SNAPSHOTS_LABEL, RuntimeRow
from prism_control.state.objects import (
    Kind,
)
from prism_control.state.projects import ProjectAmounts, Quota, UpdateProject
from prism_control.state.results import RefusalKind, Refused
from prism_control.state.saved_copies import DistrustCopies, PutCopy
from prism_control.state.specs import (
    NO_RESOURCES,
    OnNodeLoss,
    OnPreemption,
    PrivateNetwork,
    ResourceAmounts,
)
from prism_daemon_base.capabilities import Capability
from tests.rigs.leader import Leader
from tests.rigs.state_builders import (
    MIB,
    Driver,
    create,
    register,
    report,
    reports,
    restored,
)

COPY = "snapshot://paused-name-s1-0123456789ab"
PAUSE = c.PauseSandbox("", b"", "s1", to_disk=True)
RESUME = c.ResumeSandbox("", b"", "s1")
FAILURE = {"reason": "PAUSE_FAILED", "message": "no space"}


def node(node_id: str, kind: str = "k", **changes) -> c.RegisterNode:
    runtimes = (RuntimeRow("vm", True, capabilities=("volumes", "step-files"), memory_format=kind),)
    capacity = ResourceAmounts(4000, 2048 * MIB, 4096 * MIB, 1)
    labels = ((PULLS_IMAGES_LABEL, ""), (SNAPSHOTS_LABEL, ""))
    return register(node_id, runtimes=runtimes, capacity=capacity, labels=labels, **changes)


def tell(driver: Driver, state: O, **changes) -> None:
    driver.report(state, runtime="vm", memory_format="k", **changes)


def running(other_kind: str = "k", **changes) -> Driver:
    """Return two nodes with one place each. The machine s1 runs on n1."""
    driver = Driver()
    driver.run(node("n1"), node("n2", other_kind), create(**changes))
    driver.place()
    tell(driver, O.READY)
    return driver


def saved(other_kind: str = "k", *, with_copy: bool = False) -> Driver:
    driver = running(other_kind)
    driver.run(PAUSE)
    tell(driver, O.SAVED)
    if with_copy:
        put_copy(driver)
    return driver


def put_copy(driver: Driver, epoch: int = 0) -> Any:
    save = driver.begin_save(COPY, of="s1", base="sha256:1", kind=Kind.PAUSED)
    driver.hold("n2", save.rows[0].reference)
    return driver.run_one(PutCopy("s1", epoch or driver.sandbox().placed_epoch, save))


def preempt(driver: Driver) -> None:
    driver.run(create("winner", priority=9))
    driver.run(c.AssignSandboxes(preemptions=(c.Preemption("winner", 1, "n1", ("s1",)),)))


def schedule(driver: Driver) -> None:
    if command := Scheduler(driver.machine, random.Random(0).random).decide(driver.now_ms):
        driver.run(command)


def move(driver: Driver) -> list[MoveRow]:
    planned = MovePlanner().plan(driver.machine, 0, (), (), lambda: "m")
    for each in planned:
        driver.run(BeginMove(each), FinishMove(each.id))
    return planned


def drain(driver: Driver) -> None:
    if command := DrainPlanner().due(driver.machine, driver.now_ms):
        driver.run(command)


def lose(driver: Driver, node_id: str = "n1") -> None:
    driver.run(c.LoseNode(node_id, "i1", driver.now_ms))


def where(driver: Driver) -> tuple[S, str]:
    return driver.sandbox().state, driver.sandbox().node_id


def test_a_saved_sandbox_holds_only_disk_space_and_its_memory_counts_as_such() -> None:
    driver = saved()
    assert driver.machine.allocated("n1") == ResourceAmounts(disk_bytes=256 * MIB)
    assert restored(driver.machine).used_by_project("") == ProjectAmounts(1, disk_bytes=512 * MIB)
    driver.run(RESUME)
    assert where(driver) == (S.STARTING, "n1")
    assert assignment_proto(driver.sandbox()).resumes


def test_a_pause_and_a_wake_need_room_in_the_quota() -> None:
    driver = running()
    driver.run(UpdateProject("", Quota(disk_bytes=511 * MIB), 1))
    assert driver.run_one(PAUSE).kind is RefusalKind.QUOTA_EXCEEDED
    driver = saved()
    driver.run(UpdateProject("", Quota(memory_bytes=256 * MIB), 1), create("other"))
    for command in (RESUME, c.StopSandbox("", b"", "s1", 0)):
        assert driver.run_one(command).kind is RefusalKind.QUOTA_EXCEEDED


def test_a_sandbox_that_cannot_be_saved_is_refused_at_once() -> None:
    driver = Driver()
    driver.create_in_state(S.READY)
    with pytest.raises(WrongStateError, match="runtime gvisor or vm") as refused:
        row_of(driver.run_one(PAUSE), PAUSE, driver.machine)
    assert refused.value.retry is None


def test_a_stop_drops_the_saved_programs_whatever_the_node_still_reports() -> None:
    driver = saved()
    driver.run(c.StopSandbox("", b"", "s1", 0))
    tell(driver, O.SAVED)
    assert where(driver) == (S.STOPPED, "n1")
    driver.run(c.StartSandbox("", b"", "s1"))
    assert not assignment_proto(driver.sandbox()).resumes


def test_a_resume_during_the_save_is_not_forgotten() -> None:
    driver = running()
    driver.run(PAUSE, RESUME)
    tell(driver, O.SAVED)
    schedule(driver)
    assert where(driver) == (S.STARTING, "n1")


def test_a_sandbox_whose_node_is_full_wakes_on_another_one() -> None:
    driver = saved()
    assert move(driver) == []
    driver.create_in_state(S.READY, "other")
    driver.run(RESUME)
    move(driver)
    schedule(driver)
    assert where(driver) == (S.STARTING, "n2")


def test_a_node_of_another_kind_gets_no_saved_programs_and_explain_says_why() -> None:
    driver = saved("other")
    driver.create_in_state(S.READY, "other")
    driver.run(RESUME)
    assert move(driver) == []
    assert isinstance(driver.run_one(BeginMove(MoveRow("m", "n1", "n2", ("s1",)))), Refused)
    assert any(
        "name-n2" in it and "'other'" in it for it in explain(driver.machine, driver.sandbox())
    )
    assert any("`prismctl stop`, then" in it for it in explain(driver.machine, driver.sandbox()))
    # The same holds for a snapshot with programs.
    driver.run(create("fork", memory_format="k", image="snapshot://base"))
    schedule(driver)
    (refusal,) = (it for it in driver.sandbox("fork").placement if it.node_id == "n2")
    assert "saved on a machine of the kind 'k'" in refusal.reason
    assert "create --snapshot base --without-memory" in refusal.reason


@pytest.mark.parametrize("original", ["", "vm"])
def test_a_snapshot_with_programs_needs_their_runtime_and_kind_unless_they_are_left_out(
    original: str,
) -> None:
    driver = running()
    details = snapshot_pb2.Snapshot(memory_format="k", spec={"runtime": original})
    driver.save("snapshot://a", details=details.SerializeToString())

    def kind_for(**spec: Any) -> str:
        request = sandbox_pb2.CreateSandboxRequest(spec={"image": "snapshot://a", **spec})
        return create_command(request, driver.machine)[0].spec.memory_format

    assert kind_for() == "k"
    assert kind_for(runtime="vm") == "k"
    assert kind_for(without_memory=True) == ""
    with pytest.raises(InvalidArgumentError, match="cannot start in gvisor: use the runtime 'vm'"):
        kind_for(runtime="gvisor")


def test_node_groups_learn_that_a_saved_sandbox_needs_a_node() -> None:
    driver = saved()
    driver.create_in_state(S.READY, "other")
    driver.run(RESUME)
    scheduler = Scheduler(driver.machine, random.Random(0).random)
    scheduler.decide(driver.now_ms)
    ((shape, count),) = scheduler.waiting()
    assert shape.memory_format == "k"
    assert count == 1
    assert NODE_LABEL not in dict(shape.node_selector)


def test_saved_sandboxes_that_cannot_move_do_not_hold_up_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("prism_control.scheduler.moves._WAITING_MAX", 1)
    driver = running(private=PrivateNetwork("shop"))
    driver.run(PAUSE)
    tell(driver, O.SAVED)
    driver.create_in_state(S.READY, "other")
    driver.run(RESUME)
    tell(driver, O.READY, sandbox_id="other")
    driver.run(replace(PAUSE, sandbox="other"))
    tell(driver, O.SAVED, sandbox_id="other")
    driver.create_in_state(S.READY, "third")
    driver.run(replace(RESUME, sandbox="other"))
    assert [each.sandbox_ids for each in move(driver)] == [("other",)]


@pytest.mark.parametrize("policy", [OnPreemption.KEEP, OnPreemption.REQUEUE])
def test_a_preempted_machine_goes_on_elsewhere(policy: OnPreemption) -> None:
    driver = running(on_preemption=policy)
    preempt(driver)
    assert driver.sandbox().desired is DesiredState.SAVED
    tell(driver, O.SAVED)
    driver.place("winner")
    move(driver)
    schedule(driver)
    assert where(driver) == (S.STARTING, "n2")
    assert assignment_proto(driver.sandbox()).resumes


def test_a_paused_machine_that_gives_way_does_not_wake_by_itself() -> None:
    driver = running()
    driver.run(c.PauseSandbox("", b"", "s1"))
    tell(driver, O.PAUSED)
    preempt(driver)
    tell(driver, O.SAVED)
    assert where(driver) == (S.SAVED, "n1")


def test_a_drain_moves_a_running_machine() -> None:
    driver = running()
    driver.run(c.DrainNode("n1", 1))
    drain(driver)
    tell(driver, O.SAVED)
    driver.run(c.MoveSandboxes("n1", ("s1",)), after_ms=5000)  # the deadline does not delete it
    move(driver)
    schedule(driver)
    assert where(driver) == (S.STARTING, "n2")


@pytest.mark.parametrize(
    ("state", "after_ms"), [(InstanceState.ENDING, 0), (InstanceState.LEAVING, 600_000)]
)
def test_a_machine_leaves_a_node_that_leaves_its_group(state: InstanceState, after_ms: int) -> None:
    driver = running()
    driver.run(PutNodeGroup(NodeGroupRow("cpu", "local", nodes_max=5), True))
    driver.run(ChangeInstances((InstanceChange("name-n1", "cpu", InstanceState.WANTED),)))
    driver.run(ChangeInstances((InstanceChange("name-n1", "cpu", state),)))
    if after_ms:
        drain(driver)
        assert where(driver) == (S.READY, "n1")
    driver.run(create("later"), after_ms=after_ms)
    drain(driver)
    assert driver.sandbox().desired is DesiredState.SAVED


@pytest.mark.parametrize("lack", ["", "place", "disk", "kind", "moves"])
def test_a_node_that_leaves_is_taken_back_only_if_its_saved_machine_can_go_nowhere(
    lack: str,
) -> None:
    driver = running()
    other = node("n2", "other" if lack == "kind" else "k")
    if lack == "disk":
        other = replace(other, capacity=replace(other.capacity, disk_bytes=1))
    elif lack == "place":
        other = replace(other, capacity=replace(other.capacity, slots=0))
    elif lack == "moves":
        other = replace(other, runtimes=(replace(other.runtimes[0], capabilities=()),))
    driver.run(other, PutNodeGroup(NodeGroupRow("cpu", "local", nodes_max=5), True))
    for state in (InstanceState.WANTED, InstanceState.LEAVING):
        driver.run(ChangeInstances((InstanceChange("name-n1", "cpu", state),)))
    driver.run(c.MoveSandboxes("n1", ("s1",)))
    tell(driver, O.SAVED)
    scheduler = Scheduler(driver.machine, random.Random(0).random)
    scheduler.decide(driver.now_ms)
    plan = Scaler(random.Random(0).random).plan(driver.machine, scheduler.waiting(), driver.now_ms)
    taken_back = [("name-n1", InstanceState.WANTED)] if lack else []
    assert [(each.name, each.state) for each in plan.changes] == taken_back
    assert len(move(driver)) == (not lack)


@pytest.mark.parametrize("begins", [False, True])
def test_node_groups_do_not_wait_forever_for_a_move_that_does_not_begin(begins: bool) -> None:
    driver = running()
    driver.run(PutNodeGroup(NodeGroupRow("cpu", "local", nodes_max=5), True))
    for state in (InstanceState.WANTED, InstanceState.LEAVING):
        driver.run(ChangeInstances((InstanceChange("name-n1", "cpu", state),)))
    driver.run(c.MoveSandboxes("n1", ("s1",)))
    tell(driver, O.SAVED)
    short_of_space = () if begins else ("n2",)
    for each in MovePlanner().plan(driver.machine, 0, short_of_space, (), lambda: "m"):
        driver.run(BeginMove(each))
    scheduler = Scheduler(driver.machine, random.Random(0).random)
    scheduler.decide(driver.now_ms)
    scaler = Scaler(random.Random(0).random)
    assert scaler.plan(driver.machine, scheduler.waiting(), driver.now_ms).changes == ()
    for after_ms in (30_000, 31_000):
        plan = scaler.plan(driver.machine, scheduler.waiting(), driver.now_ms + after_ms)
        taken_back = [] if begins else [("name-n1", InstanceState.WANTED)]
        assert [(each.name, each.state) for each in plan.changes] == taken_back


def test_the_empty_node_to_which_a_saved_machine_moves_stays_in_its_group() -> None:
    driver = running()
    driver.run(PutNodeGroup(NodeGroupRow("cpu", "local", nodes_max=5, idle_ms=0), True))
    driver.run(ChangeInstances((InstanceChange("name-n2", "cpu", InstanceState.WANTED),)))
    driver.run(c.DrainNode("n1", 1))
    drain(driver)
    tell(driver, O.SAVED)
    scheduler = Scheduler(driver.machine, random.Random(0).random)
    scheduler.decide(driver.now_ms)
    plan = Scaler(random.Random(0).random).plan(driver.machine, scheduler.waiting(), driver.now_ms)
    assert plan.changes == ()


def test_after_a_failed_save_a_sandbox_is_treated_like_any_other() -> None:
    driver = running()
    driver.run(PAUSE)
    tell(driver, O.READY)  # sent earlier
    assert where(driver) == (S.SAVING, "n1")
    tell(driver, O.READY, **FAILURE)
    assert driver.sandbox().state == S.READY
    assert driver.sandbox().reason == "PAUSE_FAILED"

    preempt(driver)
    tell(driver, O.READY, **FAILURE)
    assert driver.sandbox().desired is DesiredState.STOPPED
    tell(driver, O.STOPPED)
    assert "no space, so its programs end" in driver.sandbox().preemption
    assert driver.sandbox().state == S.QUEUED
    assert driver.sandbox().saved is None

    driver = running()
    driver.run(c.DrainNode("n1", 60_000))
    drain(driver)
    tell(driver, O.READY, **FAILURE)
    drain(driver)
    assert where(driver) == (S.READY, "n1")  # until the deadline


def test_a_sandbox_gets_one_copy_of_each_pause() -> None:
    driver = saved()
    assert needing_copy(driver.machine, driver.now_ms) == []
    assert needing_copy(driver.machine, driver.now_ms + COPY_AFTER_MS) == [driver.sandbox()]
    driver.run(RESUME)
    tell(driver, O.READY)
    driver.run(PAUSE)
    tell(driver, O.SAVED)
    assert isinstance(put_copy(driver), Refused)
    put_copy(driver, epoch=2)
    assert needing_copy(driver.machine, driver.now_ms + COPY_AFTER_MS) == []


def test_a_saved_sandbox_outlives_its_node_if_it_has_a_copy() -> None:
    driver = saved(with_copy=True)
    lose(driver)
    assert where(driver) == (S.SAVED, "")
    driver.run(node("n1", reports=(report(O.SAVED),)), c.CordonNode("n1", True), RESUME)
    schedule(driver)
    assignment = assignment_proto(driver.sandbox())
    assert where(driver) == (S.SCHEDULED, "n2")
    assert assignment.spec.image == COPY
    assert assignment.placed_epoch == 2
    copy = driver.machine.catalogue.named(COPY)
    assert assignment.pin == copy.reference
    tell(driver, O.READY)
    assert driver.sandbox().saved is None
    assert list(driver.machine.catalogue.rows) == [copy.parent], "it still reads its image"


def test_resuming_from_a_copy_is_no_second_recovery() -> None:
    def go_on() -> None:
        driver.run(ResumeHistory("s1", driver.sandbox().placed_epoch, ()))

    driver = running(on_node_loss=OnNodeLoss.RESTORE, history_ms=1000)
    lose(driver)
    driver.run(node("n1"))
    driver.place()
    go_on()
    tell(driver, O.READY)
    driver.run(PAUSE)
    tell(driver, O.SAVED)
    put_copy(driver)
    lose(driver)
    driver.run(RESUME, node("n1"))
    driver.place()
    go_on()
    sent = assignment_proto(driver.sandbox())
    assert not driver.sandbox().awaits_history
    assert sent.spec.image == COPY
    assert sent.resumes
    assert sent.recovery.count == 1


def test_without_a_copy_it_is_lost_until_its_node_returns() -> None:
    driver = saved()
    lose(driver)
    assert driver.sandbox().state is S.LOST
    driver.run(node("n1", reports=(report(O.SAVED, runtime="vm", memory_format="k"),)), RESUME)
    assert where(driver) == (S.STARTING, "n1")
    assert assignment_proto(driver.sandbox()).resumes


@pytest.mark.parametrize("doubt", [RESUME, DistrustCopies()], ids=["resume", "recover"])
def test_a_copy_does_not_run_if_its_sandbox_may_have(doubt: c.Command) -> None:
    driver = saved(with_copy=True)
    driver.run(doubt)
    lose(driver)
    assert driver.sandbox().state is S.LOST
    assert "create --snapshot paused-name-s1-" in driver.sandbox().message


def test_a_copy_runs_on_one_node_only() -> None:
    driver = saved(with_copy=True)
    lose(driver)
    driver.run(RESUME, node("n3"))
    driver.place("s1", "n3")
    lose(driver, "n3")
    assert driver.sandbox().state is S.LOST


@pytest.mark.parametrize(("epoch", "state"), [(1, S.SAVED), (2, S.LOST)])
def test_after_lost_writes_the_node_says_if_the_copy_is_current(epoch: int, state: S) -> None:
    driver = saved(with_copy=True)
    driver.run(DistrustCopies())
    tell(driver, O.SAVED, epoch=epoch)
    lose(driver)
    assert driver.sandbox().state is state


def test_nothing_is_saved_for_a_drain_of_a_node_that_cannot_move_it() -> None:
    driver = Driver()
    driver.create_in_state(S.STARTING, on_node_loss=OnNodeLoss.RESCHEDULE)
    tell(driver, O.READY)
    driver.run(c.RaiseVersion(c.VERSION), c.DrainNode("n1", 60_000))
    drain(driver)
    assert driver.sandbox().desired is DesiredState.STOPPED


def test_a_new_copy_does_not_end_the_doubt_whether_its_sandbox_has_run() -> None:
    driver = saved()
    driver.run(DistrustCopies())
    put_copy(driver)
    lose(driver)
    assert driver.sandbox().state is S.LOST


def test_a_node_cannot_choose_a_weaker_runtime_for_the_next_node() -> None:
    driver = running(runtime="vm")
    driver.report(O.STOPPED, runtime="namespaces")
    assert driver.sandbox().runtime == "vm"


def test_a_node_cannot_make_the_assignments_of_the_next_node_invalid() -> None:
    driver = saved()
    forged = agent_pb2.SandboxReport(
        sandbox_id="s1", placed_epoch=1, state=agent_pb2.OBSERVED_STATE_SAVED, memory_format="k"
    )
    forged.epoch = 2**63 - 1
    driver.run(reports(*parse_reports([forged])), c.DrainNode("n1"))
    assert move(driver)
    driver.run(RESUME)
    assert where(driver) == (S.STARTING, "n2")
    assert assignment_proto(driver.sandbox()).epoch == 2


def test_a_node_cannot_make_the_reports_of_the_next_node_invalid() -> None:
    def send(node_id: str, state: agent_pb2.ObservedState.ValueType, epoch: int) -> None:
        sent = agent_pb2.SandboxReport(
            sandbox_id="s1", placed_epoch=1, state=state, memory_format="k", epoch=epoch
        )
        driver.run(c.ReportSandboxes(node_id, "i1", parse_reports([sent])))

    driver = saved()
    send("n1", agent_pb2.OBSERVED_STATE_SAVED, 1 << 48)
    driver.run(c.DrainNode("n1"))
    assert move(driver)
    driver.run(RESUME)
    send("n2", agent_pb2.OBSERVED_STATE_READY, driver.sandbox().epoch)
    assert where(driver) == (S.READY, "n2")


def test_a_sandbox_that_is_restored_leaves_a_spot_machine_at_its_notice() -> None:
    """Disks cannot leave this node, so a stop would not save the files of the other sandbox."""
    runtimes = (RuntimeRow("namespaces", True, capabilities=(Capability.STEP_FILES.value,)),)
    driver = Driver()
    driver.run(c.RaiseVersion(c.VERSION), register("n1", runtimes=runtimes))
    driver.create_in_state(S.READY, on_node_loss=OnNodeLoss.RESTORE, history_ms=1000)
    driver.create_in_state(S.READY, "s2", on_node_loss=OnNodeLoss.RESCHEDULE)
    driver.run(PutNodeGroup(NodeGroupRow("cpu", "local", nodes_max=5), True))
    for state in (InstanceState.WANTED, InstanceState.ENDING):
        driver.run(ChangeInstances((InstanceChange("name-n1", "cpu", state),)))
    assert DrainPlanner().due(driver.machine, driver.now_ms) == c.MoveSandboxes("n1", ("s1",), True)


def test_a_runtime_without_files_in_its_steps_gets_no_restorable_sandbox() -> None:
    driver = Driver()
    driver.run(register("n1", runtimes=(RuntimeRow("vm", True, capabilities=("volumes",)),)))
    driver.run(create(on_node_loss=OnNodeLoss.RESTORE, history_ms=1000))
    schedule(driver)
    assert driver.sandbox().state is S.PENDING
    view = NodeView(driver.machine.find_node("n1"), NO_RESOURCES, "")
    assert "--on-node-loss restore" in view.refusal(shape_of(driver.sandbox().spec, ""))


async def test_a_repeated_create_does_not_delete_a_saved_sandbox_that_no_node_can_resume() -> None:
    driver = saved(with_copy=True)
    lose(driver)
    driver.run(c.ResumeSandbox("", b"", "s1"))
    explanation = c.Explanation(("s1",), "no node can run it", (), NO_SUITABLE_NODE)
    driver.run(c.AssignSandboxes(explanations=(explanation,)))
    leader = Leader()
    leader.machine = driver.machine
    leader.log = driver.log
    waiter = SandboxWaiter(leader.api)
    with pytest.raises(WrongStateError, match="no node can run it"):
        await wait_created(leader.api, waiter, leader.sandbox(), 1e12, waits_for_node=False)
    assert leader.sandbox().state is S.PENDING


def test_lost_writes_do_not_change_a_deleted_sandbox() -> None:
    driver = saved(with_copy=True)
    lose(driver)
    deleted = driver.run_one(c.DeleteSandbox("", b"", "s1")).sandbox
    driver.run(DistrustCopies())
    assert driver.sandbox() == deleted


def test_a_preemption_is_over_when_a_sandbox_resumes_after_its_node_was_lost() -> None:
    driver = running()
    driver.run(c.PauseSandbox("", b"", "s1"))
    preempt(driver)
    lose(driver)
    driver.run(node("n1", reports=(report(O.SAVED, runtime="vm", memory_format="k"),)), RESUME)
    assert driver.sandbox().state is S.STARTING
    assert driver.sandbox().displaced_by == ""


def test_a_stop_keeps_its_grace_period_while_a_drain_saves_the_sandbox() -> None:
    driver = running()
    driver.run(c.DrainNode("n1", 60_000), c.MoveSandboxes("n1", ("s1",)))
    assert driver.sandbox().state is S.SAVING_TO_QUEUE
    assert driver.run_one(c.StopSandbox("", b"", "s1", 7000)).sandbox.grace_ms == 7000


def test_a_sandbox_that_starts_from_its_copy_is_not_chosen_as_a_victim() -> None:
    driver = saved(with_copy=True)
    lose(driver)
    driver.run(RESUME)
    schedule(driver)
    assert where(driver) == (S.SCHEDULED, "n2")
    driver.run(create("winner", priority=9))
    schedule(driver)
    assert driver.sandbox("winner").claimed_node_id == ""


@pytest.mark.parametrize("is_cut_off", [False, True])
def test_a_failed_start_from_the_copy_keeps_the_copy_and_names_it(is_cut_off: bool) -> None:
    driver = saved(with_copy=True)
    lose(driver)
    driver.run(RESUME)
    schedule(driver)
    failed = report(O.FAILED, placed_epoch=2, epoch=2, reason="DATA_UNAVAILABLE", message="no peer")
    if is_cut_off:
        lose(driver, "n2")
    else:
        driver.run(reports(failed, node_id="n2"))
    for _ in range(2):
        driver.run(node("n2", reports=(failed,)))
        assert where(driver) == (S.FAILED, "n2")
        assert driver.machine.catalogue.named(COPY) is not None
        assert "no peer; `prismctl create --snapshot paused-name-s1-" in driver.sandbox().message


def test_a_copy_does_not_wait_for_a_clock_that_was_set_back() -> None:
    driver = saved()
    assert needing_copy(driver.machine, driver.now_ms - 3_600_000) == [driver.sandbox()]

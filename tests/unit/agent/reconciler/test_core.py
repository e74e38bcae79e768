"""Tests of the reconciler: the actions that follow from assignments and outcomes.

`Convergence` checks that all orders of events lead to the desired state. The other tests are about
reports, fencing and adoption, which it does not check.
"""

import itertools

import hypothesis.strategies as st
import pytest
from hypothesis import settings
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from msgspec.structs import replace

from prism_agent.reconciler.actions import (
    Action,
    CancelPull,
    Delete,
    Pause,
    PullImage,
    Report,
    Resize,
    Resume,
    Save,
    Start,
    Stop,
    UpdateRecord,
)
from prism_agent.reconciler.core import Reconciler
from prism_agent.reconciler.model import BUSY, UP, Desired, Phase, Sandbox
from prism_agent.reconciler.transitions import StartQueue
from tests.rigs.seeds import more
from tests.unit.agent.reconciler.builders import assignment, ready


def test_a_delete_that_waits_for_a_pause_happens_if_the_sandbox_dies_first() -> None:
    reconciler = ready()
    reconciler.assign(1, [assignment(desired=Desired.PAUSED)], complete=False)
    assert reconciler.expired("a", "TTL_EXPIRED", "x") == []
    assert reconciler.died("a", "SUPERVISOR_DIED", "x") == [Delete("a", 5.0)]
    assert reconciler.sandboxes["a"].reason == "TTL_EXPIRED"


@pytest.mark.parametrize("outcome", ["started", "start failed", "pull failed", "died"])
def test_a_newer_start_that_arrives_during_an_action_follows_it(outcome: str) -> None:
    reconciler = Reconciler(4)
    reconciler.assign(1, [assignment()], complete=False)
    if outcome == "pull failed":
        reconciler.image_missing("a")
    elif outcome == "died":
        reconciler.started("a", "r")
        reconciler.assign(1, [assignment(desired=Desired.PAUSED)], complete=False)
    assert reconciler.assign(1, [assignment(start=2)], complete=False) == []
    if outcome == "started":
        assert Stop("a", 5.0) in reconciler.started("a", "r")
        actions = reconciler.stopped("a")
    elif outcome == "start failed":
        actions = reconciler.start_failed("a", "START_FAILED", "x")
    elif outcome == "pull failed":
        actions = reconciler.pull_failed("a", "IMAGE_NOT_FOUND", "x")
    else:
        actions = reconciler.died("a", "SUPERVISOR_DIED", "x")
    assert Start("a") in actions
    assert reconciler.sandboxes["a"].epoch == 2
    reconciler.check()


def test_assignments_that_are_repeated_or_old_are_ignored() -> None:
    reconciler = ready(assignment(placed_epoch=3))
    assert reconciler.assign(2, [assignment(placed_epoch=3)], complete=True) == []
    for term, placed_epoch in ((1, 3), (2, 2)):
        assert (
            reconciler.assign(term, [assignment("a", Desired.DELETED, placed_epoch)], False) == []
        )


def test_a_failed_resume_is_reported_and_not_repeated() -> None:
    reconciler = ready()
    reconciler.assign(1, [assignment(desired=Desired.PAUSED)], False)
    reconciler.paused("a")
    reconciler.assign(1, [assignment()], False)
    assert reconciler.resume_failed("a", "no") == [Report("a")]
    assert reconciler.sandboxes["a"].phase is Phase.PAUSED


def test_an_expired_sandbox_is_not_started_again() -> None:
    reconciler = ready()
    assert reconciler.expired("a", "TTL_EXPIRED", "over") == [Delete("a", 5.0)]
    assert reconciler.assign(1, [assignment(start=2)], False) == []
    assert reconciler.deleted("a") == [Report("a")]
    assert reconciler.sandboxes["a"].reason == "TTL_EXPIRED"
    assert reconciler.assign(1, [assignment(start=2)], False) == [Report("a")]


def test_an_expired_lease_freezes_only_sandboxes_that_are_rescheduled_and_ends_nothing() -> None:
    reconciler = Reconciler(1)
    wanted = [replace(assignment(name), reschedules=name != "b") for name in "abcd"]
    reconciler.assign(1, wanted, False)
    for name in "ab":
        reconciler.started(name, "r")
    assert reconciler.lease_expired() == [Pause("a")]
    assert reconciler.started("c", "r") == [Report("c"), Pause("c")]
    for name in "ac":
        assert reconciler.paused(name) == [Report(name)]
    # Meanwhile, the leader has given "a" to another node.
    assert reconciler.assign(2, wanted[1:], True) == [Delete("a", 0.0)]
    assert reconciler.lease_regained() == [Start("d"), Resume("c")]


def running_on() -> Reconciler:
    """Return a reconciler without a lease, whose sandbox is isolated."""
    reconciler = ready(replace(assignment(), reschedules=True))
    assert reconciler.lease_expired(["a"]) == []
    return reconciler


def test_an_isolated_sandbox_runs_on_without_a_lease_only_while_it_is_isolated() -> None:
    reconciler = running_on()
    assert reconciler.lease_regained() == []
    assert reconciler.lease_expired() == [Pause("a")]


def test_a_sandbox_that_has_run_on_is_deleted_if_it_has_moved() -> None:
    reconciler = running_on()
    assert reconciler.assign(2, [], True) == [Delete("a", 0.0)]
    assert reconciler.lease_regained() == []


def test_a_sandbox_that_runs_on_is_saved_only_with_a_lease() -> None:
    reconciler = running_on()
    saved = replace(assignment(desired=Desired.SAVED), reschedules=True)
    assert reconciler.assign(2, [saved], True) == [Report("a")]
    assert reconciler.lease_regained() == [Save("a")]


def test_a_sandbox_that_runs_on_can_be_paused_but_resumes_only_with_a_lease() -> None:
    reconciler = running_on()
    running = reconciler.sandboxes["a"].wanted
    assert reconciler.assign(2, [replace(running, desired=Desired.PAUSED)], False) == [Pause("a")]
    reconciler.paused("a")
    assert reconciler.assign(2, [running], False) == []
    assert reconciler.lease_regained() == [Resume("a")]


def test_a_sandbox_that_runs_on_can_be_stopped_but_starts_only_with_a_lease() -> None:
    reconciler = running_on()
    again = replace(assignment(start=2), reschedules=True)
    assert reconciler.assign(2, [again], False) == [Stop("a", 5.0)]
    assert Start("a") not in reconciler.stopped("a")
    assert reconciler.lease_regained() == [Start("a")]


def test_a_sandbox_that_cannot_be_frozen_ends_with_the_lease() -> None:
    reconciler = ready(replace(assignment(), reschedules=True))
    reconciler.lease_expired()
    assert reconciler.pause_failed("a", "no freezer") == [Stop("a", 0.0)]
    assert reconciler.sandboxes["a"].reason == "LEASE_EXPIRED"


def test_adoption_continues_the_action_in_progress() -> None:
    for phase, alive, expected in (
        (Phase.READY, True, []),
        (Phase.READY, False, [Report("a")]),
        (Phase.STARTING, False, [Report("a"), Start("a")]),
        (Phase.STOPPING, True, [Stop("a", 5.0)]),
        (Phase.DELETING, False, [Delete("a", 5.0)]),
        (Phase.STOPPED, False, []),
        (Phase.DELETED, False, []),
        (Phase.PAUSING, True, [Pause("a")]),
        (Phase.RESUMING, True, [Resume("a")]),
        (Phase.PAUSED, False, [Report("a")]),
    ):
        reconciler = Reconciler(4)
        assert reconciler.adopt(Sandbox(assignment(), phase, 1), alive) == expected
        reconciler.check()


def test_a_new_lease_does_not_resume_a_sandbox_that_its_owner_has_paused() -> None:
    reconciler = ready(replace(assignment(), reschedules=True))
    reconciler.assign(1, [assignment(desired=Desired.PAUSED)], False)
    assert reconciler.lease_expired() == []
    assert reconciler.paused("a") == [Report("a")]
    assert reconciler.lease_regained() == [Report("a")]


OTHER_SPEC = replace(assignment(), spec=b"other")


def test_a_failed_resize_does_not_make_a_stop_fail() -> None:
    reconciler = ready()
    reconciler.assign(1, [OTHER_SPEC], False)
    reconciler.resized("a", "in use")
    assert reconciler.assign(1, [assignment(desired=Desired.STOPPED)], False) == [Stop("a", 5.0)]
    assert reconciler.stopped("a") == [Report("a")]
    assert reconciler.sandboxes["a"].phase is Phase.STOPPED
    again = replace(assignment(start=2), spec=b"third")
    assert reconciler.assign(1, [again], False) == [Resize("a"), Report("a"), Start("a")]


def test_sandbox_waits_for_its_image_without_delaying_others() -> None:
    reconciler = Reconciler(1)
    reconciler.assign(1, [assignment("a"), assignment("b")], False)
    assert reconciler.image_missing("a") == [Start("b"), Report("a"), PullImage("a")]
    assert reconciler.pull_progressed("a", "1 of 2 MB") == [Report("a")]
    assert reconciler.pull_progressed("a", "1 of 2 MB") == []
    sandbox = reconciler.sandboxes["a"]
    assert sandbox.reason == "PULLING_IMAGE"
    assert sandbox.message == "1 of 2 MB"
    reconciler.started("b", "r")
    assert reconciler.pulled("a") == [Report("a"), Start("a")]
    assert reconciler.started("a", "r") == [Report("a")]
    assert sandbox.reason == ""
    assert sandbox.message == ""


def test_a_sandbox_that_has_run_keeps_its_files_if_it_cannot_get_what_it_mounts() -> None:
    reconciler = Reconciler(4)
    reconciler.assign(1, [assignment(start=2)], False)
    reconciler.image_missing("a")
    assert reconciler.pull_failed("a", "IMAGE_NODE_LOST", "no node has it") == [Report("a")]
    assert reconciler.sandboxes["a"].phase is Phase.STOPPED


def test_end_of_a_sandbox_cancels_its_pull() -> None:
    reconciler = Reconciler(4)
    for desired, actions in (
        (Desired.DELETED, [CancelPull("a"), Delete("a", 5.0)]),
        (Desired.STOPPED, [CancelPull("a"), Report("a")]),
    ):
        reconciler.assign(1, [assignment()], False)
        reconciler.image_missing("a")
        assert reconciler.assign(1, [assignment(desired=desired)], False) == actions
        assert reconciler.pulled("a") == reconciler.pull_failed("a", "X", "x") == []
        assert reconciler.sandboxes["a"].reason == ""
        del reconciler.sandboxes["a"]


class Convergence(RuleBasedStateMachine):
    """Assignments, outcomes and failures in random order: all desired states are reached."""

    @initialize(starts_max=st.integers(1, 3))
    def begin(self, starts_max: int) -> None:
        self.reconciler = Reconciler(starts_max)
        self.in_progress: dict[str, Action] = {}
        self.placed_epochs: dict[str, int] = {}
        #: The spec whose limits are set, by sandbox, and the sandboxes with a resize in progress.
        self.limits_set: dict[str, bytes] = {}
        self.resizing: set[str] = set()
        self.pulling: set[str] = set()

    def perform(self, actions: list[Action]) -> None:
        for action in actions:
            if isinstance(action, Start | Stop | Pause | Resume | Save | Delete):
                assert action.sandbox_id not in self.in_progress, "two actions are in progress"
                self.in_progress[action.sandbox_id] = action
            if isinstance(action, PullImage):
                assert action.sandbox_id not in self.pulling, "two pulls are in progress"
                self.pulling.add(action.sandbox_id)
            elif isinstance(action, CancelPull):
                self.pulling.discard(action.sandbox_id)
            sandbox = self.reconciler.sandboxes.get(action.sandbox_id)
            if sandbox is not None and isinstance(action, Start):
                self.limits_set[action.sandbox_id] = sandbox.wanted.spec
            elif sandbox is not None and isinstance(action, Resize) and sandbox.phase in UP:
                self.resizing.add(action.sandbox_id)

    @rule(
        name=st.sampled_from("abc"),
        placed_epoch=st.integers(1, 3),
        start=st.integers(1, 3),
        desired=st.sampled_from(Desired),
        complete=st.booleans(),
        spec=st.sampled_from([b"spec", b"other"]),
    )
    def assign(
        self,
        name: str,
        placed_epoch: int,
        start: int,
        desired: Desired,
        complete: bool,
        spec: bytes,
    ) -> None:
        wanted = assignment(name, desired, placed_epoch, start)
        if wanted.spec:
            wanted = replace(wanted, spec=spec)
        self.perform(self.reconciler.assign(1, [wanted], complete))

    @precondition(lambda self: self.resizing)
    @rule(data=st.data(), good=st.booleans())
    def resize(self, data: st.DataObject, good: bool) -> None:
        name = data.draw(st.sampled_from(sorted(self.resizing)))
        if good:
            self.set_limits(name)
        else:
            self.perform(self.reconciler.resized(name, "in use"))

    def set_limits(self, name: str) -> None:
        self.resizing.discard(name)
        sandbox = self.reconciler.sandboxes.get(name)
        if sandbox is not None and sandbox.phase in UP:
            self.limits_set[name] = sandbox.wanted.spec
        self.perform(self.reconciler.resized(name, None))

    @precondition(lambda self: self.in_progress)
    @rule(data=st.data(), good=st.booleans(), has_image=st.booleans())
    def finish(self, data: st.DataObject, good: bool, has_image: bool) -> None:
        name = data.draw(st.sampled_from(sorted(self.in_progress)))
        match self.in_progress.pop(name):
            case Start() if not has_image:
                self.perform(self.reconciler.image_missing(name))
            case Start() if good:
                self.perform(self.reconciler.started(name, "r"))
            case Start():
                self.perform(self.reconciler.start_failed(name, "START_FAILED", "no"))
            case Pause() if good:
                self.perform(self.reconciler.paused(name))
            case Pause():
                self.perform(self.reconciler.pause_failed(name, "no"))
            case Resume() if good:
                self.perform(self.reconciler.resumed(name))
            case Resume():
                self.perform(self.reconciler.resume_failed(name, "no"))
            case Save() if good:
                self.perform(self.reconciler.saved(name))
            case Save(is_paused=is_paused):
                self.perform(self.reconciler.save_failed(name, "no", is_paused=is_paused))
            case Stop():
                self.perform(self.reconciler.stopped(name))
            case Delete():
                self.perform(self.reconciler.deleted(name))

    @precondition(lambda self: self.pulling)
    @rule(data=st.data(), good=st.booleans())
    def end_pull(self, data: st.DataObject, good: bool) -> None:
        name = data.draw(st.sampled_from(sorted(self.pulling)))
        self.perform(self.reconciler.pull_progressed(name, "1 of 2 MB"))
        self.pulling.remove(name)
        if good:
            self.perform(self.reconciler.pulled(name))
        else:
            self.perform(self.reconciler.pull_failed(name, "IMAGE_NOT_FOUND", "no"))

    @rule(
        name=st.sampled_from("abc"),
        kind=st.sampled_from(["died", "expired", "acknowledged"]),
    )
    def event(self, name: str, kind: str) -> None:
        if kind == "acknowledged":
            self.perform(self.reconciler.acknowledged(name))
        elif kind == "died":
            if name in self.in_progress:
                # The monitor reports the end of a sandbox after the action in progress.
                return
            self.perform(self.reconciler.died(name, "SUPERVISOR_DIED", "x"))
        else:
            self.perform(self.reconciler.expired(name, "TTL_EXPIRED", "x"))

    @rule()
    def lose_lease(self) -> None:
        self.perform(self.reconciler.lease_expired())

    @rule()
    def expire_lease_with_isolated_sandboxes(self) -> None:
        sandboxes = self.reconciler.sandboxes
        isolated = [name for name, each in sandboxes.items() if each.phase is Phase.READY]
        self.perform(self.reconciler.lease_expired(isolated))

    @rule()
    def regain_lease(self) -> None:
        self.perform(self.reconciler.lease_regained())

    @invariant()
    def invariants_hold(self) -> None:
        self.reconciler.check()
        for name, each in self.reconciler.sandboxes.items():
            if each.phase is Phase.READY and self.reconciler.is_fenced(each.wanted):
                assert name in self.reconciler.unfrozen
            busy = each.phase in BUSY
            assert busy == (name in self.in_progress), (name, each, self.in_progress)
            assert (each.phase is Phase.PULLING) == (name in self.pulling), (name, each)
            assert each.placed_epoch >= self.placed_epochs.get(name, 0)
            self.placed_epochs[name] = each.placed_epoch
        for name in set(self.placed_epochs) - self.reconciler.sandboxes.keys():
            del self.placed_epochs[name]

    def teardown(self) -> None:
        for name in sorted(self.pulling):
            self.pulling.discard(name)
            self.perform(self.reconciler.pulled(name))
        for _ in itertools.repeat(None, 50):
            if not self.in_progress:
                break
            name = sorted(self.in_progress)[0]
            outcome = {
                Start: lambda name: self.reconciler.started(name, "r"),
                Pause: self.reconciler.paused,
                Resume: self.reconciler.resumed,
                Save: self.reconciler.saved,
                Stop: self.reconciler.stopped,
                Delete: self.reconciler.deleted,
            }[type(self.in_progress.pop(name))]
            self.perform(outcome(name))
        assert not self.in_progress, "the actions never end"
        for name in sorted(self.resizing):
            self.set_limits(name)
        for each in self.reconciler.sandboxes.values():
            assert each.phase not in BUSY | {Phase.QUEUED}
            if each.phase in UP:
                assert self.limits_set[each.sandbox_id] == each.wanted.spec
                assert each.reason != "LIMITS_NOT_HELD"
            if each.phase in UP and each.wanted.desired is Desired.SAVED:
                assert each.reason == "PAUSE_FAILED"
                continue
            assert not (
                each.has_memory and each.wanted.desired is Desired.STOPPED
            ) or each.phase in (Phase.FAILED, Phase.DELETED)
            if each.phase is Phase.READY:
                failed = each.reason == "PAUSE_FAILED"
                assert each.wanted.desired is (Desired.PAUSED if failed else Desired.RUNNING)
            if each.phase is Phase.PAUSED and each.reason != "RESUME_FAILED":
                assert each.wanted.desired is Desired.PAUSED


@pytest.mark.parametrize("examples", [20, more(100)])
def test_a_node_converges_after_any_events(examples: int) -> None:
    limits = settings(max_examples=examples, stateful_step_count=30, deadline=None)
    run_state_machine_as_test(Convergence, settings=limits)


def test_a_stop_that_overtakes_a_start_reports_the_epoch() -> None:
    """The leader ignores reports with a lower epoch than that of its assignment."""
    reconciler = Reconciler(1)
    reconciler.assign(1, [assignment("a"), assignment("b")], False)
    assert reconciler.sandboxes["b"].phase is Phase.QUEUED
    assert reconciler.assign(1, [assignment("b", Desired.STOPPED)], False) == [Report("b")]
    assert reconciler.sandboxes["b"].epoch == 1

    reconciler.started("a", "r")
    # The agent has missed a stop and a start before this stop.
    assert reconciler.assign(1, [assignment("a", Desired.STOPPED, start=2)], False) == [
        Stop("a", 5.0)
    ]
    reconciler.stopped("a")
    assert reconciler.sandboxes["a"].epoch == 2


def test_adoption_after_the_lease_does_not_start_rescheduled_sandboxes() -> None:
    reconciler = Reconciler(4, fenced=True)
    moves = replace(assignment("a"), reschedules=True)
    assert reconciler.adopt(Sandbox(moves, Phase.STARTING, 1), alive=False) == [Report("a")]
    assert reconciler.sandboxes["a"].phase is Phase.QUEUED
    stays = reconciler.adopt(Sandbox(assignment("b"), Phase.QUEUED), alive=False)
    assert Start("b") in stays


def test_projects_start_their_sandboxes_in_turn() -> None:
    queue = StartQueue()
    for name in ("a0", "a1", "a2", "a3", "b0", "b1"):
        queue.append(name, name[0])
    queue.remove("a1")
    assert [queue.pop() for _ in range(len(queue))] == ["a0", "b0", "a2", "b1", "a3"]


@pytest.mark.parametrize("desired", [Desired.STOPPED, Desired.SAVED])
def test_a_sandbox_without_processes_gets_its_new_deadline(desired: Desired) -> None:
    reconciler = ready(replace(assignment(), expire_time_s=100.0))
    later = replace(assignment(desired=desired), expire_time_s=900.0)
    assert UpdateRecord("a") in reconciler.assign(1, [later], False)
    assert reconciler.sandboxes["a"].wanted.expire_time_s == 900.0


def test_limits_that_are_not_held_stay_reported_across_a_pause() -> None:
    reconciler = ready()
    reconciler.assign(1, [OTHER_SPEC], False)
    reconciler.resized("a", "applies at the next start")
    reconciler.assign(1, [assignment(desired=Desired.PAUSED)], False)
    reconciler.paused("a")
    reconciler.assign(1, [OTHER_SPEC], False)
    reconciler.resumed("a")
    assert reconciler.sandboxes["a"].reason == "LIMITS_NOT_HELD"


@pytest.mark.parametrize("phase", [Phase.READY, Phase.PAUSING, Phase.RESUMING])
def test_adoption_sets_limits_that_are_not_held(phase: Phase) -> None:
    sandbox = Sandbox(assignment(), phase, 1, reason="LIMITS_NOT_HELD")
    assert Resize("a") in Reconciler(4).adopt(sandbox, True)


def test_a_failed_resize_is_not_the_reason_of_a_delete() -> None:
    reconciler = ready()
    reconciler.assign(1, [OTHER_SPEC], False)
    reconciler.resized("a", "in use")
    reconciler.assign(1, [assignment(desired=Desired.DELETED)], False)
    assert reconciler.sandboxes["a"].reason == ""

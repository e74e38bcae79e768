"""A restore discards files once, and only after its snapshot is usable."""

import pytest
from msgspec.structs import replace

from prism_agent.reconciler.actions import (
    Delete,
    Discard,
    PrepareRestore,
    Report,
    Start,
    Stop,
)
from prism_agent.reconciler.core import Reconciler
from prism_agent.reconciler.model import Desired, Phase, Sandbox, WantedRestore
from tests.unit.agent.reconciler.builders import assignment, ready

STEP = WantedRestore("snapshot://@1", b"new spec")
RESTORE = replace(assignment(start=2), restore=STEP)


def preparing(*, reschedules: bool = False) -> Reconciler:
    reconciler = ready(replace(assignment(), reschedules=reschedules))
    wanted = replace(RESTORE, reschedules=reschedules)
    assert reconciler.assign(1, [wanted], False) == [PrepareRestore("a", 2, STEP)]
    return reconciler


def test_an_assignment_that_is_sent_again_does_not_restore_again() -> None:
    reconciler = preparing()
    assert reconciler.assign(1, [RESTORE], False) == []
    assert reconciler.restore_prepared("a", 2, None) == [Discard("a")]
    assert reconciler.assign(1, [RESTORE], False) == []
    assert reconciler.discarded("a") == [Report("a"), Start("a")]
    reconciler.started("a", "r")
    assert reconciler.assign(1, [RESTORE], False) == []
    sandbox = reconciler.sandboxes["a"]
    assert sandbox.wanted.pin == STEP.pin
    assert sandbox.wanted.spec == STEP.spec
    assert sandbox.epoch == sandbox.restored_epoch == 2


def test_a_paused_sandbox_stays_paused_after_a_failure() -> None:
    reconciler = ready()
    reconciler.assign(1, [assignment("a", Desired.PAUSED)], False)
    reconciler.paused("a")
    reconciler.assign(1, [RESTORE], False)
    assert reconciler.restore_prepared("a", 2, "no node has it") == [Report("a")]
    assert reconciler.assign(1, [RESTORE], False) == []
    sandbox = reconciler.sandboxes["a"]
    assert sandbox.phase == Phase.PAUSED
    assert sandbox.wanted.spec == b"spec"
    assert sandbox.epoch == 2
    assert sandbox.restored_epoch == 0


def test_a_stop_before_the_decision_keeps_the_files() -> None:
    reconciler = preparing()
    assert reconciler.assign(1, [assignment("a", Desired.STOPPED, start=2)], False) == [
        Stop("a", 5.0)
    ]
    reconciler.stopped("a")
    assert reconciler.restore_prepared("a", 2, None) == []
    reconciler.assign(1, [replace(RESTORE, epoch=3)], False)
    assert reconciler.restore_prepared("a", 2, None) == []


@pytest.mark.parametrize(
    ("desired", "action"), [(Desired.STOPPED, Report("a")), (Desired.DELETED, Delete("a", 5.0))]
)
def test_a_stop_or_delete_after_the_decision_waits(desired: Desired, action: object) -> None:
    reconciler = preparing()
    reconciler.restore_prepared("a", 2, None)
    assert reconciler.assign(1, [assignment("a", desired, start=2)], False) == []
    assert reconciler.discarded("a") == [action]
    assert reconciler.sandboxes["a"].wanted.pin == STEP.pin


@pytest.mark.parametrize("is_decided", [False, True])
def test_no_restore_starts_a_sandbox_that_may_run_elsewhere(*, is_decided: bool) -> None:
    reconciler = preparing(reschedules=True)
    if is_decided:
        reconciler.restore_prepared("a", 2, None)
    reconciler.lease_expired()
    if not is_decided:
        reconciler.paused("a")
        reconciler.restore_prepared("a", 2, None)
    assert reconciler.discarded("a") == [Report("a")]
    assert reconciler.lease_regained() == [Start("a")]


@pytest.mark.parametrize("is_fenced", [False, True])
def test_a_restarted_agent_finishes_a_restore(*, is_fenced: bool) -> None:
    reconciler = Reconciler(1, fenced=is_fenced)
    wanted = replace(RESTORE.restored(), reschedules=True)
    assert reconciler.adopt(Sandbox(wanted, Phase.RESTORING, 2), False) == [Discard("a")]
    assert (Start("a") in reconciler.discarded("a")) is not is_fenced


def test_a_sandbox_whose_copy_fails_can_be_started_again() -> None:
    reconciler = preparing()
    reconciler.restore_prepared("a", 2, None)
    reconciler.discarded("a")
    reconciler.image_missing("a")
    reconciler.pull_failed("a", "IMAGE_FAILED", "no space")
    assert reconciler.sandboxes["a"].phase is Phase.STOPPED

"""A restore pins its snapshot, and changes the image only when the node says that it has."""

from typing import Any

import pytest

from prism_control.encoding.rows import assignment_proto
from prism_control.state import commands as c
from prism_control.state.model import DesiredState, ObservedState, SandboxState
from prism_control.state.results import Ok, RefusalKind
from prism_control.state.specs import OnNodeLoss
from tests.rigs.state_builders import Driver, create, register, restored

S = SandboxState
O = ObservedState  # noqa: E741


class State(Driver):
    """A sandbox of the image `old`, and the snapshot `step`, which has another image."""

    def __init__(self, state: SandboxState = S.READY, **changes: Any) -> None:
        super().__init__()
        self.run(register())
        self.old = self.save("app:1")
        self.create_in_state(S.READY if state is S.PAUSED else state, image="app:1", **changes)
        if state is S.PAUSED:
            self.run(c.PauseSandbox("", b"", "s1"))
            self.report(O.PAUSED)
        self.remove(self.old)
        self.step = self.save("snapshot://step", base="sha256:2")

    def restore(self, request_id: str = "") -> Any:
        return self.run_one(c.RestoreSandbox(request_id, b"f", "s1", self.step.reference))

    def succeed(self, state: ObservedState = O.READY) -> None:
        self.report(state, restored_epoch=self.sandbox().epoch)

    def live(self) -> set[str]:
        return set(self.machine.catalogue.rows)


@pytest.mark.parametrize("before", [S.READY, S.PAUSED, S.STOPPED, S.SAVED])
def test_both_objects_stay_until_the_node_has_replaced_the_files(before):
    state = State(before)
    asked = state.restore().sandbox
    state.machine = restored(state.machine)
    state.remove(state.step)
    state.report(O.READY, epoch=asked.epoch - 1)
    assert state.sandbox().state is S.STARTING
    assert state.live() == {state.old.reference, state.step.reference, state.step.parent}
    sent = assignment_proto(state.sandbox())
    assert sent.pin == state.old.reference
    assert sent.restore.pin == state.step.reference
    assert not sent.resumes

    state.succeed(O.STARTING)
    assert state.live() == {state.step.reference, state.step.parent}
    state.succeed()
    row = state.sandbox()
    assert row.state == S.READY
    assert row.spec.image == "snapshot://step"
    assert row.message == ""
    assert row.image_digest == "sha256:2"
    assert row.restored_epoch == asked.epoch
    sent = assignment_proto(row)
    assert sent.pin == state.step.reference
    assert sent.spec.without_memory
    assert not sent.HasField("restore")


@pytest.mark.parametrize("name", ["READY", "PAUSED", "STOPPED", "SAVED"])
def test_after_a_failure_the_sandbox_is_as_before(name):
    state = State(S[name])
    before = state.sandbox()
    state.restore()
    state.remove(state.step)
    state.report(O[name], restore_failure="no node has it")
    row = state.sandbox()
    for field in ("state", "desired", "spec", "pin", "message", "saved", "restored_epoch"):
        assert getattr(row, field) == getattr(before, field)
    assert row.failed_restore is not None
    assert row.failed_restore.message == "no node has it"
    assert state.live() == {state.old.reference}


def test_a_repeated_request_does_not_restore_again():
    state = State()
    first = state.restore("once")
    state.succeed()
    done = state.sandbox()
    state.remove(state.step)
    assert state.restore("once") == first
    assert state.sandbox() == done


@pytest.mark.parametrize("has_replaced", [False, True])
def test_the_node_decides_whether_a_stop_has_come_first(has_replaced):
    state = State()
    count = state.restore().sandbox.epoch
    state.run(c.StopSandbox("", b"", "s1"))
    state.report(O.STOPPED, restored_epoch=count if has_replaced else 0)
    row = state.sandbox()
    assert row.state == S.STOPPED
    assert row.desired == DesiredState.STOPPED
    assert row.restore is None
    assert row.pin == (state.step if has_replaced else state.old).reference


def test_a_sandbox_that_loses_its_node_begins_anew_from_the_snapshot():
    state = State(on_node_loss=OnNodeLoss.RESCHEDULE)
    state.restore()
    state.run(c.LoseNode("n1", "i1", 0))
    row = state.sandbox()
    assert row.state == S.PENDING
    assert row.pin == state.step.reference
    assert row.restore is None


def test_a_restore_goes_on_when_a_lost_node_returns():
    state = State()
    state.restore()
    state.run(c.LoseNode("n1", "i1", 0), register(reports=(c.Report("s1", 1, O.READY),)))
    assert state.sandbox().state is S.STARTING
    assert assignment_proto(state.sandbox()).restore.pin == state.step.reference


def test_a_deleted_sandbox_gives_up_the_snapshot():
    state = State()
    state.restore()
    state.remove(state.step)
    state.run(c.DeleteSandbox("", b"", "s1"))
    state.report(O.DELETED, epoch=1)
    assert state.live() == set()


def test_the_snapshot_of_another_project_is_refused():
    state = State()
    state.add_owners("p.1")
    state.step = state.save("snapshot://p.1/step")
    assert state.restore().kind is RefusalKind.NOT_FOUND


def test_a_stopped_sandbox_needs_room_and_a_node_that_is_not_drained():
    state = State(S.STOPPED)
    (node,) = state.machine.nodes()
    state.run(create("s2", memory_bytes=node.capacity.memory_bytes))
    state.place("s2")
    before = state.sandbox()
    assert state.restore("again").kind is RefusalKind.NO_CAPACITY
    state.run(c.StopSandbox("", b"", "s2"), c.DrainNode("n1"))
    state.report(O.STOPPED, "s2")
    assert "is drained" in state.restore("again").message
    assert state.sandbox() == before
    state.run(c.CordonNode("n1", False))
    assert isinstance(state.restore("again"), Ok)


def test_a_late_report_of_a_restore_does_not_change_a_deleted_sandbox():
    state = State()
    state.restore()
    state.run(c.LoseNode("n1", "i1", 0), c.DeleteSandbox("", b"", "s1"))
    deleted = state.sandbox()
    state.run(register(reports=(c.Report("s1", 1, O.READY, epoch=2, restored_epoch=2),)))
    assert state.sandbox() == deleted

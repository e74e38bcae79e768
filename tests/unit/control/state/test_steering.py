"""Labels, deadlines, pause and resume, and drains."""

from __future__ import annotations

from prism_contract.limits import LABELS_MAX
from prism_control.state import commands as c
from prism_control.state.model import DesiredState, ObservedState, SandboxState
from prism_control.state.results import NodeOk, Ok, RefusalKind
from prism_control.state.specs import OnNodeLoss, pairs
from tests.rigs.state_builders import (
    MIB,
    Driver,
    create,
    register,
    report,
    restored,
    with_env,
)

S = SandboxState


def test_an_update_is_refused_while_deleting_and_with_too_many_labels():
    driver = Driver()
    driver.create_in_state(S.DELETING)
    assert driver.run_one(c.UpdateSandbox("", b"", "s1")).kind is RefusalKind.WRONG_STATE
    assert driver.run_one(c.UpdateSandbox("", b"", "nobody")).kind is RefusalKind.NOT_FOUND
    driver.run(create("s2", labels=pairs({f"k{i}": "v" for i in range(LABELS_MAX)})))
    refused = driver.run_one(c.UpdateSandbox("", b"", "s2", (("more", "v"),)))
    assert refused.kind == RefusalKind.INVALID
    assert refused.field == "labels"


def test_a_failed_pause_or_resume_is_reported_and_can_be_repeated():
    driver = Driver()
    driver.create_in_state(S.READY)
    pause = c.PauseSandbox("", b"", "s1")
    resume = c.ResumeSandbox("", b"", "s1")
    driver.run(pause)
    driver.report(ObservedState.READY, reason="PAUSE_FAILED", message="no cgroup")
    row = driver.sandbox()
    assert row.reason == "PAUSE_FAILED"
    assert row.message == "no cgroup"
    assert row.desired is DesiredState.RUNNING
    # The pause can be requested again, and a late report of the first attempt does not undo it.
    again = driver.run_one(pause).sandbox
    assert again.desired == DesiredState.PAUSED
    assert again.reason == ""
    assert again.revision > row.revision
    driver.report(ObservedState.PAUSED)
    driver.run(resume)
    driver.report(ObservedState.PAUSED, reason="RESUME_FAILED", message="busy")
    assert driver.sandbox().reason == "RESUME_FAILED"
    driver.report(ObservedState.PAUSED, reason="RESUME_FAILED", message="late")
    assert driver.sandbox().message == "busy"
    driver.run(resume)
    driver.report(ObservedState.READY)
    assert driver.sandbox().state == S.READY
    assert driver.sandbox().reason == ""


def test_a_failed_pause_after_a_resume_restores_the_desired_state():
    driver = Driver()
    driver.create_in_state(S.READY)
    driver.run(c.PauseSandbox("", b"", "s1"))
    driver.report(ObservedState.PAUSED)
    driver.run(c.ResumeSandbox("", b"", "s1"), c.PauseSandbox("", b"", "s1"))
    driver.report(ObservedState.READY, reason="PAUSE_FAILED", message="busy")
    row = driver.sandbox()
    assert row.state == S.READY
    assert row.desired == DesiredState.RUNNING
    assert row.reason == "PAUSE_FAILED"


def test_deleting_a_sandbox_long_after_its_stop_leaves_a_tombstone():
    driver = Driver()
    driver.create_in_state(S.STOPPED)
    driver.run(c.DeleteSandbox("", b"", "s1"), after_ms=2 * 3600 * 1000)
    driver.report(ObservedState.DELETED)
    row = driver.machine.sandbox("s1")
    assert row is not None
    assert row.state == S.DELETED
    assert row.end_ms == driver.now_ms


def test_a_refusal_for_lack_of_capacity_is_not_stored():
    driver = Driver()
    driver.create_in_state(S.READY, "s1", memory_bytes=1024 * MIB)
    driver.create_in_state(S.READY, "s2", memory_bytes=1024 * MIB)
    larger = c.UpdateSandbox("r", b"f", "s1", memory_bytes=1500 * MIB)
    assert driver.run_one(larger).kind is RefusalKind.NO_CAPACITY
    driver.report(ObservedState.DELETED, "s2")
    assert isinstance(driver.run_one(larger), Ok)


def test_the_size_of_stored_answers_is_limited(monkeypatch):
    monkeypatch.setattr("prism_control.state.requests.REQUESTS_BYTES_MAX", 100_000)
    driver = Driver()
    driver.run(*(create(f"a{k}", f"a{k}", for_agent=with_env(9200)) for k in range(50)))
    assert driver.machine.is_answered("a0", ""), "equal specs count once"
    driver.machine = restored(driver.machine)
    driver.run(*(create(f"b{k}", f"b{k}", for_agent=with_env(9200, f"OWN{k}")) for k in range(50)))
    assert [k for k in range(50) if driver.machine.is_answered(f"b{k}", "")] == list(range(40, 50))


def test_a_sandbox_that_ended_with_its_lease_is_rescheduled():
    driver = Driver()
    driver.create_in_state(S.READY, "s1", on_node_loss=OnNodeLoss.RESCHEDULE)
    driver.create_in_state(S.READY, "s2")
    driver.create_in_state(S.STOPPING, "s3", on_node_loss=OnNodeLoss.RESCHEDULE)
    # It is not rescheduled while its processes may still run.
    driver.report(ObservedState.STOPPING, "s1", reason="LEASE_EXPIRED")
    assert driver.sandbox("s1").state is S.READY
    ended = [report(ObservedState.FAILED, f"s{n}", reason="LEASE_EXPIRED") for n in (1, 2, 3)]
    driver.run(register(reports=tuple(ended), incarnation="i2"))
    again = driver.sandbox("s1")
    assert again.state == S.PENDING
    assert again.placed_epoch == 2
    # Not rescheduled: s2 has no such policy, and s3 was already stopping.
    assert driver.sandbox("s2").state == S.FAILED
    assert driver.sandbox("s3").state == S.FAILED


def draining_node() -> Driver:
    driver = Driver()
    driver.create_in_state(S.READY, "s1", on_node_loss=OnNodeLoss.RESCHEDULE)
    driver.create_in_state(S.READY, "s2")
    driver.run(MOVE)
    assert driver.events == [], "the node is not draining yet"
    result = driver.run_one(c.DrainNode("name-n1", 5000))
    assert isinstance(result, NodeOk)
    assert result.node.cordoned
    return driver


MOVE = c.MoveSandboxes("n1", ("s1", "s2", "nobody"))


def test_a_drain_in_a_log_before_version_3_still_reschedules_and_deletes():
    driver = draining_node()
    driver.run(MOVE)
    moving = driver.sandbox("s1")
    stays = driver.sandbox("s2")
    assert moving.state == S.STOPPING_TO_RESCHEDULE
    assert moving.desired == DesiredState.STOPPED
    assert moving.reason == "NODE_DRAINED"
    assert stays.state is S.READY
    # There are never two copies: it is placed again only when its node has reported its end.
    for observed in (ObservedState.READY, ObservedState.STOPPING):
        driver.report(observed)
        assert driver.sandbox().state == S.STOPPING_TO_RESCHEDULE
        assert driver.sandbox().placed_epoch == 1
    driver.report(ObservedState.STOPPED)
    moved = driver.sandbox("s1")
    assert moved.state == S.PENDING
    assert moved.placed_epoch == 2
    assert moved.node_id == ""
    driver.run(MOVE, after_ms=5000)
    ended = driver.sandbox("s2")
    assert ended.state == S.DELETING
    assert ended.reason == "NODE_DRAINED"


def test_a_moving_sandbox_outlives_the_deadline_and_is_rescheduled_if_its_node_is_lost():
    driver = draining_node()
    driver.run(MOVE)
    driver.run(MOVE, after_ms=9000)
    driver.run(c.LoseNode("n1", "i1", driver.now_ms))
    assert driver.sandbox("s1").state == S.PENDING
    assert driver.sandbox("s1").placed_epoch == 2


def test_a_sandbox_that_is_stopped_while_it_moves_remains_stopped():
    driver = draining_node()
    driver.run(MOVE)
    assert driver.run_one(c.StopSandbox("", b"", "s1")).sandbox.state is S.STOPPING
    driver.report(ObservedState.STOPPED)
    row = driver.sandbox("s1")
    assert row.state == S.STOPPED
    assert row.placed_epoch == 1
    assert row.node_id == "n1"


def test_a_drain_continues_after_a_registration_until_uncordon():
    driver = Driver()
    driver.run(register())
    driver.run(c.DrainNode("n1", 5000))
    driver.run(register(incarnation="i2"))
    node = driver.machine.find_node("n1")
    assert node.cordoned
    assert node.drain_ms
    driver.run(c.CordonNode("n1", cordoned=True))
    assert driver.machine.find_node("n1").drain_ms == node.drain_ms
    driver.run(c.CordonNode("n1", cordoned=False))
    node = driver.machine.find_node("n1")
    assert not node.cordoned
    assert not node.drain_ms
    assert driver.run_one(c.DrainNode("nobody")).kind is RefusalKind.NOT_FOUND

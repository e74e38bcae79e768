"""Behaviour of the state machine for users, agents and the leader."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from prism_contract.errors import AmbiguousError, CompactedError, NotFoundError
from prism_control.state import commands as c
from prism_control.state import requests, tables
from prism_control.state.events import EventRing, NodeRemoved
from prism_control.state.model import DesiredState, ObservedState, SandboxState
from prism_control.state.node_handlers import LOST_NODE_KEPT_MS
from prism_control.state.nodes import NodeState
from prism_control.state.projects import NO_QUOTA, CreateProject, DeleteProject
from prism_control.state.results import Assigned, RefusalKind, Refused
from prism_control.state.specs import OnNodeLoss, ResourceAmounts
from tests.rigs.state_builders import (
    MIB,
    Driver,
    create,
    register,
    report,
    reports,
    restored,
)


@pytest.fixture
def driver() -> Driver:
    return Driver()


# ── Request ids ──────────────────────────────────────────────────────────────────────────────


def test_a_repeated_request_returns_the_first_result_even_after_changes(driver):
    first = driver.run_one(create("s1", "r1", ttl_ms=60_000))
    driver.run(register())
    driver.place()
    again = driver.run_one(create("s2", "r1", name="name-s1", ttl_ms=60_000), after_ms=500)
    assert again == first
    assert again.sandbox.state is SandboxState.PENDING
    assert driver.machine.sandbox("s2") is None
    assert driver.events == []


def test_a_request_id_with_other_contents_or_of_another_command_is_refused(driver):
    driver.create_in_state(SandboxState.READY)
    driver.run(c.StopSandbox("r", b"f", "s1"))
    for command in (c.StopSandbox("r", b"other", "s1"), c.DeleteSandbox("r", b"f", "s1")):
        error = driver.run_one(command).error()
        assert error.reason == "REQUEST_ID_REUSED"
        assert error.field == "request_id"
    assert driver.sandbox().state is SandboxState.STOPPING


def test_request_ids_are_removed_after_an_hour_in_small_steps_or_above_the_limit(
    driver, monkeypatch
):
    def kept() -> list[int]:
        return [k for k in range(100) if driver.machine.is_answered(f"r{k}", "")]

    driver.run(*(create(f"s{k}", f"r{k}") for k in range(100)))
    driver.run(after_ms=3_600_000 - 1)
    assert len(kept()) == 100
    monkeypatch.setattr(requests, "REQUESTS_MAX", 90)
    driver.run()
    assert kept() == list(range(10, 100))
    driver.run(after_ms=2)
    assert 0 < len(kept()) < 90
    driver.run()
    assert kept() == []


def test_a_project_with_many_request_ids_keeps_the_surplus_for_five_minutes(driver, monkeypatch):
    monkeypatch.setattr(requests, "PROJECT_IDS_MAX", 10)
    driver.run(*(create(f"s{k}", f"r{k}") for k in range(30)))
    for after_ms, first in ((300_000 - 1, 0), (1, 20), (3_000_000, 20)):
        driver.run(after_ms=after_ms)
        kept = [k for k in range(30) if driver.machine.is_answered(f"r{k}", "")]
        assert kept == list(range(first, 30))


def test_time_does_not_decrease_under_a_leader_with_an_earlier_clock(driver):
    driver.run(create("s1"))
    highest_ms = driver.now_ms
    row = driver.run_one(create("s2", ttl_ms=5000), after_ms=-3_600_000).sandbox
    assert driver.machine.now_ms == row.create_ms == highest_ms
    assert row.expire_ms == highest_ms + 5000
    assert driver.run_one(create("s3"), after_ms=3_600_001).sandbox.create_ms == highest_ms + 1


# ── Delete, stop, start ──────────────────────────────────────────────────────────────────────


def test_a_second_delete_can_only_shorten_the_grace_period(driver):
    driver.create_in_state(SandboxState.DELETING)
    assert driver.run_one(c.DeleteSandbox("", b"", "s1", grace_ms=9000)).sandbox.grace_ms == 5000
    assert driver.events == []
    assert driver.run_one(c.DeleteSandbox("", b"", "s1", force=True)).sandbox.grace_ms == 0


def test_a_late_report_of_an_earlier_start_is_ignored(driver):
    driver.create_in_state(SandboxState.STOPPED)
    driver.run(c.StartSandbox("", b"", "s1"))
    driver.report(ObservedState.STOPPED, epoch=1)
    assert driver.sandbox().state is SandboxState.STARTING
    driver.report(ObservedState.READY, epoch=2)
    assert driver.sandbox().state is SandboxState.READY


# ── Placement ────────────────────────────────────────────────────────────────────────────────


def test_a_placement_is_refused_if_the_node_cannot_accept_it(driver):
    driver.run(create("s1"), create("s2", memory_bytes=4096 * MIB), register())
    place = c.AssignSandboxes(
        (
            c.Placement("s1", 2, "n1"),  # another placement
            c.Placement("s1", 1, "nowhere"),
            c.Placement("gone", 1, "n1"),
            c.Placement("s2", 1, "n1"),  # not enough memory
        )
    )
    assert driver.run_one(place) == Assigned(("s1", "s1", "gone", "s2"))
    driver.run(c.CordonNode("n1", True))
    assert driver.place() == Assigned(("s1",))
    driver.run(c.CordonNode("name-n1", False), c.SuspectNode("n1", "i1", 5))
    assert driver.place() == Assigned(("s1",))
    driver.run(c.ReviveNode("n1", "i1", 6))
    assert driver.place() == Assigned()
    row = driver.sandbox()
    assert row.node_id == "n1"
    assert row.node_name == "name-n1"
    assert row.schedule_ms == driver.now_ms


@pytest.mark.parametrize("resource", ["cpu_millicores", "memory_bytes", "disk_bytes", "slots"])
def test_placement_never_overcommits_a_node(driver, resource):
    for_one = {resource: getattr(create().spec, resource, 1)}
    driver.run(
        register(capacity=replace(register().capacity, **for_one)), create("s1"), create("s2")
    )
    assert driver.place("s1") == Assigned()
    assert driver.place("s2") == Assigned(("s2",))


# ── Nodes ────────────────────────────────────────────────────────────────────────────────────


def test_the_name_of_a_live_node_cannot_be_used_by_another(driver):
    driver.run(register("n1", name="a"))
    refused = driver.run_one(register("n2", name="a"))
    assert refused.kind == RefusalKind.ALREADY_EXISTS
    assert refused.field == "name"
    driver.run(c.LoseNode("n1", "i1", 5))
    driver.run(register("n2", name="a"))
    assert isinstance(driver.events[0], NodeRemoved)
    assert driver.events[0].revision == driver.machine.revision - 1
    assert driver.machine.node("n1") is None
    assert driver.machine.node("a").id == "n2"
    assert driver.run_one(register("n1", name="a")).kind is RefusalKind.ALREADY_EXISTS


def test_reports_of_an_earlier_incarnation_or_another_node_are_ignored(driver):
    driver.create_in_state(SandboxState.SCHEDULED)
    driver.run(register(incarnation="i2"), register("n2"))
    driver.run(reports(report(ObservedState.READY), node_id="n2"))
    driver.run(reports(report(ObservedState.READY)))
    driver.run(reports(report(ObservedState.READY), node_id="x"))
    stale = reports(report(ObservedState.READY, placed_epoch=0), incarnation="i2")
    driver.run(stale)
    assert driver.sandbox().state is SandboxState.SCHEDULED


def test_a_failed_sandbox_keeps_its_reason_and_is_not_restarted(driver):
    driver.create_in_state(SandboxState.READY)
    driver.report(ObservedState.FAILED, reason="OUT_OF_MEMORY", message="x" * 9999)
    row = driver.sandbox()
    assert row.state == SandboxState.FAILED
    assert row.reason == "OUT_OF_MEMORY"
    assert row.desired == DesiredState.STOPPED
    assert len(row.message) == 500
    assert driver.machine.allocated("n1") == ResourceAmounts(disk_bytes=256 * MIB)


def test_missing_sandboxes_are_lost_unless_the_node_never_acknowledged_them(driver):
    driver.create_in_state(SandboxState.READY, "s1")
    driver.create_in_state(SandboxState.SCHEDULED, "s2")
    driver.create_in_state(SandboxState.DELETING, "s3")
    driver.create_in_state(SandboxState.READY, "s4", on_node_loss=OnNodeLoss.RESCHEDULE)
    driver.create_in_state(SandboxState.FAILED, "s5")
    driver.run(register(incarnation="i2"))
    lost = driver.sandbox("s1")
    assert lost.state == SandboxState.LOST
    assert lost.reason == "NODE_FORGOT"
    assert driver.sandbox("s2").state is SandboxState.SCHEDULED
    assert driver.sandbox("s3").state is SandboxState.DELETED
    assert driver.sandbox("s4").state is SandboxState.PENDING
    assert driver.sandbox("s4").placed_epoch == 2
    assert driver.sandbox("s5").state is SandboxState.FAILED
    assert [row.id for row in driver.machine.sandboxes_on("n1")] == ["s2"]


def test_lost_sandboxes_are_recovered_when_their_node_returns(driver):
    driver.create_in_state(SandboxState.READY, "s1")
    driver.create_in_state(SandboxState.READY, "s2")
    driver.create_in_state(SandboxState.READY, "s3")
    driver.create_in_state(SandboxState.READY, "s4")
    driver.create_in_state(SandboxState.READY, "s5", on_node_loss=OnNodeLoss.RESCHEDULE)
    before = driver.sandbox("s1")
    driver.run(c.StopSandbox("", b"", "s2", 1000), c.LoseNode("n1", "i1", 5))
    assert driver.sandbox("s1").state is SandboxState.LOST
    # Sent before the loss, and committed after it.
    driver.run(reports(report(ObservedState.READY, "s1")))
    assert driver.sandbox("s1").state is SandboxState.LOST
    driver.run(c.DeleteSandbox("", b"", "s4"))
    alive = (report(ObservedState.READY, each) for each in ("s1", "s2", "s4", "s5"))
    driver.run(register(incarnation="i2", reports=(*alive, report(ObservedState.FAILED, "s3"))))
    found = driver.sandbox("s1")
    assert found == replace(before, revision=found.revision, acknowledged=True)
    # The stop from before the loss is carried out now.
    stopping = driver.sandbox("s2")
    assert stopping.state == SandboxState.STOPPING
    assert stopping.desired == DesiredState.STOPPED
    failed = driver.sandbox("s3")
    assert failed.state == SandboxState.FAILED
    assert failed.end_ms == driver.now_ms
    # The node deletes these: one was deleted in the meantime, the other was rescheduled.
    assert driver.sandbox("s4").state is SandboxState.DELETED
    assert driver.sandbox("s5").state == SandboxState.PENDING
    assert driver.sandbox("s5").placed_epoch == 2
    assert [row.id for row in driver.machine.sandboxes_on("n1")] == ["s1", "s2", "s3"]


def test_failed_sandbox_has_its_logs_again_when_its_node_returns(driver):
    before = driver.create_in_state(SandboxState.FAILED, "s1")
    driver.create_in_state(SandboxState.FAILED, "s2")
    driver.run(c.LoseNode("n1", "i1", 5))
    driver.run(c.DeleteSandbox("", b"", "s2"))
    # Another node cannot claim it.
    failed = [report(ObservedState.FAILED, each) for each in ("s1", "s2")]
    driver.run(register("n2", reports=failed))
    assert driver.machine.sandboxes_on("n2") == []
    driver.run(register(incarnation="i2", reports=failed))
    found = driver.sandbox("s1")
    assert found == replace(before, revision=found.revision, node_id="n1")
    assert driver.machine.sandboxes_on("n1") == [found]
    assert driver.sandbox("s2").state is SandboxState.DELETED


def test_commands_from_before_a_loss_are_carried_out_after_it(driver):
    driver.create_in_state(SandboxState.STOPPED, "s1")
    driver.create_in_state(SandboxState.READY, "s2")
    driver.run(c.StartSandbox("", b"", "s1"), c.LoseNode("n1", "i1", 5))
    assert driver.sandbox("s1").state is SandboxState.LOST
    # Its idle timeout had passed. This report may be committed only after the loss.
    driver.run(reports(report(ObservedState.DELETED, "s2", reason="IDLE_TIMEOUT")))
    gone = driver.sandbox("s2")
    assert gone.state == SandboxState.DELETED
    assert gone.reason == "IDLE_TIMEOUT"
    driver.run(register(incarnation="i2", reports=(report(ObservedState.STOPPED, "s1"),)))
    started = driver.sandbox("s1")
    assert started.state == SandboxState.STARTING
    assert started.desired == DesiredState.RUNNING
    assert started.epoch == 2


def test_only_a_lost_node_can_be_forgotten_and_it_may_come_back(driver):
    driver.create_in_state(SandboxState.READY)
    refused = driver.run_one(c.RemoveNode("name-n1"))
    assert isinstance(refused, Refused)
    assert "node name-n1 is READY, not LOST: stop its prism-agent" in refused.message
    driver.run(c.LoseNode("n1", "i1", driver.now_ms))
    driver.run_one(c.RemoveNode("name-n1"))
    assert driver.machine.nodes() == []
    assert driver.sandbox().state is SandboxState.LOST
    driver.run(register(incarnation="i2", reports=(report(ObservedState.READY),)))
    assert driver.machine.node("n1").state is NodeState.READY
    assert driver.sandbox().state is SandboxState.READY


def test_lost_nodes_are_removed_after_a_day(driver):
    driver.run(register("n1"), register("n2"), c.LoseNode("n1", "i1", 5), c.LoseNode("n2", "i1", 5))
    driver.run(register("n2"), after_ms=LOST_NODE_KEPT_MS + 1)
    assert [node.id for node in driver.machine.nodes()] == ["n2"]
    assert driver.machine.node("n2").create_ms < driver.now_ms


# ── Time ─────────────────────────────────────────────────────────────────────────────────────


def test_an_expired_pending_sandbox_is_deleted_immediately(driver):
    driver.run(create("s1", ttl_ms=1000), create("s2"), create("s3", ttl_ms=5000))
    driver.run(c.ExpireSandboxes(("s1", "s2", "s3", "gone")), after_ms=1000)
    (row,) = [event.row for event in driver.events]
    assert row.id == "s1"
    assert row.state == SandboxState.DELETED
    assert row.reason == "TTL_EXPIRED"


def test_tombstones_are_removed_after_an_hour_or_above_the_limit(driver, monkeypatch):
    driver.run(create("s1"), c.DeleteSandbox("", b"", "s1"))
    driver.run(after_ms=tables.TOMBSTONE_KEPT_MS - 1)
    assert driver.sandbox().state is SandboxState.DELETED
    driver.run(after_ms=2)
    assert driver.machine.sandbox("s1") is None
    monkeypatch.setattr(tables, "TOMBSTONES_MAX", 2)
    driver.run(*(create(f"t{k}") for k in range(4)))
    driver.run(*(c.DeleteSandbox("", b"", f"t{k}") for k in range(4)))
    assert [row.id for row in driver.machine.sandboxes()] == ["t2", "t3"]


# ── Reading ──────────────────────────────────────────────────────────────────────────────────


def test_pages_are_correct_after_deleted_rows_were_removed(driver, monkeypatch):
    monkeypatch.setattr(tables, "TOMBSTONES_MAX", 0)
    driver.run(*(create(f"s{k}") for k in range(1112)))
    driver.run(*(c.DeleteSandbox("", b"", f"s{k}") for k in range(4)))
    driver.run(create("s1"))  # an id that was used before: only the new row counts
    assert [row.id for row in driver.machine.list_page(0, 2)[0]] == ["s4", "s5"]
    driver.run(*(c.DeleteSandbox("", b"", f"s{k}") for k in range(4, 1110)))
    rows, after = driver.machine.list_page(0, 9)
    assert [row.id for row in rows] == ["s1110", "s1111", "s1"]
    assert after == 0


def test_sandboxes_and_nodes_are_found_by_unique_prefix(driver):
    driver.run(create("sb-1", name="apple"), create("sb-2", name="apricot"), register("n-1"))
    machine = driver.machine
    assert machine.find_sandbox("app").id == "sb-1"
    assert machine.find_sandbox("sb-2").name == "apricot"
    assert machine.find_sandbox("apricot").id == "sb-2"
    assert machine.find_node("n-").id == machine.find_node("name-").id == "n-1"
    assert machine.find_node("n-1").id == "n-1"
    with pytest.raises(AmbiguousError):
        machine.find_sandbox("ap")
    driver.run(c.DeleteSandbox("", b"", "apple"))
    assert machine.find_sandbox("ap").id == restored(machine).find_sandbox("sb").id == "sb-2"
    for nothing in ("x", ""):
        with pytest.raises(NotFoundError):
            machine.find_sandbox(nothing)
        with pytest.raises(NotFoundError):
            machine.find_node(nothing)


def test_changes_can_be_read_from_a_revision_as_long_as_they_are_kept(driver):
    driver.run(*(create(f"s{k}") for k in range(5)))
    ring = EventRing(0, capacity=3)
    ring.extend(driver.machine.changes_since(0))
    assert [event.revision for event in ring.since(2, 2)] == [3, 4]
    assert ring.since(5, 9) == ring.since(99, 9) == []
    with pytest.raises(CompactedError):
        ring.since(1, 9)


def test_a_refusal_is_stored_for_its_request_id(driver):
    driver.run(create("s1"))
    refused = driver.run_one(create("s2", "r2", name="name-s1"))
    driver.run(c.DeleteSandbox("", b"", "s1"))
    assert driver.run_one(create("s2", "r2", name="name-s1")) == refused


def test_lists_change_with_the_removal_of_a_node_or_a_project(driver):
    driver.run(register("n1"), CreateProject("r1", "team", NO_QUOTA, 1))
    driver.run(c.RemoveNode("n1", force=True))
    assert driver.machine.list_changes["images"] == driver.machine.applied_index
    driver.run(DeleteProject("team"))
    assert driver.machine.list_changes["tokens"] == driver.machine.applied_index

"""Behaviour of the state machine for users, agents and the leader."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from prism_common.errors import AmbiguousError, CompactedError, NotFoundError
from prism_control.state import commands as c
from prism_control.state import search, tables
from prism_control.state.events import EventRing, NodeRemoved
from prism_control.state.model import (
    DesiredState,
    NodeState,
    ObservedState,
    OnNodeLoss,
    PlacementRefusal,
    ResourceAmounts,
    SandboxState,
)
from prism_control.state.node_handlers import LOST_NODE_KEPT_MS
from prism_control.state.results import Applied, Assigned, Ok, RefusalKind, Refused
from prism_control.state.search import SandboxFilter
from tests.unit.control.state.builders import MIB, Driver, create, register, report, reports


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
        assert (error.reason, error.field) == ("REQUEST_ID_REUSED", "request_id")
    assert driver.sandbox().state is SandboxState.STOPPING


def test_request_ids_are_removed_after_an_hour_in_small_steps_or_above_the_limit(
    driver, monkeypatch
):
    def kept() -> list[int]:
        return [k for k in range(100) if driver.machine.is_answered(f"r{k}", "")]

    driver.run(*(create(f"s{k}", f"r{k}") for k in range(100)))
    driver.run(after_ms=tables.REQUEST_KEPT_MS - 1)
    assert len(kept()) == 100
    monkeypatch.setattr(tables, "REQUESTS_MAX", 90)
    driver.run()
    assert kept() == list(range(10, 100))
    driver.run(after_ms=2)
    assert 0 < len(kept()) < 90
    driver.run()
    assert kept() == []


def test_a_refusal_is_stored_for_its_request_id(driver):
    driver.run(create("s1"))
    refused = driver.run_one(create("s2", "r2", name="name-s1"))
    driver.run(c.DeleteSandbox("", b"", "s1"))
    assert driver.run_one(create("s2", "r2", name="name-s1")) == refused


def test_time_does_not_decrease_under_a_leader_with_an_earlier_clock(driver):
    driver.run(create("s1"))
    highest_ms = driver.now_ms
    row = driver.run_one(create("s2", ttl_ms=5000), after_ms=-3_600_000).sandbox
    assert driver.machine.now_ms == row.create_ms == highest_ms
    assert row.expire_ms == highest_ms + 5000
    assert driver.run_one(create("s3"), after_ms=3_600_001).sandbox.create_ms == highest_ms + 1


# ── Create ───────────────────────────────────────────────────────────────────────────────────


def test_a_name_is_unique_until_its_sandbox_is_deleted(driver):
    driver.run(create("s1", name="a"))
    refused = driver.run_one(create("s2", name="a"))
    assert refused.reason == "ALREADY_EXISTS"
    assert refused.error().field == "name"
    driver.run(c.DeleteSandbox("", b"", "a"))
    assert isinstance(driver.run_one(create("s2", name="a")), Ok)
    assert driver.sandbox("a").id == "s2"


# ── Delete, stop, start ──────────────────────────────────────────────────────────────────────


def test_a_second_delete_can_only_shorten_the_grace_period(driver):
    driver.create_in_state(SandboxState.DELETING)
    assert driver.run_one(c.DeleteSandbox("", b"", "s1", grace_ms=9000)).sandbox.grace_ms == 5000
    assert driver.events == []
    assert driver.run_one(c.DeleteSandbox("", b"", "s1", force=True)).sandbox.grace_ms == 0


def test_a_failed_sandbox_of_a_lost_node_is_deleted_immediately(driver):
    driver.create_in_state(SandboxState.FAILED)
    driver.run(c.LoseNode("n1", "i1", 5))
    assert driver.sandbox().state is SandboxState.FAILED
    assert driver.run_one(c.DeleteSandbox("", b"", "s1")).sandbox.state is SandboxState.DELETED


def test_a_late_report_of_an_earlier_start_is_ignored(driver):
    driver.create_in_state(SandboxState.STOPPED)
    driver.run(c.StartSandbox("", b"", "s1"))
    assert driver.report(ObservedState.STOPPED, start_count=1) == Applied(0, 1)
    assert driver.sandbox().state is SandboxState.STARTING
    driver.report(ObservedState.READY, start_count=2)
    assert driver.sandbox().state is SandboxState.READY


def test_a_deletion_by_the_agent_counts_for_any_start(driver):
    driver.create_in_state(SandboxState.STOPPED)
    driver.run(c.StartSandbox("", b"", "s1"))
    driver.report(ObservedState.DELETED, start_count=1, reason="TTL_EXPIRED")
    row = driver.sandbox()
    assert (row.state, row.reason) == (SandboxState.DELETED, "TTL_EXPIRED")


# ── Placement ────────────────────────────────────────────────────────────────────────────────


def test_a_placement_is_refused_if_the_node_cannot_accept_it(driver):
    driver.run(create("s1"), create("s2", memory_bytes=4096 * MIB), register())
    place = c.AssignSandboxes(
        (
            c.Placement("s1", 2, "n1"),  # another generation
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
    assert (row.node_id, row.node_name, row.schedule_ms) == ("n1", "name-n1", driver.now_ms)


@pytest.mark.parametrize("resource", ["cpu_millicores", "memory_bytes", "disk_bytes", "slots"])
def test_placement_never_overcommits_a_node(driver, resource):
    for_one = {resource: getattr(create().spec, resource, 1)}
    driver.run(
        register(capacity=replace(register().capacity, **for_one)), create("s1"), create("s2")
    )
    assert (driver.place("s1"), driver.place("s2")) == (Assigned(), Assigned(("s2",)))


def test_a_pending_sandbox_has_an_explanation_until_it_is_placed(driver):
    driver.run(create("s1"), create("s2"), register())
    refusals = tuple(PlacementRefusal(f"n{k}", "n", "full") for k in range(20))
    explain = c.AssignSandboxes((), (c.Explanation(("s1", "s2", "gone"), "no room", refusals),))
    driver.run(explain)
    assert driver.sandbox().placement == refusals[:16]
    assert driver.sandbox().placement is driver.sandbox("s2").placement
    driver.run(explain)
    assert driver.events == []
    driver.place()
    assert driver.sandbox().placement == ()
    assert driver.sandbox().message == ""
    driver.run(explain)
    assert driver.sandbox().placement == ()


# ── Nodes ────────────────────────────────────────────────────────────────────────────────────


def test_the_name_of_a_live_node_cannot_be_used_by_another(driver):
    driver.run(register("n1", name="a"))
    refused = driver.run_one(register("n2", name="a"))
    assert (refused.kind, refused.field) == (RefusalKind.ALREADY_EXISTS, "name")
    driver.run(c.LoseNode("n1", "i1", 5))
    driver.run(register("n2", name="a"))
    assert isinstance(driver.events[0], NodeRemoved)
    assert driver.events[0].revision == driver.machine.revision - 1
    assert driver.machine.node("n1") is None
    assert driver.machine.node("a").id == "n2"
    assert driver.run_one(register("n1", name="a")).kind is RefusalKind.ALREADY_EXISTS


def test_a_node_keeps_its_creation_time_and_cordon_when_it_registers_again(driver):
    driver.run(register(), c.CordonNode("n1", True))
    born_ms = driver.now_ms
    driver.run(register(name="renamed", incarnation="i2"), after_ms=500)
    node = driver.machine.node("renamed")
    assert (node.create_ms, node.cordoned, node.incarnation) == (born_ms, True, "i2")
    assert driver.machine.node("name-n1") is None


def test_reports_of_an_earlier_incarnation_or_another_node_are_ignored(driver):
    driver.create_in_state(SandboxState.SCHEDULED)
    driver.run(register(incarnation="i2"), register("n2"))
    assert driver.run_one(reports(report(ObservedState.READY), node_id="n2")) == Applied(0, 1)
    assert driver.run_one(reports(report(ObservedState.READY))) == Applied(0, 1)
    assert driver.run_one(reports(report(ObservedState.READY), node_id="x")) == Applied(0, 1)
    stale = reports(report(ObservedState.READY, generation=0), incarnation="i2")
    assert driver.run_one(stale) == Applied(0, 1)
    assert driver.sandbox().state is SandboxState.SCHEDULED


def test_a_repeated_report_changes_nothing(driver):
    driver.create_in_state(SandboxState.READY)
    assert driver.report(ObservedState.READY) == Applied(0, 0)
    assert driver.report(ObservedState.READY, runtime="fake") == Applied(1, 0)
    assert driver.sandbox().runtime == "fake"


def test_a_failed_sandbox_keeps_its_reason_and_is_not_restarted(driver):
    driver.create_in_state(SandboxState.READY)
    driver.report(ObservedState.FAILED, reason="OUT_OF_MEMORY", message="x" * 9999)
    row = driver.sandbox()
    assert (row.state, row.reason, row.desired) == (
        SandboxState.FAILED,
        "OUT_OF_MEMORY",
        DesiredState.STOPPED,
    )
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
    assert (lost.state, lost.reason) == (SandboxState.LOST, "NODE_FORGOT")
    assert driver.sandbox("s2").state is SandboxState.SCHEDULED
    assert driver.sandbox("s3").state is SandboxState.DELETED
    assert driver.sandbox("s4").state is SandboxState.PENDING
    assert driver.sandbox("s4").generation == 2
    assert driver.sandbox("s5").state is SandboxState.FAILED
    assert [row.id for row in driver.machine.sandboxes_on("n1")] == ["s2"]


def test_after_a_node_loss_the_policy_of_each_sandbox_applies(driver):
    driver.create_in_state(SandboxState.READY, "s1")
    driver.create_in_state(SandboxState.READY, "s2", on_node_loss=OnNodeLoss.RESCHEDULE)
    driver.create_in_state(SandboxState.STOPPED, "s3", on_node_loss=OnNodeLoss.RESCHEDULE)
    driver.create_in_state(SandboxState.DELETING, "s4")
    seen_ms = driver.now_ms - 7
    driver.run(c.LoseNode("n1", "i1", seen_ms + 100))
    lost = driver.sandbox("s1")
    assert (lost.state, lost.reason, lost.node_id) == (SandboxState.LOST, "NODE_LOST", "n1")
    assert lost.last_seen_ms == seen_ms + 100
    again = driver.sandbox("s2")
    assert (again.state, again.generation, again.node_id) == (SandboxState.PENDING, 2, "")
    # Rescheduling a stopped sandbox would start it, which nobody has requested.
    assert driver.sandbox("s3").state is SandboxState.LOST
    assert driver.sandbox("s4").state is SandboxState.DELETED
    assert driver.run_one(c.LoseNode("n1", "i1", 5)) == Applied(0, 1)


def test_progress_of_a_start_is_recorded(driver):
    driver.create_in_state(SandboxState.STARTING)

    def message(text: str) -> str:
        driver.report(ObservedState.STARTING, reason="PULLING_IMAGE", message=text)
        return driver.sandbox().message

    assert message("1 of 3 MB") == "1 of 3 MB"
    assert message("2 of 3 MB") == "2 of 3 MB"
    revision = driver.machine.revision
    assert message("2 of 3 MB") == "2 of 3 MB"
    assert driver.machine.revision == revision
    driver.report(ObservedState.READY)
    assert (driver.sandbox().reason, driver.sandbox().message) == ("", "")


def test_images_of_a_node_replace_the_earlier_ones(driver):
    labels = (("prism/image/a", ""), ("prism/pulls-images", ""), ("zone", "b"))
    driver.run(register(labels=labels))
    assert driver.run_one(c.SetNodeImages("n1", "i1", ("c", "b"))) == Applied(1)
    wanted = (("prism/image/b", ""), ("prism/image/c", ""), *labels[1:])
    assert driver.machine.node("n1").labels == wanted
    assert driver.run_one(c.SetNodeImages("n1", "i1", ("b", "c"))) == Applied(0)
    assert driver.run_one(c.SetNodeImages("n1", "old", ())) == Applied(0, 1)
    assert driver.run_one(c.SetNodeImages("n9", "i1", ())) == Applied(0, 1)
    assert driver.machine.node("n1").labels == wanted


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
    assert (stopping.state, stopping.desired) == (SandboxState.STOPPING, DesiredState.STOPPED)
    failed = driver.sandbox("s3")
    assert (failed.state, failed.end_ms) == (SandboxState.FAILED, driver.now_ms)
    # The node deletes these: one was deleted in the meantime, the other was rescheduled.
    assert driver.sandbox("s4").state is SandboxState.DELETED
    assert (driver.sandbox("s5").state, driver.sandbox("s5").generation) == (
        SandboxState.PENDING,
        2,
    )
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
    assert (gone.state, gone.reason) == (SandboxState.DELETED, "IDLE_TIMEOUT")
    driver.run(register(incarnation="i2", reports=(report(ObservedState.STOPPED, "s1"),)))
    started = driver.sandbox("s1")
    assert (started.state, started.desired, started.start_count) == (
        SandboxState.STARTING,
        DesiredState.RUNNING,
        2,
    )


def test_suspect_and_revive_apply_to_one_incarnation(driver):
    driver.run(register())
    assert driver.run_one(c.ReviveNode("n1", "i1", 5)) == Applied(0, 1)
    assert driver.run_one(c.SuspectNode("n1", "old", 5)) == Applied(0, 1)
    assert driver.run_one(c.SuspectNode("n1", "i1", 5)) == Applied(1, 0)
    assert driver.machine.node("n1").state is NodeState.SUSPECT
    assert driver.run_one(c.LoseNode("n1", "old", 5)) == Applied(0, 1)
    assert driver.run_one(c.LoseNode("x", "old", 5)) == Applied(0, 1)
    assert driver.run_one(c.ReviveNode("n1", "i1", driver.now_ms + 5)) == Applied(1, 0)
    assert driver.machine.node("n1").last_seen_ms == driver.now_ms + 5


def test_only_a_lost_node_can_be_forgotten_and_it_may_come_back(driver):
    driver.create_in_state(SandboxState.READY)
    refused = driver.run_one(c.RemoveNode("name-n1"))
    assert isinstance(refused, Refused)
    assert "node name-n1 is READY, not LOST: first stop its agent" in refused.message
    driver.run(c.LoseNode("n1", "i1", driver.now_ms))
    assert driver.run_one(c.RemoveNode("name-n1")) == Applied(1)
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
    result = driver.run_one(c.ExpireSandboxes(("s1", "s2", "s3", "gone")), after_ms=1000)
    assert result == Applied(1, 3)
    row = driver.sandbox()
    assert (row.state, row.reason) == (SandboxState.DELETED, "TTL_EXPIRED")
    assert driver.run_one(c.ExpireSandboxes(("s1",))) == Applied(0, 1)


def test_an_expired_running_sandbox_is_deleted_by_its_node_and_keeps_the_reason(driver):
    driver.create_in_state(SandboxState.READY, ttl_ms=1000)
    driver.run(c.ExpireSandboxes(("s1",)), after_ms=1000)
    assert driver.sandbox().state is SandboxState.DELETING
    driver.report(ObservedState.DELETED)
    assert driver.sandbox().reason == "TTL_EXPIRED"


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


def test_a_page_examines_a_limited_number_of_rows(driver, monkeypatch):
    monkeypatch.setattr(search, "_BLOCK_SIZE", 4)
    monkeypatch.setattr(search, "ROWS_READ_MAX", 1)
    driver.run(*(create(f"s{k}", labels=(("listed", str(k in (0, 7, 9))),)) for k in range(10)))
    listed = SandboxFilter(labels=frozenset({("listed", "True")}))
    pages, after = [], 0
    while not pages or after:
        rows, after = driver.machine.list_page(after, 3, listed)
        pages.append([row.id for row in rows])
    assert pages == [["s0"], ["s7"], ["s9"]]


def test_pages_are_correct_after_deleted_rows_were_removed(driver, monkeypatch):
    monkeypatch.setattr(tables, "TOMBSTONES_MAX", 0)
    monkeypatch.setattr(search, "_HOLES_MIN", 4)
    driver.run(*(create(f"s{k}") for k in range(12)))
    driver.run(*(c.DeleteSandbox("", b"", f"s{k}") for k in range(4)))
    assert [row.id for row in driver.machine.list_page(0, 2)[0]] == ["s4", "s5"]
    driver.run(*(c.DeleteSandbox("", b"", f"s{k}") for k in range(4, 10)))
    driver.run(create("s1"))  # an id that was used before: only the new row counts
    rows, after = driver.machine.list_page(0, 9)
    assert [row.id for row in rows] == ["s10", "s11", "s1"]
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


def test_equal_specs_are_shared(driver, monkeypatch):
    driver.run(create("s1"), create("s2"))
    assert driver.sandbox("s1").spec is driver.sandbox("s2").spec
    monkeypatch.setattr(tables, "_SPECS_MAX", 1)
    driver.run(create("s3", priority=1), create("s4", priority=1))
    assert driver.sandbox("s3").spec is driver.sandbox("s4").spec


def test_changes_of_lists_are_recorded(driver):
    driver.run(create("s1"))
    assert driver.machine.list_changes == {}
    driver.run(register("n1"))
    registered = driver.machine.applied_index
    assert driver.machine.list_changes == {"images": registered}
    driver.run(c.SetNodeImages("n1", "boot-n1", ("busybox:1",)))
    driver.run(create("s2"))
    assert driver.machine.list_changes == {"images": registered + 1}

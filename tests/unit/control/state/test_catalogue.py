"""The catalogue: an object stays while something refers to it, and never comes back."""

import pytest
from msgspec.structs import replace

from prism_control.state import catalogue
from prism_control.state import commands as c
from prism_control.state.catalogue import Status
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.nodes import Inventory, ReportedObject
from prism_control.state.objects import EndLeases, PinSandboxes
from prism_control.state.projects import DeleteProject
from prism_control.state.results import Refused
from prism_control.state.saved_copies import DistrustCopies
from prism_control.state.specs import OnNodeLoss, OnPreemption
from tests.rigs.state_builders import SERIES, create, register, restored
from tests.unit.control.state.catalogues import State


@pytest.fixture
def state() -> State:
    return State()


def test_of_two_saves_to_one_name_the_later_commit_wins(state):
    first = state.begin_save("app:1")
    second = state.begin_save("app:1")
    state.run(second)
    assert state.status(*first.rows) == Status.LEASED
    assert state.status(*second.rows) == Status.LIVE
    state.run(first)
    assert state.machine.catalogue.named("docker.io/library/app:1") == first.rows[0]
    assert state.status(*second.rows) is Status.TOMBSTONE


def test_nothing_is_committed_after_its_lease_has_ended(state):
    given_up = state.begin_save("app:1")
    removed = state.begin_save("app:2")
    state.run(EndLeases((given_up.lease,)), removed)
    state.remove(*removed.rows)
    for save in (given_up, removed):
        assert isinstance(state.run_one(save), Refused)
        assert state.status(*save.rows) is Status.TOMBSTONE


def test_a_node_is_not_empty_between_a_commit_and_its_report(state):
    (node,) = state.machine.nodes()
    first, late = (
        replace(save, rows=(replace(*save.rows, node_id=node.id),))
        for save in map(state.begin_save, ("app:1", "app:2"))
    )
    state.run(first, c.DrainNode(node.id))
    for machine in (state.machine, restored(state.machine)):
        assert machine.only_copies().on(node) == ["image app:1"]
    assert "is drained" in state.run_one(late).message


def test_a_part_of_an_object_is_no_replica(state):
    row = state.save("app:1")
    state.hold("n1", row.reference, is_partial=True)
    assert state.machine.catalogue.holders(row) == []
    state.hold("n1", row.reference)
    assert state.machine.catalogue.holders(row) == ["n1"]


def test_one_row_is_the_tombstone_of_all_that_a_leader_has_saved(state):
    rows = [state.save("app:1") for _ in range(50)]
    state.remove(rows[-1])
    assert set(map(state.status, rows)) == {Status.TOMBSTONE}
    view = state.machine.snapshot_view()
    assert len(view.series) == 1
    assert view.saved == ()
    assert view.leases == ()


def test_the_old_image_of_a_node_that_was_away_is_garbage_and_no_sandbox_gets_it(state):
    old = state.save("app:1", "n1")
    state.run(c.LoseNode("n1", "i1", 0))
    new = state.save("app:1", id=old.id)
    state.run(
        register(inventory=Inventory((ReportedObject(old.reference),))), create(image="app:1")
    )
    assert state.machine.catalogue.reported_as(Status.TOMBSTONE) == [old.reference]
    assert state.sandbox().pin == new.reference
    assert state.machine.catalogue.holders(new) == []


def test_what_an_older_state_does_not_know_keeps_its_node(state):
    state.save("app:1")
    state.hold("n1", f"@{SERIES}-2-0", "snapshot://@ffffffffffff-1-0")
    assert state.machine.only_copies().on(state.machine.node("n1")) == [
        f"image localhost/prism/unknown:{SERIES}-2-0 (not in the catalogue)",
        "snapshot unknown-ffffffffffff-1-0 (not in the catalogue)",
    ]


def test_a_save_that_was_open_in_a_restored_backup_gets_no_tombstone(state):
    save = state.begin_save("app:1")
    removed = state.save("app:2")
    state.remove(removed)
    state.run(DistrustCopies(), EndLeases((save.lease,)))
    state.machine = restored(state.machine)
    assert state.status(*save.rows) == Status.UNKNOWN
    assert state.status(removed) == Status.TOMBSTONE


def test_the_name_of_an_unknown_object_opens_nothing_else(state):
    removed = state.save("app:1", "n1")
    live = state.save("app:1", "n1")
    state.hold("n1", unknown := f"@{SERIES}-9-0")
    names = [
        f"localhost/prism/unknown:{it[1:]}" for it in (removed.reference, live.reference, unknown)
    ]
    found = map(state.machine.catalogue.reference_of, (*names, f"p.1//{names[-1]}"))
    assert list(found) == ["", "", unknown, ""]


def test_a_late_removal_does_not_remove_the_successor(state):
    old = state.save("app:1")
    new = state.save("app:1")
    assert isinstance(state.remove(old), Refused)
    assert state.live() == [new.reference]


def test_neither_a_snapshot_nor_a_copy_from_another_region_takes_a_name(state):
    for name, origin in (("snapshot://ready", ""), ("app:1", "west")):
        first = state.save(name)
        second = state.begin_save(name, origin=origin)
        assert isinstance(state.run_one(second), Refused)
        assert state.status(first) == Status.LIVE
        assert state.status(*second.rows) == Status.TOMBSTONE


def test_a_name_means_the_own_image_or_else_the_shared_one_whatever_the_command_says(state):
    state.add_owners("p.1")
    other = state.save("app:1")
    shared = state.save("shared//app:1")
    state.run(create("s1", image="p.1//app:1", project="p", image_object=other.reference))
    own = state.save("p.1//app:1")
    state.run(create("s2", image="p.1//app:1", project="p"))
    assert [row.pin for row in state.machine.sandboxes()] == [shared.reference, own.reference]


@pytest.mark.parametrize(
    ("name", "is_removed", "is_found"),
    [
        ("p.1//app:1", False, True),
        ("p.1//app:1", True, True),
        ("shared//app:1", False, True),
        ("shared//app:1", True, False),
        ("app:1", False, False),
    ],
)
def test_a_digest_means_an_own_image_or_a_shared_one_with_a_name(state, name, is_removed, is_found):
    state.add_owners("p.1")
    row = state.save(name, id=f"sha256:{'1' * 64}")
    state.run(create("keeps-it", image=name))
    if is_removed:
        state.remove(row)
    state.machine = restored(state.machine)
    state.run(create("s1", image=f"p.1//{row.id}", project="p"))
    assert state.machine.sandbox_by_id("s1").pin == (row.reference if is_found else "")


def test_a_digest_means_the_image_that_was_imported_again_after_its_replicas_were_lost(state):
    lost = state.save("app:1", id=f"sha256:{'1' * 64}")
    state.run(create("keeps-it", image="app:1"))
    again = state.save("app:1", "n1", id=lost.id)
    state.run(create("s1", image=lost.id))
    assert state.machine.sandbox_by_id("s1").pin == again.reference


@pytest.mark.parametrize("name", ["PENDING", "READY", "STOPPED", "SAVED", "LOST", "DELETING"])
def test_a_sandbox_keeps_its_image_but_no_later_versions(state, name):
    first = state.save("app:1")
    state.create_in_state(SandboxState[name], image="app:1")
    state.save("app:1")
    state.remove(state.save("app:1"))
    assert state.live() == [first.reference]


@pytest.mark.parametrize("has_started", [False, True])
def test_a_failed_sandbox_keeps_its_image_only_if_it_has_got_it(state, has_started):
    row = state.save("app:1")
    state.create_in_state(SandboxState.SCHEDULED, image="app:1")
    state.remove(row)
    state.report(ObservedState.FAILED, image_digest=row.id if has_started else "")
    assert state.live() == ([row.reference] if has_started else [])


@pytest.mark.parametrize(
    "again", [{}, {"on_node_loss": OnNodeLoss.RESCHEDULE}, {"on_preemption": OnPreemption.REQUEUE}]
)
def test_a_ready_sandbox_keeps_only_the_image_of_its_snapshot_unless_it_may_begin_anew(
    state, again
):
    row = state.save("snapshot://ready", "n1", base="sha256:1")
    state.create_in_state(SandboxState.STARTING, image=row.name, **again)
    state.remove(row)
    assert state.live() == [row.parent, row.reference]
    state.report(ObservedState.READY)
    assert state.live() == ([row.parent, row.reference] if again else [row.parent])
    state.report(ObservedState.DELETED)
    assert state.live() == []


def test_a_sandbox_keeps_its_snapshot_until_its_node_has_loaded_all_of_it(state):
    row = state.save("snapshot://ready", base="sha256:1")
    state.hold("n1", row.reference, is_partial=True)
    state.create_in_state(SandboxState.READY, image=row.name)
    state.remove(row)
    assert state.live() == [row.parent, row.reference]
    state.hold("n1", row.reference)
    assert state.live() == [row.parent]


def test_a_late_pin_is_only_for_a_sandbox_that_has_no_image_yet(state):
    state.create_in_state(SandboxState.READY, "pulled", image="app:1")
    state.create_in_state(SandboxState.STARTING, "waits", image="app:1")
    pin = PinSandboxes(("pulled", "waits", "gone"))
    first = state.save("app:1")
    state.run(pin)
    state.save("app:1")
    state.run(pin)
    assert [row.pin for row in state.machine.sandboxes()] == ["", first.reference]


def test_a_late_pin_deletes_a_sandbox_that_has_asked_for_another_snapshot(state):
    save = state.begin_save("snapshot://task")
    (row,) = save.rows
    for name, snapshot_id in ("right", row.id), ("wrong", "snap-1"):
        state.create_in_state(SandboxState.STARTING, name, image=row.name, snapshot_id=snapshot_id)
    state.run(save, PinSandboxes(("right", "wrong")))
    right, wrong = state.machine.sandboxes()
    assert right.pin == row.reference
    assert wrong.pin == ""
    assert wrong.state == SandboxState.DELETING
    assert wrong.reason == "SNAPSHOT_REPLACED"


def test_a_lease_and_then_the_snapshot_keep_the_image_of_a_deleted_sandbox(state):
    image = state.save("app:1")
    state.create_in_state(SandboxState.READY, image="app:1")
    save = state.begin_save("snapshot://ready", of="s1", base=image.id)
    state.remove(image)
    state.report(ObservedState.DELETED)
    state.run(save)
    assert state.live() == [image.reference, save.rows[0].reference]
    state.remove(*save.rows)
    assert state.live() == []


def test_only_the_snapshots_of_one_project_share_a_base(state):
    state.add_owners("p.1")
    one, two, other = (
        state.save(f"snapshot://{it}", base="sha256:1") for it in ("a", "b", "p.1/a")
    )
    assert one.parent == two.parent != other.parent
    state.remove(one, other)
    assert state.live() == [two.parent, two.reference]


def test_one_owner_cannot_fill_the_catalogue(state, monkeypatch):
    state.add_owners("p.1")
    monkeypatch.setattr(catalogue, "OWNER_BYTES_MAX", state.save("app:1").row_bytes)
    state.save("app:1")  # it makes room for itself
    assert isinstance(state.run_one(state.begin_save("more:1")), Refused)
    state.run(create(image="app:1"))
    assert isinstance(state.run_one(state.begin_save("app:1")), Refused)
    state.save("p.1//more:1")


def test_the_images_of_a_deleted_project_are_dropped(state):
    state.add_owners("p.1")
    row = state.save("p.1//app:1", "n1")
    state.run(DeleteProject("p"))
    assert state.machine.catalogue.reported_as(Status.TOMBSTONE) == [row.reference]


def test_a_snapshot_of_the_state_has_references_reports_and_tombstones(state):
    old = state.save("app:1", "n1")
    pinned = state.save("app:1", "n1")
    state.create_in_state(SandboxState.READY, image="app:1")
    new = state.save("app:1")
    child = state.save("snapshot://ready", base="sha256:1")
    save = state.begin_save("app:2", of="s1")
    state.machine = restored(state.machine)
    loaded = state.machine.catalogue
    assert loaded.named("app:1") == new
    assert loaded.holders(pinned) == ["n1"]
    assert loaded.reported_as(Status.TOMBSTONE) == [old.reference]
    state.remove(new, child)
    state.report(ObservedState.DELETED)
    assert state.live() == [pinned.reference]
    state.run(save)
    assert state.live() == [save.rows[0].reference]

"""The catalogue: rows decide, and the reports of nodes are only compared with them."""

import pytest
from msgspec.structs import replace

from prism_control.scheduler.views import NodeView, shape_of
from prism_control.state import catalogue
from prism_control.state import commands as c
from prism_control.state.catalogue import PutSaved, RemoveSaved, SavedRow, Standing
from prism_control.state.machine import Machine
from prism_control.state.model import NO_RESOURCES, PULLS_IMAGES_LABEL, Original, Originals
from prism_control.state.projects import NO_QUOTA, CreateProject, DeleteProject
from prism_control.state.results import Refused
from prism_control.state.snapshot import encode_snapshot
from tests.unit.control.state.builders import Driver, register, spec

OLD = SavedRow("app:1", "sha256:old", "content-old")
NEW = SavedRow("app:1", "sha256:new", "content-new")


def copy_of(row: SavedRow, **changes: object) -> Original:
    return replace(Original(row.reference, row.id, content_digest=row.content_digest), **changes)


class State(Driver):
    """A state with the node n1."""

    def __init__(self, *rows: SavedRow) -> None:
        super().__init__()
        self.run(*map(PutSaved, rows))
        self.returns_with()

    def returns_with(self, *items: Original) -> None:
        self.run(register("n1", labels=((PULLS_IMAGES_LABEL, ""),), originals=Originals(items)))

    def report(self, *items: Original) -> None:
        self.run(c.SetNodeImages("n1", "i1", (), Originals(items)))

    def standing(self) -> Standing:
        (item,) = self.machine.catalogue.reported("n1").values()
        return self.machine.catalogue.standing(item)

    def may_run(self, image: str = "app:1") -> bool:
        view = NodeView(self.machine.node("n1"), NO_RESOURCES, "")
        return view.matches(shape_of(spec(image=image)))


@pytest.mark.parametrize(
    ("changes", "standing", "may_run"),
    [
        ({}, Standing.COPY, True),
        ({"is_cache": True}, Standing.CACHE, True),
        ({"id": "sha256:false"}, Standing.CONFLICT, False),
        ({"content_digest": "false"}, Standing.CONFLICT, False),
        ({"id": "sha256:of-a-registry", "is_cache": True}, Standing.STALE, False),
        ({"reference": "other:1"}, Standing.UNKNOWN, True),
    ],
)
def test_a_report_counts_only_if_it_matches_the_row(changes, standing, may_run):
    state = State(NEW)
    state.report(copy_of(NEW, **changes))
    assert state.machine.catalogue.rows == {"app:1": NEW}
    assert (state.standing(), state.may_run()) == (standing, may_run)
    assert state.machine.catalogue.holders(NEW) == (["n1"] if standing is Standing.COPY else [])


@pytest.mark.parametrize("command", [PutSaved(NEW), RemoveSaved(OLD.reference, OLD.id)])
@pytest.mark.parametrize("is_cache", [False, True])
def test_a_node_that_was_away_gets_no_sandboxes_with_its_old_image(command, is_cache, monkeypatch):
    monkeypatch.setattr(catalogue, "REMOVALS_MAX", 0)  # it was away for very long
    state, old = State(OLD), copy_of(OLD, is_cache=is_cache)
    state.report(old)
    state.run(c.LoseNode("n1", "i1", 0), command)
    state.returns_with(old)
    assert state.standing() is Standing.STALE
    assert not state.may_run("docker.io/library/app:1")
    assert state.may_run("other:1")
    state.report()
    assert state.may_run()


def test_a_copy_that_arrives_after_the_removal_is_stale_until_the_image_is_saved_again():
    state = State(OLD)
    state.run(RemoveSaved(OLD.reference, OLD.id))
    state.report(copy_of(OLD))
    assert state.standing() is Standing.STALE
    state.run(PutSaved(OLD))
    assert (state.standing(), state.may_run()) == (Standing.COPY, True)


def test_a_removed_image_can_be_pulled_from_a_registry_later():
    state = State(OLD)
    state.run(RemoveSaved(OLD.reference, OLD.id))
    state.report(copy_of(OLD, is_cache=True))
    assert state.standing() is Standing.CACHE


def test_a_shared_image_under_the_name_of_a_project_follows_the_shared_one():
    state = State(replace(OLD, reference="shared//app:1"))
    state.report(copy_of(OLD, reference="p.1//app:1"))
    assert state.standing() is Standing.CACHE
    state.run(PutSaved(replace(NEW, reference="shared//app:1")))
    assert (state.standing(), state.may_run("p.1//app:1")) == (Standing.STALE, False)


def test_what_an_older_state_does_not_know_keeps_its_node():
    state = State(OLD)
    state.returns_with(copy_of(NEW), Original("snapshot://later", "snap-1"))
    assert state.machine.only_copies().on(state.machine.node("n1")) == [
        "image app:1 (not in the catalogue)",
        "snapshot later (not in the catalogue)",
    ]


def test_a_late_removal_does_not_remove_the_successor():
    state = State(OLD, NEW)
    state.run(RemoveSaved(OLD.reference, OLD.id))
    assert state.machine.catalogue.rows == {"app:1": NEW}


def test_neither_a_snapshot_nor_a_copy_from_another_region_takes_a_name():
    first = SavedRow("snapshot://ready", "snap-1")
    state = State(first, OLD)
    for row in (replace(first, id="snap-2"), replace(NEW, origin="west")):
        assert isinstance(state.run_one(PutSaved(row)), Refused)


def test_one_owner_cannot_fill_the_catalogue(monkeypatch):
    monkeypatch.setattr(catalogue, "OWNER_BYTES_MAX", OLD.row_bytes)
    state = State(OLD, NEW)
    assert isinstance(state.run_one(PutSaved(replace(OLD, reference="more:1"))), Refused)
    state.run(PutSaved(replace(OLD, reference="p.1//more:1")))
    assert list(state.machine.catalogue.rows) == ["app:1", "p.1//more:1"]


def test_the_images_of_a_deleted_project_are_dropped():
    state, row = State(), replace(OLD, reference="p.1//app:1")
    state.run(CreateProject("", "p", NO_QUOTA, 1, project_id="pj-1"), PutSaved(row))
    state.report(copy_of(row))
    state.run(DeleteProject("p"))
    assert (state.machine.catalogue.rows, state.standing()) == ({}, Standing.STALE)


def test_a_snapshot_of_the_state_has_rows_reports_and_removals():
    other = replace(NEW, reference="other:1")
    state = State(OLD, other)
    state.report(copy_of(OLD, is_cache=True), copy_of(other))
    state.run(RemoveSaved(OLD.reference, OLD.id))
    loaded = Machine.from_snapshot(encode_snapshot(state.machine.snapshot_view())).catalogue
    assert list(loaded.of_owner("")) == [other]
    assert (loaded.holders(other), loaded.outdated("n1")) == (["n1"], ("app:1",))
    assert loaded.standing(copy_of(OLD)) is Standing.STALE

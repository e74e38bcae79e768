"""What happens to the images and snapshots of a project that is removed."""

import pytest

from prism_contract.errors import NotFoundError, WrongStateError
from prism_control.api import records
from prism_control.api.projects.service import _check_no_snapshots
from prism_control.state.catalogue import PutSaved, SavedRow, Standing
from prism_control.state.model import Original
from prism_control.state.projects import NO_QUOTA, CreateProject, DeleteProject
from tests.unit.control.api.leader import Leader


def with_project() -> Leader:
    leader = Leader()
    leader.run(CreateProject("r-1", "a", NO_QUOTA, 1, project_id="pj-1"))
    return leader


@pytest.mark.parametrize("has_successor", [False, True])
async def test_an_import_that_ends_after_its_project_leaves_nothing(has_successor: bool) -> None:
    leader, rows = with_project(), [SavedRow(f"a.1//app:{tag}", "sha256:1") for tag in "12"]
    leader.run(DeleteProject("a"))
    if has_successor:
        leader.run(CreateProject("r-2", "a", NO_QUOTA, 1, project_id="pj-2"))
    with pytest.raises(NotFoundError, match="'a' was removed meanwhile"):
        await records.record_all(leader.api, rows)
    catalogue = leader.machine.catalogue
    assert not catalogue.rows
    for row in rows:
        assert catalogue.standing(Original(row.reference, row.id)) is Standing.STALE


def test_only_its_own_snapshots_keep_a_project() -> None:
    leader = with_project()
    for name in ("e2b-prepared-1", "ready"):
        leader.run(PutSaved(SavedRow(f"snapshot://a.1/{name}", name, expire_ms=10**13)))
    with pytest.raises(WrongStateError, match="remove ready first"):
        _check_no_snapshots(leader.machine, "a")

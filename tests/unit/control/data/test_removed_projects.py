"""What happens to the images and snapshots of a project that is removed."""

import pytest

from prism_contract.errors import NotFoundError, WrongStateError
from prism_control.api.projects.service import _check_no_snapshots
from prism_control.state.catalogue import Status
from prism_control.state.objects import (
    Kind,
)
from prism_control.state.projects import NO_QUOTA, CreateProject, DeleteProject
from tests.rigs.leader import Leader


def with_project() -> Leader:
    leader = Leader()
    leader.run(CreateProject("r-1", "a", NO_QUOTA, 1, project_id="pj-1"))
    return leader


@pytest.mark.parametrize("has_successor", [False, True])
async def test_an_import_that_ends_after_its_project_leaves_nothing(has_successor: bool) -> None:
    leader = with_project()
    save = leader.begin_save("a.1//app:1")
    leader.run(DeleteProject("a"))
    if has_successor:
        leader.run(CreateProject("r-2", "a", NO_QUOTA, 1, project_id="pj-2"))
    with pytest.raises(NotFoundError, match="'a' was removed meanwhile"):
        await leader.quota.record(save)
    catalogue = leader.machine.catalogue
    assert not catalogue.rows
    assert catalogue.status(save.rows[0].reference) is Status.TOMBSTONE


def test_only_its_own_snapshots_keep_a_project() -> None:
    leader = with_project()
    for name, kind in (("prepared", Kind.TEMPLATE), ("ready", Kind.SNAPSHOT)):
        leader.save(f"snapshot://a.1/{name}", kind=kind, expire_ms=10**13)
    with pytest.raises(WrongStateError, match="remove ready first"):
        _check_no_snapshots(leader.machine, "a")

"""Projects: names and ids of one cannot be used in another, and quotas are exact."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from prism_contract.errors import NotFoundError, QuotaExceededError
from prism_control.state import commands as c
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.projects import (
    NO_QUOTA,
    UNCHANGED,
    CreateProject,
    DeleteProject,
    Quota,
    UpdateProject,
)
from prism_control.state.results import Ok, RefusalKind, Refused
from prism_control.state.tokens import PutToken, TokenRow
from tests.rigs.state_builders import MIB, Driver, create, register, restored, spec

KEEP = Quota(*[UNCHANGED] * len(Quota.__struct_fields__))


def driver_with(*projects: str, quota: Quota = NO_QUOTA) -> Driver:
    driver = Driver()
    driver.run(register(), *(CreateProject(f"r-{name}", name, quota, 1) for name in projects))
    return driver


@pytest.mark.parametrize("reference", ["s1", "web", "we", "s", "a/web", "a web"])
@pytest.mark.parametrize("project", ["", "b"])
def test_a_sandbox_of_another_project_looks_like_one_that_does_not_exist(
    reference: str, project: str
) -> None:
    driver = driver_with("a", "b")
    with pytest.raises(NotFoundError) as missing:
        driver.machine.find_sandbox(reference, project)
    commands = [
        c.DeleteSandbox("", b"", reference, project=project),
        c.StopSandbox("", b"", reference, project=project),
        c.StartSandbox("", b"", reference, project=project),
        c.PauseSandbox("", b"", reference, project=project),
        c.ResumeSandbox("", b"", reference, project=project),
        c.UpdateSandbox("", b"", reference, cpu_millicores=1, project=project),
    ]
    before = driver.run(*commands)
    driver.run(create("s1", name="web", project="a"))
    row = driver.machine.sandbox("s1", "a")
    assert driver.run(*commands) == before
    assert driver.machine.sandbox("s1", "a") is row
    with pytest.raises(NotFoundError) as hidden:
        driver.machine.find_sandbox(reference, project)
    assert hidden.value.message == missing.value.message


def test_names_and_request_ids_are_separate_for_each_project() -> None:
    driver = driver_with("a", "b")
    projects = {"s1": "a", "s2": "b", "s3": "a"}
    results = driver.run(*(create(key, "r", name="web", project=projects[key]) for key in projects))
    assert [result.sandbox.id for result in results] == ["s1", "s2", "s1"]
    assert driver.run_one(create("s4", name="web", project="a")).kind is RefusalKind.ALREADY_EXISTS
    copy = restored(driver.machine)
    assert copy.sandbox("web", "b").id == copy.answer_to("r", "b").sandbox.id == "s2"


def test_a_new_project_does_not_see_what_an_old_one_of_the_same_name_had() -> None:
    driver = driver_with("a")
    driver.run(
        create("s1", request_id="r", project="a"), c.DeleteSandbox("", b"", "s1", project="a")
    )
    assert driver.machine.sandbox("s1", "a") is not None
    driver.run(DeleteProject("a"), CreateProject("again", "a", NO_QUOTA, 1))
    assert driver.machine.sandbox("s1", "a") is None
    assert driver.run_one(create("s2", request_id="r", project="a")).sandbox.id == "s2"


def test_a_project_with_sandboxes_cannot_be_deleted() -> None:
    driver = driver_with("a")
    driver.run(create("s1", project="a"), create("s2", project="a"))
    refused = driver.run_one(DeleteProject("a"))
    assert refused.message == "project 'a' has 2 sandboxes: delete them first"
    assert driver.run_one(DeleteProject("b")).message == "no project 'b'"
    assert driver.run_one(DeleteProject("")).kind is RefusalKind.NOT_FOUND


def test_tokens_end_with_their_project() -> None:
    driver = driver_with("a", "b")
    rows = [
        TokenRow("t1", "root", role=4, project="a", digest=b"1"),
        TokenRow("t2", "ann", role=3, project="a", digest=b"2"),
        TokenRow("t3", "bob", role=3, project="b", digest=b"3"),
    ]
    driver.run(*map(PutToken, rows), DeleteProject("a"))
    assert list(driver.machine.tokens.rows) == ["t1", "t3"]
    assert driver.run_one(PutToken(rows[1])).kind is RefusalKind.NOT_FOUND
    assert list(driver.machine.tokens.rows) == ["t1", "t3"]


def test_only_a_repeated_request_can_create_a_project_again() -> None:
    again, other = driver_with("a").run(*(CreateProject(r, "a", NO_QUOTA, 1) for r in ("r-a", "r")))
    assert again.project.name == "a"
    assert other.kind == RefusalKind.ALREADY_EXISTS


def test_an_update_changes_only_what_it_names() -> None:
    driver = driver_with("a", quota=Quota(sandboxes=3, cpu_millicores=500))
    quota = replace(KEEP, sandboxes=0, memory_bytes=5)
    project = driver.run_one(UpdateProject("a", quota, UNCHANGED)).project
    assert project.quota == Quota(cpu_millicores=500, memory_bytes=5)
    assert project.weight == 1
    assert driver.run_one(UpdateProject("", KEEP, 4)).project.weight == 4
    assert driver.run_one(UpdateProject("b", KEEP, 4)).message == "no project 'b'"


@pytest.mark.parametrize(
    ("quota", "message"),
    [
        (Quota(sandboxes=2), "project 'a': 2 of 2 sandboxes in use"),
        (Quota(cpu_millicores=1200), "1 cores of 1.2 cores in use, and the sandbox needs 0.5"),
        (Quota(memory_bytes=600 * MIB), "512 MiB of 600 MiB of memory in use"),
        (Quota(devices=7), "6 of 7 devices in use, and the sandbox needs 3 more"),
    ],
)
def test_a_create_over_the_quota_is_refused_until_something_is_deleted(
    quota: Quota, message: str
) -> None:
    driver = driver_with("a", quota=quota)
    first, second, third = (
        create(f"s{number}", f"r{number}", devices=(("fpga", 1), ("gpu", 2)), project="a")
        for number in (1, 2, 3)
    )
    *_, refused = driver.run(first, second, third)
    assert isinstance(refused, Refused)
    assert message in refused.message
    assert isinstance(refused.error(), QuotaExceededError)
    assert isinstance(driver.run_one(create("s4")), Ok)  # other projects have their own quotas
    driver.run(c.DeleteSandbox("", b"", "s1", project="a"))
    assert isinstance(driver.run_one(third), Ok)


def test_larger_limits_of_a_sandbox_count_for_the_quota() -> None:
    driver = driver_with("a", quota=Quota(cpu_millicores=1000))
    driver.run(create(project="a"), c.AssignSandboxes((c.Placement("s1", 1, "n1"),)))

    def resize(cpu_millicores: int) -> Any:
        return driver.run_one(
            c.UpdateSandbox("", b"", "s1", cpu_millicores=cpu_millicores, project="a")
        )

    assert resize(1001).kind is RefusalKind.QUOTA_EXCEEDED
    assert isinstance(resize(1000), Ok)
    assert driver.machine.used_by_project("a").cpu_millicores == 1000


def test_a_sandbox_counts_until_its_node_has_deleted_it() -> None:
    driver = driver_with("a", quota=Quota(sandboxes=1))
    driver.run(create(project="a"), c.AssignSandboxes((c.Placement("s1", 1, "n1"),)))
    driver.run(c.DeleteSandbox("", b"", "s1", project="a"))
    assert driver.run_one(create("s2", project="a")).kind is RefusalKind.QUOTA_EXCEEDED
    driver.run(c.ReportSandboxes("n1", "i1", (c.Report("s1", 1, ObservedState.DELETED),)))
    assert isinstance(driver.run_one(create("s2", project="a")), Ok)


def test_disks_of_sandboxes_count_also_while_these_are_stopped() -> None:
    driver = driver_with("a", quota=Quota(disk_bytes=500 * MIB))
    driver.create_in_state(SandboxState.STOPPED, project="a")
    assert "256 MiB of 500 MiB of disk in use" in driver.run_one(create("s2", project="a")).message


def test_a_gang_over_the_quota_gets_nothing() -> None:
    driver = driver_with("a", quota=Quota(sandboxes=2))
    members = tuple(c.Member(f"r{number}", b"f", f"s{number}", f"n{number}") for number in range(3))
    refused = driver.run_one(c.CreateGang(members, spec(), project="a"))
    assert refused.kind is RefusalKind.QUOTA_EXCEEDED
    assert driver.machine.sandbox_count == 0


def test_a_snapshot_keeps_projects_with_their_names_quotas_and_request_ids() -> None:
    driver = driver_with("a", quota=Quota(sandboxes=2))
    driver.run(create("s1", request_id="r", name="web", project="a"), create("s2", name="web"))
    copy = restored(driver.machine)
    assert copy.projects() == driver.machine.projects()
    commands = (
        create("s3", request_id="r", name="web", project="a"),
        create("s4", project="a"),
        create("s5", project="a"),
    )
    proposal = c.Proposal(2_000_000, commands)
    first, second, third = copy.apply(copy.applied_index + 1, proposal)[0]
    assert isinstance(first, Ok)
    assert first.sandbox.id == "s1"
    assert isinstance(second, Ok)
    assert isinstance(third, Refused)

"""Projects: names and ids of one cannot be used in another, and quotas are exact."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from prism_common.errors import NotFoundError, QuotaExceededError
from prism_control.state import commands as c
from prism_control.state.machine import Machine
from prism_control.state.model import ObservedState, ResourceAmounts
from prism_control.state.projects import (
    NO_QUOTA,
    UNCHANGED,
    CreateProject,
    DeleteProject,
    Quota,
    UpdateProject,
)
from prism_control.state.results import Ok, ProjectOk, RefusalKind, Refused
from prism_control.state.snapshot import encode_snapshot
from prism_control.state.tokens import PutToken, TokenRow
from tests.unit.control.state.builders import MIB, Driver, create, register

KEEP = Quota(*[UNCHANGED] * len(Quota.__struct_fields__))


def driver_with(*projects: str, quota: Quota = NO_QUOTA) -> Driver:
    driver = Driver()
    driver.run(register(), *(CreateProject(f"r-{name}", name, quota, 1) for name in projects))
    return driver


def test_two_projects_can_use_the_same_name_for_a_sandbox() -> None:
    driver = driver_with("a", "b")
    driver.run(create("s1", name="web", project="a"), create("s2", name="web", project="b"))
    driver.run(create("s3", name="web"))
    found = [driver.machine.sandbox("web", project) for project in ("a", "b", "")]
    assert [row and row.id for row in found] == ["s1", "s2", "s3"]
    refused = driver.run_one(create("s4", name="web", project="a"))
    assert refused.kind is RefusalKind.ALREADY_EXISTS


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


def test_a_name_that_is_the_id_of_a_sandbox_elsewhere_is_free() -> None:
    driver = driver_with("a")
    driver.run(create("s1", project="a"), create("s2", name="s1"))
    assert driver.sandbox("s1").id == "s2"
    assert driver.machine.find_sandbox("s1").id == "s2"


def test_request_ids_are_separate_for_each_project() -> None:
    driver = driver_with("a", "b")
    results = driver.run(
        create("s1", request_id="r", name="x", project="a"),
        create("s2", request_id="r", name="y", project="b"),
        create("s3", request_id="r", name="x", project="a"),
    )
    assert [result.sandbox.id for result in results if isinstance(result, Ok)] == ["s1", "s2", "s1"]
    assert [result.sandbox.project for result in results if isinstance(result, Ok)] == [
        "a", "b", "a",
    ]  # fmt: skip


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


def test_a_repeated_creation_of_a_project_returns_it() -> None:
    driver = driver_with("a")
    (project,) = driver.machine.projects()
    assert driver.run_one(CreateProject("r-a", "a", NO_QUOTA, 1)) == ProjectOk(project)
    assert driver.run_one(CreateProject("r2", "a", NO_QUOTA, 1)).kind is RefusalKind.ALREADY_EXISTS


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
        (
            Quota(cpu_millicores=1200),
            "project 'a': 1 cores of 1.2 cores in use, and the sandbox needs 0.5 cores more",
        ),
        (
            Quota(memory_bytes=600 * MIB),
            "project 'a': 512 MiB of 600 MiB of memory in use, and the sandbox needs 256 MiB more",
        ),
        (
            Quota(devices=7),
            "project 'a': 6 of 7 devices in use, and the sandbox needs 3 more",
        ),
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
    assert refused.message == message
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


def test_only_sandboxes_with_devices_need_room_in_the_quota_for_devices() -> None:
    driver, gpus = driver_with("a"), (("gpu", 2),)
    driver.run(register(capacity=ResourceAmounts(4000, 2048 * MIB, 4096 * MIB, 8, gpus)))
    driver.run(create(devices=gpus, project="a"), c.AssignSandboxes((c.Placement("s1", 1, "n1"),)))
    driver.run(UpdateProject("a", replace(KEEP, devices=1), UNCHANGED))
    assert (
        driver.run_one(create("s2", devices=gpus, project="a")).kind is RefusalKind.QUOTA_EXCEEDED
    )
    assert isinstance(driver.run_one(create("s3", project="a")), Ok)
    larger = c.UpdateSandbox("", b"", "s1", cpu_millicores=900, project="a")
    assert isinstance(driver.run_one(larger), Ok)


def test_a_sandbox_counts_until_its_node_has_deleted_it() -> None:
    driver = driver_with("a", quota=Quota(sandboxes=1))
    driver.run(create(project="a"), c.AssignSandboxes((c.Placement("s1", 1, "n1"),)))
    driver.run(c.DeleteSandbox("", b"", "s1", project="a"))
    assert driver.run_one(create("s2", project="a")).kind is RefusalKind.QUOTA_EXCEEDED
    driver.run(c.ReportSandboxes("n1", "i1", (c.Report("s1", 1, ObservedState.DELETED),)))
    assert isinstance(driver.run_one(create("s2", project="a")), Ok)


def test_a_snapshot_keeps_projects_with_their_names_quotas_and_request_ids() -> None:
    driver = driver_with("a", quota=Quota(sandboxes=2))
    driver.run(create("s1", request_id="r", name="web", project="a"), create("s2", name="web"))
    copy = Machine.from_snapshot(encode_snapshot(driver.machine.snapshot_view()))
    assert copy.digest() == driver.machine.digest()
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


def test_amounts_of_projects_are_known_without_changing_the_state() -> None:
    driver = driver_with("a", "b", "c", quota=Quota(sandboxes=4))
    driver.run(create("s1", project="a"), create("s2", project="a"), create("s3", project="b"))
    driver.run(create("s4", project="c"), create("s5"))
    driver.run(c.DeleteSandbox("", b"", "s2", project="a"))
    machine = driver.machine
    amounts = {name: (used, quota) for name, used, quota in machine.project_amounts(3)}
    assert list(amounts) == ["", "a", "b", "(others)"]
    for name in ("", "a", "b"):
        assert amounts[name][0] == machine.used_by_project(name)
    assert amounts["a"][0].sandboxes == 1
    assert amounts["a"][1].sandboxes == 4
    assert amounts["(others)"][0] == machine.used_by_project("c")


def test_a_create_needs_an_existing_project() -> None:
    refused = Driver().run_one(create("s1", "r", project="a"))
    assert (refused.kind, refused.message) == (RefusalKind.NOT_FOUND, "no project 'a'")

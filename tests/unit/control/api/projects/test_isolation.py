"""No sandbox of a project runs in a weaker runtime than the project demands."""

import dataclasses
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import InvalidArgumentError
from prism_control.api.regions.placing import RegionPlacer
from prism_control.api.sandboxes.service import SandboxServicer
from prism_control.state import commands
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.nodes import RuntimeRow
from prism_control.state.projects import NO_QUOTA, CreateProject, ProjectAmounts, UpdateProject
from prism_control.state.regions import PutRegions, RegionAccess, SetRegionUse
from prism_control.state.results import Ok, ProjectOk, RefusalKind, Refused
from prism_control.state.specs import needed_resources
from tests.rigs.leader import CALL, Leader
from tests.rigs.state_builders import MIB, Driver, create, register, restored, spec
from tests.unit.control.api.sandboxes.forking import Forking
from tests.unit.control.state.regions import ACCESS, SEARCH, WEST


def demand(isolation: str, project: str = "") -> UpdateProject:
    return UpdateProject(project, NO_QUOTA, 1, isolation=isolation)


def request(runtime: str) -> pb.CreateSandboxRequest:
    committed = pb.WAIT_UNTIL_COMMITTED
    return pb.CreateSandboxRequest(spec=pb.SandboxSpec(runtime=runtime), wait_until=committed)


@pytest.mark.parametrize(
    ("isolation", "allowed"),
    [
        ("", {"", "fake", "namespaces", "gvisor", "vm", "any"}),
        ("gvisor", {"gvisor", "vm"}),
        ("vm", {"vm"}),
        ("of-a-later-release", set()),
    ],
)
def test_only_runtimes_that_isolate_as_strongly_are_allowed(isolation: str, allowed: Any) -> None:
    driver = Driver()
    driver.run(demand(isolation))
    driver.machine = restored(driver.machine)
    runtimes = ("", "fake", "namespaces", "gvisor", "vm", "any")
    results = {each: driver.run_one(create(f"s-{each}", runtime=each)) for each in runtimes}
    assert {each for each, result in results.items() if isinstance(result, Ok)} == allowed


async def test_a_sandbox_without_a_runtime_gets_that_of_its_project() -> None:
    leader = Leader()
    leader.run(demand("vm"))
    await leader.sandboxes.CreateSandbox(request(""), CALL)
    with pytest.raises(InvalidArgumentError, match="requires the isolation vm"):
        await leader.sandboxes.CreateSandbox(request("gvisor"), CALL)
    assert [row.spec.runtime for row in leader.machine.sandboxes()] == ["vm"]


async def test_a_privileged_sandbox_gets_a_machine_if_its_project_demands_less() -> None:
    leader = Leader()
    privileged = request("")
    leader.run(demand("gvisor"))
    privileged.spec.privileged = True
    await leader.sandboxes.CreateSandbox(privileged, CALL)
    assert [row.spec.runtime for row in leader.machine.sandboxes()] == ["vm"]


async def test_a_fork_cannot_choose_a_weaker_runtime() -> None:
    leader = Forking()
    leader.run(commands.StopSandbox("", b"", "s1"))
    leader.report(ObservedState.STOPPED)
    leader.run(commands.DeleteSandbox("", b"", "s1"))
    leader.report(ObservedState.DELETED)
    leader.run(register(runtimes=(RuntimeRow("vm", True),)), demand("vm"))
    leader.create_in_state(SandboxState.READY, "machine", runtime="vm")
    with pytest.raises(InvalidArgumentError, match="requires the isolation vm"):
        await leader.fork("machine", spec=pb.SandboxSpec(runtime="namespaces"))
    (fork,) = await leader.fork("machine", only_disk=True)
    assert fork.spec.runtime == "vm"


def test_a_project_with_weaker_sandboxes_cannot_demand_more() -> None:
    driver = Driver()
    driver.run(create("weak"), create("strong", runtime="vm"))
    assert driver.run_one(demand("gvisor")).kind is RefusalKind.WRONG_STATE
    assert driver.machine.isolation("") == ""
    driver.run(commands.DeleteSandbox("", b"", "weak"))
    assert driver.run_one(demand("vm")).project.isolation == "vm"
    assert driver.run_one(UpdateProject("", NO_QUOTA, 2)).project.isolation == "vm"
    assert driver.run_one(demand("")).project.isolation == ""


def test_a_project_with_sandboxes_in_other_regions_cannot_demand_more() -> None:
    driver = Driver()
    project = CreateProject("r", "a", NO_QUOTA, 1, project_id="pj-a", isolation="gvisor")
    use = SetRegionUse("cl-w", (("pj-a", ProjectAmounts(sandboxes=1)),))
    driver.run(project, PutRegions((WEST,)), RegionAccess("cl-w"), use)
    assert "in other regions" in driver.run_one(demand("vm", "a")).message
    assert isinstance(driver.run_one(demand("", "a")), ProjectOk)


def test_another_region_starts_no_weaker_sandbox_once_it_knows_the_isolation() -> None:
    driver = Driver()
    driver.run(register(), PutRegions((WEST,)), ACCESS)
    driver.create_in_state(SandboxState.STOPPED, project="search")
    driver.run(replace(ACCESS, projects=(replace(SEARCH, isolation="vm"),)))
    start = commands.StartSandbox("", b"", "s1", project="search")
    for refused in driver.run(start, create("s2", project="search")):
        assert isinstance(refused, Refused)
        assert "requires the isolation vm" in refused.message


def test_a_node_keeps_memory_for_qemu() -> None:
    plain, machine = (spec(runtime=each, reserved_memory_bytes=MIB) for each in ("gvisor", "vm"))
    assert needed_resources(plain).memory_bytes == MIB
    assert needed_resources(machine).memory_bytes == 97 * MIB
    privileged = spec(privileged=True, reserved_memory_bytes=MIB)
    assert needed_resources(privileged).memory_bytes == 97 * MIB


async def test_a_privileged_sandbox_gets_a_machine_in_a_region_too() -> None:
    leader = Leader()
    leader.run(demand("gvisor"))
    api = dataclasses.replace(leader.api, region=lambda: "east")
    placer = RegionPlacer(api, Mock(), lambda: None, Mock())
    privileged = request("")
    privileged.spec.privileged = True
    await SandboxServicer(api, leader.quota, leader.copies, placer).CreateSandbox(privileged, CALL)
    assert [row.spec.runtime for row in leader.machine.sandboxes()] == ["vm"]

"""Projects share a full cluster by their weights, whatever their sandboxes need."""

from __future__ import annotations

from collections import Counter

from msgspec.structs import replace

from prism_control.state import commands as c
from prism_control.state.projects import NO_QUOTA, CreateProject, UpdateProject
from prism_control.state.specs import ResourceAmounts
from tests.rigs.state_builders import MIB, create, register
from tests.unit.control.scheduler.harness import Leader

GIB = 1024 * MIB


def leader_with(capacity: ResourceAmounts, **weights: int) -> Leader:
    leader = Leader()
    leader.run(register(capacity=capacity))
    leader.run(*(CreateProject(name, name, NO_QUOTA, each) for name, each in weights.items()))
    return leader


def wanted(
    project: str, count: int, cpu: int = 100, memory: int = 16 * MIB
) -> list[c.CreateSandbox]:
    spec = {"cpu_millicores": cpu, "memory_bytes": memory, "disk_bytes": MIB}
    return [
        replace(create(f"{project}{number}", **spec), project=project) for number in range(count)
    ]


def test_shapes_without_a_node_do_not_hold_up_other_projects() -> None:
    leader = leader_with(ResourceAmounts(1000, GIB, GIB, 100), a=1, b=1)
    leader.run(*(create(f"a{k}", cpu_millicores=2000 + k, project="a") for k in range(300)))
    leader.run(*wanted("b", 1))
    assert list(leader.placed()) == ["b0"]


def test_creates_of_one_log_entry_are_placed_in_turn() -> None:
    leader = leader_with(ResourceAmounts(400, GIB, GIB, 100), a=1, b=1)
    creates = wanted("a", 10) + wanted("b", 2)
    decision, _ = leader.scheduler.decide_creates(creates)
    assert {placement.sandbox_id for placement in decision.placements} == {"a0", "a1", "b0", "b1"}


def test_what_was_placed_before_the_first_project_counts() -> None:
    leader = leader_with(ResourceAmounts(1000, GIB, GIB, 100))
    leader.run(*wanted("", 6))
    leader.placed()
    leader.run(CreateProject("b", "b", NO_QUOTA, 1))
    leader.check()
    leader.run(create("late", cpu_millicores=100, memory_bytes=MIB, disk_bytes=MIB))
    leader.run(*wanted("b", 10))
    assert Counter(key[0] for key in leader.placed()) == {"b": 4}


def test_a_new_weight_counts_at_once() -> None:
    leader = leader_with(ResourceAmounts(1000, GIB, GIB, 100), a=1, b=1)
    leader.run(UpdateProject("b", NO_QUOTA, 4))
    leader.run(*wanted("a", 10), *wanted("b", 10))
    assert Counter(key[0] for key in leader.placed()) == {"a": 2, "b": 8}


def test_devices_are_shared_like_the_other_resources() -> None:
    leader = leader_with(
        ResourceAmounts(100_000, 100 * GIB, 100 * GIB, 100, (("gpu", 8),)), a=1, b=1
    )
    for project, cpu in (("a", 100), ("b", 10_000)):
        spec = {"cpu_millicores": cpu, "disk_bytes": MIB, "devices": (("gpu", 1),)}
        leader.run(*(create(f"{project}{k}", project=project, **spec) for k in range(8)))
    assert Counter(key[0] for key in leader.placed()) == {"a": 4, "b": 4}

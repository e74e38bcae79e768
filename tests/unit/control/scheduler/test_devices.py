"""Placement of sandboxes that get devices for themselves."""

from prism_control.state import commands as c
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.nodes import RuntimeRow
from prism_control.state.projects import NO_QUOTA, CreateProject
from prism_control.state.specs import ResourceAmounts
from tests.rigs.state_builders import MIB, create, register
from tests.unit.control.scheduler.harness import Leader

GPU = "nvidia.com/gpu"


def with_gpus(count: int) -> ResourceAmounts:
    return ResourceAmounts(10_000, 10**12, 10**12, 100, ((GPU, count),) if count else ())


def gpus(count: int) -> dict[str, tuple[tuple[str, int], ...]]:
    return {"devices": ((GPU, count),)}


def test_sandboxes_get_no_more_devices_than_their_node_has():
    leader = Leader()
    leader.run(register("n0"), register("n1", capacity=with_gpus(4)))
    leader.run(*(create(f"s{k}", **gpus(2)) for k in range(3)), create("plain"))
    placed = leader.placed()
    assert placed["s0"] == placed["s1"] == "n1"
    assert "s2" not in placed
    assert leader.driver.machine.allocated("n1").devices == ((GPU, 4),)
    leader.check()

    leader.take_over()  # a new leader knows the same
    assert leader.placed(60_000) == {}
    row = leader.driver.sandbox("s2")
    assert row.message.startswith("waiting for a node: ")
    assert {one.node_id: one.reason for one in row.placement} == {
        "n0": f"needs 2 {GPU}, has 0",
        "n1": f"needs 2 {GPU}, 0 of 4 free",
    }


def test_devices_are_free_when_their_sandbox_has_stopped():
    leader = Leader()
    leader.run(register("n1", capacity=with_gpus(1)), create("s0", **gpus(1)))
    assert leader.placed() == {"s0": "n1"}
    leader.run(create("s1", **gpus(1)))
    leader.report(ObservedState.READY, "s0")
    assert leader.placed(60_000) == {}
    leader.report(ObservedState.STOPPED, "s0")
    assert leader.placed() == {"s1": "n1"}
    leader.run(c.StartSandbox("", b"", "s0"))
    assert leader.driver.sandbox("s0").state is SandboxState.QUEUED
    leader.check()
    leader.run(c.DeleteSandbox("", b"", "s1", grace_ms=0))
    leader.report(ObservedState.DELETED, "s1")
    assert leader.driver.machine.allocated("n1").devices == ()
    leader.check()


def test_a_project_that_waits_for_a_device_keeps_no_room_from_others():
    """No room becomes free for its sandbox by that, so it would be lost to everybody."""
    leader = Leader()
    capacity = ResourceAmounts(1000, 2048 * MIB, 10**12, 100, ((GPU, 1),))
    leader.run(register(capacity=capacity), create("s0", cpu_millicores=10, **gpus(1)))
    leader.placed()
    leader.run(CreateProject("poor", "poor", NO_QUOTA, 1))
    leader.run(create("s1", project="poor", cpu_millicores=900, **gpus(1)))
    assert leader.placed() == {}
    leader.run(create("s2", cpu_millicores=900))
    assert leader.placed() == {"s2": "n1"}


def test_a_placement_that_needs_more_devices_than_are_left_is_refused():
    leader = Leader()
    leader.run(register("n1", capacity=with_gpus(3)))
    leader.run(*(create(f"s{k}", **gpus(2)) for k in range(2)))
    both = c.AssignSandboxes(tuple(c.Placement(f"s{k}", 1, "n1") for k in range(2)))
    (result,) = leader.run(both)
    assert result.refused == ("s1",)


def test_a_sandbox_needs_a_runtime_that_declares_devices_whatever_its_name_is():
    without = RuntimeRow("a", True)
    able = RuntimeRow("b", True, capabilities=("devices",))
    leader = Leader()
    leader.run(register("n0", capacity=with_gpus(4), runtimes=(without,)))
    leader.run(register("n1", capacity=with_gpus(4), runtimes=(without, able)))
    leader.run(*(create(f"s{k}", **gpus(1)) for k in range(3)))
    leader.run(create("named", runtime="a", **gpus(1)), create("plain", runtime="a"))
    placed = leader.placed()
    assert placed.pop("plain")
    assert placed == {"s0": "n1", "s1": "n1", "s2": "n1"}
    assert {one.reason for one in leader.driver.sandbox("named").placement} == {
        "cannot run it: the runtime a does not support devices"
    }

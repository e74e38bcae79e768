"""Changes of the limits of an existing sandbox."""

from __future__ import annotations

import pytest

from prism_control.state import commands as c
from prism_control.state.model import ObservedState, ResourceAmounts, SandboxState
from prism_control.state.results import RefusalKind
from tests.unit.control.state.builders import MIB, Driver, register

S = SandboxState


def resize(sandbox: str = "s1", request_id: str = "", **limits: int) -> c.UpdateSandbox:
    return c.UpdateSandbox(request_id, b"f", sandbox, **limits)


def test_new_limits_are_allocated_immediately():
    driver = Driver()
    driver.create_in_state(S.READY)
    row = driver.run_one(
        resize(cpu_millicores=1500, memory_bytes=512 * MIB, processes_max=9)
    ).sandbox
    assert (row.spec.cpu_millicores, row.spec.memory_bytes) == (1500, 512 * MIB)
    assert (row.spec.processes_max, row.spec.disk_bytes) == (9, 256 * MIB)
    assert driver.machine.allocated("n1") == ResourceAmounts(1500, 512 * MIB, 256 * MIB, 1)
    revision = row.revision
    assert driver.run_one(resize(cpu_millicores=1500)).sandbox.revision == revision


@pytest.mark.parametrize(
    ("limits", "text"),
    [
        ({"cpu_millicores": 3501}, "3001m more of CPU: 3000m is free"),
        ({"memory_bytes": 1793 * MIB}, "1537 MiB more of memory: 1536 MiB is free"),
        ({"disk_bytes": 3841 * MIB}, "3585 MiB more of disk: 3584 MiB is free"),
    ],
)
def test_an_update_that_exceeds_the_nodes_capacity_changes_nothing(limits, text):
    driver = Driver()
    driver.create_in_state(S.READY)
    driver.create_in_state(S.READY, "s2")
    refused = driver.run_one(c.UpdateSandbox("", b"", "s1", (("a", "1"),), 99, **limits))
    assert (refused.kind, refused.reason) == (RefusalKind.NO_CAPACITY, "NO_CAPACITY")
    assert text in refused.message
    assert (driver.sandbox().spec.labels, driver.sandbox().expire_ms) == ((), 0)


def test_a_sandbox_cannot_reserve_more_than_its_limit():
    driver = Driver()
    driver.create_in_state(S.READY)
    refused = driver.run_one(resize(reserved_memory_bytes=512 * MIB))
    assert (refused.kind, refused.field) == (RefusalKind.INVALID, "limits.reserved_memory_bytes")
    assert "cannot reserve 512 MiB with a memory limit of 256 MiB" in refused.message
    larger = resize(reserved_memory_bytes=512 * MIB, memory_bytes=512 * MIB)
    assert driver.run_one(larger).sandbox.spec.reserved_memory_bytes == 512 * MIB
    assert (
        driver.run_one(resize(memory_bytes=64 * MIB)).sandbox.spec.reserved_memory_bytes == 64 * MIB
    )


def test_on_a_node_with_too_little_capacity_limits_can_only_decrease():
    driver = Driver()
    driver.create_in_state(S.READY)
    driver.run(register(incarnation="i2", capacity=ResourceAmounts(100, MIB, MIB, 1), reports=(
        c.Report("s1", 1, ObservedState.READY),)))  # fmt: skip
    assert driver.run_one(resize(cpu_millicores=501)).kind is RefusalKind.NO_CAPACITY
    assert driver.run_one(resize(memory_bytes=64 * MIB)).sandbox.spec.memory_bytes == 64 * MIB
    assert driver.run_one(resize(processes_max=500)).sandbox.spec.processes_max == 500


@pytest.mark.parametrize(
    "state", [S.PENDING, S.FAILED, S.LOST, S.DELETING], ids=lambda one: one.name
)
def test_a_sandbox_without_allocated_resources_cannot_change_its_limits(state):
    driver = Driver()
    driver.create_in_state(state)
    before = driver.sandbox()
    assert driver.run_one(resize(cpu_millicores=100)).kind is RefusalKind.WRONG_STATE
    assert driver.sandbox() == before


def test_limits_not_held_is_set_and_cleared_while_the_sandbox_runs():
    driver = Driver()
    ready_ms = driver.create_in_state(S.READY).ready_ms
    driver.report(ObservedState.READY, reason="LIMITS_NOT_HELD", message="in use")
    row = driver.sandbox()
    assert (row.state, row.reason, row.message) == (S.READY, "LIMITS_NOT_HELD", "in use")
    revision = row.revision
    driver.report(ObservedState.READY, reason="LIMITS_NOT_HELD", message="in use")
    assert driver.sandbox().revision == revision
    driver.report(ObservedState.READY)
    row = driver.sandbox()
    assert (row.reason, row.message, row.ready_ms) == ("", "", ready_ms)

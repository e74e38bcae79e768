"""Which sandboxes leave a draining node, and when."""

from __future__ import annotations

from prism_control.scheduler.drains import DrainPlanner
from prism_control.state import commands as c
from prism_control.state.model import SandboxState
from prism_control.state.specs import OnNodeLoss
from tests.rigs.state_builders import Driver


def due(driver: Driver, drains: DrainPlanner, after_ms: int = 0) -> tuple[str, ...]:
    driver.now_ms += after_ms
    command = drains.due(driver.machine, driver.now_ms)
    return () if command is None else command.sandbox_ids


def test_movable_sandboxes_leave_immediately_and_others_at_the_deadline():
    driver = Driver()
    drains = DrainPlanner()
    driver.create_in_state(SandboxState.READY, "s1", on_node_loss=OnNodeLoss.RESCHEDULE)
    driver.create_in_state(SandboxState.READY, "s2")
    driver.create_in_state(SandboxState.STOPPED, "s3", on_node_loss=OnNodeLoss.RESCHEDULE)
    driver.create_in_state(SandboxState.DELETING, "s4")
    assert due(driver, drains) == ()
    driver.run(c.DrainNode("n1", 5000))
    assert due(driver, drains) == ("s1",)
    driver.run(c.MoveSandboxes("n1", ("s1",)))
    assert due(driver, drains) == ()
    assert due(driver, drains, after_ms=5000) == ("s2",), "the stopped one keeps its files"

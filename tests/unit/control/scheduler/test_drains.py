"""Which sandboxes leave a draining node, and when."""

from __future__ import annotations

import pytest

from prism_control.calls.waiter import condition_of
from prism_control.scheduler.drains import DrainPlanner
from prism_control.scheduler.moves import MovePlanner
from prism_control.state import commands as c
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.moves import BeginMove, FinishMove
from prism_control.state.node_groups import (
    ChangeInstances,
    InstanceChange,
    InstanceState,
    NodeGroupRow,
    PutNodeGroup,
)
from prism_control.state.results import Applied
from prism_control.state.specs import OnNodeLoss, ResourceAmounts
from tests.rigs.state_builders import MIB, WITH_VOLUMES, Driver, register
from tests.unit.control.state.moves import two_nodes

#: The ways in which the node n1 is emptied.
WAYS = {
    "drain": c.DrainNode("n1"),
    "spot notice": ChangeInstances((InstanceChange("name-n1", "cpu", InstanceState.ENDING),)),
    "scaling in": ChangeInstances((InstanceChange("name-n1", "cpu", InstanceState.LEAVING),)),
}
HOUR_MS = 3_600_000


def due(driver: Driver, drains: DrainPlanner, after_ms: int = 0) -> tuple[str, ...]:
    driver.now_ms += after_ms
    command = drains.due(driver.machine, driver.now_ms)
    return () if command is None else command.sandbox_ids


def test_movable_sandboxes_leave_immediately_and_others_at_the_deadline():
    driver = Driver()
    driver.run(c.RaiseVersion(c.VERSION))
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


def emptied(way: str, state: SandboxState, policy: OnNodeLoss, version: int = c.VERSION) -> Driver:
    """Return a cluster in which the node of s1 has begun to be emptied an hour ago."""
    driver = two_nodes()
    wanted = ChangeInstances((InstanceChange("name-n1", "cpu", InstanceState.WANTED),))
    driver.run(c.RaiseVersion(version), PutNodeGroup(NodeGroupRow("cpu", "local", 5), True), wanted)
    is_paused = state is SandboxState.PAUSED
    driver.create_in_state(SandboxState.READY if is_paused else state, on_node_loss=policy)
    if is_paused:
        driver.run(c.PauseSandbox("", b"", "s1"))
        driver.report(ObservedState.PAUSED)
    driver.run(WAYS[way])
    driver.run(after_ms=HOUR_MS)
    if command := DrainPlanner().due(driver.machine, driver.now_ms):
        driver.run(command)
    return driver


def make_move(driver: Driver) -> None:
    (move,) = MovePlanner().plan(driver.machine, 0, (), (), lambda: "m1")
    assert driver.run(BeginMove(move), FinishMove(move.id)) == (Applied(), Applied())


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("policy", [OnNodeLoss.LOST, OnNodeLoss.RESCHEDULE])
@pytest.mark.parametrize("state", ["SCHEDULED", "STARTING", "READY", "PAUSED", "QUEUED", "STOPPED"])
def test_no_way_to_empty_a_node_deletes_files(way: str, policy: OnNodeLoss, state: str):
    driver = emptied(way, SandboxState[state], policy)
    restarts = policy is OnNodeLoss.RESCHEDULE
    if state not in ("QUEUED", "STOPPED"):
        if way == "scaling in" and not restarts:
            assert driver.sandbox().state.name == state, "saving money is no reason to end it"
            return
        for observed in (ObservedState.STOPPING, ObservedState.STOPPED):
            driver.report(observed)
            assert condition_of(driver.sandbox()).cause == "NODE_DRAINED"
            assert condition_of(driver.sandbox()).retry == ("repeat" if restarts else "recreate")
            assert due(driver, DrainPlanner()) == ()
    make_move(driver)
    row = driver.sandbox()
    assert row.node_id == "n2"
    assert row.placed_epoch == 1, "a new placement would have a new disk"
    waits = state == "QUEUED" or (restarts and state != "STOPPED")
    assert row.state is (SandboxState.QUEUED if waits else SandboxState.STOPPED)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("policy", [OnNodeLoss.LOST, OnNodeLoss.RESCHEDULE])
def test_sandboxes_run_on_while_an_older_control_node_would_delete_their_files(way, policy):
    assert emptied(way, SandboxState.READY, policy, version=2).sandbox().state is SandboxState.READY


def test_a_start_on_a_reclaimed_node_waits_for_the_move():
    driver = emptied("spot notice", SandboxState.STOPPED, OnNodeLoss.LOST)
    driver.run(c.StartSandbox("", b"", "s1"))
    assert driver.sandbox().state is SandboxState.QUEUED


def test_a_drained_sandbox_moves_again_if_its_new_node_has_no_room_to_start_it():
    driver = emptied("drain", SandboxState.READY, OnNodeLoss.RESCHEDULE)
    driver.report(ObservedState.STOPPED)
    make_move(driver)
    small = ResourceAmounts(100, 2048 * MIB, 4096 * MIB, 8)
    stopped = c.Report("s1", 1, ObservedState.STOPPED)
    driver.run(register("n2", runtimes=WITH_VOLUMES, capacity=small, reports=(stopped,)))
    driver.run(register("n3", runtimes=WITH_VOLUMES))
    make_move(driver)
    assert driver.sandbox().node_id == "n3"


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("state", "expected"), [("SCHEDULED", "PENDING"), ("READY", "FAILED")])
def test_a_sandbox_that_its_node_never_got_is_placed_again(way: str, state: str, expected: str):
    driver = emptied(way, SandboxState[state], OnNodeLoss.RESCHEDULE)
    # An agent reports this if the first assignment that it gets is a stop.
    driver.report(ObservedState.FAILED, reason="FILES_LOST")
    assert driver.sandbox().state.name == expected

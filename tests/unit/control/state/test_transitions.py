"""The transition table is complete and agrees with the API."""

from __future__ import annotations

import pytest
from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_control.calls.waiter import state_error
from prism_control.encoding.row_bytes import encode_row
from prism_control.encoding.rows import sandbox_proto
from prism_control.state import commands as c
from prism_control.state.model import (
    NO_SUITABLE_NODE,
    STOPPING_STATES,
    DesiredState,
    ObservedState,
    PlacementRefusal,
    SandboxState,
)
from prism_control.state.nodes import NodeState
from prism_control.state.specs import OnNodeLoss, OnPreemption
from prism_control.state.transitions import TRANSITIONS
from tests.rigs.state_builders import Driver, create, register, report, reports, restored


@pytest.mark.parametrize(
    ("ours", "theirs", "prefix"),
    [
        (SandboxState, sandbox_pb2.SandboxState, "SANDBOX_STATE_"),
        (OnPreemption, sandbox_pb2.OnPreemption, "ON_PREEMPTION_"),
        (OnNodeLoss, sandbox_pb2.OnNodeLoss, "ON_NODE_LOSS_"),
        (NodeState, node_pb2.NodeState, "NODE_STATE_"),
        (DesiredState, agent_pb2.DesiredState, "DESIRED_STATE_"),
        (ObservedState, agent_pb2.ObservedState, "OBSERVED_STATE_"),
    ],
)
def test_enums_have_the_same_numbers_as_the_protos(ours, theirs, prefix):
    expected = {name.removeprefix(prefix): number for name, number in theirs.items() if number}
    shown = (getattr(one, "public", one) for one in ours)
    assert {one.name: int(one) for one in shown} == expected


@pytest.mark.parametrize("state", sorted(STOPPING_STATES), ids=lambda state: state.name)
def test_clients_see_each_kind_of_stop_as_stopping(state):
    driver = Driver()
    row = driver.create_in_state(state)
    for proto in (sandbox_proto(row), sandbox_pb2.Sandbox.FromString(encode_row(row))):
        assert proto.state == sandbox_pb2.SANDBOX_STATE_STOPPING
    assert driver.machine.counts[SandboxState.STOPPING] == 1
    assert "is STOPPING and" in driver.run_one(c.StartSandbox("", b"", "s1")).message
    assert state_error(row).metadata["state"] == "STOPPING"


def test_a_wait_reason_ends_with_its_message():
    driver = Driver()
    driver.create_in_state(SandboxState.PENDING)
    explanation = c.Explanation(("s1",), "any text", (), NO_SUITABLE_NODE)
    driver.run(c.AssignSandboxes(explanations=(explanation,)))
    assert sandbox_proto(restored(driver.machine).sandbox("s1")).reason == NO_SUITABLE_NODE
    driver.place()
    assert sandbox_proto(driver.sandbox()).reason == ""


COMMANDS = [
    c.DeleteSandbox("", b"", "s1"),
    c.DeleteSandbox("", b"", "s1", force=True),
    c.StopSandbox("", b"", "s1", 1000),
    c.StartSandbox("", b"", "s1"),
    c.PauseSandbox("", b"", "s1", to_disk=True),
    c.ResumeSandbox("", b"", "s1"),
    c.AssignSandboxes((c.Placement("s1", 1, "n1"),)),
    c.ExpireSandboxes(("s1",)),
    c.LoseNode("n1", "i1", 5),
    register(),
    register(incarnation="i2"),
    create("s1"),
    *(reports(report(state)) for state in ObservedState),
    *(register(reports=(report(state),)) for state in ObservedState),
]
REACHED = [state for state in SandboxState if state is not SandboxState.PAUSED]


@pytest.mark.parametrize("policy", list(OnNodeLoss))
@pytest.mark.parametrize("state", REACHED, ids=lambda state: state.name)
def test_every_command_has_an_outcome_in_every_state(state, policy):
    allowed = {(old, new) for old, row in TRANSITIONS.items() for new in row.values()}
    if policy is OnNodeLoss.RESTORE:  # it gets its step first, and then leaves its node
        allowed.add((state, state))
    for command in COMMANDS:
        driver = Driver()
        if state is SandboxState.LOST:
            before = driver.create_in_state(state, on_node_loss=OnNodeLoss.LOST, ttl_ms=1)
        else:
            before = driver.create_in_state(state, on_node_loss=policy, ttl_ms=1)
        driver.run_one(command, after_ms=10)  # this also checks the invariants
        after = driver.sandbox()
        steps = [event for event in driver.events if getattr(event.row, "id", "") == "s1"]
        for event in steps:
            assert (event.previous_state, event.row.state) in allowed, command
        assert steps or after == before
        if isinstance(command, c.DeleteSandbox):
            assert after.state in (SandboxState.DELETING, SandboxState.DELETED)
        if state is SandboxState.DELETED:
            assert after == before


def queue_by_start(driver: Driver) -> None:
    """Start the stopped sandbox s1 while s2 takes all CPU of its node."""
    driver.create_in_state(SandboxState.STOPPED)
    driver.create_in_state(SandboxState.READY, "s2", cpu_millicores=4000)
    assert driver.run_one(c.StartSandbox("", b"", "s1")).sandbox.state is SandboxState.QUEUED


def test_a_start_that_waits_for_room_survives_the_loss_and_return_of_its_node():
    queue_by_start(driver := Driver())
    driver.run(c.LoseNode("n1", "i1", 5), register(reports=(report(ObservedState.STOPPED),)))
    assert driver.sandbox().state is SandboxState.QUEUED


@pytest.mark.parametrize("end", [c.StopSandbox("", b"", "s1", 0), c.DeleteSandbox("", b"", "s1")])
def test_the_refusals_of_nodes_end_with_the_wait(end):
    queue_by_start(driver := Driver())
    refusals = (PlacementRefusal("n1", "name-n1", "no CPU"),)
    driver.run(c.AssignSandboxes(explanations=(c.Explanation(("s1",), "waits", refusals),)), end)
    assert driver.sandbox().placement == ()


def test_a_sandbox_that_has_started_while_its_node_was_lost_has_its_image_digest():
    driver = Driver()
    driver.create_in_state(SandboxState.SCHEDULED)
    ready = report(ObservedState.READY, image_digest="sha256:1")
    driver.run(c.LoseNode("n1", "i1", 5), register(reports=(ready,)))
    assert driver.sandbox().image_digest == "sha256:1"


@pytest.mark.parametrize("reason", ["LIMITS_NOT_HELD", "DATA_UNAVAILABLE"])
def test_a_failed_pause_is_given_up_also_if_the_sandbox_had_a_temporary_reason(reason):
    driver = Driver()
    driver.create_in_state(SandboxState.READY)
    driver.run(c.PauseSandbox("", b"", "s1"))
    driver.report(ObservedState.READY, reason=reason)
    driver.report(ObservedState.READY, reason="PAUSE_FAILED")
    assert driver.sandbox().reason == "PAUSE_FAILED"
    assert driver.sandbox().desired is DesiredState.RUNNING


@pytest.mark.parametrize(
    ("state", "reason"),
    [(ObservedState.STARTING, "PULLING_IMAGE"), (ObservedState.READY, "LIMITS_NOT_HELD")],
)
@pytest.mark.parametrize(
    ("command", "end"),
    [
        (c.StopSandbox("", b"", "s1", 0), ObservedState.STOPPED),
        (c.DeleteSandbox("", b"", "s1"), ObservedState.DELETED),
    ],
)
def test_a_temporary_reason_is_not_shown_as_the_cause_of_a_requested_end(
    state, reason, command, end
):
    driver = Driver()
    driver.create_in_state(SandboxState.SCHEDULED)
    driver.report(state, reason=reason, message="some text")
    driver.run(command)
    driver.report(end)
    assert driver.sandbox().reason == ""
    assert driver.sandbox().message == ""


def test_a_stopped_sandbox_cannot_grow_beyond_its_node():
    driver = Driver()
    driver.create_in_state(SandboxState.STOPPED)
    refused = driver.run_one(c.UpdateSandbox("", b"", "s1", cpu_millicores=4001))
    assert refused.message.endswith("3501m more of CPU: 3500m is free")
    driver.run(c.UpdateSandbox("", b"", "s1", cpu_millicores=4000), c.StartSandbox("", b"", "s1"))
    assert driver.sandbox().state is SandboxState.STARTING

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

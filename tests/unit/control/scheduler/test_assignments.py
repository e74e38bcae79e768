"""Assignments: each agent receives every sandbox once, and a limited number of starts."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from prism_contract.limits import MESSAGE_BYTES_MAX
from prism_control.encoding.rows import assignment_proto
from prism_control.scheduler.assignments import AgentDispatch, Dispatch
from prism_control.state import commands as c
from prism_control.state.events import SandboxChanged
from prism_control.state.model import DesiredState, ObservedState, Recovery, SandboxState
from prism_control.state.projects import NO_QUOTA, CreateProject
from prism_control.state.specs import Egress, EgressRow, ResourceAmounts
from tests.rigs.state_builders import Driver, create, register, with_env

CAPACITY = ResourceAmounts(10**6, 10**13, 10**13, 1000)


class Session:
    def __init__(self, *, reported: tuple[str, ...] = (), starts_max: int = 64) -> None:
        self.driver = Driver()
        self.driver.run(register(capacity=CAPACITY))
        self.reported = reported
        self.starts_max = starts_max

    def open(self) -> AgentDispatch:
        self.dispatch = Dispatch()
        rows = self.driver.machine.sandboxes_on("n1")
        self.agent = AgentDispatch("n1", rows, self.reported, self.starts_max)
        self.dispatch.open(self.agent)
        return self.agent

    def place(self, *ids: str, **changes: object) -> list[str]:
        self.driver.run(*(create(key, **changes) for key in ids))
        return self.run(c.AssignSandboxes(tuple(c.Placement(key, 1, "n1") for key in ids)))

    def run(self, *commands: c.Command) -> list[str]:
        self.driver.run(*commands)
        return self.dispatch.observe(self.driver.events)

    def report(self, state: ObservedState, key: str) -> list[str]:
        self.driver.report(state, key)
        return self.dispatch.observe(self.driver.events)


def desired_states(assignments):
    return [(one.id, one.placed_epoch, one.desired) for one in assignments]


RUN = DesiredState.RUNNING
STOP = DesiredState.STOPPED
DELETE = DesiredState.DELETED


@pytest.mark.parametrize(
    "change",
    [
        {"ttl_ms": 2_000_000},
        {"memory_bytes": 2**29},
        {"reserved_cpu_millicores": 200},
        {"reserved_memory_bytes": 2**25},
        {"egress": Egress((EgressRow("203.0.113.0/24"),))},
    ],
    ids=str,
)
def test_updates_are_sent_once_except_labels(change):
    session = Session(reported=("s1",))
    session.driver.create_in_state(SandboxState.READY, egress=Egress())
    session.driver.run(c.PauseSandbox("", b"", "s1"))
    agent = session.open()
    agent.complete()
    assert session.run(c.UpdateSandbox("", b"", "s1", (("a", "b"),))) == []
    assert session.run(c.UpdateSandbox("", b"", "s1", **change)) == ["n1"]
    (sent,) = agent.take()
    row = session.driver.sandbox()
    assert sent.spec == row.spec
    assert sent.expire_ms == row.expire_ms
    assert agent.take() == []


def test_starts_in_flight_are_limited_and_continue_after_reports():
    session = Session(starts_max=2)
    agent = session.open()
    agent.complete()
    session.place("s1", "s2", "s3", "s4")
    assert desired_states(agent.take()) == [("s1", 1, RUN), ("s2", 1, RUN)]
    assert not agent.has_changes
    assert session.report(ObservedState.STARTING, "s1") == []
    assert session.report(ObservedState.READY, "s1") == ["n1"]
    assert desired_states(agent.take()) == [("s3", 1, RUN)]
    assert session.report(ObservedState.FAILED, "s2") == ["n1"]
    assert desired_states(agent.take()) == [("s2", 1, STOP), ("s4", 1, RUN)]


def test_stops_and_deletes_are_never_held_back():
    session = Session(starts_max=1)
    agent = session.open()
    agent.complete()
    session.place("s1", "s2", "s3")
    agent.take()
    session.run(c.DeleteSandbox("", b"", "s2"), c.StopSandbox("", b"", "s1"))
    assert desired_states(agent.take()) == [("s2", 1, DELETE), ("s1", 1, STOP), ("s3", 1, RUN)]


def test_batches_fit_into_a_message():
    session = Session(starts_max=1000)
    session.open()
    session.place(*(f"s{k}" for k in range(100)), for_agent=with_env(60_000))
    batches = session.open().complete()
    assert sum(map(len, batches)) == 100
    for batch in batches:
        assert sum(assignment_proto(each).ByteSize() for each in batch) < MESSAGE_BYTES_MAX


def test_an_agent_keeps_its_lost_sandboxes():
    session = Session()
    agent = session.open()
    agent.complete()
    session.place("s1")
    agent.take()
    session.run(c.LoseNode("n1", "i1", 5))
    assert session.driver.sandbox("s1").state is SandboxState.LOST
    assert agent.take() == []


def test_starts_are_sent_by_the_weights_of_the_projects():
    session = Session(starts_max=8)
    session.driver.run(
        CreateProject("r1", "heavy", NO_QUOTA, 3), CreateProject("r2", "light", NO_QUOTA, 1)
    )
    session.open()
    agent = AgentDispatch("n1", (), (), 8, session.driver.machine.weight)
    session.dispatch.open(agent)
    agent.complete()
    session.place(*(f"l{number}" for number in range(40)), project="light")
    assert len(agent.take()) == 8
    session.place(*(f"h{number}" for number in range(40)), project="heavy")
    for number in range(8):
        session.report(ObservedState.READY, f"l{number}")
    sent = [one.id for one in agent.take()]
    assert len(sent) == 8
    assert sum(key.startswith("h") for key in sent) in (6, 7)
    assert sent[0] == "h0"
    assert "l8" in sent


def test_a_start_that_is_sent_again_is_counted_once():
    session = Session()
    session.driver.run(CreateProject("r1", "busy", NO_QUOTA, 1))
    agent = session.open()
    agent.complete()
    session.place("s1")
    session.place("b1", project="busy")
    agent.take()
    session.run(c.UpdateSandbox("", b"", "s1", ttl_ms=2_000_000))
    assert len(agent.take()) == 1
    session.report(ObservedState.READY, "s1")
    session.place("s2")
    assert agent.has_prompt_start


def test_the_calls_of_recovered_sandboxes_count_towards_the_size_of_a_batch():
    session = Session()
    session.open()
    session.place("s1")
    (row,) = session.driver.machine.sandboxes_on("n1")
    recovered = replace(row, state=SandboxState.READY, recovery=Recovery(calls=bytes(32_000)))
    rows = [replace(recovered, id=f"s{k}") for k in range(200)]
    batches = AgentDispatch("n1", rows, ()).complete()
    assert sum(map(len, batches)) == len(rows)
    for batch in batches:
        assert sum(assignment_proto(each).ByteSize() for each in batch) < MESSAGE_BYTES_MAX


@pytest.mark.parametrize(
    ("state", "wanted", "reverted"),
    [
        (SandboxState.READY, DesiredState.PAUSED, RUN),
        (SandboxState.PAUSED, RUN, DesiredState.PAUSED),
    ],
)
def test_a_pause_or_resume_that_is_repeated_right_after_its_failure_is_sent_again(
    state, wanted, reverted
):
    session = Session()
    session.open()
    session.place("s1")
    (row,) = session.driver.machine.sandboxes_on("n1")
    requested = replace(row, state=state, desired=wanted)
    failed = replace(requested, desired=reverted)
    agent = AgentDispatch("n1", [requested], ())
    agent.complete()
    agent.observe(SandboxChanged(row=failed, previous=requested))
    agent.observe(SandboxChanged(row=requested, previous=failed))
    assert agent.take() == [requested]

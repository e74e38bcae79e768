"""Assignments: each agent receives every sandbox once, and a limited number of starts."""

from __future__ import annotations

import pytest

from prism_control.scheduler import assignments
from prism_control.scheduler.assignments import AgentDispatch, Dispatch, assignment_of
from prism_control.state import commands as c
from prism_control.state.model import (
    DesiredState,
    Egress,
    EgressRow,
    ObservedState,
    OnNodeLoss,
    ResourceAmounts,
    SandboxState,
)
from prism_control.state.projects import NO_QUOTA, CreateProject
from tests.unit.control.state.builders import Driver, create, register

CAPACITY = ResourceAmounts(10**6, 10**13, 10**13, 1000)


class Session:
    def __init__(self, *, reported: tuple[str, ...] = (), starts_max: int = 64) -> None:
        self.driver = Driver()
        self.driver.run(register(capacity=CAPACITY))
        self.reported, self.starts_max = reported, starts_max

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
    return [(one.sandbox_id, one.generation, one.desired) for one in assignments]


RUN, STOP, DELETE = DesiredState.RUNNING, DesiredState.STOPPED, DesiredState.DELETED


def test_the_first_batch_contains_all_sandboxes():
    session = Session(reported=("s1", "s2", "s3", "s4"))
    session.driver.create_in_state(SandboxState.READY, "s1", ttl_ms=5000)
    session.driver.create_in_state(SandboxState.STOPPED, "s2")
    session.driver.create_in_state(SandboxState.DELETING, "s3")
    session.driver.create_in_state(SandboxState.FAILED, "s4")
    session.driver.create_in_state(SandboxState.SCHEDULED, "s5")
    agent = session.open()
    assert agent.has_changes
    [batch] = agent.complete()
    assert desired_states(batch) == [
        ("s1", 1, RUN), ("s2", 1, STOP), ("s3", 1, DELETE), ("s4", 1, STOP), ("s5", 1, RUN)
    ]  # fmt: skip
    assert batch[0].spec is session.driver.sandbox("s1").spec
    assert batch[0].expire_ms == session.driver.sandbox("s1").expire_ms
    assert batch[1].spec is None
    assert batch[2].grace_ms == 5000
    assert not agent.has_changes
    assert agent.take() == []


def test_each_change_is_sent_once():
    session = Session()
    agent = session.open()
    agent.complete()
    assert session.place("s1") == ["n1"]
    assert agent.take() == [assignment_of(session.driver.sandbox("s1"))]
    assert session.report(ObservedState.STARTING, "s1") == []
    assert session.report(ObservedState.READY, "s1") == []
    assert session.run(c.StopSandbox("", b"", "s1", 100)) == ["n1"]
    assert session.run(c.DeleteSandbox("", b"", "s1")) == ["n1"]
    assert desired_states(agent.take()) == [("s1", 1, DELETE)]
    assert session.report(ObservedState.DELETED, "s1") == []
    assert agent.take() == []


@pytest.mark.parametrize(
    "change",
    [
        {"expire_ms": 2_000_000},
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
    assert (sent.spec, sent.expire_ms) == (row.spec, row.expire_ms)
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


def test_the_first_batch_may_omit_starts_that_the_agent_does_not_know():
    session = Session(reported=("s4",), starts_max=2)
    session.open()
    session.place("s1", "s2", "s3", "s4")
    agent = session.open()
    assert desired_states(*agent.complete()) == [("s4", 1, RUN), ("s1", 1, RUN)]
    session.report(ObservedState.READY, "s4")
    session.report(ObservedState.READY, "s1")
    assert desired_states(agent.take()) == [("s2", 1, RUN), ("s3", 1, RUN)]


def test_batches_are_limited_in_items_and_bytes():
    session = Session(starts_max=1000)
    agent = session.open()
    agent.complete()
    session.place("s1", "s2", "s3", env=(("A", "x" * 60_000),))
    assert len(agent.take(2)) == 2
    assert len(agent.take(2)) == 1
    big = tuple((f"A{k}", "x" * 400_000) for k in range(3))
    session.place("b1", "b2", "b3", env=big)
    assert [len(agent.take()) for _ in range(4)] == [1, 1, 1, 0]


def test_a_sandbox_that_was_moved_is_deleted_on_its_old_node():
    session = Session()
    agent = session.open()
    agent.complete()
    session.place("s1", "s2", on_node_loss=OnNodeLoss.RESCHEDULE)
    agent.take(1)
    assert session.run(c.LoseNode("n1", "i1", 5)) == ["n1"]
    assert desired_states(agent.take()) == [("s1", 1, DELETE)]  # the agent never knew about s2
    session.run(register(capacity=CAPACITY))
    session.run(c.AssignSandboxes((c.Placement("s1", 2, "n1"),)))
    assert desired_states(agent.take()) == [("s1", 2, RUN)]


def test_an_agent_keeps_its_lost_sandboxes():
    session = Session()
    agent = session.open()
    agent.complete()
    session.place("s1")
    agent.take()
    session.run(c.LoseNode("n1", "i1", 5))
    assert session.driver.sandbox("s1").state is SandboxState.LOST
    assert agent.take() == []


def test_a_new_session_replaces_the_old_one():
    session = Session()
    old = session.open()
    dispatch = session.dispatch
    new = AgentDispatch("n1", (), ())
    dispatch.open(new)
    dispatch.close(old)
    assert dispatch.agent("n1") is new
    dispatch.close(new)
    assert dispatch.agent("n1") is None
    assert session.place("s1") == []


def test_the_first_batches_fit_into_a_message(monkeypatch):
    monkeypatch.setattr(assignments, "_BATCH_BYTES_MAX", 1024)
    session = Session(reported=("s1", "s2", "s3"))
    for key in ("s1", "s2", "s3"):
        session.driver.create_in_state(SandboxState.READY, key)
    agent = session.open()
    batches = agent.complete()
    assert [[one.sandbox_id for one in batch] for batch in batches] == [["s1", "s2"], ["s3"]]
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
    sent = [one.sandbox_id for one in agent.take()]
    assert len(sent) == 8
    assert sum(key.startswith("h") for key in sent) in (6, 7)
    assert sent[0] == "h0"
    assert "l8" in sent


def test_a_start_is_prompt_if_only_other_projects_have_starts_in_flight():
    session = Session()
    session.driver.run(CreateProject("r1", "other", NO_QUOTA, 1))
    agent = session.open()
    agent.complete()
    session.place("s1", "s2")
    assert not agent.has_prompt_start, "no start is in flight"
    agent.take()
    session.place("s3")
    assert not agent.has_prompt_start
    session.place("o1", project="other")
    assert agent.has_prompt_start
    agent.take()
    session.place("o2", project="other")
    assert not agent.has_prompt_start
    session.report(ObservedState.READY, "o1")
    assert agent.has_prompt_start
    for key in ("s1", "s2", "s3"):
        session.report(ObservedState.READY, key)
    assert not agent.has_prompt_start, "nothing is in flight"

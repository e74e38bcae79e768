"""ReadIndex: thesis 6.4."""

from __future__ import annotations

from prism_control.raft.config import Limits
from prism_control.raft.core import Core
from prism_control.raft.types import (
    Configuration,
    Heartbeat,
    HeartbeatReply,
    ReadIndexRequest,
    ReadState,
)
from tests.unit.control.raft.harness import (
    FIVE,
    THREE,
    handle_all,
    handle_ready,
    make_core,
    sent,
)
from tests.unit.control.raft.test_replication import accept, make_leader


def dropped(core: Core) -> tuple[int, ...]:
    ready = handle_ready(core)
    return ready.reads_dropped if ready else ()


def settled_leader(configuration: Configuration = THREE, limits: Limits | None = None) -> Core:
    """Return a leader that has committed an entry of its own term and has nothing to send."""
    leader = make_leader((1,), configuration, limits)
    handle_all(leader)
    for member in configuration.voters[1:]:
        accept(leader, member, 2)
    handle_all(leader)
    return leader


def test_a_read_waits_until_a_majority_confirms_the_leader() -> None:
    leader = settled_leader(FIVE)
    leader.read_index(77)
    ready = handle_ready(leader)
    assert ready is not None
    assert ready.reads == ()
    heartbeats = sent(ready.messages_now, Heartbeat)
    assert [heartbeat.receiver for heartbeat in heartbeats] == [2, 3, 4, 5]
    number = heartbeats[0].read_context
    leader.step(HeartbeatReply(2, 1, leader.term, number))
    assert handle_ready(leader) is None
    leader.step(HeartbeatReply(3, 1, leader.term, number))
    ready = handle_ready(leader)
    assert ready is not None
    assert ready.reads == (ReadState(77, 2),)


def test_one_round_confirms_all_reads_that_waited_for_it() -> None:
    leader = settled_leader()
    for context in (1, 2, 3):
        leader.read_index(context)
    assert len(sent(handle_all(leader), Heartbeat)) == 2
    assert leader.replication is not None
    leader.step(HeartbeatReply(2, 1, leader.term, leader.replication.reads.number))
    ready = handle_ready(leader)
    assert ready is not None
    assert [read.context for read in ready.reads] == [1, 2, 3]


def test_a_late_answer_does_not_confirm_a_newer_read() -> None:
    leader = settled_leader()
    leader.read_index(1)
    handle_all(leader)
    leader.read_index(2)
    handle_all(leader)
    leader.step(HeartbeatReply(2, 1, leader.term, 1))
    ready = handle_ready(leader)
    assert ready is not None
    assert [read.context for read in ready.reads] == [1]
    leader.step(HeartbeatReply(3, 1, leader.term, 2))
    ready = handle_ready(leader)
    assert ready is not None
    assert [read.context for read in ready.reads] == [2]


def test_a_leader_serves_no_read_before_it_has_committed_in_its_own_term() -> None:
    """Until then it does not know the current commit index."""
    leader = make_leader((1, 1))
    leader.read_index(7)
    handle_all(leader)
    leader.step(HeartbeatReply(2, 1, leader.term, 0))
    assert handle_ready(leader) is None
    accept(leader, 2, 3)
    heartbeats = sent(handle_all(leader), Heartbeat)
    leader.step(HeartbeatReply(2, 1, leader.term, heartbeats[-1].read_context))
    ready = handle_ready(leader)
    assert ready is not None
    assert ready.reads == (ReadState(7, 3),)


def test_a_read_whose_answer_is_lost_is_dropped_after_an_election_timeout() -> None:
    core = make_core(2, THREE, (1,))
    core.step(Heartbeat(1, 2, 1, 0))
    core.read_index(4)
    handle_all(core)
    for _ in range(9):
        core.tick()
    core.step(Heartbeat(1, 2, 1, 0))
    core.read_index(5)
    assert dropped(core) == ()
    core.tick()
    assert dropped(core) == (4,)


def test_reads_are_dropped_when_the_leader_changes() -> None:
    core = make_core(2, THREE, (1,))
    core.step(Heartbeat(1, 2, 1, 0))
    core.read_index(4)
    core.step(Heartbeat(3, 2, 2, 0))
    assert dropped(core) == (4,)


def test_a_leader_that_steps_down_drops_its_own_reads() -> None:
    leader = settled_leader()
    leader.read_index(1)
    handle_all(leader)
    leader.read_index(2)
    leader.step(ReadIndexRequest(3, 1, leader.term, 50))
    leader.step(Heartbeat(2, 1, leader.term + 1, 0))
    assert dropped(leader) == (1, 2)


def test_reads_past_the_bound_are_dropped() -> None:
    leader = settled_leader(limits=Limits(reads_waiting_max=1))
    leader.read_index(1)
    leader.read_index(2)
    leader.step(ReadIndexRequest(3, 1, leader.term, 50))
    assert dropped(leader) == (2,)
    follower = make_core(2, THREE, (1,), limits=Limits(reads_waiting_max=1))
    follower.step(Heartbeat(1, 2, 1, 0))
    follower.read_index(1)
    follower.read_index(2)
    assert dropped(follower) == (2,)

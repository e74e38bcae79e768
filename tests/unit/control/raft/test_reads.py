"""Reads that get no answer (thesis 6.4). The simulator checks that answers are right."""

from __future__ import annotations

from prism_control.raft.config import Limits
from prism_control.raft.core import Core
from prism_control.raft.types import (
    Heartbeat,
    ReadIndexRequest,
)
from tests.unit.control.raft.harness import (
    THREE,
    handle_all,
    handle_ready,
    make_core,
    settled_leader,
)


def dropped(core: Core) -> tuple[int, ...]:
    ready = handle_ready(core)
    return ready.reads_dropped if ready else ()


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

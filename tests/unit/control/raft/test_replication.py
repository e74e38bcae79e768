"""Log replication: §5.3, §5.4.2, thesis 10.2.1."""

from __future__ import annotations

import pytest

from prism_control.raft.config import Limits
from prism_control.raft.errors import InvariantError, ProposalDroppedError
from prism_control.raft.types import (
    AppendRequest,
    Heartbeat,
)
from tests.unit.control.raft.harness import (
    FIVE,
    THREE,
    Cluster,
    accept,
    handle_all,
    led_by_1,
    make_core,
    make_leader,
    sent,
)


def test_the_leader_counts_itself_only_after_its_own_write() -> None:
    """Thesis 10.2.1: the leader sends while it writes, and followers alone may commit."""
    leader = make_leader((1,), FIVE)
    handle_all(leader)
    for member in (2, 3):
        accept(leader, member, 2)
    assert leader.propose([b"x"]) == range(3, 4)
    ready = leader.take_ready()
    assert ready is not None
    assert ready.entries[0].index == 3
    assert {m.receiver for m in sent(ready.messages_now, AppendRequest)} == {2, 3}
    assert leader.log.persisted == 2
    leader.persisted(ready)
    accept(leader, 2, 3)
    assert leader.commit == 2
    accept(leader, 3, 3)
    assert leader.commit == 3


def test_leader_does_not_commit_earlier_term_by_counting_copies() -> None:
    """§5.4.2, figure 8."""
    leader = make_leader((1, 2), FIVE)
    for member in (2, 3, 4, 5):
        accept(leader, member, 2)
    assert leader.commit == 0, "entry 2 is on all members, but its term is 2"
    accept(leader, 2, 3)
    assert leader.commit == 0
    accept(leader, 3, 3)
    assert leader.commit == 3


def test_a_leader_finds_the_common_log_in_one_round_per_conflicting_term() -> None:
    """End of §5.3, figure 7 (f)."""
    leader = make_core(1, THREE, (1, 1, 1, 4, 4, 5, 5, 6, 6, 6))
    follower = make_core(2, THREE, (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3))
    cluster = Cluster([leader, follower, make_core(3, THREE, (1, 1, 1, 4, 4, 5, 5, 6, 6, 6))])
    probes: list[int] = []

    def delivers(message: object) -> bool:
        if isinstance(message, AppendRequest) and message.receiver == 2:
            probes.append(message.previous_index)
        return True

    cluster.delivers = delivers
    cluster.elect(1)
    assert [e.term for e in follower.log.slice(1, 11)] == [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7]
    assert probes[:2] == [10, 3]
    assert follower.commit == leader.commit == 11


@pytest.mark.parametrize(("messages_max", "bytes_max"), [(3, 1000), (9, 100)])
def test_the_window_limits_unanswered_messages(messages_max: int, bytes_max: int) -> None:
    limits = Limits(
        append_bytes_max=30, inflight_messages_max=messages_max, inflight_bytes_max=bytes_max
    )
    leader = make_leader(limits=limits)
    handle_all(leader)
    accept(leader, 2, 2)
    leader.propose([b"x" * 10] * 9)
    assert len(sent(handle_all(leader), AppendRequest, 2)) == 3
    accept(leader, 2, 4)
    requests = sent(handle_all(leader), AppendRequest, 2)
    assert [request.previous_index for request in requests] == [5, 6]


def test_a_commit_index_past_the_log_stops_the_member() -> None:
    core = make_core(2, THREE, (1,))
    with pytest.raises(InvariantError, match="lost entries that it had acknowledged"):
        core.step(Heartbeat(1, 2, 1, 5))


def test_an_acknowledgement_past_the_leaders_log_stops_the_leader() -> None:
    leader = make_leader()
    with pytest.raises(InvariantError, match="member 2 acknowledges entry 99"):
        accept(leader, 2, 99)


def test_proposals_are_dropped_while_too_much_is_uncommitted() -> None:
    leader = make_leader(limits=Limits(uncommitted_bytes_max=10), commit=1)
    assert leader.propose([b"x" * 50]) == range(3, 4), "a single entry may exceed the limit"
    with pytest.raises(ProposalDroppedError, match="50 bytes are waiting"):
        leader.propose([b"x"])
    handle_all(leader)
    accept(leader, 2, 3)
    assert leader.commit == 3
    assert leader.propose([b"x", b"y"]) == range(4, 6)
    assert leader.propose([]) == range(6, 6)


def test_a_follower_that_answers_only_heartbeats_makes_no_progress() -> None:
    """Large packets may be lost while small ones arrive."""
    cluster, leader = led_by_1()
    assert leader.replication is not None
    progress = leader.replication.progress
    cluster.delivers = lambda it: it.receiver != 3 or not isinstance(it, AppendRequest)
    leader.propose([b"x"])
    cluster.tick(50)
    assert progress[2].ticks_since_progress < 5
    assert progress[3].ticks_since_contact < 5
    assert progress[3].ticks_since_progress >= 50

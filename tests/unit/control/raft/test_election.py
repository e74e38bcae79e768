"""Elections are quick and rare: §5.2, thesis 4.2.3, 6.2 and 9.6. The simulator checks safety."""

from __future__ import annotations

import pytest

from prism_control.raft.errors import InvariantError
from prism_control.raft.types import (
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Role,
    VoteReply,
    VoteRequest,
)
from tests.unit.control.raft.harness import (
    FIVE,
    THREE,
    handle_all,
    led_by_1,
    make_core,
    role_of,
    tick_until,
)


def test_a_member_cut_off_does_not_depose_the_leader_when_it_returns() -> None:
    """Thesis 9.6: without pre-vote, its higher term would depose the leader."""
    cluster, leader = led_by_1()
    term = leader.term
    cluster.disconnected = {3}
    cluster.tick(60)
    assert cluster.cores[3].term == term
    cluster.disconnected = set()
    cluster.tick(30)
    assert role_of(leader) is Role.LEADER
    assert leader.term == term
    assert cluster.cores[3].leader == 1


def test_one_member_has_one_vote_however_often_it_answers() -> None:
    core = make_core(1, FIVE)
    tick_until(core, lambda: core.role is Role.PRE_CANDIDATE)
    for _ in range(3):
        core.step(VoteReply(2, 1, 1, pre_vote=True, granted=True))
    assert role_of(core) is Role.PRE_CANDIDATE
    core.step(VoteReply(3, 1, 1, pre_vote=True, granted=True))
    assert role_of(core) is Role.CANDIDATE


def test_a_leader_that_hears_no_quorum_steps_down() -> None:
    """Thesis 6.2."""
    cluster, leader = led_by_1(FIVE)
    cluster.disconnected = {3, 4, 5}
    for _ in range(2 * leader.config.election_ticks):
        leader.tick()
        cluster.deliver_all()
    assert role_of(leader) is Role.FOLLOWER
    assert leader.leader == 0


def test_a_leader_of_an_old_term_learns_the_present_one() -> None:
    """§5.1. Otherwise a member that lost an election while disconnected could never return."""
    core = make_core(1, THREE, (1, 5))
    core.step(Heartbeat(2, 1, 3, 0))
    assert handle_all(core) == [HeartbeatReply(1, 2, 5)]
    old_leader = make_core(2, THREE, (1,))
    old_leader.step(HeartbeatReply(1, 2, 5))
    assert old_leader.term == 5
    assert old_leader.role == Role.FOLLOWER


def test_two_leaders_in_one_term_stop_the_member() -> None:
    """Election Safety, figure 3."""
    core = make_core(3, THREE, (1,))
    core.step(Heartbeat(1, 3, 1, 0))
    with pytest.raises(InvariantError, match="members 1 and 2 both lead in term 1"):
        core.step(Heartbeat(2, 3, 1, 0))


def test_followers_elect_a_new_leader_soon_after_its_connections_close() -> None:
    cluster, _ = led_by_1(FIVE)
    term = cluster.cores[1].term
    cluster.disconnected = {1}
    for member in (2, 3, 4, 5):
        cluster.cores[member].report_disconnected(1)
    cluster.tick(2)
    assert cluster.cores[2].role is Role.LEADER
    assert cluster.cores[2].term == term + 1
    assert [cluster.cores[m].leader for m in (3, 4, 5)] == [2, 2, 2]


def test_a_pre_vote_is_answered_as_soon_as_the_connection_to_the_leader_ends() -> None:
    cluster, _ = led_by_1(THREE)
    cluster.disconnected = {1}
    cluster.cores[2].report_disconnected(1)
    cluster.deliver_all()
    assert cluster.cores[2].role is Role.PRE_CANDIDATE
    cluster.cores[3].report_disconnected(1)
    cluster.deliver_all()
    assert cluster.cores[2].role is Role.LEADER


def test_a_pre_vote_from_before_the_last_heartbeat_is_not_answered_any_more() -> None:
    cluster, _ = led_by_1(THREE)
    follower = cluster.cores[3]
    # Member 2 was cut off for a moment, and its log was old. Now it would win an election.
    follower.step(VoteRequest(2, 3, follower.term + 1, True, 0, 0))
    follower.step(Heartbeat(1, 3, follower.term, 0, 0))
    follower.report_disconnected(1)
    assert role_of(follower) is Role.FOLLOWER


def test_the_second_in_rank_campaigns_if_the_first_has_crashed_too() -> None:
    cluster, _ = led_by_1(FIVE)
    cluster.disconnected = {1, 2}
    for member in (3, 4, 5):
        cluster.cores[member].report_disconnected(1)
    cluster.tick(4)
    assert cluster.cores[3].role is Role.LEADER


def test_the_second_in_rank_does_not_wait_if_the_first_has_an_older_log() -> None:
    cluster, leader = led_by_1(THREE)
    cluster.disconnected = {2}
    leader.propose([b"only 1 and 3 have this"])
    cluster.deliver_all()
    cluster.disconnected = {1}
    for member in (2, 3):
        cluster.cores[member].report_disconnected(1)
    cluster.tick(2)
    assert cluster.cores[3].role is Role.LEADER


def test_a_broken_connection_does_not_depose_a_leader_that_others_hear() -> None:
    cluster, _ = led_by_1(THREE)
    term = cluster.cores[1].term
    silent = [True]
    cluster.delivers = lambda message: (
        not (silent[0] and {message.sender, message.receiver} == {1, 2})
    )
    for _ in range(30):
        cluster.cores[2].report_disconnected(1)
        cluster.tick()
    assert cluster.cores[1].role is Role.LEADER
    assert cluster.cores[3].leader == 1
    silent[0] = False
    cluster.tick(3)
    assert [core.term for core in cluster.cores.values()] == [term] * 3
    assert cluster.cores[2].leader == 1


def test_a_late_refusal_of_an_old_campaign_does_not_depose_the_leader() -> None:
    cluster, _ = led_by_1(THREE)
    term = cluster.cores[1].term
    for member in (1, 2):
        cluster.cores[member].step(VoteReply(3, member, term + 1, pre_vote=True, granted=False))
    assert [core.term for core in cluster.cores.values()] == [term] * 3
    assert cluster.cores[1].role is Role.LEADER


def test_an_answer_of_a_removed_member_does_not_depose_the_leader() -> None:
    _, leader = led_by_1(THREE)
    term = leader.term
    leader.step(HeartbeatReply(9, 1, term + 1))
    leader.step(AppendReply(9, 1, term + 1, rejected=False, index=1))
    assert leader.role == Role.LEADER
    assert leader.term == term
    # A higher term from a current member counts; otherwise that member could never rejoin.
    leader.step(HeartbeatReply(3, 1, term + 1))
    assert role_of(leader) == Role.FOLLOWER
    assert leader.term == term + 1

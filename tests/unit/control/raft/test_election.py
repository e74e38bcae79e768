"""Elections: §5.2, §5.4.1, thesis 4.2.3, 6.2 and 9.6."""

from __future__ import annotations

import pytest

from prism_control.raft.errors import InvariantError
from prism_control.raft.types import (
    AppendReply,
    Configuration,
    Heartbeat,
    HeartbeatReply,
    Role,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from tests.unit.control.raft.harness import (
    FIVE,
    THREE,
    Cluster,
    handle_all,
    make_core,
    role_of,
    sent,
    tick_until,
)


@pytest.mark.parametrize(
    ("configuration", "expected"),
    [
        (Configuration(voters=(1, 2)), Role.PRE_CANDIDATE),
        (Configuration(voters=(2, 3), learners=(1,)), Role.FOLLOWER),
        (Configuration(voters=(2, 3)), Role.FOLLOWER),
        (Configuration(voters=(2, 3), voters_outgoing=(1, 2)), Role.PRE_CANDIDATE),
        (Configuration(), Role.FOLLOWER),
    ],
)
def test_only_a_voter_ever_campaigns(configuration: Configuration, expected: Role) -> None:
    core = make_core(1, configuration)
    for _ in range(50):
        core.tick()
    assert core.role is expected


def test_a_member_cut_off_does_not_depose_the_leader_when_it_returns() -> None:
    """Thesis 9.6: without pre-vote, its higher term would depose the leader."""
    cluster = Cluster.bootstrapped()
    leader = cluster.elect(1)
    term = leader.term
    cluster.disconnected = {3}
    cluster.tick(60)
    assert cluster.cores[3].term == term
    cluster.disconnected = set()
    cluster.tick(30)
    assert role_of(leader) is Role.LEADER
    assert leader.term == term
    assert cluster.cores[3].leader == 1


def test_a_vote_survives_a_restart() -> None:
    core = make_core(3, term=2, vote=1)
    core.step(VoteRequest(2, 3, 2, pre_vote=False, last_index=9, last_term=2))
    (reply,) = handle_all(core)
    assert reply == VoteReply(3, 2, 2, pre_vote=False, granted=False)


def test_a_vote_request_is_ignored_while_a_leader_is_heard() -> None:
    """Thesis 4.2.3: a removed member must not disturb the cluster."""
    core = make_core(3, THREE, (1,))
    core.step(Heartbeat(1, 3, 1, 0))
    handle_all(core)
    for pre_vote in (True, False):
        core.step(VoteRequest(2, 3, 9, pre_vote, 9, 8))
    assert handle_all(core) == []
    assert core.term == 1


def test_timeout_now_of_an_old_leader_is_ignored() -> None:
    core = make_core(3, THREE, (1, 2))
    core.step(TimeoutNow(1, 3, 1))
    assert role_of(core) is Role.FOLLOWER
    assert handle_all(core) == []


def test_one_member_has_one_vote_however_often_it_answers() -> None:
    core = make_core(1, FIVE)
    tick_until(core, lambda: core.role is Role.PRE_CANDIDATE)
    for _ in range(3):
        core.step(VoteReply(2, 1, 1, pre_vote=True, granted=True))
    assert role_of(core) is Role.PRE_CANDIDATE
    core.step(VoteReply(3, 1, 1, pre_vote=True, granted=True))
    assert role_of(core) is Role.CANDIDATE


def test_a_pre_vote_is_not_a_vote() -> None:
    core = make_core(1)
    tick_until(core, lambda: core.role is Role.PRE_CANDIDATE)
    core.step(VoteReply(2, 1, 1, pre_vote=False, granted=True))
    assert role_of(core) is Role.FOLLOWER, "a vote reply of a later term only updates the term"
    tick_until(core, lambda: core.role is Role.PRE_CANDIDATE)
    core.step(VoteReply(2, 1, 2, pre_vote=True, granted=True))
    assert role_of(core) is Role.CANDIDATE
    core.step(VoteReply(2, 1, 3, pre_vote=True, granted=True))
    core.step(VoteReply(3, 1, 2, pre_vote=True, granted=True))
    assert role_of(core) is Role.CANDIDATE
    core.step(VoteReply(3, 1, 2, pre_vote=False, granted=True))
    assert role_of(core) is Role.LEADER


def test_a_pre_vote_for_another_term_does_not_count() -> None:
    core = make_core(1)
    tick_until(core, lambda: core.role is Role.PRE_CANDIDATE)
    core.step(VoteReply(2, 1, 7, pre_vote=True, granted=True))
    assert role_of(core) is Role.PRE_CANDIDATE


def test_a_leader_that_hears_no_quorum_steps_down() -> None:
    """Thesis 6.2."""
    cluster = Cluster.bootstrapped(FIVE)
    leader = cluster.elect(1)
    cluster.disconnected = {3, 4, 5}
    for _ in range(2 * leader.config.election_ticks):
        leader.tick()
        cluster.deliver_all()
    assert role_of(leader) is Role.FOLLOWER
    assert leader.leader == 0


@pytest.mark.parametrize("pre_vote", [True, False])
def test_a_candidate_of_an_old_term_learns_the_present_one(pre_vote: bool) -> None:
    """§5.1."""
    core = make_core(1, THREE, (1, 5))
    core.step(VoteRequest(2, 1, 3, pre_vote, 9, 3))
    assert handle_all(core) == [VoteReply(1, 2, 5, pre_vote, granted=False)]


def test_a_leader_of_an_old_term_learns_the_present_one() -> None:
    """§5.1. Otherwise a member that lost an election while disconnected could never return."""
    core = make_core(1, THREE, (1, 5))
    core.step(Heartbeat(2, 1, 3, 0))
    assert handle_all(core) == [HeartbeatReply(1, 2, 5)]
    old_leader = make_core(2, THREE, (1,))
    old_leader.step(HeartbeatReply(1, 2, 5))
    assert (old_leader.term, old_leader.role) == (5, Role.FOLLOWER)


def test_a_message_for_another_member_is_ignored() -> None:
    core = make_core(1)
    core.step(Heartbeat(2, 3, 9, 0))
    assert core.term == 0


def test_two_leaders_in_one_term_stop_the_member() -> None:
    """Election Safety, figure 3."""
    core = make_core(3, THREE, (1,))
    core.step(Heartbeat(1, 3, 1, 0))
    with pytest.raises(InvariantError, match="members 1 and 2 both lead in term 1"):
        core.step(Heartbeat(2, 3, 1, 0))
    leader = Cluster.bootstrapped().elect(1)
    with pytest.raises(InvariantError, match="both lead"):
        leader.step(Heartbeat(2, 1, leader.term, 0))


def test_joint_configuration_elects_by_both_majorities() -> None:
    """§6."""
    core = make_core(1, Configuration(voters=(1, 2, 3), voters_outgoing=(1, 4, 5)))
    tick_until(core, lambda: core.role is Role.PRE_CANDIDATE)
    assert {request.receiver for request in sent(handle_all(core), VoteRequest)} == {2, 3, 4, 5}
    core.step(VoteReply(2, 1, 1, pre_vote=True, granted=True))
    core.step(VoteReply(3, 1, 1, pre_vote=True, granted=True))
    assert role_of(core) is Role.PRE_CANDIDATE
    core.step(VoteReply(4, 1, 1, pre_vote=True, granted=True))
    assert role_of(core) is Role.CANDIDATE


def led_by_1(configuration: Configuration) -> Cluster:
    cluster = Cluster.bootstrapped(configuration)
    cluster.elect(1)
    cluster.tick(2)
    return cluster


def test_followers_elect_a_new_leader_soon_after_its_connections_close() -> None:
    cluster = led_by_1(FIVE)
    term = cluster.cores[1].term
    cluster.disconnected = {1}
    for member in (2, 3, 4, 5):
        cluster.cores[member].report_disconnected(1)
    cluster.tick(2)
    assert cluster.cores[2].role is Role.LEADER
    assert cluster.cores[2].term == term + 1
    assert [cluster.cores[m].leader for m in (3, 4, 5)] == [2, 2, 2]


def test_a_pre_vote_is_answered_as_soon_as_the_connection_to_the_leader_ends() -> None:
    cluster = led_by_1(THREE)
    cluster.disconnected = {1}
    cluster.cores[2].report_disconnected(1)
    cluster.deliver_all()
    assert cluster.cores[2].role is Role.PRE_CANDIDATE
    cluster.cores[3].report_disconnected(1)
    cluster.deliver_all()
    assert cluster.cores[2].role is Role.LEADER


def test_a_pre_vote_from_before_the_last_heartbeat_is_not_answered_any_more() -> None:
    cluster = led_by_1(THREE)
    follower = cluster.cores[3]
    # Member 2 was cut off for a moment, and its log was old. Now it would win an election.
    follower.step(VoteRequest(2, 3, follower.term + 1, True, 0, 0))
    follower.step(Heartbeat(1, 3, follower.term, 0, 0))
    follower.report_disconnected(1)
    assert role_of(follower) is Role.FOLLOWER


def test_a_member_that_granted_a_pre_vote_gives_the_candidate_time() -> None:
    cluster = led_by_1(THREE)
    follower = cluster.cores[3]
    follower.report_disconnected(1)
    follower.step(VoteRequest(2, 3, follower.term + 1, True, 100, follower.term))
    for _ in range(4):
        follower.tick()
    assert follower.role is Role.FOLLOWER
    follower.tick()
    assert role_of(follower) is Role.PRE_CANDIDATE


def test_the_second_in_rank_campaigns_if_the_first_has_crashed_too() -> None:
    cluster = led_by_1(FIVE)
    cluster.disconnected = {1, 2}
    for member in (3, 4, 5):
        cluster.cores[member].report_disconnected(1)
    cluster.tick(4)
    assert cluster.cores[3].role is Role.LEADER


def test_the_second_in_rank_does_not_wait_if_the_first_has_an_older_log() -> None:
    cluster = Cluster.bootstrapped(THREE)
    leader = cluster.elect(1)
    cluster.tick(2)
    cluster.disconnected = {2}
    leader.propose([b"only 1 and 3 have this"])
    cluster.deliver_all()
    cluster.disconnected = {1}
    for member in (2, 3):
        cluster.cores[member].report_disconnected(1)
    cluster.tick(2)
    assert cluster.cores[3].role is Role.LEADER


def test_a_broken_connection_does_not_depose_a_leader_that_others_hear() -> None:
    cluster = led_by_1(THREE)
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


def test_only_the_end_of_the_leaders_connection_counts_and_only_until_it_is_heard() -> None:
    follower = make_core(3, THREE, (1,))
    follower.step(Heartbeat(1, 3, 1, 0))
    follower.report_disconnected(1)
    follower.step(Heartbeat(1, 3, 1, 0))
    follower.report_disconnected(2)
    for _ in range(follower.config.election_ticks - 1):
        follower.tick()
    assert not sent(handle_all(follower), VoteRequest)


def test_a_late_refusal_of_an_old_campaign_does_not_depose_the_leader() -> None:
    cluster = led_by_1(THREE)
    term = cluster.cores[1].term
    for member in (1, 2):
        cluster.cores[member].step(VoteReply(3, member, term + 1, pre_vote=True, granted=False))
    assert [core.term for core in cluster.cores.values()] == [term] * 3
    assert cluster.cores[1].role is Role.LEADER


def test_an_answer_of_a_removed_member_does_not_depose_the_leader() -> None:
    cluster = Cluster.bootstrapped(THREE)
    leader = cluster.elect(1)
    term = leader.term
    leader.step(HeartbeatReply(9, 1, term + 1))
    leader.step(AppendReply(9, 1, term + 1, rejected=False, index=1))
    assert (leader.role, leader.term) == (Role.LEADER, term)
    # A higher term from a current member counts; otherwise that member could never rejoin.
    leader.step(HeartbeatReply(3, 1, term + 1))
    assert (role_of(leader), leader.term) == (Role.FOLLOWER, term + 1)

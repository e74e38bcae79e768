"""Configuration changes in the core: §6, thesis chapter 4."""

from __future__ import annotations

from random import Random

import pytest

from prism_control.raft.config import CoreConfig, Limits
from prism_control.raft.core import Core
from prism_control.raft.errors import NotLeaderError, NotReadyError
from prism_control.raft.membership.change import ConfigurationChange
from prism_control.raft.types import (
    AppendRequest,
    Configuration,
    EntryKind,
    HardState,
    Member,
    Role,
    SnapshotMeta,
)
from tests.unit.control.raft.harness import THREE, Cluster, handle_all, make_core, role_of

NEW = Member(4, "n4", "h4:1", "")


def new_core(id_: int, promotes_learners: bool = True) -> Core:
    """Return a member with an empty disk."""
    config = CoreConfig(id_, promotes_learners=promotes_learners)
    return Core(config, Random(id_), HardState(), SnapshotMeta(), [])


def cluster_with(*new: int, configuration: Configuration = THREE) -> tuple[Cluster, Core]:
    """Return a cluster led by member 1, and cores of new members that are not part of it yet."""
    cluster = Cluster.bootstrapped(configuration)
    for id_ in new:
        cluster.cores[id_] = new_core(id_)
        cluster.applied[id_], cluster.readies[id_] = [], []
    leader = cluster.elect(1)
    cluster.tick(3)
    return cluster, leader


def add(cluster: Cluster, leader: Core, *ids: int) -> None:
    members = tuple(Member(id_, f"n{id_}", f"h{id_}:1", "") for id_ in ids)
    leader.propose_configuration(ConfigurationChange(add=members))
    cluster.deliver_all()


def test_a_new_member_catches_up_and_is_promoted_automatically() -> None:
    """Thesis 4.2.1."""
    cluster, leader = cluster_with(4)
    leader.propose([b"before"])
    index = leader.propose_configuration(ConfigurationChange(add=(NEW,)))
    assert leader.configuration.learners == (4,), "in force as soon as it is in the log"
    cluster.deliver_all()
    assert leader.commit >= index
    assert cluster.applied[4][-1].index == leader.commit
    cluster.tick(3)
    for core in cluster.cores.values():
        assert core.configuration.voters == (1, 2, 3, 4)
        assert core.is_configuration_final
        assert core.configuration.members == (NEW,), "the configuration contains its address"
    kinds = [entry.kind for entry in cluster.applied[1]]
    assert kinds.count(EntryKind.CONFIGURATION) == 4, "first, learner, joint, final"


def test_a_learner_that_does_not_respond_or_lags_behind_is_not_promoted() -> None:
    cluster, leader = cluster_with(4)
    leader._limits = Limits(promotion_lag_entries_max=0)
    cluster.disconnected = {4}
    add(cluster, leader, 4)
    cluster.tick(15)
    assert leader.configuration.learners == (4,)
    with pytest.raises(NotReadyError, match="has not caught up"):
        leader.propose_configuration(ConfigurationChange(promote=(4,)))
    cluster.disconnected = set()
    cluster.tick(5)
    assert leader.configuration.voters == (1, 2, 3, 4)


@pytest.mark.parametrize(
    "disconnected", [{2, 3}, {4, 5}], ids=["only new voters", "only old voters"]
)
def test_a_joint_configuration_decides_by_both_majorities(disconnected: set[int]) -> None:
    """§6."""
    cluster, leader = cluster_with(4, 5)
    for core in cluster.cores.values():
        core.config = CoreConfig(core.config.id, promotes_learners=False)
    add(cluster, leader, 4, 5)
    cluster.tick(2)
    cluster.disconnected = disconnected
    index = leader.propose_configuration(ConfigurationChange(promote=(4, 5), remove=(2, 3)))
    cluster.deliver_all()
    assert leader.commit < index
    assert leader.configuration.is_joint
    cluster.disconnected = set()
    cluster.tick(3)
    assert leader.is_configuration_final


def test_one_change_at_a_time() -> None:
    cluster, leader = cluster_with()
    cluster.disconnected = {2, 3}
    leader.propose_configuration(ConfigurationChange(add=(NEW,)))
    with pytest.raises(NotReadyError, match="another membership change"):
        leader.propose_configuration(ConfigurationChange(remove=(3,)))


def test_a_leader_refuses_changes_before_it_has_committed_in_its_own_term() -> None:
    """Avoids the known bug of changes by two successive leaders."""
    cluster = Cluster.bootstrapped()
    cluster.delivers = lambda message: not isinstance(message, AppendRequest)
    leader = cluster.elect(1)
    with pytest.raises(NotReadyError, match="of its term"):
        leader.propose_configuration(ConfigurationChange(add=(NEW,)))
    with pytest.raises(NotLeaderError):
        cluster.cores[2].propose_configuration(ConfigurationChange(add=(NEW,)))


def test_a_removal_is_refused_if_the_remaining_voters_do_not_respond() -> None:
    cluster, leader = cluster_with()
    cluster.disconnected = {3}
    cluster.tick(25)
    assert role_of(leader) is Role.LEADER
    with pytest.raises(NotReadyError, match="does not respond"):
        leader.propose_configuration(ConfigurationChange(remove=(2,)))
    leader.propose_configuration(ConfigurationChange(remove=(3,)))
    cluster.deliver_all()
    assert leader.configuration.voters == (1, 2)


def test_a_leader_that_is_removed_hands_over_once_that_is_committed() -> None:
    """§6. Its successor need not wait for an election timeout (thesis 3.10)."""
    cluster, leader = cluster_with()
    leader.propose_configuration(ConfigurationChange(remove=(1,)))
    cluster.deliver_all()
    assert role_of(leader) is Role.FOLLOWER
    (successor,) = [core for core in cluster.cores.values() if core.role is Role.LEADER]
    assert successor.configuration.voters == (2, 3)
    assert successor.is_configuration_final


def test_a_member_whose_removal_may_not_be_committed_still_campaigns() -> None:
    """Thesis 4.2.2: otherwise there is no leader, because the other member lacks the last entry."""
    cluster, leader = cluster_with(configuration=Configuration(voters=(1, 2)))
    cluster.delivers = lambda message: leader.configuration.is_joint
    leader.propose_configuration(ConfigurationChange(remove=(1,)))
    cluster.deliver_all()
    assert leader.configuration.voters == (2,)
    leader._become_follower(leader.term, 0)
    cluster.delivers = lambda message: True
    cluster.tick(60)
    assert role_of(cluster.cores[2]) is Role.LEADER
    assert cluster.cores[2].configuration.voters == (2,)
    assert cluster.cores[2].is_configuration_final


def test_a_sole_voter_leads_at_once() -> None:
    core = make_core(1, Configuration(voters=(1,), learners=(2,)), (1,))
    assert role_of(core) is Role.LEADER
    handle_all(core)
    assert core.commit == 2
    assert role_of(make_core(2, Configuration(voters=(1,), learners=(2,)))) is Role.FOLLOWER
    assert role_of(make_core(1, Configuration((1,), (1, 2)))) is Role.FOLLOWER


def test_a_learner_is_not_promoted_during_a_change_or_without_a_live_quorum() -> None:
    cluster, leader = cluster_with(4)
    add(cluster, leader, 4)
    leader.propose_configuration(ConfigurationChange(add=(Member(5, "n5", "h5:1", ""),)))
    leader.tick()
    assert leader.configuration.learners == (4, 5), "the previous change is not committed"
    small_cluster, leader_of_two = cluster_with(4, configuration=Configuration(voters=(1, 2)))
    add(small_cluster, leader_of_two, 4)
    for id_ in (1, 2):
        assert leader_of_two.replication is not None
        leader_of_two.replication.progress[id_].ticks_since_contact = 11
    leader_of_two.tick()
    assert leader_of_two.configuration.learners == (4,), "most of the new voters do not respond"


def test_an_uncommitted_change_is_undone_with_its_entry() -> None:
    """Thesis 4.1."""
    cluster, leader = cluster_with(4)
    cluster.disconnected = {1}
    leader.propose_configuration(ConfigurationChange(add=(NEW,)))
    cluster.deliver_all()
    assert leader.configuration.learners == (4,)
    cluster.elect(2)
    cluster.disconnected = set()
    cluster.tick(3)
    assert leader.configuration == THREE
    assert leader.is_configuration_final

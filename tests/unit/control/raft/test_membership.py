"""Configuration changes in the core: §6, thesis chapter 4."""

from __future__ import annotations

import pytest

from prism_control.raft.errors import InvalidRequestError, NotLeaderError, NotReadyError
from prism_control.raft.membership.change import ConfigurationChange, begin
from prism_control.raft.types import (
    AppendRequest,
    Configuration,
    Member,
    Role,
)
from tests.unit.control.raft.harness import THREE, Cluster, led_by_1, role_of

NEW = Member(4, "n4", "h4:1", "")


def test_a_learner_is_promoted_only_when_it_has_caught_up() -> None:
    cluster, leader = led_by_1(THREE, 4)
    cluster.disconnected = {4}
    leader.propose_configuration(ConfigurationChange(add=(NEW,)))
    with pytest.raises(NotReadyError, match="another membership change"):
        leader.propose_configuration(ConfigurationChange(remove=(3,)))
    cluster.tick(15)
    assert leader.configuration.learners == (4,)
    with pytest.raises(NotReadyError, match="has not caught up"):
        leader.propose_configuration(ConfigurationChange(promote=(4,)))
    cluster.disconnected = set()
    cluster.tick(5)
    assert leader.configuration.voters == (1, 2, 3, 4)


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
    cluster, leader = led_by_1()
    cluster.disconnected = {3}
    cluster.tick(25)
    assert role_of(leader) is Role.LEADER
    with pytest.raises(NotReadyError, match="does not respond"):
        leader.propose_configuration(ConfigurationChange(remove=(2,)))
    leader.propose_configuration(ConfigurationChange(remove=(3,)))
    cluster.deliver_all()
    assert leader.configuration.voters == (1, 2)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (ConfigurationChange(), "change is empty"),
        (ConfigurationChange(add=(NEW,)), "already the id of a member"),
        (ConfigurationChange(remove=(9,)), "is not a member"),
        (ConfigurationChange(promote=(1,)), "is not a learner"),
        (ConfigurationChange(promote=(4,), remove=(4,)), "a member twice"),
        (ConfigurationChange(remove=(1, 2, 3)), "remove the last voter"),
    ],
)
def test_an_invalid_change_is_refused(change: ConfigurationChange, reason: str) -> None:
    with pytest.raises(InvalidRequestError, match=reason):
        begin(Configuration(voters=(1, 2, 3), learners=(4,)), change)

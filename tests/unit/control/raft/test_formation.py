"""Rules for the formation of a cluster. The simulator tests all orders of messages."""

from __future__ import annotations

import pytest

from prism_control.raft.membership.formation import (
    Join,
    PeerView,
    Wait,
    decide,
    refusal_reason,
)
from prism_control.raft.types import Configuration, Member


def member(id_: int) -> Member:
    return Member(id_, f"n{id_}", f"h{id_}:1", "")


def of(*ids: int) -> Configuration:
    return Configuration(voters=ids, members=tuple(map(member, ids)))


def view(id_: int, expected: int = 3, cluster: str = "", *started: int) -> PeerView:
    return PeerView(member(id_), cluster, expected, of(*started) if started else Configuration())


@pytest.mark.parametrize(
    ("me", "peers", "reason"),
    [
        (1, [view(2)], "found 2 of 3 members"),
        (1, [view(2), view(3), view(4)], "found 4 members"),
        (1, [view(2), view(3, 5)], "it is 3 here, but not on n3"),
    ],
)
def test_a_waiting_member_gives_the_reason(me: int, peers: list[PeerView], reason: str) -> None:
    decision = decide(member(me), 3, peers)
    assert isinstance(decision, Wait)
    assert reason in decision.reason


def test_a_member_joins_a_cluster_that_was_formed_without_it() -> None:
    assert decide(member(9), 3, [view(1, 3, "c", 1, 2, 3)]) == Join()


@pytest.mark.parametrize(
    ("configuration", "proposer", "reason"),
    [
        (Configuration((1, 2, 3), (1, 2)), 1, "only voters"),
        (of(1, 2, 4), 1, "does not contain member"),
        (of(1, 3), 1, "has 2 voters"),
        (of(1, 2, 3), 2, "smallest id"),
        (Configuration((1, 2, 3)), 1, "different members and voters"),
    ],
)
def test_an_invalid_proposal_is_refused(
    configuration: Configuration, proposer: int, reason: str
) -> None:
    assert reason in refusal_reason(3, 3, configuration, proposer)

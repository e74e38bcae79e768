"""Projects share a full cluster by dominant resource fairness, whatever their sandboxes need."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace

from prism_control.state.model import ResourceAmounts
from tests.sim.shares import GIB, SharedCluster, Team, ideal_shares, random_teams

#: How far a share may be below the ideal one, as a part of it. Sandboxes cannot be divided.
_TOLERANCE = 0.15


@pytest.mark.parametrize("seed", range(3))
def test_nobody_gets_less_than_by_dominant_resource_fairness(seed: int) -> None:
    """Projects with small sandboxes can get more, because these fit where no others do."""
    teams = random_teams(Random(seed))
    cluster = SharedCluster(seed, teams, nodes=3)
    shares = cluster.dominant_shares(cluster.run())
    for name, ideal in ideal_shares(teams, cluster.capacity).items():
        assert shares[name] > ideal * (1 - _TOLERANCE), name


def test_large_sandboxes_find_room_in_a_cluster_that_is_full_of_small_ones() -> None:
    teams = [
        Team("small", 1, ResourceAmounts(500, GIB, GIB, 1)),
        Team("large", 1, ResourceAmounts(8000, GIB, GIB, 1)),
    ]
    cluster = SharedCluster(1, teams, nodes=2)
    shares = cluster.dominant_shares(cluster.run())
    assert shares == pytest.approx({"small": 0.5, "large": 0.5}, rel=_TOLERANCE)


def test_nobody_gets_less_than_with_a_cluster_of_its_own() -> None:
    """The "sharing incentive" of the paper."""
    teams = [
        Team("cpu", 1, ResourceAmounts(2000, 2 * GIB, GIB, 1)),
        Team("memory", 2, ResourceAmounts(250, 8 * GIB, GIB, 1)),
        Team("disk", 1, ResourceAmounts(250, GIB, 30 * GIB, 1)),
    ]
    cluster = SharedCluster(1, teams, nodes=2)
    shares = cluster.dominant_shares(cluster.run())
    for team in teams:
        assert shares[team.name] > team.weight / 4 * (1 - _TOLERANCE)
    assert sum(shares.values()) > 1.5  # they need different things, so together they get more


def test_asking_for_more_than_necessary_does_not_help() -> None:
    """The "strategy-proofness" of the paper."""
    honest = Team("a", 1, ResourceAmounts(1000, 4 * GIB, GIB, 1))
    other = Team("b", 1, ResourceAmounts(3000, GIB, GIB, 1))
    counts = []
    for cpu in (1000, 2000, 3000):
        liar = replace_need(honest, cpu)
        counts.append(SharedCluster(3, [liar, other], nodes=1).run()["a"])
    assert counts[0] > max(counts[1:]) * (1 - _TOLERANCE / 3)


def replace_need(team: Team, cpu_millicores: int) -> Team:
    return Team(team.name, team.weight, replace(team.need, cpu_millicores=cpu_millicores))

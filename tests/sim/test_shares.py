"""Projects share a full cluster by dominant resource fairness, whatever their sandboxes need."""

from __future__ import annotations

from random import Random

import pytest

from prism_control.state.specs import ResourceAmounts
from tests.rigs.seeds import seeds
from tests.sim.shares import GIB, SharedCluster, Team, ideal_shares, random_teams

#: How far a share may be below the ideal one, as a part of it. Sandboxes cannot be divided.
_TOLERANCE = 0.15


@pytest.mark.parametrize("seed", seeds(range(3)))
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

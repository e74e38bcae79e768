"""Which region gets a sandbox."""

from collections import Counter

import pytest

from prism_control.scheduler.regions import Candidate, choose, count_room, needs_of, summarize
from prism_control.state.node_groups import NodeGroupRow, PutNodeGroup
from prism_control.state.nodes import RuntimeRow
from prism_control.state.projects import Placement
from prism_control.state.specs import Egress, ResourceAmounts
from tests.rigs.state_builders import MIB, Driver, create, register, spec

USUAL = needs_of(spec())
GPU = (("nvidia.com/gpu", 1),)


def node(slots: int, name: str = "n1", **more):
    return register(name, capacity=ResourceAmounts(10**6, 10**12, 10**12, slots, **more))


def group(nodes_max: int, price: int) -> PutNodeGroup:
    capacity = ResourceAmounts(10**6, 10**12, 10**12, 10)
    runtimes = (RuntimeRow("fake", True),)
    row = NodeGroupRow("g", "local", nodes_max, price=price, capacity=capacity, runtimes=runtimes)
    return PutNodeGroup(row, is_new=True)


def region(name: str, round_trip_s: float, *commands) -> Candidate:
    driver = Driver()
    driver.run(*commands)
    return Candidate(name, round_trip_s, summarize(driver.machine))


@pytest.mark.parametrize(
    ("placement", "wanted"),
    [(Placement.NEAREST, "near"), (Placement.CHEAPEST, "cheap"), (Placement.MOST_FREE, "large")],
)
def test_the_policy_decides_between_regions_with_room(placement, wanted):
    regions = [
        region("full", 0.0, node(1), create("waits")),
        Candidate("silent", 0.001, None),
        region("near", 0.01, group(1, price=5)),
        region("cheap", 0.05, group(1, price=2)),
        region("large", 0.15, group(9, price=5)),
    ]
    assert choose(regions, placement, USUAL, 1) == wanted


def test_a_burst_fills_one_region_after_the_other_and_the_rest_waits_here():
    regions = [region("here", 0, node(2)), region("a", 0.05, node(3)), region("b", 0.1, node(1))]
    chosen = [choose(regions, Placement.NEAREST, USUAL, 1) for _ in range(8)]
    assert chosen == ["here"] * 2 + ["a"] * 3 + ["b"] + ["here"] * 2


def test_a_region_grows_before_it_passes_work_on():
    regions = [region("here", 0, node(1), group(2, price=5)), region("far", 0.05, node(99))]
    chosen = Counter(choose(regions, Placement.NEAREST, USUAL, 1) for _ in range(25))
    assert chosen == {"here": 21, "far": 4}


def test_a_sandbox_waits_where_it_can_run():
    regions = [region("here", 0, node(9)), region("gpus", 0.05, node(9, devices=GPU))]
    needs = needs_of(spec(devices=GPU))
    assert [choose(regions, Placement.NEAREST, needs, 1) for _ in range(2)] == ["gpus", "gpus"]
    assert count_room(regions[1].offers or (), needs) == 0


@pytest.mark.parametrize(
    "changes",
    [{"runtime": "gvisor"}, {"egress": Egress()}, {"image": "app"}, {"memory_bytes": 3000 * MIB}],
)
def test_there_is_no_room_for_what_no_single_node_offers(changes):
    offers = region("here", 0, register("n1"), register("n2")).offers or ()
    assert count_room(offers, USUAL) == 16
    assert count_room(offers, needs_of(spec(**changes))) == 0

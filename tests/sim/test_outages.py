"""Overlapping faults that have once cost sandboxes their steps, or have left data behind."""

import pytest

from tests.rigs.seeds import seeds
from tests.sim.data.run import run_data
from tests.sim.data.steps import NODES, Step


def calls(kinds: str) -> list[Step]:
    """Return steps that run one after another. Faults hit the node of the sandbox."""
    return [Step(each, 0.01, version=3, lasts_s=2, waits=True) for each in kinds.split()]


def silent(node: str, lasts_s: float, after_s: float = 0) -> Step:
    return Step("lose_node", after_s, node=node, lasts_s=lasts_s)


#: Each begins with a sandbox on node one that has answered a command.
OUTAGES = {
    "the replica and then the owner are silent": [
        *(silent("two", 30), silent("three", 30), *calls("write"), silent("one", 70, after_s=5))
    ],
    "all nodes are silent": [silent(each, 25) for each in NODES],
    "a loss after the restore of a step": [
        *calls("lose rewind"),
        Step("lose", version=3, lasts_s=60),
    ],
    "a loss after the restore of a snapshot": calls("save write lose load lose"),
    "the store fails during a recovery": [
        Step("idle", 10),
        *calls("write"),
        Step("store_fails", lasts_s=45),
        Step("lose", version=1, lasts_s=60),
    ],
    "a drained node ends early": calls("write evict"),
    "a replica is damaged, and the owner is lost": [
        *calls("write"),
        Step("damage"),
        *calls("lose"),
    ],
    "a restore of a lost step that has changed nothing": calls("look look look look lose rewind"),
    "a step reaches its replica after the recovery": [
        *(Step("stall", version=2, lasts_s=5), Step("write")),
        Step("lose", 0.1, version=2, lasts_s=15),
    ],
    "two recoveries": calls("lose write lose"),
    "a node ends whose log has no replica yet": [
        *(silent("two", 20), silent("one", 20, after_s=8)),
        *(Step("look", 4, waits=True), Step("destroy", node="three")),
    ],
    "a peer replaces the store, and the owner ends": [
        Step("store_fails", lasts_s=60),
        *calls("write write destroy look"),
    ],
    "no second place is left, and the owner ends": [
        *(silent("two", 30), silent("three", 30), *calls("write write destroy"))
    ],
    "a loss during a restore": [
        *calls("write"),
        Step("rewind", version=3),
        Step("lose", 0.1, version=3),
    ],
    "a lost node goes on writing": [
        Step("record", node="two", waits=True),
        Step("lose", version=2, lasts_s=10),
    ],
}


@pytest.mark.parametrize("seed", seeds(range(10)))
@pytest.mark.parametrize("outage", OUTAGES)
def test_a_sandbox_runs_with_its_answered_steps_when_all_is_back(outage: str, seed: int) -> None:
    assert not run_data(seed, [*calls("record write"), *OUTAGES[outage]]).details

"""A part of the exploration of the gate. `make explore` runs all of it."""

import pytest

from tests.sim.gate.search import ViolationError, all_setups, explore
from tests.sim.gate.world import Setup


def test_two_faults_stay_hidden_from_one_caller_whose_calls_follow_each_other() -> None:
    for setup in all_setups():
        if len(setup.callers) == 1 and setup.callers[0][0] == "write":
            explore(setup)


@pytest.mark.parametrize(
    "setup",
    [
        Setup((("serve", "look"), ("read",)), faults=1),
        Setup((("serve", "look"), ("read",)), has_epochs=False, faults=1),
        Setup((("move", "read"), ("write",)), faults=1),
        Setup((("listen",), ("look",))),
        Setup((("stream",), ("write",))),
        Setup((("stream", "read"),)),
    ],
    ids=lambda it: "|".join(map("-".join, it.callers)),
)
def test_no_order_of_events_shows_a_caller_a_third_case(setup: Setup) -> None:
    assert explore(setup) > 100


@pytest.mark.parametrize(
    "setup",
    [
        Setup((("serve", "look"), ("read",)), bug="retry without epoch"),
        Setup((("move", "read"), ("write",)), bug="error without output commit"),
    ],
    ids=lambda it: it.bug,
)
def test_the_exploration_finds_a_planted_bug(setup: Setup) -> None:
    with pytest.raises(ViolationError):
        explore(setup)

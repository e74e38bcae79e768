"""The simulation of saved data with a few seeds, and its model."""

import pytest

from tests.rigs.seeds import seeds
from tests.sim.data.model import NOTHING, Model, Span, ViolationError
from tests.sim.data.mutants import DATA_MUTANTS
from tests.sim.data.run import run_data, steps_of
from tests.sim.data.steps import PULLED, Step, shrink

OLD = frozenset({"old"})
NEW = frozenset({"new"})


# 935 and 5277: two images share a layer, and one is removed on its way. 2538: a node has a
# snapshot, but only a part of its image. 2946: an import ends on a node that was just drained.
# 3945: a former leader lets a node copy a disk. 4940: an object is removed during its upload.
# Each 27th seed from 22 has an archive.
@pytest.mark.parametrize(
    "seed",
    seeds(
        [*range(20), *range(22, 200, 27), 577, 935, 2538, 2946, 3945, 4940, 5277], quick=(0, 1, 22)
    ),
)
def test_saved_data_violates_no_invariant(seed: int) -> None:
    result = run_data(seed)
    assert not result.failure, f"python -m tests.sim.data --seed {seed} --trace\n{result.details}"


@pytest.mark.parametrize("seed", seeds(range(8)))
def test_a_drain_waits_for_a_fork_that_loads_a_pulled_image_on_another_node(seed: int) -> None:
    steps = [
        Step("create", name=PULLED, node="one", waits=True),
        Step("fork", name=PULLED, node="two", waits=True),
        Step("drain", node="one"),
    ]
    assert not run_data(seed, steps).details


@pytest.mark.parametrize("seed", seeds(range(24), quick=(0, 8, 16)))
def test_a_fork_reads_a_pulled_image_whose_only_whole_copy_was_removed(seed: int) -> None:
    steps = [
        Step("create", name=PULLED, node="one", waits=True),
        Step("create", name=PULLED, node="two", waits=True),
        Step("remove", name=PULLED, waits=True),
        Step("delete", name=PULLED, sandbox=1, waits=True),
        Step("fork", pause_s=0.05 * seed, name=PULLED, node="three", waits=True),
        Step("read", name=PULLED),
    ]
    assert not run_data(seed, steps).details


def test_a_seed_gives_the_same_events_each_time() -> None:
    first = list[str]()
    second = list[str]()
    run_data(1, trace=first.append)
    run_data(1, trace=second.append)
    assert first
    assert first == second


def test_a_failure_is_shrunk_to_a_few_steps() -> None:
    mutant = next(each for each in DATA_MUTANTS if "may read each object" in each.title)
    seed = mutant.seeds_needed() - 1
    with mutant.active():
        steps = shrink(steps_of(seed), lambda fewer: bool(run_data(seed, fewer).failure))
    assert 0 < len(steps) <= 3


@pytest.mark.parametrize("later", [NEW, NOTHING], ids=["replaced", "removed"])
def test_the_model_accepts_an_old_image_only_until_the_next_answer(later: frozenset[str]) -> None:
    model = Model()
    model.bound("app", OLD, Span(0, 1))
    model.bound("app", later, Span(2, 5))
    model.found("app", OLD, Span(3, 4))
    model.check_names()
    model.found("app", OLD, Span(6, 7))
    with pytest.raises(ViolationError, match="not linearizable"):
        model.check_names()

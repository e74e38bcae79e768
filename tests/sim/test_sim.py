"""Runs the first seeds of both simulators. `make sim` runs more."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable

import pytest

from prism_control.raft.types import Configuration
from tests.sim.mutants import ALL
from tests.sim.raft.formation import Formation, StartingMember
from tests.sim.raft.invariants import ViolationError
from tests.sim.run import Result, main, replay_command, run_plane, run_seed

# The tests only compute, some for twenty seconds. A busy machine needs many times as long.
pytestmark = pytest.mark.timeout(600)

#: Options under which known bugs appear that random options rarely reach.
_SCENARIOS = list(dict.fromkeys(mutant.options for mutant in ALL if mutant.options))


def count_events(results: Iterable[Result], is_plane: bool = False) -> Counter[str]:
    """Check that all seeds have passed, and return what has happened in them."""
    counts = Counter[str]()
    for result in results:
        assert not result.failure, replay_command(result.seed, is_plane)
        counts += result.counts
    return counts


def test_the_first_seeds_violate_no_invariant() -> None:
    assert count_events(map(run_seed, range(3)))["acknowledged"]
    assert count_events(map(run_plane, range(2)), is_plane=True)["answers"]


def test_raft_violates_no_invariant() -> None:
    counts = count_events(map(run_seed, range(40)))
    least = Counter(
        elections=60, acknowledged=2000, reads=300, crashes=60, changes=20, histories=12
    )
    assert counts >= least, "the seeds must cover all kinds of events"


def test_raft_violates_no_invariant_where_known_bugs_do() -> None:
    counts = Counter[str]()
    for options in _SCENARIOS:
        result = run_seed(0, options)
        assert not result.details, options
        counts += result.counts
    assert counts >= Counter(elections=50, changes=50, transfers=3)


def test_the_control_plane_violates_no_invariant() -> None:
    """These seeds find all known bugs."""
    counts = count_events(map(run_plane, range(26)), is_plane=True)
    assert counts >= Counter(answers=800, lost_nodes=1, resumed=20)


def test_two_clusters_form_only_if_members_forget_accepted_proposals(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def form_clusters() -> None:
        for seed in range(1000):
            Formation(seed).run()

    form_clusters()
    monkeypatch.setattr(StartingMember, "promised", Configuration())
    with pytest.raises(ViolationError, match="two clusters"):
        form_clusters()


@pytest.mark.parametrize("arguments", [["--seed=4"], ["--seed=0", "--plane"]], ids=" ".join)
def test_another_process_repeats_a_run_exactly(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*arguments, "--trace"]) == 0
    here = capsys.readouterr().out.splitlines()
    assert len(here) > 100
    there = subprocess.check_output(
        [sys.executable, "-m", "tests.sim.run", *arguments, "--trace"],
        env={**os.environ, "PYTHONHASHSEED": "1"},
        text=True,
    )
    assert there.splitlines() == here

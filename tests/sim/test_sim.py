"""Runs a moderate number of seeds. `python -m tests.sim.run` runs more."""

from __future__ import annotations

import functools
import os
import subprocess
import sys

import pytest

from prism_control.raft.types import Configuration
from tests.sim.plane.plane import Plane
from tests.sim.raft.cluster import Cluster
from tests.sim.raft.formation import Formation, StartingMember
from tests.sim.raft.invariants import ViolationError
from tests.sim.raft.options import Options
from tests.sim.run import Result, main, replay_command, run_seed, shrink

#: Most known bugs are found within 20 seeds, all but a few within 100 (docs/raft.md).
_SEEDS = 100


@functools.cache
def _results(first: int) -> tuple[Result, ...]:
    return tuple(map(run_seed, range(first, first + 10)))


@pytest.mark.parametrize("first", range(0, _SEEDS, 10))
def test_no_seed_violates_an_invariant(first: int) -> None:
    failures = [
        f"{result.failure}\n  replay: {replay_command(result.seed)}"
        for result in _results(first)
        if result.failure
    ]
    assert failures == []


def test_seeds_cover_all_kinds_of_events() -> None:
    results = [result for first in range(0, _SEEDS, 10) for result in _results(first)]
    assert sum(result.elections for result in results) > 167
    assert sum(result.acknowledged for result in results) > 5000
    assert sum(result.reads for result in results) > 833
    assert sum(result.crashes for result in results) > 167
    assert sum(result.changes for result in results) > 83
    assert sum(result.transfers for result in results) > 8
    assert sum(result.histories for result in results) > 33
    assert sum(result.plane_answers for result in results) > 833
    assert sum(result.plane_losses for result in results) > 0


def test_short_terms_violate_no_invariant() -> None:
    """This is the situation of figure 8 in the Raft paper, repeated many times."""
    results = [
        run_seed(seed, Options.diverging_logs(3 + seed % 2 * 2, "short_terms"))
        for seed in range(10)
    ]
    assert [result.failure for result in results if result.failure] == []
    assert sum(result.elections for result in results) > 50


def test_constant_membership_changes_violate_no_invariant() -> None:
    results = [
        run_seed(seed, Options.membership_changes(1 + seed % 3, "crash", "partition", "wipe"))
        for seed in range(10)
    ]
    assert [result.failure for result in results if result.failure] == []
    assert sum(result.changes for result in results) > 50


def _form_clusters(seeds: int) -> None:
    for seed in range(seeds):
        Formation(seed).run()


def test_members_that_start_together_never_form_two_clusters() -> None:
    _form_clusters(1000)


def test_two_clusters_form_if_members_forget_accepted_proposals(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(StartingMember, "promised", Configuration())
    with pytest.raises(ViolationError, match="two clusters"):
        _form_clusters(1000)


def test_shrink_leaves_out_unneeded_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    def run(self: Cluster) -> None:
        self.faults.count = 8
        if not self.options.excluded_faults & {3, 6}:
            raise ValueError("simulated failure")

    monkeypatch.setattr(Cluster, "run", run)
    assert shrink(1) == [1, 2, 4, 5, 7, 8]


def test_same_seed_gives_same_trace_of_the_control_plane() -> None:
    traces: list[list[str]] = []
    for _ in range(2):
        traces.append([])
        Plane(32, trace=traces[-1].append).run()
    assert len(traces[0]) > 100
    assert traces[0] == traces[1]


def _trace(seed: int) -> list[str]:
    lines: list[str] = []
    Cluster(seed, trace=lines.append).run()
    return lines


@pytest.mark.parametrize("seed", [3, 7])
def test_same_seed_gives_same_trace_of_the_cluster(seed: int) -> None:
    first = _trace(seed)
    assert len(first) > 100
    assert _trace(seed) == first


def test_different_seeds_give_different_traces() -> None:
    assert _trace(3) != _trace(4)


def test_trace_does_not_depend_on_the_hash_seed() -> None:
    traces = [
        subprocess.run(
            [sys.executable, "-m", "tests.sim.run", "--seed", "32", "--trace"],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            check=True,
            capture_output=True,
            timeout=60,
        ).stdout
        for hash_seed in ("1", "2")
    ]
    assert len(traces[0]) > 1000
    assert traces[0] == traces[1]


def test_failing_seed_prints_its_replay_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(self: Cluster) -> None:
        raise ValueError("simulated failure")

    monkeypatch.setattr(Cluster, "run", fail)
    assert main(["--seeds", "1", "--first-seed", "9", "--processes", "1"]) == 1
    printed = capsys.readouterr().out
    assert "seed 9 FAILED: ValueError: simulated failure" in printed
    assert "replay: python -m tests.sim.run --seed 9 --trace" in printed
    assert main(["--seed", "9"]) == 1
    assert main(["--seed", "9", "--trace"]) == 1


def test_failing_seed_of_the_control_plane_prints_its_replay_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail(self: Plane) -> None:
        raise ValueError("simulated failure")

    monkeypatch.setattr(Plane, "run", fail)
    assert main(["--plane", "--seeds", "1", "--first-seed", "13", "--processes", "1"]) == 1
    output = capsys.readouterr().out
    assert "seed 13 FAILED: plane: ValueError: simulated failure" in output
    assert replay_command(13, only_plane=True) in output
    assert main(["--plane", "--seed", "13", "--trace"]) == 1

"""Tests of the runner, mainly with workloads that fail."""

from collections.abc import Sequence
from contextlib import nullcontext
from typing import cast

import pytest

from prism_cli.bench.figures import Outcome, Round
from prism_cli.bench.runner import Part, Size, Workload, run_rounds
from prism_cli.bench.target import Target
from prism_cli.terminal.errors import CliError


class FakeTarget:
    """A target without a cluster."""

    def remove_run(self) -> None:
        """Do nothing."""


def run(*workloads: Workload) -> tuple[list[Outcome], list[list[int]]]:
    """Run two rounds; return the outcomes, and how many rounds each had at each save."""
    outcomes: list[Outcome] = []
    counts: list[list[int]] = []

    def save(latest: Sequence[Outcome]) -> None:
        outcomes[:] = latest
        counts.append([len(outcome.rounds) for outcome in latest])

    part = Part(lambda _: nullcontext(cast("Target", FakeTarget())), workloads)
    run_rounds([part], 2, Size(), save)
    return outcomes, counts


def workload(name: str, *results: Round | Exception) -> Workload:
    rest = list(results)

    def work(target: Target, size: Size) -> Round:
        result = rest.pop(0)
        if isinstance(result, Exception):
            raise result
        return result

    return Workload(name, "", work, (), lambda _: "")


def test_each_round_runs_all_workloads_and_is_saved_at_once() -> None:
    _, counts = run(workload("a", Round({}), Round({})), workload("b", Round({}), Round({})))
    assert counts == [[0, 0], [1, 0], [1, 1], [2, 1], [2, 2]]


def test_failed_round_does_not_affect_other_rounds() -> None:
    group = ExceptionGroup("several", [ExceptionGroup("inner", [CliError("no leader")])])
    outcomes, _ = run(
        workload("a", Round({"x": 1}), CliError("it hangs")),
        workload("b", group, Round({"x": 2})),
        workload("c", TimeoutError("late"), Round({})),
    )
    assert [len(outcome.rounds) for outcome in outcomes] == [1, 1, 1]
    assert [outcome.error for outcome in outcomes] == [
        "FAILED: it hangs",
        "FAILED: no leader",
        "TimeoutError: late",
    ]
    assert all(outcome.has_failed for outcome in outcomes)


def test_unexpected_error_stops_the_run() -> None:
    with pytest.raises(ExceptionGroup, match="several"):
        run(workload("a", ExceptionGroup("several", [ValueError("a bug")])))

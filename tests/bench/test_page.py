"""docs/benchmarks.md shows the recorded results, and two commits can be compared."""

from typing import Any

import pytest

from bench import page
from bench.compare import add_round, side_by_side
from bench.workloads import PARTS, TABLES
from prism_cli.bench.figures import Outcome, Round
from prism_cli.bench.report import as_data

TEXT = page.PAGE.read_text(encoding="utf-8")
NAMES = sorted(workload.name for part in PARTS for workload in part.workloads)


def results(**workloads: list[Round]) -> dict[str, Any]:
    outcomes = [Outcome(name, "", (), rounds) for name, rounds in workloads.items()]
    return as_data({"processor": "p"}, outcomes)


def cells(runs: list[page.Run], workload: str) -> list[str]:
    (line,) = (it for it in page.fill(TEXT, runs).splitlines() if it.startswith(f"| `{workload}`:"))
    return [cell.strip() for cell in line.split("|")[2:-1]]


def test_the_page_shows_the_recorded_results() -> None:
    assert page.fill(TEXT, page.read_runs()) == TEXT, "the tables are out of date: run `make docs`"


def test_each_workload_has_one_row_and_each_result_a_workload() -> None:
    assert sorted(workload.name for table in TABLES.values() for workload in table) == NAMES
    assert {name for run in page.read_runs() for name in run.workloads} <= set(NAMES)
    assert "**invalid**" not in TEXT, "a target has no valid figure: measure its workload again"
    with pytest.raises(ValueError, match="make bench: faults"):
        page.fill(TEXT.replace("make bench: faults", ""), [])


def test_a_partial_run_replaces_only_the_rows_that_it_has_measured() -> None:
    first = results(fork=[Round({"p50_ms": 70})], commands=[Round({"p50_ms": 2})])
    second = results(fork=[Round({"p50_ms": 40.123456})], commands=[])  # such as a skipped one
    runs = page.add_run([page.make_run(first, "aaaa")], page.make_run(second, "bbbb"))
    assert cells(runs, "fork") == ["p50 40.1 ms", "", "[2](#the-runs)"]
    assert cells(runs, "commands")[::2] == ["p50 2 ms", "[1](#the-runs)"]
    assert "| `prismctl`:" not in page.fill(TEXT, runs)
    runs = page.add_run(runs, page.make_run(results(commands=[Round({"p50_ms": 1})]), "cccc"))
    assert [run.commit for run in runs] == ["bbbb", "cccc"]


@pytest.mark.parametrize(
    ("rounds", "verdict"),
    [
        ([Round({"gap_s": value}) for value in (0.1, 0.3, 9)], "met"),
        ([Round({"gap_s": value}) for value in (0.1, 0.31, 0.32)], "**missed**"),
        ([Round({"gap_s": 0.1}, {"LOST": 1})], "**missed**"),
        ([Round({"gap_s": 0.1}, client_cpu=0.95)], "**invalid**"),
        ([Round({"p99_ms": 10})], "**invalid**"),
    ],
)
def test_a_target_is_met_by_the_median_of_valid_rounds(rounds: list[Round], verdict: str) -> None:
    run = page.make_run(results(**{"leader-killed": rounds}), "aaaa")
    assert cells([run], "leader-killed")[1] == f"gap ≤ 0.30 s: {verdict}"


def test_a_comparison_has_both_medians_and_their_ratio() -> None:
    this: dict[str, Any] = {}
    for value in (10, 30, 11):
        add_round(this, results(fork=[Round({"p50_ms": value, "new_s": 1})]))
    other = results(fork=[Round({"p50_ms": 22}, {"LOST": 2})])
    assert list(side_by_side(other, this)) == [
        ("fork", "p50", "22 ms", "11 ms [10–30]", "0.50"),
        ("", "errors", "2 LOST", "", ""),
        ("", "new", "", "1 s", ""),
    ]

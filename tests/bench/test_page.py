"""docs/benchmarks.md shows the recorded results, and two commits can be compared."""

import re
from typing import Any

import pytest

from bench import page
from bench.compare import add_round, side_by_side
from bench.workloads import PARTS
from prism_cli.bench.figures import Outcome, Round
from prism_cli.bench.report import as_data

TEXT = page.PAGE.read_text(encoding="utf-8")
NAMES = sorted(workload.name for part in PARTS for workload in part.workloads)


def results(**workloads: list[Round]) -> dict[str, Any]:
    outcomes = [Outcome(name, "", (), rounds) for name, rounds in workloads.items()]
    return as_data({"processor": "p"}, outcomes)


def cell(runs: list[page.Run], row: str) -> str:
    (label,) = (table.rows[row] for table in page.LAYOUT.tables.values() if row in table.rows)
    return page.fill(TEXT, runs).partition(f"| {label} | ")[2].partition(" |")[0]


def test_the_page_shows_the_recorded_results() -> None:
    assert page.fill(TEXT, page.read_runs()) == TEXT, "the tables are out of date: run `make docs`"
    for path, chart in page.draw_charts(page.read_runs()).items():
        assert path.read_text(encoding="utf-8") == chart, "run `make docs`"
        assert path.name in TEXT


def test_a_chart_has_one_scale_and_no_bar_without_a_result() -> None:
    rounds = [Round({"first_snapshot_s": 2, "snapshot_ms": 500})]
    charts = page.draw_charts([page.make_run(results(**{"snapshot-step-files": rounds}), "aaaa")])
    chart = charts[page.PAGE.parent / "images/bench-snapshot.svg"]
    bars = re.findall(r'<rect x.* width="(.*?)".*\n.*>(.*)</text>', chart)
    assert bars == [("300.0", "2 s"), ("75.0", "500 ms"), ("0.0", "no valid result")]


def test_each_measured_workload_and_target_has_a_row_and_each_result_a_workload() -> None:
    tables = page.LAYOUT.tables.values()
    shown = {each for table in tables for row in table.rows for each in table.cells(row)}
    measured = {name for run in page.read_runs() for name in run.workloads}
    workloads = [each for part in PARTS for each in part.workloads]
    assert measured <= {name for name, _ in shown}
    assert {(each.name, bar.figure) for each in workloads for bar in each.bars} <= shown
    assert measured <= set(NAMES)
    assert "**invalid**" not in TEXT, "a target has no valid figure: measure its workload again"
    with pytest.raises(ValueError, match="make bench: faults"):
        page.fill(TEXT.replace("make bench: faults", ""), [])


def test_a_partial_run_replaces_only_the_rows_that_it_has_measured() -> None:
    first = results(fork=[Round({"p50_ms": 70})], commands=[Round({"p50_ms": 2})])
    second = results(fork=[Round({"p50_ms": 40.123456})], commands=[])  # such as a skipped one
    runs = page.add_run([page.make_run(first, "aaaa")], page.make_run(second, "bbbb"))
    assert cell(runs, "fork p50_ms") == "40.1 ms"
    assert cell(runs, "commands p50_ms") == "2 ms"
    assert not cell(runs, "prismctl help_ms")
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
    assert f"target ≤ 0.30 s: {verdict}" in cell([run], "leader-killed gap_s")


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

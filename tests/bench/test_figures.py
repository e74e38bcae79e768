"""Tests of the benchmark's statistics and reports."""

from collections import Counter

from prism_cli.bench.figures import Bar, Outcome, Round, percentile
from prism_cli.bench.report import as_data, rows

BARS = (Bar("created_per_s", "at least", 1800),)


def outcome(*rounds: Round) -> Outcome:
    return Outcome("w", "a load", BARS, list(rounds))


def test_percentile_uses_the_nearest_rank() -> None:
    values = [float(value) for value in range(100, 0, -1)]
    assert percentile(values, 0.5) == 50
    assert percentile(values, 0.99) == 99
    assert percentile(values, 0.999) == 100
    assert percentile([7.0], 0.01) == 7


def test_table_has_the_median_the_range_and_the_target() -> None:
    found = outcome(*(Round({"created_per_s": value, "p99_ms": 7}) for value in (1500, 9000, 1700)))
    assert [row[:3] for row in rows(found)] == [
        ("created", "1,700/s [1,500–9,000]", "≥ 1,800/s, missed"),
        ("p99", "7 ms", ""),
    ]
    assert rows(outcome(Round({"created_per_s": 1800})))[0].target == "≥ 1,800/s"


def test_one_lost_sandbox_in_one_round_fails_the_run() -> None:
    one = outcome(Round({}, {"LOST": 0}), Round({}, {"LOST": 1}), Round({}))
    assert one.has_failed
    assert [row.value for row in rows(one)] == ["1 LOST"]
    assert not outcome(Round({}, {"LOST": 0})).has_failed


def test_results_are_invalid_if_the_benchmark_used_too_much_cpu() -> None:
    one = outcome(Round({"created_per_s": 10}, client_cpu=0.95))
    assert rows(one)[1].figure == "invalid"


def test_the_results_of_a_failed_round_have_the_number_of_each_error() -> None:
    outcome = Outcome("overload", "", rounds=[Round({}, Counter(LOST=2))])
    assert as_data({}, [outcome])["workloads"][0]["rounds"][0]["errors"] == {"LOST": 2}

"""The used resources of projects in the replicated state."""

from __future__ import annotations

import pytest
from prism.project.v1.project_pb2 import ListUsageRequest

from prism_control.api.projects.usage import list_usage
from prism_control.state import commands as c
from prism_control.state import usage
from prism_control.state.machine import Machine
from prism_control.state.usage import NodeTotals, RecordUsage, UsedAmounts
from tests.rigs.state_builders import restored

DAY_MS = 86_400_000


class Bench:
    """A machine that gets the totals of nodes."""

    def __init__(self) -> None:
        self.machine = Machine()

    def record(self, day: int, *totals: tuple[str, str, int], ledger: str = "l") -> None:
        rows = [NodeTotals(key, name, ledger, UsedAmounts(cpu_ms=ms)) for key, name, ms in totals]
        proposal = c.Proposal(day * DAY_MS + 5, (RecordUsage(tuple(rows)),))
        self.machine.apply(self.machine.applied_index + 1, c.encode(proposal))

    def days(self) -> dict[tuple[int, str], int]:
        return {key: used.cpu_ms for key, used in self.machine.usage.days.items()}


def test_reports_can_be_lost_repeated_and_late():
    bench = Bench()
    bench.record(100, ("n1", "", 10), ("n2", "", 5))
    bench.record(100, ("n1", "", 10))
    bench.record(100, ("n1", "", 40))
    bench.record(100, ("n1", "", 30))
    assert bench.days() == {(100, ""): 45}


def test_usage_survives_a_snapshot_until_its_day_is_old():
    bench = Bench()
    bench.record(100, ("n1", "a", 10), ("n2", "a", 1))
    bench.machine = restored(bench.machine)
    bench.record(101, ("n1", "a", 12))
    bench.record(100 + usage.DAYS_MAX, ("n1", "a", 20))
    assert bench.days() == {(101, "a"): 2, (100 + usage.DAYS_MAX, "a"): 8}
    assert list(bench.machine.usage.totals) == [("n1", "a")]


@pytest.mark.parametrize(("version", "counted"), [(1, 2004), (c.VERSION, 2014)])
def test_a_full_table_counts_new_nodes_unless_an_old_log_is_replayed(
    monkeypatch: pytest.MonkeyPatch, version: int, counted: int
):
    monkeypatch.setattr("prism_control.state.usage._ROWS_MAX", 2000)
    bench = Bench()
    bench.machine.apply(1, c.encode(c.Proposal(0, (c.RaiseVersion(version),))))
    for _ in range(2):
        bench.record(100, *((f"n{number}", "p", 1) for number in range(2010)))
        bench.machine = restored(bench.machine)
    bench.record(100, ("n0", "p", 5))
    assert bench.days() == {(100, "p"): counted}


def test_a_node_with_many_ledgers_has_one_row_and_overflows_no_sum():
    bench = Bench()
    for number in range(20):
        bench.record(100, ("n1", "p", usage.USED_MAX - 1), ledger=str(number))
    assert list(restored(bench.machine).usage.totals) == [("n1", "p")]
    assert bench.days() == {(100, "p"): usage.USED_MAX}


def test_usage_is_listed_in_pages_and_by_project():
    bench = Bench()
    bench.record(1, ("n1", "", 1500), ("n1", "a", 500))
    first = list_usage(bench.machine, ListUsageRequest(page_size=1), None)
    rest = list_usage(bench.machine, ListUsageRequest(page_token=first.next_page_token), None)
    found = [(it.day, it.project, it.cpu_seconds) for it in (*first.days, *rest.days)]
    assert found == [("1970-01-02", "default", 1.5), ("1970-01-02", "a", 0.5)]
    assert list_usage(bench.machine, ListUsageRequest(), "a") == rest


def test_a_total_that_a_node_still_reports_is_not_counted_again_after_a_long_time():
    bench = Bench()
    for day in (100, 300, 101 + usage.DAYS_MAX):
        bench.record(day, ("n1", "idle", 10))
    assert bench.days() == {}


def test_a_full_table_merges_the_days_of_its_oldest_months_and_loses_no_usage(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr("prism_control.state.usage._ROWS_MAX", 80)
    bench = Bench()
    for day in range(59):  # January and February
        bench.record(day, ("n1", "a", day + 1), ("n1", "b", 2 * (day + 1)))
    days = restored(bench.machine).usage.days
    assert list(days) == sorted(days)
    february = {(day, name): ms for day in range(31, 59) for name, ms in (("a", 1), ("b", 2))}
    assert bench.days() == {(30, "a"): 31, (30, "b"): 62, **february}

"""The used resources of projects in the replicated state."""

from __future__ import annotations

from prism_control.state import commands as c
from prism_control.state import usage
from prism_control.state.machine import Machine
from prism_control.state.snapshot import encode_snapshot
from prism_control.state.usage import NodeTotals, RecordUsage, UsedAmounts

DAY_MS = 86_400_000


class Bench:
    """A machine that gets the totals of nodes."""

    def __init__(self) -> None:
        self.machine = Machine()

    def record(self, day: int, *totals: tuple[str, str, int]) -> None:
        rows = [NodeTotals(key, name, UsedAmounts(cpu_ms=ms)) for key, name, ms in totals]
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


def test_old_days_are_removed():
    bench = Bench()
    bench.record(100, ("n1", "a", 10), ("n2", "a", 1))
    bench.record(101, ("n1", "a", 12))
    bench.record(100 + usage.DAYS_MAX, ("n1", "a", 20))
    assert bench.days() == {(101, "a"): 2, (100 + usage.DAYS_MAX, "a"): 8}
    assert list(bench.machine.usage.totals) == [("n1", "a")]


def test_usage_survives_a_snapshot():
    bench = Bench()
    bench.record(100, ("n1", "a", 10), ("n1", "", 3))
    copy = Bench()
    copy.machine = Machine.from_snapshot(encode_snapshot(bench.machine.snapshot_view()))
    assert copy.machine.digest() == bench.machine.digest()
    for each in (bench, copy):
        each.record(101, ("n1", "a", 11))
    assert copy.days() == bench.days() == {(100, "a"): 10, (100, ""): 3, (101, "a"): 1}


def test_agents_cannot_fill_the_memory(monkeypatch):
    monkeypatch.setattr(usage, "_ROWS_MAX", 3)
    bench = Bench()
    bench.record(100, *((f"n{number}", f"p{number}", 1) for number in range(10)))
    assert len(bench.days()) == 3
    bench.record(100, ("n0", "p0", 5))
    assert bench.days()[100, "p0"] == 5

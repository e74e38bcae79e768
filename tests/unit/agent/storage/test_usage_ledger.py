"""The usage ledger: sums that only grow, also across restarts of the agent and of the machine."""

from pathlib import Path

import pytest

from prism_agent.storage import usage_ledger
from prism_agent.storage.usage_ledger import Reading, UsageLedger, UsageTotals


class Clock:
    now_s = 1000.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(usage_ledger, "_now_s", lambda: clock.now_s)
    return clock


def reading(cpu_s: float, memory_mib: float = 100.0) -> Reading:
    return Reading(cpu_s, memory_mib, disk_mib=10.0, cpu_cores=2.0, memory_limit_mib=500.0)


def test_a_sandbox_counts_from_its_start_to_its_end(tmp_path: Path, clock: Clock) -> None:
    ledger = UsageLedger(tmp_path / "usage", "boot")
    ledger.start("s", "ml")
    clock.now_s += 10
    ledger.count("s", "ml", reading(3.0))
    clock.now_s += 10
    ledger.count("s", "ml", reading(5.0, memory_mib=200.0))
    ledger.stop("s")
    assert ledger.projects == {
        "ml": UsageTotals(
            starts=1,
            run_s=20.0,
            cpu_s=5.0,
            memory_mib_s=2500.0,
            disk_mib_s=200.0,
            cpu_limit_s=40.0,
            memory_limit_mib_s=10_000.0,
        )
    }
    clock.now_s += 100
    ledger.count("s", "ml", None)  # stopped: only its disk counts
    assert ledger.projects["ml"].disk_mib_s == 1200.0
    assert ledger.projects["ml"].run_s == 20.0


def test_nothing_is_lost_or_counted_twice_if_the_agent_restarts(
    tmp_path: Path, clock: Clock
) -> None:
    ledger = UsageLedger(tmp_path / "usage", "boot")
    ledger.start("s", "ml")
    ledger.count("s", "ml", reading(3.0))
    ledger.save()
    clock.now_s += 50
    # After a restart, the agent learns the projects of its sandboxes only from the leader.
    again = UsageLedger(tmp_path / "usage", "boot")
    assert again.id == ledger.id
    again.count("s", "", reading(4.0))
    assert again.projects.keys() == {"ml"}
    assert again.projects["ml"].cpu_s == 4.0
    assert again.projects["ml"].run_s == 50.0


def test_counters_of_an_earlier_boot_are_void(tmp_path: Path, clock: Clock) -> None:
    ledger = UsageLedger(tmp_path / "usage", "boot")
    ledger.start("s", "ml")
    ledger.count("s", "ml", reading(30.0))
    ledger.save()
    clock.now_s = 5.0
    again = UsageLedger(tmp_path / "usage", "next boot")
    assert not again.runs("s")
    again.start("s", "ml")
    again.count("s", "ml", reading(1.0))
    assert again.projects["ml"].cpu_s == 31.0


def test_a_sandbox_that_was_only_seen_stopped_does_not_run(tmp_path: Path) -> None:
    """Otherwise its delete would add run time."""
    ledger = UsageLedger(tmp_path / "usage", "boot")
    ledger.count("s", "ml", None)
    assert not ledger.runs("s")


def test_the_disk_of_a_stopped_sandbox_still_counts_after_a_reboot(
    tmp_path: Path, clock: Clock
) -> None:
    ledger = UsageLedger(tmp_path / "usage", "boot")
    ledger.start("s", "ml")
    ledger.count("s", "ml", reading(1.0))
    ledger.stop("s")
    ledger.save()
    clock.now_s = 5.0
    again = UsageLedger(tmp_path / "usage", "next boot")
    clock.now_s += 10
    again.count("s", "ml", None)
    assert again.projects["ml"].disk_mib_s == 100.0


def test_a_counter_that_cannot_be_read_once_is_not_billed_again(tmp_path: Path) -> None:
    ledger = UsageLedger(tmp_path / "usage", "boot")
    ledger.start("s", "ml")
    for cpu_s in (1000.0, 0.0, 1001.0):
        ledger.count("s", "ml", reading(cpu_s))
    assert ledger.projects["ml"].cpu_s == 1001.0


def test_a_sample_while_a_sandbox_is_killed_does_not_count_its_cpu_time_again(
    tmp_path: Path,
) -> None:
    ledger = UsageLedger(tmp_path / "usage", "boot")
    ledger.start("s", "ml")
    ledger.count("s", "ml", reading(30.0))
    ledger.stop("s")
    ledger.count("s", "ml", reading(30.0))
    assert ledger.projects["ml"].cpu_s == 30.0


@pytest.mark.parametrize(
    ("counter_s", "total_s"), [(40.0, 40.0), (5.0, 35.0)], ids=["same cgroup", "new cgroup"]
)
def test_a_restart_counts_nothing_twice_and_loses_nothing(
    tmp_path: Path, clock: Clock, counter_s: float, total_s: float
) -> None:
    ledger = UsageLedger(tmp_path / "usage", "boot")
    ledger.start("s", "ml")
    ledger.count("s", "ml", reading(30.0))
    ledger.stop("s")
    clock.now_s += 20
    ledger.start("s", "ml")
    ledger.count("s", "ml", reading(counter_s))
    assert ledger.projects["ml"].cpu_s == total_s
    assert ledger.projects["ml"].disk_mib_s == 200.0
    assert ledger.projects["ml"].run_s == 0.0

"""The time of the cluster if clocks of control nodes are wrong."""

import time

import pytest

from prism_control.batching.clock import ClusterClock

DAY_MS = 24 * 3600 * 1000


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def test_one_wrong_clock_of_three_does_not_count(monkeypatch) -> None:
    clock = ClusterClock()
    clock.record(2, now_ms())
    clock.record(3, now_ms() + 3 * DAY_MS)
    assert abs(clock.now_ms() - now_ms()) < 5000
    clock.record(3, now_ms())
    real = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real() + 3 * DAY_MS * 1_000_000)
    assert abs(clock.now_ms() - (now_ms() - 3 * DAY_MS)) < 5000


def test_slower_of_two_clocks_counts() -> None:
    clock = ClusterClock()
    clock.record(2, now_ms() + DAY_MS)
    assert abs(clock.now_ms() - now_ms()) < 5000
    clock.record(2, now_ms() - DAY_MS)
    assert abs(clock.now_ms() - (now_ms() - DAY_MS)) < 5000


def test_wrong_clock_of_a_silent_member_does_not_help_the_next_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = ClusterClock()
    clock.record(3, now_ms() + 3 * DAY_MS)  # then this member is cut off
    monotonic = time.monotonic
    real = time.time_ns
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 60)
    clock.record(2, now_ms())
    monkeypatch.setattr(time, "time_ns", lambda: real() + 3 * DAY_MS * 1_000_000)
    assert abs(clock.now_ms() - (now_ms() - 3 * DAY_MS)) < 5000

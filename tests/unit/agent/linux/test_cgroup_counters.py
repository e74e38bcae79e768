"""The counters of cgroup v2, also on kernels that cannot reset their high-water mark."""

import contextlib
import os
from pathlib import Path

import pytest

from prism_agent.linux.cgroup_counters import CgroupCounters, CounterFiles


def counters_in(directory: Path) -> CgroupCounters:
    names = ("cpu.stat", "memory.events", "memory.stat", "memory.peak", "memory.current")
    return CgroupCounters(CounterFiles(*(str(directory / name) for name in names)))


def set_files(directory: Path, *, current: int, caches: int, mark: int | None = None) -> None:
    (directory / "memory.stat").write_text(f"anon 1\ninactive_file {caches}\nactive_file 0\n")
    (directory / "memory.current").write_text(f"{current}\n")
    if mark is not None:
        (directory / "memory.peak").write_text(f"{mark}\n")


@pytest.mark.parametrize(("has_mark", "expected"), [(True, [10, 800, 50]), (False, [10, 20, 50])])
def test_an_old_mark_does_not_count_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_mark: bool, expected: list[int]
) -> None:
    def refuse(_descriptor: int, _data: bytes) -> int:
        raise OSError

    monkeypatch.setattr(os, "write", refuse)
    peaks = []
    with contextlib.closing(counters_in(tmp_path)) as peak:
        for current, mark in ((110, 110), (120, 900), (150, 900)):
            set_files(tmp_path, current=current, caches=100, mark=mark if has_mark else None)
            peaks.append(peak.take_peak())
        assert peaks == expected
        assert peak.highest_peak() == max(expected)


def test_counters_of_version_2_can_be_read_also_after_they_are_closed(tmp_path: Path) -> None:
    counters = counters_in(tmp_path)
    assert counters.cpu_ns() is None
    assert counters.oom_kills() == 0
    assert counters.take_peak() == 0
    (tmp_path / "cpu.stat").write_text("usage_usec 7\nuser_usec 5\n")
    (tmp_path / "memory.events").write_text("oom 9\noom_kill 2\noom_group_kill 0\n")
    for _ in range(2):
        assert counters.cpu_ns() == 7000
        assert counters.oom_kills() == 2
        counters.close()

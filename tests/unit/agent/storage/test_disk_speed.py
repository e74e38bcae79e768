"""DiskSpeed: a slow disk is noticed, and measured again until it is fast."""

from pathlib import Path

import pytest

from prism_agent.storage import disk_speed
from prism_agent.storage.disk_speed import DiskSpeed


class Clock:
    """Time for the module, which stands still otherwise."""

    def __init__(self) -> None:
        self.now_s = 1000.0

    def monotonic(self) -> float:
        return self.now_s


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr(disk_speed, "time", made)
    return made


def sync(disk: DiskSpeed, clock: Clock, duration_s: float) -> None:
    with disk.measure():
        clock.now_s += duration_s


def test_a_disk_is_slow_during_and_after_a_slow_sync(tmp_path: Path, clock: Clock) -> None:
    disk = DiskSpeed(tmp_path / "file")
    assert disk.problem() is None
    with disk.measure():
        clock.now_s += 1
        assert disk.problem() is None
        clock.now_s += 9
        assert disk.problem().startswith("has a slow disk, which needs 10 s to store a file")
        sync(disk, clock, 0.01)  # of another thread
        assert "10 s" in disk.problem()
    assert "10 s" in disk.problem()
    sync(disk, clock, 0.01)
    assert disk.problem() is None

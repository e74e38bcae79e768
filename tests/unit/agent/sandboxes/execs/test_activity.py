"""How long a sandbox has been idle."""

import time

import pytest

from prism_agent.sandboxes.execs.activity import Activity

DAY_S = 86_400.0


@pytest.mark.parametrize("step_s", [DAY_S, -DAY_S])
def test_setting_the_wall_clock_does_not_change_the_idle_time(
    monkeypatch: pytest.MonkeyPatch, step_s: float
) -> None:
    activity = Activity()
    wall = time.time
    activity.reset(wall() - 100)
    monkeypatch.setattr(time, "time", lambda: wall() + step_s)
    assert 100 <= activity.idle_s() < 110
    activity.touch()
    assert activity.idle_s() < 10

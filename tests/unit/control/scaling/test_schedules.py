"""At which times schedules apply."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from prism_contract.errors import InvalidArgumentError
from prism_control.scaling.schedules import parse_schedule, scheduled_minimum


def at(text: str, zone: str = "UTC") -> int:
    return int(datetime.fromisoformat(text).replace(tzinfo=ZoneInfo(zone)).timestamp() * 1000)


@pytest.mark.parametrize(
    ("schedule", "inside", "outside"),
    [
        # 2026-12-21 is a Monday.
        (
            "weekdays 8-20 min 5",
            ["2026-12-21T08:00", "2026-12-25T19:59"],
            ["2026-12-21T07:59", "2026-12-21T20:00", "2026-12-26T12:00"],
        ),
        (
            "fri-mon,wed 22:30-6 min 5",
            ["2026-12-25T22:30", "2026-12-26T05:59", "2026-12-22T01:00"],
            ["2026-12-25T05:00", "2026-12-25T22:29", "2026-12-26T06:00", "2026-12-22T23:00"],
        ),
        (
            "weekends 0-24 min 5",
            ["2026-12-26T00:00", "2026-12-27T23:59"],
            ["2026-12-25T23:59", "2026-12-28T00:00"],
        ),
    ],
)
def test_schedules_cover_their_times(schedule, inside, outside):
    assert [scheduled_minimum([schedule], at(each)) for each in inside] == [5] * len(inside)
    assert [scheduled_minimum([schedule], at(each)) for each in outside] == [0] * len(outside)


def test_a_time_zone_includes_its_summer_time_and_an_unknown_one_is_ignored():
    schedules = ["daily 8-9 Europe/Berlin min 2", "daily 0-24 min 1", "daily 0-24 Mars/Base min 5"]
    for day in ("2026-01-15", "2026-07-15"):
        assert scheduled_minimum(schedules, at(f"{day}T08:00", "Europe/Berlin")) == 2
        assert scheduled_minimum(schedules, at(f"{day}T07:59", "Europe/Berlin")) == 1


@pytest.mark.parametrize(
    "time", ["8-25", "8:70-9", "8-8", "8-9 Europe/Rome/../Paris", "8-9 Europe", "8-9 US/__init__/x"]
)
def test_a_wrong_schedule_is_refused(time):
    with pytest.raises(InvalidArgumentError, match=r"^schedules: "):
        parse_schedule(f"daily {time} min 1")


def test_a_range_of_days_has_only_two_ends():
    with pytest.raises(InvalidArgumentError, match="is not like"):
        parse_schedule("mon-wed-fri 8-20 min 1")

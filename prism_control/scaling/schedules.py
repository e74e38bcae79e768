"""Times at which a node group has more nodes, such as "mon-fri 8-20 Europe/Berlin min 5"."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

from prism_contract.errors import InvalidArgumentError
from prism_contract.numerals import parse_integer

_DAYS: Final = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_NAMED_DAYS: Final = {"weekdays": "mon-fri", "weekends": "sat-sun", "daily": "mon-sun"}
_DAY: Final = f"(?:{'|'.join(_DAYS)})"
_DAY_RANGE: Final = f"{_DAY}(?:-{_DAY})?"
_TIME: Final = r"[0-9]{1,2}(?::[0-9][0-9])?"
_SCHEDULE: Final = re.compile(
    rf"(?P<days>{'|'.join(_NAMED_DAYS)}|{_DAY_RANGE}(?:,{_DAY_RANGE})*) "
    rf"(?P<begin>{_TIME})-(?P<end>{_TIME})"
    r"(?: (?P<zone>[A-Za-z][\w+/-]{0,63}))? min (?P<minimum>[0-9]{1,4})"
)
#: Characters of one schedule. A longer one is refused.
_LENGTH_MAX: Final = 200
#: The latest time that a schedule can name: 24:00.
_DAY_MINUTES: Final = 24 * 60


class Schedule(NamedTuple):
    """A weekly time window, with the minimum number of nodes during it.

    Attributes:
        days: Numbers of the days on which it begins; 0 means Monday.
        begin: The minute of the day at which the window begins.
        end: The minute at which it ends. A value before `begin` means the next day.
        minimum: The smallest number of nodes in this time.
    """

    days: frozenset[int]
    begin: int
    end: int
    zone: ZoneInfo
    minimum: int

    def covers(self, now_ms: int) -> bool:
        """Return whether a time, in ms since 1970, is inside the window."""
        now = datetime.fromtimestamp(now_ms / 1000, UTC).astimezone(self.zone)
        minute = 60 * now.hour + now.minute
        if self.begin < self.end:
            return now.weekday() in self.days and self.begin <= minute < self.end
        if minute >= self.begin:
            return now.weekday() in self.days
        return minute < self.end and (now - timedelta(days=1)).weekday() in self.days


@lru_cache
def parse_schedule(text: str) -> Schedule:
    """Parse a schedule that a user has written. Without a time zone, it is in UTC.

    Raises:
        InvalidArgumentError: It is not valid, or this machine does not know the time zone.
    """
    match = _SCHEDULE.fullmatch(text)
    if match is None or len(text) > _LENGTH_MAX:
        example = "mon-fri 8-20 Europe/Berlin min 5"
        raise InvalidArgumentError(
            f"schedules: {text[:80]!r} is not like {example!r}", field="schedules"
        )
    zone = match["zone"] or "UTC"
    try:
        zone_info = ZoneInfo(zone)
    except (ValueError, OSError, KeyError, TypeError):  # TypeError: a module of `tzdata`
        raise InvalidArgumentError(
            f"schedules: there is no time zone {zone!r}", field="schedules"
        ) from None
    begin = _minutes(match["begin"])
    end = _minutes(match["end"])
    if begin == end:
        raise InvalidArgumentError(
            f"schedules: {text!r} has no duration: use 0-24 for the whole day", field="schedules"
        )
    return Schedule(
        _parse_days(match["days"]), begin, end, zone_info, parse_integer(match["minimum"])
    )


def _minutes(text: str) -> int:
    hours, _, minutes = text.partition(":")
    total = 60 * parse_integer(hours) + parse_integer(minutes or "0")
    if total > _DAY_MINUTES or parse_integer(minutes or "0") > 59:
        raise InvalidArgumentError(f"schedules: there is no time {text!r}", field="schedules")
    return total


def _parse_days(text: str) -> frozenset[int]:
    days: set[int] = set()
    for part in _NAMED_DAYS.get(text, text).split(","):
        first, _, last = part.partition("-")
        begin = _DAYS.index(first)
        end = _DAYS.index(last or first)
        days.update((begin + each) % 7 for each in range((end - begin) % 7 + 1))
    return frozenset(days)


def scheduled_minimum(schedules: Iterable[str], now_ms: int) -> int:
    """Return the largest minimum of all schedules that cover a time; 0 if there is none.

    Another control node may have accepted the schedules. A schedule whose time zone this machine
    does not know is ignored: an exception here would keep this node from working as the leader.
    """
    minimum = 0
    for text in schedules:
        with suppress(InvalidArgumentError):
            schedule = parse_schedule(text)
            if schedule.covers(now_ms):
                minimum = max(minimum, schedule.minimum)
    return minimum

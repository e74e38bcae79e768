"""Sums the resource usage of projects."""

import csv
import sys
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from prism.project.v1 import project_pb2 as pb

from prism_cli.terminal.output import Column

#: The sums, in the order of the columns. The names are those of `DayUsage`.
_SUMS: Final = tuple(pb.DayUsage.DESCRIPTOR.fields_by_name)[2:]


def _hours(seconds: float) -> str:
    return f"{seconds / 3600:.1f}" if seconds >= 36_000 else f"{seconds / 3600:.2f}"


USAGE_COLUMNS: Final = (
    Column("PROJECT", lambda one: one["project"]),
    Column("STARTS", lambda one: str(one["starts"])),
    Column("SANDBOX HOURS", lambda one: _hours(one["run_seconds"])),
    Column("CPU HOURS", lambda one: _hours(one["cpu_seconds"])),
    Column("MEMORY GIB HOURS", lambda one: _hours(one["memory_byte_seconds"] / 2**30)),
    Column("DISK GIB HOURS", lambda one: _hours(one["disk_byte_seconds"] / 2**30)),
)
DAY: Final = Column("DAY", lambda one: one["day"])


def thirty_days_ago() -> str:
    """Return the default for the first day of a report."""
    return (datetime.now(UTC).date() - timedelta(30)).isoformat()


def add_up(days: Iterable[pb.DayUsage], *, daily: bool) -> list[dict[str, Any]]:
    """Return the sums by project, or with `daily` by day and project, in sorted order."""
    sums: dict[tuple[str, str], dict[str, Any]] = {}
    for each in days:
        key = (each.day if daily else "", each.project)
        head = {"day": each.day, "project": each.project} if daily else {"project": each.project}
        row = sums.setdefault(key, {**head, **dict.fromkeys(_SUMS, 0)})
        for name in _SUMS:
            row[name] = round(row[name] + getattr(each, name), 3)
    return [row for _, row in sorted(sums.items())]


def write_csv(rows: Sequence[dict[str, Any]], *, daily: bool) -> None:
    """Write comma-separated values with a header."""
    names = [*(("day",) if daily else ()), "project", *_SUMS]
    writer = csv.DictWriter(sys.stdout, names, lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)

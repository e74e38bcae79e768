"""The resource usage of each project, by day, for billing.

Nodes report totals that only grow. The increase since the last report counts for the current day.
So a report can be lost, repeated or late, and the sums are still right.

See `state.commands` before you change a command, and `state.model` before you change a row.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import date, timedelta
from itertools import groupby
from typing import Final

from msgspec import Struct
from msgspec.structs import astuple, replace

from prism_control.state.results import Applied
from prism_daemon_base.limit_use import LimitUse

#: Days that are kept: a year and a month, for yearly bills.
DAYS_MAX: Final = 400
#: Operators are warned of this number of rows of a kind. A row takes about 200 bytes on each
#: control node. Above it, the oldest days are merged by month. Totals cannot be merged or refused
#: without a wrong bill, so only the nodes and the projects of `DAYS_MAX` days bound their number.
_ROWS_MAX: Final = 200_000
#: Before this command version, a full table counted no further pair of node and project.
_COUNTS_ALL_SINCE: Final = 3
#: Above any amount that a cluster can reach. Sums stop here, because snapshots have only 64 bits.
USED_MAX: Final = 1 << 60
#: Unix time divided by this is the number of a day, so days begin at midnight UTC.
_DAY_MS: Final = 86_400_000


class UsedAmounts(Struct, frozen=True, array_like=True, gc=False):
    """Resources that sandboxes have used, added up over time.

    Attributes:
        starts: How often sandboxes were started.
        run_ms: Time for which they ran or were paused.
        cpu_ms: CPU time of their programs.
        memory_mib_s: Memory in use × time, in MiB × seconds.
        disk_mib_s: Disk space in use × time, also of stopped sandboxes.
        cpu_limit_ms: CPU limits × time for which they ran; a core for a second is 1,000.
        memory_limit_mib_s: Memory limits × time for which they ran.
    """

    starts: int = 0
    run_ms: int = 0
    cpu_ms: int = 0
    memory_mib_s: int = 0
    disk_mib_s: int = 0
    cpu_limit_ms: int = 0
    memory_limit_mib_s: int = 0


class NodeTotals(Struct, frozen=True, array_like=True, gc=False):
    """The total usage of one project on one node, since the node has begun its ledger.

    Attributes:
        project: Name of the project; empty means the default project.
        ledger_id: The ledger of the node. A node that has lost its data begins another one.
        day: Day of the last report, in days since 1970. 0 in a command.
    """

    node_id: str
    project: str
    ledger_id: str
    used: UsedAmounts
    day: int = 0


class UsageRow(Struct, frozen=True, array_like=True, gc=False):
    """The resource usage of a project on one day. `day` counts UTC days since 1970."""

    day: int
    project: str
    used: UsedAmounts


class RecordUsage(Struct, frozen=True, array_like=True, gc=False, tag=50):
    """Records the totals of nodes. Repeating it adds nothing. Result: Applied."""

    totals: tuple[NodeTotals, ...]


class UsageTable:
    """The used resources by day and project, and the totals of nodes that are counted in them."""

    def __init__(self) -> None:
        #: By day and project, in the order of the days.
        self.days: dict[tuple[int, str], UsedAmounts] = {}
        #: By node and project, so that no node can change the rows of others.
        self.totals: dict[tuple[str, str], NodeTotals] = {}
        #: The day of the last change.
        self._today = 0

    def record(self, command: RecordUsage, now_ms: int, command_version: int) -> Applied:
        """Add the increase in each node's totals to the current day."""
        self._begin_day(max(self._today, now_ms // _DAY_MS))
        for new in command.totals:
            key = new.node_id, new.project
            known = self.totals.get(key)
            before = known.used if known and known.ledger_id == new.ledger_id else UsedAmounts()
            # An old report has smaller numbers. So has a ledger that lost its last changes in a
            # crash. Each amount counts by itself, because one of them may never catch up.
            highest = UsedAmounts(*map(max, astuple(new.used), astuple(before)))
            if known is not None and highest == before:
                # If the total expired, the next report would count all of it again.
                self.totals[key] = replace(known, day=self._today)
            is_full = command_version < _COUNTS_ALL_SINCE and len(self.totals) >= _ROWS_MAX
            if highest == before or (known is None and is_full):
                continue
            added = [now - old for now, old in zip(astuple(highest), astuple(before), strict=True)]
            self.totals[key] = NodeTotals(*key, new.ledger_id, highest, self._today)
            row = self._today, new.project
            self.days[row] = _sum((self.days.get(row, UsedAmounts()), UsedAmounts(*added)))
        return Applied()

    def limit_use(self) -> LimitUse:
        """Return the use of the limit of rows, for the kind that has more."""
        return LimitUse("usage_rows", max(len(self.totals), len(self.days)), _ROWS_MAX)

    def _begin_day(self, day: int) -> None:
        """Remove expired rows and merge old ones, once a day."""
        if day == self._today:
            return
        self._today = day
        oldest = day - DAYS_MAX
        self.days = {key: used for key, used in self.days.items() if key[0] > oldest}
        # A total expires if it is not reported for that long. Each session of a node reports all.
        self.totals = {key: row for key, row in self.totals.items() if row.day > oldest}
        if len(self.days) > _ROWS_MAX:
            self._merge_oldest_months()

    def _merge_oldest_months(self) -> None:
        """Make room: move each project's usage of a month to its last row in that month."""
        excess = len(self.days) - _ROWS_MAX
        for _, keys in groupby(list(self.days), lambda key: _month_of(key[0])):
            if excess <= 0:
                break
            by_project: dict[str, list[tuple[int, str]]] = {}
            for key in keys:
                by_project.setdefault(key[1], []).append(key)
            for *earlier, last in by_project.values():
                self.days[last] = _sum((self.days[last], *map(self.days.pop, earlier)))
                excess -= len(earlier)

    def rows(self) -> tuple[UsageRow, ...]:
        """Return the used resources by day, for a snapshot."""
        return tuple([UsageRow(day, project, used) for (day, project), used in self.days.items()])

    def load(self, rows: Iterable[UsageRow], totals: Iterable[NodeTotals]) -> None:
        """Fill an empty table from a snapshot."""
        self.days = {(row.day, row.project): row.used for row in rows}
        self.totals = {(row.node_id, row.project): row for row in totals}
        days = (*(day for day, _ in self.days), *(row.day for row in self.totals.values()))
        self._today = max(days, default=0)


def _sum(amounts: Iterable[UsedAmounts]) -> UsedAmounts:
    columns = zip(*map(astuple, amounts), strict=True)
    return UsedAmounts(*(min(sum(column), USED_MAX) for column in columns))


def _month_of(day: int) -> date:
    return (date(1970, 1, 1) + timedelta(day)).replace(day=1)

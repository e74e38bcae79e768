"""Chooses the logs whose replicas are read and repaired now (docs/adr/0200)."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace
from prism.agent.v1 import steps_pb2

from prism_control.scheduler.logs import LogPlanner
from prism_control.state.logs import LogRow

#: Routine checks at a time. Drains can begin as many again.
_CHECKS_MAX: Final = 32
#: The time between two searches through all logs.
_SEARCH_INTERVAL_MS: Final = 60_000
#: Logs that one pass of the leader looks at, so that a pass stays short.
_SEARCHED_MAX: Final = 500
#: The shortest time between two checks of a log that a recovery cannot read. Each reads all of it.
_DOUBT_INTERVAL_MS: Final = 30_000


class Check(NamedTuple):
    """The next `checked_ms` and `checked_drains` of a log. A routine check has no drains."""

    begin_ms: int
    drains: int = 0
    is_for_recovery: bool = False

    @property
    def is_urgent(self) -> bool:
        """Whether a drain or a recovery waits for it."""
        return bool(self.drains) or self.is_for_recovery


class LogChecks:
    """The checks that this leader has begun."""

    def __init__(self) -> None:
        #: By the id of a log.
        self.running: dict[str, Check] = {}
        #: The ids of the logs that the current search has yet to look at, and when the next is due.
        self._unsearched: list[str] = []
        self._search_ms = 0

    def begin_routine(self, planner: LogPlanner, logs: Mapping[str, LogRow], now_ms: int) -> None:
        """Forget the checks that have ended or cannot end, and begin some that are due."""
        self.running = {
            key: check
            for key, check in self.running.items()
            if (log := logs.get(key))
            and log.checked_ms < check.begin_ms
            and (planner.can_read_all(log) if check.is_for_recovery else planner.can_check(log))
        }
        if not self._unsearched and now_ms >= self._search_ms:
            self._unsearched = [*logs]
            self._search_ms = now_ms + _SEARCH_INTERVAL_MS
        for _ in range(min(len(self._unsearched), _SEARCHED_MAX)):
            if len(self.running) >= _CHECKS_MAX:
                return
            if (log := logs.get(self._unsearched.pop())) and planner.is_check_due(log, now_ms):
                self.running.setdefault(log.id, Check(now_ms))

    def begin_for_drain(self, planner: LogPlanner, log: LogRow, now_ms: int) -> bool:
        """Begin a check if a drain waits for one. Return False if too many run for that."""
        # A new replica needs no check, because each file is checked when it is sent. But the copy
        # of a damaged log may never end, and only a check tells whether the damage is still there.
        if (log.joining and not log.is_damaged) or not (drains := planner.unchecked_drains(log)):
            return True
        check = self.running.get(log.id)
        if check is None and len(self.running) >= 2 * _CHECKS_MAX:
            return False
        if check is None or check.drains != drains:
            self.running[log.id] = Check(max(now_ms, log.checked_ms + 1), drains)
        return True

    def begin_for_recovery(self, planner: LogPlanner, log: LogRow, now_ms: int) -> None:
        """Begin a check, which repairs a log or finds out that it has lost data."""
        check = self.running.get(log.id)
        if check is not None and check.is_urgent:
            return
        if now_ms > log.checked_ms + _DOUBT_INTERVAL_MS and planner.can_read_all(log):
            self.running[log.id] = Check(now_ms, is_for_recovery=True)

    def with_result(self, log: LogRow, status: steps_pb2.LogStatus) -> LogRow:
        """Return a log with what its source has said about damage."""
        check = self.running.get(log.id)
        if check is not None and (status.is_damaged or status.checked_ms == check.begin_ms):
            return replace(
                log,
                checked_ms=check.begin_ms,
                checked_drains=check.drains or log.checked_drains,
                is_damaged=status.is_damaged,
            )
        return replace(log, is_damaged=log.is_damaged or status.is_damaged)

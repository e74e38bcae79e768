"""Notices execs that should have ended."""

import asyncio
import time
from collections.abc import Callable

from prism_agent import limits
from prism_agent.sandboxes.execs.exec import Exec


class OverdueExecs:
    """Notices execs that still run after their time limit, or after a SIGKILL.

    Normally the supervisor ends such execs. But if programs have used up the sandbox's memory, the
    supervisor can be blocked in the kernel.

    Args:
        on_overdue: Called when an exec is overdue, and regularly until it has ended.
    """

    def __init__(self, on_overdue: Callable[[], None]) -> None:
        self._on_overdue = on_overdue
        #: A timer for each exec that must end, by the exec's number.
        self._timers: dict[int, asyncio.TimerHandle] = {}

    def expect_time_limit(self, exec_: Exec) -> None:
        """Start a timer for the time limit of an exec, if it has one."""
        if exec_.record.timeout_s:
            left_s = exec_.record.start_time_s + exec_.record.timeout_s - time.time()
            self.expect_end(exec_, left_s)

    def expect_end(self, exec_: Exec, in_s: float) -> None:
        """Expect that an exec ends after this time, or soon afterwards."""
        self._set_timer(exec_, max(in_s, 0.0) + limits.END_GRACE_S)

    def _set_timer(self, exec_: Exec, delay_s: float) -> None:
        number = exec_.record.number
        timer = self._timers.pop(number, None)
        if timer is not None:
            timer.cancel()
        loop = asyncio.get_running_loop()
        self._timers[number] = loop.call_later(delay_s, self._check, exec_)

    def _check(self, exec_: Exec) -> None:
        if not exec_.running:
            self.forget(exec_)
            return
        self._set_timer(exec_, limits.OVERDUE_INTERVAL_S)
        self._on_overdue()

    def forget(self, exec_: Exec) -> None:
        """Cancel the timer of an exec that has ended."""
        timer = self._timers.pop(exec_.record.number, None)
        if timer is not None:
            timer.cancel()

    def clear(self) -> None:
        """Cancel all timers."""
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()

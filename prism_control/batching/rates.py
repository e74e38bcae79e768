"""Rate limits for each project: creates per second, and the CPU time of its watches.

Only the leader limits creates, before it proposes them, so a refused request costs no log entry. A
new leader starts with full allowances.
"""

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Final

from prism_contract.errors import QuotaExceededError
from prism_control.state.commands import Command, CreateGang, CreateSandbox
from prism_control.state.machine import Machine
from prism_daemon_base.token_bucket import TokenBucket

#: Maximum retry hint. If more requests are refused than fit into this time, the last ones retry too
#: early.
_RETRY_MAX_S: Final = 30.0
#: The estimated CPU time to send one message.
_MESSAGE_S: Final = 0.0001
#: The estimated CPU time to check once for new messages.
_CHECK_S: Final = 0.00002
#: The fraction of a core that the watches of one project may use continuously.
_CPU_SHARE: Final = 0.2
#: CPU time that a project can use at once: for a burst of some 5,000 messages.
_BURST_S: Final = 0.5


class _Allowance:
    """The creates that a project may start now (a token bucket with room for one second)."""

    def __init__(self, per_second: int) -> None:
        self._bucket = TokenBucket(per_second, per_second)
        #: Time at which the next refused request should be sent again.
        self._next_retry_s = -math.inf

    def take(self, now_s: float, per_second: int, count: int) -> float:
        """Take some creates and return 0, or return the seconds after which to try again.

        A gang can take more tokens than the bucket has. Then the next request waits longer.
        """
        self._bucket.rate_per_s = self._bucket.size = per_second  # the quota can change
        if self._bucket.take(now_s, count):
            return 0.0
        # Refused requests come back one after the other, not all at once.
        wait_s = max(self._next_retry_s - now_s, self._bucket.debt_s(now_s))
        retry_after_s = min(wait_s + 1 / per_second, _RETRY_MAX_S)
        self._next_retry_s = now_s + retry_after_s
        return retry_after_s


class CreateRates:
    """Refuses creates of projects that create more sandboxes per second than their quota allows.

    Args:
        machine: Returns the replicated state, which has the quotas.
        now_s: Returns the monotonic time in seconds.
    """

    def __init__(
        self, machine: Callable[[], Machine], now_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._machine = machine
        self._now_s = now_s
        #: The allowance of each project that has a rate limit.
        self._allowances: dict[str, _Allowance] = {}

    def __len__(self) -> int:
        """Return the number of projects whose creates are counted."""
        return len(self._allowances)

    def _forget_unlimited(self) -> None:
        """Forget projects that were deleted or have no limit any more."""
        machine = self._machine()
        for project in list(self._allowances):
            if not machine.creates_per_second(project):
                del self._allowances[project]

    def check(self, command: Command) -> None:
        """Count a command that is to be proposed.

        Raises:
            QuotaExceededError: It must be sent again later.
        """
        if not isinstance(command, CreateSandbox | CreateGang):
            return
        count = len(command.members) if isinstance(command, CreateGang) else 1
        project = command.project
        per_second = self._machine().creates_per_second(project)
        if not per_second:
            return
        now_s = self._now_s()
        allowance = self._allowances.get(project)
        if allowance is None:
            self._forget_unlimited()
            allowance = self._allowances[project] = _Allowance(per_second)
        retry_after_s = allowance.take(now_s, per_second, count)
        if retry_after_s:
            raise QuotaExceededError(
                f"project {project or 'default'!r}: at most {per_second} sandboxes can be created "
                "per second",
                retry_after_s=retry_after_s,
                reason="CREATE_RATE_EXCEEDED",
            )


class WatchRates:
    """The CPU time that the watches of projects use on a control node.

    Args:
        is_shared: Returns whether the cluster has projects besides the default project.
        now_s: Returns the monotonic time in seconds.
        sleep: Waits for some seconds.
    """

    def __init__(
        self,
        is_shared: Callable[[], bool],
        now_s: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._now_s = now_s
        self._sleep = sleep
        self._is_shared = is_shared
        #: By project: the CPU time that it may use.
        self._buckets = defaultdict[str, TokenBucket](lambda: TokenBucket(_CPU_SHARE, _BURST_S))

    async def spend(self, project: str | None, messages: int) -> None:
        """Wait until a project may use more CPU time.

        Args:
            project: The project, which has no limit if it is the only one; None if an operator
                watches all projects, without a limit.
            messages: Messages that one of its watches has sent since it last waited.
        """
        if project is None or not (project or self._is_shared()):
            return
        now_s = self._now_s()
        bucket = self._buckets[project]
        bucket.charge(now_s, _CHECK_S + messages * _MESSAGE_S)
        if debt_s := bucket.debt_s(now_s):
            await self._sleep(debt_s)

"""Limits what all small jobs of one project together may do in the agent's own process."""

import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Final, TypeVar

from prism_agent.data.workers import allowance
from prism_agent.data.workers.allowance import run_within
from prism_daemon_base.token_bucket import TokenBucket

#: Each job may use this part of the allowance. A worker would save the agent little of that.
_FREE_PART: Final = 0.1
#: The CPU time that a project's jobs may use in a burst, beyond their free parts.
BURST_CPU_S: Final = 2.0
#: The part of a core that they may use in the long run.
_CORE_SHARE: Final = 0.1
_Result = TypeVar("_Result")


class AgentShares:
    """A token bucket of CPU time for each project, and a limit of concurrent jobs. Thread-safe.

    Beyond either, a job still gets its free part, because a runner never returns from a worker.
    """

    def __init__(self, jobs_max: int) -> None:
        self._jobs_max = jobs_max
        self._lock = threading.Lock()
        self._running = Counter[str]()
        #: By project. Full buckets are forgotten.
        self._buckets: dict[str, TokenBucket] = {}

    def run(self, project: str, work: Callable[[], _Result]) -> _Result:
        """Run a job in this thread. Raises a NeedsWorkerError if it exceeds the project's share."""
        with self._lock:
            has_room = self._running[project] < self._jobs_max
            self._running[project] += 1
            bucket = self._buckets.get(project)
            has_time = bucket is None or bucket.tokens(time.monotonic()) > 0
        part = 1.0 if has_room and has_time else _FREE_PART
        began_s = time.thread_time()
        try:
            return run_within(part * allowance.SMALL_BYTES, part * allowance.SMALL_CPU_S, work)
        finally:
            self._end(project, time.thread_time() - began_s - _FREE_PART * allowance.SMALL_CPU_S)

    def _end(self, project: str, charged_s: float) -> None:
        with self._lock:
            if others := self._running.pop(project) - 1:
                self._running[project] = others
            if charged_s > 0:
                now_s = time.monotonic()
                buckets = {key: it for key, it in self._buckets.items() if not it.is_full(now_s)}
                bucket = buckets.setdefault(project, TokenBucket(_CORE_SHARE, BURST_CPU_S))
                bucket.charge(now_s, charged_s)
                self._buckets = buckets

"""How much one call may do in the agent's own process, and how much in a worker."""

import errno
import math
import sys
import time
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final, TypeVar

from prism_agent.linux.node_size import cache_bytes
from prism_contract.limits import GIB, MIB

#: The largest list of files (about 2,000 files) that a call may handle in the agent.
SMALL_BYTES: Final = 1 * MIB
#: A call that computes for longer in the agent starts again in a worker.
SMALL_CPU_S: Final = 0.1
#: The data of files counts this many times less than a list, because no Python code loops over it.
DATA_DISCOUNT: Final = 16
#: The memory of a worker, which keeps the lists of many sandboxes. It grows with its caches.
WORKER_MEMORY_BYTES: Final = max(4 * GIB, cache_bytes(4 * GIB, 8 * GIB))
#: The CPU time of one call in a worker.
WORKER_CPU_S: Final = 3600
#: How often a job in a worker asks whether its call was cancelled.
_POLL_INTERVAL_S: Final = 0.2
_Result = TypeVar("_Result")


class NeedsWorkerError(Exception):
    """The call is too large for the agent. `JobRunner` catches this, and repeats it in a worker."""


@dataclass(slots=True)
class _Allowance:
    size_bytes: float
    #: The `thread_time` at which the call must end.
    end_s: float
    check_caller: Callable[[], None] | None
    #: That clock needs a system call, so it is not read before this monotonic time.
    next_check_s: float


_allowance: Final = ContextVar[_Allowance | None]("allowance", default=None)


def check_allowance(size_bytes: int = 0) -> None:
    """Announce work on a list of this size. Loops call this too, so that their time is checked.

    Raises:
        NeedsWorkerError: The call runs in the agent, and is too large for that.
        OSError: The call runs in a worker, and has used up its CPU time or was cancelled.
    """
    if (own := _allowance.get()) is None:
        return
    if size_bytes > own.size_bytes:
        raise NeedsWorkerError
    if time.monotonic() < own.next_check_s:
        return
    if (left_s := own.end_s - time.thread_time()) < 0:
        if own.size_bytes < math.inf:
            raise NeedsWorkerError
        raise OSError(errno.E2BIG, "the files take too much CPU time: remove some")
    if own.check_caller is not None:
        own.check_caller()
    own.next_check_s = time.monotonic() + min(left_s, _POLL_INTERVAL_S)


def require_worker() -> None:
    """Announce work whose cost is unknown, and that cannot be repeated or can block."""
    check_allowance(sys.maxsize)


def pin_to_process(size_bytes: int) -> None:
    """Like `check_allowance`, before work that cannot be repeated. The call then stays here.

    The agent no longer checks the time, so the size must cover all remaining work.
    """
    check_allowance(size_bytes)
    if (own := _allowance.get()) is not None and own.size_bytes < math.inf:
        _allowance.set(None)


def run_within(
    size_bytes: float,
    cpu_s: float,
    work: Callable[[], _Result],
    check_caller: Callable[[], None] | None = None,
) -> _Result:
    """Call a function with an allowance. In a worker, the size is infinite.

    `check_caller` is called from time to time, and raises an error if the work must end.
    """
    next_check_s = time.monotonic() + min(cpu_s, _POLL_INTERVAL_S)
    own = _Allowance(size_bytes, time.thread_time() + cpu_s, check_caller, next_check_s)
    token = _allowance.set(own)
    try:
        return work()
    finally:
        _allowance.reset(token)

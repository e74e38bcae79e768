"""How much one call may do in the agent's own process, and how much in a worker."""

import errno
import math
import time
from collections.abc import Callable
from contextvars import ContextVar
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
_UNLIMITED: Final = math.inf, math.inf, math.inf
#: The size that the current call may have, and the `thread_time` at which it must end. That
#: clock needs a system call, so the third value is the earliest monotonic time of the end.
_allowance: Final = ContextVar("allowance", default=_UNLIMITED)
_Result = TypeVar("_Result")


class NeedsWorkerError(Exception):
    """The call is too large for the agent. `JobRunner` catches this, and repeats it in a worker."""


def check_allowance(size_bytes: int = 0) -> None:
    """Announce work on a list of this size. Loops call this too, so that their time is checked.

    Raises:
        NeedsWorkerError: The call runs in the agent, and is too large for that.
        OSError: The call runs in a worker, and has used up its CPU time.
    """
    size_max, end_s, earliest_s = _allowance.get()
    if size_bytes > size_max or (time.monotonic() > earliest_s and time.thread_time() > end_s):
        if size_max < math.inf:
            raise NeedsWorkerError
        raise OSError(errno.E2BIG, "the files take too much CPU time: remove some")


def pin_to_process(size_bytes: int) -> None:
    """Like `check_allowance`, before work that cannot be repeated. The call then stays here."""
    check_allowance(size_bytes)
    if _allowance.get()[0] < math.inf:
        _allowance.set(_UNLIMITED)


def run_within(size_bytes: float, cpu_s: float, work: Callable[[], _Result]) -> _Result:
    """Call a function with an allowance. In a worker, the size is infinite."""
    token = _allowance.set((size_bytes, time.thread_time() + cpu_s, time.monotonic() + cpu_s))
    try:
        return work()
    finally:
        _allowance.reset(token)

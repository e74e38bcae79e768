"""Returns the memory that a daemon no longer uses to the kernel.

Python collects garbage by the number of new objects, not by their size or age. A deleted sandbox or
a closed connection is a cycle of few objects with large buffers, so it could stay for hours. And
glibc keeps the pages of freed memory, so a daemon would stay as large as at its busiest moment.
"""

import asyncio
import ctypes
import gc
import sys
import time
from typing import Final

from prism_contract.rpc.chunks import reuse_buffers

#: The shortest pause between two releases. It is longer after one that took much CPU time.
_INTERVAL_MIN_S: Final = 10.0
#: The share of the time for which collections may stop the process.
_TIME_SHARE_MAX: Final = 0.002
#: With more objects, a full collection would delay calls and heartbeats. Such a process is busy
#: enough to reach the thresholds of the collector.
_OBJECTS_MAX: Final = 1_000_000
#: By default, glibc has up to eight heaps for each core, and each keeps free memory of its own.
#: Python's threads seldom allocate at the same time.
_HEAPS_MAX: Final = 2
#: The option of mallopt(3) that sets the number of heaps.
_M_ARENA_MAX: Final = -8
_LIBC: Final = ctypes.CDLL(None)
_IS_GLIBC: Final = hasattr(_LIBC, "malloc_trim")


def configure(gc_thresholds: tuple[int, int, int]) -> None:
    """Set up the collector and the allocator. Call this before thread pools start."""
    gc.set_threshold(*gc_thresholds)
    # Modules and generated code are never freed, so the collector need not scan them.
    gc.freeze()
    reuse_buffers()
    if _IS_GLIBC:
        _LIBC.mallopt(_M_ARENA_MAX, _HEAPS_MAX)


def release() -> None:
    """Free unreachable objects, and return free pages, unless that would take long."""
    if sys.getallocatedblocks() <= _OBJECTS_MAX:
        gc.collect()
        if _IS_GLIBC:
            _LIBC.malloc_trim(ctypes.c_size_t(0))


async def release_periodically() -> None:
    """Run until cancelled."""
    spent_s = 0.0
    while True:
        await asyncio.sleep(max(_INTERVAL_MIN_S, spent_s / _TIME_SHARE_MAX))
        begin_s = time.thread_time()
        release()
        spent_s = time.thread_time() - begin_s

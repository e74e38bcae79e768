"""Reads the idle time of the node's CPUs, and whether threads want a CPU."""

import os
import time
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

#: The unit of the times in /proc/stat.
TICK_S: Final = 0.01
#: The state is in the third line of a thread's status.
_STATUS_BYTES: Final = 256


class IdleTime(NamedTuple):
    """The sum of the idle times of the node's CPUs, and the monotonic time of that reading."""

    idle_s: float
    time_s: float


def read_idle_time() -> IdleTime:
    """Return the idle time of the CPUs that the agent may use. It is read once in each tick."""
    return _read_idle_time(time.monotonic() // TICK_S)


@lru_cache(maxsize=1)
def _read_idle_time(_tick: float) -> IdleTime:
    names = {b"cpu%d" % each for each in os.sched_getaffinity(0)}
    lines = os.pread(_open_stat(), 1 << 16, 0).partition(b"\nintr")[0].splitlines()
    cpus = (each for each in map(bytes.split, lines) if len(each) > 6 and each[0] in names)
    # A CPU is also idle while its last program waits for a disk.
    return IdleTime(TICK_S * sum(int(each[4]) + int(each[5]) for each in cpus), time.monotonic())


@lru_cache(maxsize=1)
def _open_stat() -> int:
    """Keep the file open: the end of an exec must not fail for lack of descriptors."""
    return os.open("/proc/stat", os.O_RDONLY | os.O_CLOEXEC)


def is_any_runnable(threads: Iterable[int | str]) -> bool:
    """Return whether one of the threads runs, or waits for a CPU."""
    return any(_has_state(thread, b"R") for thread in threads)


def is_stopped(pid: int) -> bool:
    """Return whether a signal, such as SIGSTOP, has stopped a process."""
    return _has_state(pid, b"T")


def _has_state(thread: int | str, state: bytes) -> bool:
    try:
        # A read of the shorter file `stat` blocks while the process is in execve().
        with open(f"/proc/{thread}/status", "rb", buffering=0) as file:
            return b"\nState:\t" + state in file.read(_STATUS_BYTES)
    except OSError:  # the thread has ended
        return False

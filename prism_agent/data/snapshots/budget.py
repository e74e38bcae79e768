"""Limits the memory for the list of files of one save, and lets large saves take turns."""

import errno
import threading
import time
from collections.abc import Callable
from typing import Final, Self

from prism_agent.data.workers.allowance import check_allowance
from prism_contract.limits import KIB, MIB

#: Memory limit for one file list, measured by `Directory.memory_bytes`. A million files fit.
MEMORY_BYTES_MAX: Final = 512 * MIB
#: In each worker, only one save at a time may allocate more than this: enough for 100,000 files.
_LARGE_BYTES: Final = 64 * MIB
#: A save that waits for its turn calls `on_wait` at this interval.
_POLL_INTERVAL_S: Final = 0.1
#: Saves that take much memory run one at a time in a process.
_large_save_lock: Final = threading.Lock()
#: Machines have their own turn, because a guest can keep it for as long as its report may take.
_large_report_lock: Final = threading.Lock()
#: A save is long if it reads more than this.
_LONG_READ_BYTES: Final = 32 * MIB
#: Opening a file takes about as long as storing this much data.
_FILE_COST_BYTES: Final = 8 * KIB
#: The long saves that run at a time in each worker. More would only compete for its interpreter.
_long_save_turns = threading.Semaphore(2)


class Budget:
    """Accounts for memory before it is allocated. Use it in a `with` block, in one thread.

    Args:
        on_wait: Called periodically while another large save runs. If it raises, the wait ends.
        is_of_guest: Whether a virtual machine reports the files.
    """

    def __init__(self, on_wait: Callable[[], None], *, is_of_guest: bool = False) -> None:
        self._on_wait = on_wait
        self._lock = _large_report_lock if is_of_guest else _large_save_lock
        #: How long it has waited for other large saves.
        self.waited_s = 0.0
        self._is_of_guest = is_of_guest
        self._is_large = False
        self._is_long = False
        #: The memory of the list, and the part of it that an earlier save has allocated.
        self.used_bytes = 0
        self._reused_bytes = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_large:
            self._lock.release()
        if self._is_long:
            _long_save_turns.release()

    def reset(self) -> None:
        """Begin to count another list."""
        self.used_bytes = 0
        self._reused_bytes = 0

    def reuse(self, size_bytes: int) -> None:
        """Like `charge`, for memory that is allocated already. This never waits."""
        self._reused_bytes += size_bytes
        self.charge(size_bytes)

    def charge(self, size_bytes: int) -> None:
        """Charge more memory. Blocking. Raises an OSError if the limit is exceeded."""
        self.used_bytes += size_bytes
        check_allowance(self.used_bytes)
        if self.used_bytes > MEMORY_BYTES_MAX:
            raise OSError(
                errno.E2BIG,
                "there are too many new files, hard links or attributes, or too long paths: "
                "remove some, or put some into another volume",
            )
        if self.used_bytes - self._reused_bytes > _LARGE_BYTES and not self._is_large:
            self._acquire(self._lock)
            self._is_large = True

    def wait_for_turn(self, file_count: int, data_bytes: int) -> None:
        """Announce how much the save reads. If that takes long, wait for other long saves."""
        # A guest could keep a turn on purpose. With the lock for memory, a wait could deadlock.
        if self._is_long or self._is_of_guest or self._is_large:
            return
        if (cost_bytes := file_count * _FILE_COST_BYTES + data_bytes) > _LONG_READ_BYTES:
            # Projects share the agent's process, so they must not wait there.
            check_allowance(cost_bytes)
            self._acquire(_long_save_turns)
            self._is_long = True

    def _acquire(self, lock: "threading.Lock | threading.Semaphore") -> None:
        is_acquired = False
        while not is_acquired:
            began_s = time.monotonic()
            self._on_wait()
            is_acquired = lock.acquire(timeout=_POLL_INTERVAL_S)
            self.waited_s += time.monotonic() - began_s

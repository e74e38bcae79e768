"""Limits the memory for one snapshot's file list, whose size a sandbox controls."""

import errno
import threading
import time
from collections.abc import Callable
from typing import Final, Self

from prism_agent.data.workers.allowance import need
from prism_contract.limits import MIB

#: Memory limit for one file list, measured by `Directory.memory_bytes`. A million files fit.
MEMORY_BYTES_MAX: Final = 512 * MIB
#: In each worker, only one save at a time may take more than this: enough for 100,000 files.
_LARGE_BYTES: Final = 64 * MIB
_POLL_INTERVAL_S: Final = 0.1
#: Machines have their own turn, because a guest can keep it for as long as its report may take.
_large_save_lock, _large_report_lock = threading.Lock(), threading.Lock()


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
        self._is_large = False
        self.used_bytes = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_large:
            self._lock.release()

    def charge(self, size_bytes: int) -> None:
        """Charge more memory. Blocking. Raises an OSError if the limit is exceeded."""
        self.used_bytes += size_bytes
        need(self.used_bytes)
        if self.used_bytes > MEMORY_BYTES_MAX:
            raise OSError(
                errno.E2BIG,
                "there are too many new files, hard links or attributes, or too long paths: "
                "remove some, or put some into another volume",
            )
        while self.used_bytes > _LARGE_BYTES and not self._is_large:
            began_s = time.monotonic()
            self._on_wait()
            self._is_large = self._lock.acquire(timeout=_POLL_INTERVAL_S)
            self.waited_s += time.monotonic() - began_s

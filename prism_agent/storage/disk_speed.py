"""Notices when the disk of the node is too slow for new sandboxes."""

import contextlib
import logging
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from prism_daemon_base.files import write_atomically

logger = logging.getLogger(__name__)

#: If a sync takes longer, the start of a sandbox takes minutes, because it needs dozens of writes.
#: A healthy disk needs milliseconds, and a busy one less than a second.
_SLOW_S: Final = 2.0
#: Time between two measurements of a slow disk.
_INTERVAL_S: Final = 5.0
FILE: Final = "disk-speed"


class DiskSpeed:
    """How long the disk needs to sync a file.

    The journal measures its own syncs. But a node with a slow disk gets no new sandboxes, and then
    the journal has nothing to sync. In that case `problem` measures the disk with a small file.

    Args:
        file: The file for measurements.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        #: Monotonic times at which the syncs in progress have begun.
        self._running_s: list[float] = []
        self._last_s = 0.0
        self._ended_s = 0.0
        #: The last result of `problem`, to log each change once.
        self._is_slow = False

    @contextlib.contextmanager
    def measure(self) -> Iterator[None]:
        """Measure the sync in the block. Several threads may do this at the same time."""
        began_s = time.monotonic()
        self._running_s.append(began_s)
        try:
            yield
        finally:
            self._running_s.remove(began_s)
            self._ended_s = time.monotonic()
            self._last_s = self._ended_s - began_s

    def delay_s(self) -> float:
        """Return how long the last sync took, or the longest one in progress has taken so far."""
        now_s = time.monotonic()
        return max((self._last_s, *(now_s - began_s for began_s in self._running_s.copy())))

    def problem(self, is_starting: bool = False) -> str | None:
        """Return a message if the disk is slow, otherwise None. Call this every few seconds.

        Args:
            is_starting: Whether a sandbox is starting. Its start may wait for the disk, long before
                the journal has anything to sync.
        """
        delay_s = self.delay_s()
        now_s = time.monotonic()
        is_slow = delay_s >= _SLOW_S
        is_due = not self._running_s and now_s - self._ended_s > _INTERVAL_S
        if is_due and (is_slow or is_starting):
            # Set this now. Otherwise the next call could start a second thread.
            self._ended_s = now_s
            # A daemon, because the agent must be able to end while the disk hangs.
            threading.Thread(target=self._write, name="disk-speed", daemon=True).start()
        if is_slow != self._is_slow:
            self._is_slow = is_slow
            if is_slow:
                logger.warning(
                    "the disk is slow, so this node takes no new sandboxes",
                    extra={"seconds": round(delay_s, 1), "file": str(self._file)},
                )
            else:
                logger.info("the disk is fast enough again: this node takes new sandboxes")
        if not is_slow:
            return None
        return (
            f"has a slow disk, which needs {delay_s:.0f} s to store a file: see what else uses the "
            "disk, or move --data-dir to another one"
        )

    def _write(self) -> None:
        try:
            with self.measure():
                write_atomically(self._file, os.urandom(512), durable=True)
        except OSError as error:  # a full disk is another problem
            logger.warning("cannot measure the disk", extra={"error": str(error)})

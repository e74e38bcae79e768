"""Measures how full a file system is, and how fast it fills."""

import os
from collections import deque
from pathlib import Path
from typing import Final

from prism_daemon_base.limit_use import LimitUse

#: Samples must cover this time, so that a short burst of writes is not taken for a trend.
_TREND_MIN_S: Final = 180.0
#: Older samples are dropped, so that the trend follows the current load.
_TREND_MAX_S: Final = 600.0
#: Slower growth is the noise of an idle machine.
_GROWTH_MIN_BYTES_PER_S: Final = 1024


def measure_disk(directory: Path) -> tuple[LimitUse, LimitUse]:
    """Return the use of the space and of the inodes of a file system. Raises an OSError.

    As in `df`, reserved blocks do not count as space. They can be most of the nominal size.
    """
    disk = os.statvfs(directory)
    used_bytes = (disk.f_blocks - disk.f_bfree) * disk.f_frsize
    return (
        LimitUse("disk", used_bytes, used_bytes + disk.f_bavail * disk.f_frsize),
        LimitUse("inodes", max(0, disk.f_files - disk.f_ffree), max(1, disk.f_files)),
    )


class DiskTrend:
    """Predicts when a disk is full, from samples at regular intervals."""

    def __init__(self) -> None:
        self._samples = deque[tuple[float, int]]()

    def add(self, now_s: float, free_bytes: int) -> int:
        """Add a sample. Return the seconds until the disk is full; 0 without steady growth."""
        samples = self._samples
        samples.append((now_s, free_bytes))
        while samples[0][0] < now_s - _TREND_MAX_S:
            samples.popleft()
        if now_s - samples[0][0] < _TREND_MIN_S:
            return 0
        # The slowest of the two halves and the last sixth counts. So one large pull is no trend,
        # and a trend ends soon after the growth does.
        first, middle, late, last = (samples[(len(samples) - 1) * it // 6] for it in (0, 3, 5, 6))
        spans = (first, middle), (middle, last), (late, last)
        rate = min((old - new) / max(1, new_s - old_s) for (old_s, old), (new_s, new) in spans)
        return max(1, int(free_bytes / rate)) if rate >= _GROWTH_MIN_BYTES_PER_S else 0

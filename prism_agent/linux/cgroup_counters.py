"""The counters of a cgroup that each exec reads twice."""

import os
import re
import threading
from collections.abc import Callable
from typing import Final, NamedTuple

#: Pages of files, which the kernel frees when it needs memory. This also finds `inactive_file`.
_CACHES: Final = re.compile(rb"active_file (\d+)")
_OOM_KILLS: Final = re.compile(rb"oom_kill (\d+)")
#: Read size. Each counter file is smaller.
_FILE_BYTES: Final = 8192


class CounterFiles(NamedTuple):
    """The paths of the counters of a cgroup. Some may not exist.

    Attributes:
        cpu: The file with the CPU time. In v1 it has only a number of nanoseconds. In v2 its first
            field has microseconds.
        events: The file with the field `oom_kill`.
        stat: The file with the breakdown of the memory.
        mark: The file with the high-water mark of its memory.
        current: The file with the memory in use.
    """

    cpu: str
    events: str
    stat: str
    mark: str
    current: str


class CgroupCounters:
    """Reads the counters of a cgroup, from any thread. Their files stay open, which is faster.

    A peak is the kernel's high-water mark, minus the page cache that the cgroup had both at this
    reading and at the previous one. Cgroup v2 can reset the mark only since Linux 6.12. On older
    kernels, a peak is seen only if it is the highest so far (since Linux 5.19), or lasts until a
    reading.

    Args:
        files: Where the counters are.
        other_kills: Returns the number of processes that the agent has killed for lack of memory.
    """

    def __init__(self, files: CounterFiles, other_kills: Callable[[], int] = int) -> None:
        self._files = files
        self._other_kills = other_kills
        self._lock = threading.Lock()
        self._descriptors: dict[str, int] = {}
        self._is_closed = False
        #: The page cache size at the last reading; None if there was none.
        self._caches_bytes: int | None = None
        #: The last value of a mark that cannot be reset.
        self._old_mark_bytes = 0
        self._highest_bytes = 0

    def cpu_ns(self) -> int | None:
        """Return the CPU time; None if the kernel does not count it."""
        with self._lock:
            words = self._read(self._files.cpu).split(maxsplit=2)
        if not words:
            return None
        return int(words[0]) if len(words) == 1 else 1000 * int(words[1])

    def oom_kills(self) -> int:
        """Return the number of processes that were killed for lack of memory."""
        with self._lock:
            found = _OOM_KILLS.search(self._read(self._files.events))
        return (int(found[1]) if found else 0) + self._other_kills()

    def take_peak(self) -> int:
        """Return the peak of the memory since the last reset in bytes, and reset it."""
        with self._lock:
            mark_bytes = self._read_mark()
            peak_bytes, self._caches_bytes = self._read_peak(mark_bytes)
            self._reset(mark_bytes)
            return peak_bytes

    def reset_peak(self) -> None:
        """Reset the peak. This is faster than `take_peak`, unless the peak is the highest one."""
        with self._lock:
            mark_bytes = self._read_mark()
            if mark_bytes - (self._caches_bytes or 0) > self._highest_bytes:
                _, self._caches_bytes = self._read_peak(mark_bytes)
            self._reset(mark_bytes)

    def highest_peak(self) -> int:
        """Return the highest peak so far, in bytes."""
        with self._lock:
            self._read_peak(self._read_mark())
            return self._highest_bytes

    def close(self) -> None:
        """Close the files. Later calls open them only for a moment."""
        with self._lock:
            self._is_closed = True
            while self._descriptors:
                os.close(self._descriptors.popitem()[1])

    def _read_mark(self) -> int:
        return int(self._read(self._files.mark, os.O_RDWR) or self._read(self._files.mark) or 0)

    def _read_peak(self, mark_bytes: int) -> tuple[int, int]:
        """Return the peak since the last reset, and the caches."""
        is_new = mark_bytes > self._old_mark_bytes
        used_bytes = mark_bytes if is_new else int(self._read(self._files.current) or 0)
        # Version 1 has both fields twice: the later ones include the cgroups below.
        caches_bytes = sum(map(int, _CACHES.findall(self._read(self._files.stat))[:2]))
        before_bytes = caches_bytes if self._caches_bytes is None else self._caches_bytes
        peak_bytes = max(0, used_bytes - min(before_bytes, caches_bytes))
        self._highest_bytes = max(self._highest_bytes, peak_bytes)
        return peak_bytes, caches_bytes

    def _reset(self, mark_bytes: int) -> None:
        try:
            # With version 2, a reset counts only for the descriptor that has made it.
            os.write(self._descriptors.get(self._files.mark, -1), b"0")
        except OSError:
            self._old_mark_bytes = mark_bytes

    def _read(self, path: str, flags: int = os.O_RDONLY) -> bytes:
        """Return the content of a file; empty if it cannot be read."""
        try:
            if (descriptor := self._descriptors.get(path)) is None:
                descriptor = self._descriptors[path] = os.open(path, flags | os.O_CLOEXEC)
            return os.pread(descriptor, _FILE_BYTES, 0)
        except OSError:
            return b""
        finally:
            if self._is_closed and path in self._descriptors:
                os.close(self._descriptors.pop(path))

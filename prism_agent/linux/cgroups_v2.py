"""Cgroups of version 2, which has one hierarchy for all controllers."""

import contextlib
import errno
import os
import time
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from prism_agent.linux.cgroup_counters import CgroupCounters, CounterFiles
from prism_agent.linux.cgroups import (
    CPU_PERIOD_US,
    CgroupLimits,
    CgroupsBase,
    CgroupUsage,
    quota_us,
    read_field,
    read_needed_memory,
    read_number,
    read_text,
    write_text,
)

#: Time to free memory for a lower limit. Then the kernel decides which processes to kill, unless
#: only caches are in the way.
_KILL_TIMEOUT_S: Final = 5.0
#: Time between two checks whether a process that was killed for this has ended.
_EXIT_INTERVAL_S: Final = 0.001
#: Time between two attempts to free caches that are not on disk yet.
_WRITEBACK_INTERVAL_S: Final = 0.05
#: Weight of a cgroup that reserves no CPU time.
_CPU_WEIGHT_DEFAULT: Final = 100
#: The highest cpu.weight of the kernel. A reservation gets its part of this value.
_CPU_WEIGHT_MAX: Final = 10_000


class CgroupsV2(CgroupsBase):
    """Cgroups of version 2, with one hierarchy for all controllers.

    Args:
        root: The agent's own cgroup, in which the sandboxes' cgroups are created.
    """

    def __init__(self, root: Path) -> None:
        super().__init__([root])
        self._root = root
        self.description = "cgroup v2"
        #: Processes that `set_limits` killed, by cgroup; "." counts all.
        self._killed: Counter[str] = Counter()

    def limit_all(self, memory_bytes: int, processes_max: int) -> None:
        """Limit what all sandboxes of the machine use together."""
        parent = self._root.parent
        write_text(parent / "pids.max", str(processes_max))
        if _free_caches(parent, memory_bytes) > memory_bytes:
            # The kernel would kill processes in any of the sandboxes.
            text = f"the sandboxes use more than {memory_bytes >> 20} MiB of memory now"
            raise OSError(errno.EBUSY, text)
        write_text(parent / "memory.max", str(memory_bytes))

    def shared_memory(self) -> tuple[int, int]:
        """Return the memory limit of all sandboxes together, and how much of it they need now."""
        parent = self._root.parent
        return read_number(parent / "memory.max"), read_needed_memory(parent / "memory.current")

    def needed_memory(self, name: str) -> int:
        """Return the memory of a cgroup with swap, but without page cache."""
        group = self._root / name
        return read_needed_memory(group / "memory.current") + read_number(
            group / "memory.swap.current"
        )

    def counters(self, name: str) -> CgroupCounters:
        """Return a reader for the counters of a cgroup. The caller closes it."""
        names = ("cpu.stat", "memory.events", "memory.stat", "memory.peak", "memory.current")
        files = CounterFiles(*(f"{self._root}/{name}/{it}" for it in names))
        return CgroupCounters(files, lambda: self._killed[name])

    def dirty_bytes(self, name: str) -> int:
        """Return how much data that a cgroup has written to files is still only in memory."""
        file = self._root / name / "memory.stat"
        return read_field(file, "file_dirty") + read_field(file, "file_writeback")

    def swap_out(self, name: str) -> None:
        """Move the memory of a cgroup to swap, as far as possible. Needs Linux 5.19.

        Only this method lets the cgroup use swap. Otherwise a program that reaches its memory limit
        would continue in swap.
        """
        group = self._root / name
        if not (group / "memory.reclaim").exists():
            return
        used = read_number(group / "memory.current")
        write_text(group / "memory.swap.max", str(read_number(group / "memory.max")))
        try:
            write_text(group / "memory.reclaim", str(used))
        except OSError as error:
            if error.errno != errno.EAGAIN:  # some of it cannot be moved
                raise
        finally:
            write_text(group / "memory.swap.max", "0")

    def visible(self, name: str) -> Mapping[str, str]:
        """Return the directory with the limits of a sandbox."""
        return {"": f"{self._root}/{name}"}

    def create(self, name: str, limits: CgroupLimits) -> None:
        """Create or thaw a cgroup, and set its limits except for the CPU limit."""
        if not self._create_directories(name):
            self.thaw(name)
            self._set_cpu_quota(name, "max")
            self.reserve_cpu(name, 0)
        self._limit_memory_and_pids(name, limits)

    def set_limits(self, name: str, limits: CgroupLimits) -> None:
        """Set all limits of a cgroup.

        If its processes use more memory than the new limit, the largest ones are killed.

        Raises:
            OSError: EBUSY: Caches that are not on disk yet exceed the limit. Try again.
        """
        self._kill_largest(name, limits.memory_bytes)
        self._limit_memory_and_pids(name, limits)
        self.limit_cpu(name, limits.cpu_millicores)

    def limit_cpu(self, name: str, cpu_millicores: int) -> None:
        """Set the CPU limit of a cgroup."""
        self._set_cpu_quota(name, str(quota_us(cpu_millicores)))

    def cpu_quota_us(self, name: str) -> int:
        """Return the CPU time that a cgroup gets in each period; 0 if it has no limit."""
        quota = read_text(f"{self._root}/{name}/cpu.max").partition(" ")[0]
        return int(quota) if quota.isdigit() else 0

    def throttled_periods(self, name: str) -> int:
        """Return in how many periods a cgroup has used up its CPU time."""
        return read_field(f"{self._root}/{name}/cpu.stat", "nr_throttled")

    def threads(self, name: str) -> list[int]:
        """Return the ids of the threads in a cgroup."""
        return list(map(int, read_text(f"{self._root}/{name}/cgroup.threads").split()))

    def reserve_cpu(self, name: str, share: float) -> None:
        """Give a cgroup a part of the node's CPU time."""
        file = self._root / name / "cpu.weight"
        if file.exists():  # missing if the cpu controller was not delegated
            write_text(file, str(max(_CPU_WEIGHT_DEFAULT, int(share * _CPU_WEIGHT_MAX))))

    def _limit_memory_and_pids(self, name: str, limits: CgroupLimits) -> None:
        path = self._root / name
        write_text(path / "memory.max", str(limits.memory_bytes))
        write_text(path / "pids.max", str(limits.pids_max))
        if (path / "memory.swap.max").exists():  # a kernel without swap has no such file
            write_text(path / "memory.swap.max", "0")

    def _kill_largest(self, name: str, size_bytes: int) -> None:
        """Kill the largest processes until the others fit into `size_bytes`. Keep the last one.

        The kernel would do this itself at a lower limit. But it counts the memory of a process for
        a moment after the process exits, and then kills the next one too, even the supervisor.
        """
        deadline_s = time.monotonic() + _KILL_TIMEOUT_S
        killed: set[int] = set()
        group = self._root / name
        while _free_caches(group, size_bytes) > size_bytes:
            if _memory_without_caches(group) <= size_bytes:
                # The kernel waits only about two seconds for dirty pages to reach the disk. With
                # the new limit it would then kill all processes, which frees none of these pages.
                if time.monotonic() > deadline_s:
                    raise OSError(errno.EBUSY, "the sandbox's data is still being written to disk")
                time.sleep(_WRITEBACK_INTERVAL_S)
                continue
            pids = self.pids(name) - killed
            if len(pids) < 2 or time.monotonic() > deadline_s:
                return
            largest = max(pids, key=_resident_pages)
            # `oom_kills` must count the process before anybody sees it exit.
            self._killed.update((name, "."))
            self._kill_processes(name, {largest})
            killed.add(largest)
            while largest in self.pids(name) and time.monotonic() < deadline_s:
                time.sleep(_EXIT_INTERVAL_S)

    def _set_cpu_quota(self, name: str, quota: str) -> None:
        file = self._root / name / "cpu.max"
        if file.exists():  # missing if the cpu controller was not delegated
            write_text(file, f"{quota} {CPU_PERIOD_US}")

    def _freezer(self, name: str) -> Path | None:
        return self._root / name / "cgroup.freeze"

    def _is_frozen(self, name: str) -> bool:
        return read_field(self._root / name / "cgroup.events", "frozen") == 1

    def usage(self, name: str) -> CgroupUsage:
        """Return the current usage of a cgroup."""
        path = f"{self._root}/{name}"
        return CgroupUsage(
            memory_bytes=read_number(f"{path}/memory.current"),
            processes=self.count_processes(name),
            oom_kills=self.oom_kills(name),
            cpu_ns=self.cpu_ns(name),
            memory_limit_bytes=read_number(f"{path}/memory.max"),
        )

    def count_processes(self, name: str) -> int:
        """Return the number of processes in a cgroup. Each thread counts as one."""
        return read_number(f"{self._root}/{name}/pids.current")

    def cpu_ns(self, name: str) -> int | None:
        """Return the CPU time that a cgroup has used."""
        file = f"{self._root}/{name}/cpu.stat"
        return 1000 * read_field(file, "usage_usec") if os.path.exists(file) else None

    def oom_kills(self, name: str) -> int:
        """Return the number of processes in a cgroup that were killed for lack of memory."""
        by_kernel = read_field(f"{self._root}/{name}/memory.events", "oom_kill")
        return by_kernel + self._killed[name]

    def remove(self, name: str) -> None:
        """Kill all processes in a cgroup, and remove it."""
        super().remove(name)
        self._killed.pop(name, None)

    def total_usage(self) -> CgroupUsage:
        """Return the usage of all sandboxes, from the counters of the agent's own cgroup."""
        return CgroupUsage(
            memory_bytes=read_number(self._root / "memory.current"),
            oom_kills=self.oom_kills("."),
            cpu_ns=self.cpu_ns("."),
        )

    def _prevent_forks(self, name: str) -> None:
        with contextlib.suppress(OSError):
            # Kills all processes at once, also those that fork; since Linux 5.14. On an older
            # kernel the loop in `kill` does it.
            write_text(self._root / name / "cgroup.kill", "1")
            return
        with contextlib.suppress(FileNotFoundError):
            write_text(self._root / name / "pids.max", "0")


def _resident_pages(pid: int) -> int:
    """Return how much memory a process uses; 0 if it has ended."""
    try:
        return int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1])
    except OSError:
        return 0


def _memory_without_caches(group: Path) -> int:
    """Return the memory of a cgroup without page cache, and the kernel's structures for that."""
    slab_bytes = read_field(group / "memory.stat", "slab_reclaimable")
    return read_needed_memory(group / "memory.current") - slab_bytes


def _free_caches(group: Path, size_bytes: int) -> int:
    """Free caches of a cgroup if it uses more than `size_bytes`. This kills no process.

    Returns:
        The memory in use afterwards, in bytes.
    """
    current = group / "memory.current"
    if read_number(current) > size_bytes:
        write_text(group / "memory.high", str(size_bytes))
    # An agent that was killed during the write above has left its value, which would throttle the
    # cgroup even after its limit has grown.
    write_text(group / "memory.high", "max")
    return read_number(current)

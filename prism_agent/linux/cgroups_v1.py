"""Cgroups of version 1, which has a separate hierarchy for each controller."""

import contextlib
import errno
import logging
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from prism_agent.linux.cgroup_counters import CgroupCounters, CounterFiles
from prism_agent.linux.cgroup_mounts import ACCOUNTING, CPUSET, FREEZER
from prism_agent.linux.cgroups import (
    CgroupLimits,
    CgroupsBase,
    CgroupUsage,
    quota_us,
    read_field,
    read_needed_memory,
    read_number,
    read_text,
    remove_if_empty,
    write_text,
)

logger = logging.getLogger(__name__)

#: The kernel's default for cpu.shares. No reservation gets less.
_CPU_SHARES_DEFAULT: Final = 1024
#: MAX_SHARES of kernel/sched/sched.h. A reservation gets its part of this value.
_CPU_SHARES_MAX: Final = 262_144


class CgroupsV1(CgroupsBase):
    """Cgroups of version 1, with a separate hierarchy for each controller.

    Args:
        mounts: The mount point of each controller; "memory" is required.
        node_id: The agent's node id.
    """

    # Moving a process takes a lock against all forks on the machine, which takes about 12 ms.
    # Moving only the current thread does not.
    _join_file = "tasks"
    _freezer_states = ("FROZEN", "THAWED")

    def __init__(self, mounts: dict[str, Path], node_id: str) -> None:
        self._controllers = {
            name: mount / "prism" / node_id for name, mount in mounts.items() if name != CPUSET
        }
        #: The cpuset cgroup that all sandboxes share; None if there is none.
        self._cpuset = mounts[CPUSET] / "prism" / node_id if CPUSET in mounts else None
        super().__init__(list(dict.fromkeys(self._controllers.values())))
        self.description = f"cgroup v1: {', '.join(mounts)}"

    def _file(self, name: str, file: str) -> str:
        """Return the path of a cgroup's file, such as pids.max. "pids" is then the controller."""
        return f"{self._controllers[file.partition('.')[0]]}/{name}/{file}"

    def create_cpuset(self) -> None:
        """Create the cpuset cgroup, with all CPUs of the machine."""
        if self._cpuset is None:
            return
        try:
            for path in (self._cpuset.parent, self._cpuset):
                path.mkdir(exist_ok=True)
                for name in ("cpuset.cpus", "cpuset.mems"):
                    write_text(path / name, (path.parent / name).read_text(encoding="ascii"))
        except OSError as error:
            logger.warning(
                "cannot create a cpuset cgroup: Java in sandboxes does not see its limits",
                extra={"error": str(error)},
            )
            self._cpuset = None

    def limit_all(self, memory_bytes: int, processes_max: int) -> None:
        """Limit what all sandboxes of the machine use together."""
        if "pids" in self._controllers:
            write_text(self._controllers["pids"].parent / "pids.max", str(processes_max))
        memory = self._controllers["memory"].parent
        write_text(memory / "memory.limit_in_bytes", str(memory_bytes))

    def shared_memory(self) -> tuple[int, int]:
        """Return the memory limit of all sandboxes together, and how much of it they need now."""
        parent = self._controllers["memory"].parent
        needed = read_needed_memory(parent / "memory.usage_in_bytes", "total_")
        return read_number(parent / "memory.limit_in_bytes"), needed

    def needed_memory(self, name: str) -> int:
        """Return the memory of a cgroup with swap, but without page cache."""
        group = self._controllers["memory"] / name
        needed = read_needed_memory(group / "memory.usage_in_bytes", "total_")
        return needed + read_field(group / "memory.stat", "total_swap")

    def counters(self, name: str) -> CgroupCounters:
        """Return a reader for the counters of a cgroup. The caller closes it."""
        accounting = self._controllers.get(ACCOUNTING)
        cpu = "" if accounting is None else f"{accounting}/{name}/cpuacct.usage"
        names = ("oom_control", "stat", "max_usage_in_bytes", "usage_in_bytes")
        return CgroupCounters(
            CounterFiles(cpu, *(self._file(name, f"memory.{it}") for it in names))
        )

    def dirty_bytes(self, name: str) -> int:
        """Return the size of a cgroup's dirty and writeback pages, which are not on disk yet."""
        file = self._file(name, "memory.stat")
        return read_field(file, "dirty") + read_field(file, "writeback")

    def swap_out(self, name: str) -> None:
        """Move the memory of a cgroup to swap, as far as possible."""
        write_text(self._file(name, "memory.force_empty"), "0")

    def visible(self, name: str) -> Mapping[str, str]:
        """Return the directories with the limits of a sandbox."""
        directories = {
            root.parts[-3]: f"{root}/{name}"
            for controller, root in self._controllers.items()
            if controller != FREEZER
        }
        if self._cpuset is not None:
            directories[CPUSET] = str(self._cpuset)
        return directories

    def procs_files(self, name: str) -> Sequence[str]:
        """Return the files to which a process writes 0 to enter the cgroup."""
        files = list(super().procs_files(name))
        return files if self._cpuset is None else [*files, f"{self._cpuset}/{self._join_file}"]

    def close(self) -> bool:
        """Remove the agent's own cgroups if they are empty."""
        if self._cpuset is not None:
            remove_if_empty(self._cpuset)
        super().close()
        return not self._controllers["memory"].parent.exists()

    def create(self, name: str, limits: CgroupLimits) -> None:
        """Create or thaw a cgroup, and set its limits except for the CPU limit."""
        if not self._create_directories(name):
            self.thaw(name)
            if "cpu" in self._controllers:
                write_text(self._file(name, "cpu.cfs_quota_us"), "-1")
                self.reserve_cpu(name, 0)
        self._limit_memory_and_pids(name, limits)

    def set_limits(self, name: str, limits: CgroupLimits) -> None:
        """Set all limits of a cgroup."""
        self._limit_memory_and_pids(name, limits)
        self.limit_cpu(name, limits.cpu_millicores)

    def limit_cpu(self, name: str, cpu_millicores: int) -> None:
        """Set the CPU limit of a cgroup."""
        if "cpu" not in self._controllers:
            return
        file = self._file(name, "cpu.cfs_quota_us")
        try:
            write_text(file, str(quota_us(cpu_millicores)))
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            # Version 1 refuses a quota above that of a parent, such as the agent's container.
            # Without a quota of its own, the cgroup has the lower one of that parent.
            write_text(file, "-1")

    def cpu_quota_us(self, name: str) -> int:
        """Return the CPU time that a cgroup gets in each period; 0 if it has no limit."""
        has_limit = "cpu" in self._controllers
        return read_number(self._file(name, "cpu.cfs_quota_us")) if has_limit else 0

    def throttled_periods(self, name: str) -> int:
        """Return in how many periods a cgroup has used up its CPU time."""
        has_limit = "cpu" in self._controllers
        return read_field(self._file(name, "cpu.stat"), "nr_throttled") if has_limit else 0

    def threads(self, name: str) -> list[int]:
        """Return the ids of the threads in a cgroup."""
        return list(map(int, read_text(f"{self._controllers['memory']}/{name}/tasks").split()))

    def reserve_cpu(self, name: str, share: float) -> None:
        """Give a cgroup a part of the node's CPU time."""
        if "cpu" in self._controllers:
            weight = max(_CPU_SHARES_DEFAULT, int(share * _CPU_SHARES_MAX))
            write_text(self._file(name, "cpu.shares"), str(weight))

    def _limit_memory_and_pids(self, name: str, limits: CgroupLimits) -> None:
        self._limit_memory(name, limits.memory_bytes)
        if "pids" in self._controllers:
            write_text(self._file(name, "pids.max"), str(limits.pids_max))

    def _limit_memory(self, name: str, size_bytes: int) -> None:
        """Set the memory limit, and the limit of memory plus swap if the kernel counts swap.

        The kernel requires that the limit with swap is never the lower one, so the order of the two
        writes depends on whether the limits grow.
        """
        with_swap = self._file(name, "memory.memsw.limit_in_bytes")
        files = [self._file(name, "memory.limit_in_bytes")]
        if os.path.exists(with_swap):
            files.insert(1 if size_bytes <= read_number(with_swap) else 0, with_swap)
        old_limit = read_number(files[0])
        try:
            for file in files:
                write_text(file, str(size_bytes))
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            # With swap space, the first write may have swapped out memory before the second failed.
            with contextlib.suppress(OSError):
                write_text(files[0], str(old_limit))
            text = f"the sandbox uses more than {size_bytes >> 20} MiB of memory now"
            raise OSError(errno.EBUSY, text) from None

    def _freezer(self, name: str) -> Path | None:
        root = self._controllers.get(FREEZER)
        return root / name / "freezer.state" if root is not None else None

    def _is_frozen(self, name: str) -> bool:
        file = self._freezer(name)
        return file is not None and file.read_text(encoding="ascii").strip() == "FROZEN"

    def usage(self, name: str) -> CgroupUsage:
        """Return the current usage of a cgroup."""
        return CgroupUsage(
            memory_bytes=read_number(self._file(name, "memory.usage_in_bytes")),
            processes=self.count_processes(name),
            oom_kills=self.oom_kills(name),
            cpu_ns=self.cpu_ns(name),
            memory_limit_bytes=read_number(self._file(name, "memory.limit_in_bytes")),
        )

    def count_processes(self, name: str) -> int:
        """Return the number of processes in a cgroup. Each thread counts as one."""
        if "pids" not in self._controllers:
            return len(self.threads(name))
        return read_number(self._file(name, "pids.current"))

    def oom_kills(self, name: str) -> int:
        """Return the number of processes in a cgroup that the kernel killed for lack of memory."""
        return read_field(self._file(name, "memory.oom_control"), "oom_kill")

    def cpu_ns(self, name: str) -> int | None:
        """Return the CPU time that a cgroup has used; None without the controller `cpuacct`."""
        root = self._controllers.get(ACCOUNTING)
        text = "" if root is None else read_text(f"{root}/{name}/cpuacct.usage")
        return int(text) if text else None

    def total_usage(self) -> CgroupUsage:
        """Return the usage of all sandboxes.

        Version 1 counts OOM kills only per cgroup, so this method adds them up.
        """
        return CgroupUsage(
            memory_bytes=read_number(self._controllers["memory"] / "memory.usage_in_bytes"),
            oom_kills=self._oom_kills_removed + sum(map(self.oom_kills, self.names())),
            cpu_ns=self.cpu_ns("."),
        )

    def _prevent_forks(self, name: str) -> None:
        if "pids" in self._controllers:
            with contextlib.suppress(FileNotFoundError):
                write_text(self._file(name, "pids.max"), "0")

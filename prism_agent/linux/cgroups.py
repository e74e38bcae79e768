"""Limits, measures, freezes and kills sandboxes with cgroups.

`cgroups_v1` and `cgroups_v2` implement the two versions.

Each agent has its own cgroup, `prism/NODE_ID`, with a child for each sandbox. Therefore several
agents on one machine do not affect each other's sandboxes.
"""

import contextlib
import errno
import os
import re
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from prism_agent.linux.cgroup_counters import CgroupCounters
from prism_agent.linux.process import open_pidfd
from prism_contract.backoff import Backoff

#: The kernel's default for a new cgroup.
CPU_PERIOD_US: Final = 100_000
#: Processes in a sandbox's cgroup that do not count towards its limit: the supervisor, and the
#: launcher that starts it or later the supervisor's second thread.
OVERHEAD_PROCESSES: Final = 2
#: Processes that a sandbox can have in addition to its limit. A fork bomb cannot use them, because
#: each exec has the limit also as its RLIMIT_NPROC (supervisor/src/limits.c). So the owner can
#: still run commands to investigate and to clean up.
RESERVED_PROCESSES: Final = 32
#: How long the agent tries to empty a cgroup, or to remove it, before it gives up.
_KILL_TIMEOUT_S: Final = 10.0
#: Processes that are killed together. Each needs a file descriptor for a moment.
_KILL_BATCH: Final = 128
#: Initial polling interval for remaining processes.
_KILL_INTERVAL_S: Final = 0.001
#: The interval doubles up to this value.
_KILL_INTERVAL_MAX_S: Final = 0.008
#: A process in an uninterruptible disk wait freezes only after the wait.
_FREEZE_TIMEOUT_S: Final = 5.0
#: Timeout of the first attempt; it doubles with each further attempt.
_FREEZE_ATTEMPT_S: Final = 0.02


@dataclass(frozen=True, slots=True)
class CgroupLimits:
    """Limits of a sandbox's cgroup."""

    memory_bytes: int
    processes_max: int
    cpu_millicores: int

    @property
    def pids_max(self) -> int:
        """The number of processes in the cgroup that the kernel allows."""
        return self.processes_max + OVERHEAD_PROCESSES + RESERVED_PROCESSES


@dataclass(frozen=True, slots=True)
class CgroupUsage:
    """Resource usage of a cgroup.

    Attributes:
        memory_bytes: Memory in use now.
        processes: Number of processes now.
        oom_kills: Processes that the kernel killed because the memory limit was reached.
        cpu_ns: CPU time since the cgroup was created; None if the kernel does not count it.
        memory_limit_bytes: The memory limit that the kernel enforces.
    """

    memory_bytes: int = 0
    processes: int = 0
    oom_kills: int = 0
    cpu_ns: int | None = None
    memory_limit_bytes: int = 0


class Cgroups(Protocol):
    """The cgroups of one agent's sandboxes. All methods block."""

    description: str

    def create(self, name: str, limits: CgroupLimits) -> None:
        """Create a sandbox's cgroup and set its limits, except for the CPU limit.

        An existing cgroup is thawed and reused, without a CPU limit. `limit_cpu` sets that limit
        later, before code of the user runs: with a limit, a start would often wait up to 0.1 s for
        the next CPU period.
        """

    def limit_cpu(self, name: str, cpu_millicores: int) -> None:
        """Set the CPU limit of a cgroup."""

    def cpu_quota_us(self, name: str) -> int:
        """Return the CPU time that a cgroup gets in each period; 0 if it has no limit."""

    def throttled_periods(self, name: str) -> int:
        """Return in how many periods a cgroup has used up its CPU time."""

    def threads(self, name: str) -> list[int]:
        """Return the ids of the threads in a cgroup."""

    def reserve_cpu(self, name: str, share: float) -> None:
        """Give a cgroup a part of the node's CPU time, even if all other cgroups are busy.

        The kernel only knows weights, so the share is guaranteed only while at most
        256 * (1 - share) other cgroups are busy. With version 2, the factor is 100.

        Args:
            name: The cgroup.
            share: The part, above 0 and up to 1.
        """

    def set_limits(self, name: str, limits: CgroupLimits) -> None:
        """Set all limits of a cgroup. Its processes may be running or frozen.

        Raises:
            OSError: Some limit was not set. Version 1 refuses a memory limit below current usage,
                and version 2 does so until the caches above the limit are on disk.
        """

    def limit_all(self, memory_bytes: int, processes_max: int) -> None:
        """Limit the total usage of all sandboxes on the machine, including other agents' sandboxes.

        Raises:
            OSError: The limits are not set, for example because the sandboxes use more memory now.
        """

    def shared_memory(self) -> tuple[int, int]:
        """Return the limit of `limit_all` in bytes, and how much of it the sandboxes need now.

        The page cache does not count, because the kernel reclaims it when it needs memory.
        """

    def needed_memory(self, name: str) -> int:
        """Return the memory of a cgroup in bytes, with swap, but without page cache."""

    def counters(self, name: str) -> CgroupCounters:
        """Return a reader for the counters of a cgroup. The caller closes it."""

    def dirty_bytes(self, name: str) -> int:
        """Return how much data that a cgroup has written to files is still only in memory."""

    def swap_out(self, name: str) -> None:
        """Move the memory of a cgroup to swap, as far as possible.

        The processes keep running, and the kernel swaps their pages back in on demand.
        """

    def cpu_ns(self, name: str) -> int | None:
        """Return the CPU time that a cgroup has used; None if the kernel does not count it."""

    def visible(self, name: str) -> Mapping[str, str]:
        """Return the directories in which programs in a sandbox expect to find its limits.

        Returns:
            Host directories, by their names below /sys/fs/cgroup. An empty name stands for
            /sys/fs/cgroup itself.
        """

    def procs_files(self, name: str) -> Sequence[str]:
        """Return the files to which a process writes 0 to enter the cgroup."""

    def count_processes(self, name: str) -> int:
        """Return the number of processes in a cgroup. Each thread counts as one."""

    def usage(self, name: str) -> CgroupUsage:
        """Return the current usage of a cgroup."""

    def oom_kills(self, name: str) -> int:
        """Return the number of processes in a cgroup that the kernel killed for lack of memory."""

    def total_usage(self) -> CgroupUsage:
        """Return the usage of all sandboxes; OOM kills and CPU time include removed sandboxes."""

    def pids(self, name: str) -> set[int]:
        """Return the pids of the processes in a cgroup."""

    def kill(self, name: str) -> None:
        """Kill all processes in a cgroup, and wait until it is empty.

        Raises:
            OSError: EBUSY: Some processes did not end in time.
        """

    def freeze(self, name: str) -> None:
        """Freeze all processes in a cgroup, and wait until they are frozen.

        Raises:
            OSError: Freezing is not supported or timed out. The processes continue to run.
        """

    def thaw(self, name: str) -> None:
        """Let frozen processes run again. Does nothing if the cgroup is not frozen."""

    def remove(self, name: str) -> None:
        """Kill all processes in a cgroup, and remove it."""

    def names(self) -> set[str]:
        """Return the names of all existing cgroups of the agent's sandboxes."""

    def close(self) -> bool:
        """Remove the agent's own cgroup if it is empty.

        Returns:
            Whether no agent has sandboxes on this machine any more.
        """


# Each sandbox uses about fifty cgroup files. Their paths are often plain strings,
# because `pathlib` is slow.


def write_text(path: Path | str, text: str) -> None:
    """Write a short text."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o644)
    try:
        os.write(descriptor, text.encode("ascii"))
    finally:
        os.close(descriptor)


def read_text(path: Path | str) -> str:
    """Return the content of a file; empty if it cannot be read."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        data = b""
        try:
            while part := os.read(descriptor, 16384):
                data += part
        finally:
            os.close(descriptor)
        return data.decode("ascii")
    except OSError:
        return ""


def quota_us(cpu_millicores: int) -> int:
    """Return the CPU time that a cgroup gets in each period."""
    return max(cpu_millicores * CPU_PERIOD_US // 1000, 1000)


def read_number(path: Path | str) -> int:
    """Return the number in a file; 0 if there is none."""
    text = read_text(path).strip()
    return int(text) if text.isdigit() else 0


def read_field(path: Path | str, field: str) -> int:
    """Return the number after a name in a file; 0 if there is none."""
    for line in read_text(path).splitlines():
        name, _, value = line.partition(" ")
        if name == field and value.isdigit():
            return int(value)
    return 0


def read_needed_memory(usage: Path, prefix: str = "") -> int:
    """Return the memory of a cgroup without page cache.

    Args:
        usage: The file with the memory in use.
        prefix: The name prefix of the counters that include child cgroups.
    """
    counters = "\n" + read_text(usage.with_name("memory.stat"))
    caches = re.findall(rf"\n{prefix}(?:in)?active_file ([0-9]+)", counters)
    return max(0, read_number(usage) - sum(map(int, caches)))


class CgroupsBase(ABC):
    """Common code of both versions: each sandbox has one directory below each root.

    Args:
        roots: The agent's cgroup in each hierarchy. Version 2 has only one hierarchy.
    """

    #: The file that a single-threaded process writes to in order to enter a cgroup.
    _join_file = "cgroup.procs"
    #: What to write to the `_freezer` file to freeze and to thaw.
    _freezer_states = ("1", "0")

    def __init__(self, roots: Sequence[Path]) -> None:
        self._roots = list(roots)
        #: OOM kills in cgroups that were removed.
        self._oom_kills_removed = 0

    @abstractmethod
    def oom_kills(self, name: str) -> int:
        """Return the number of processes in a cgroup that the kernel killed for lack of memory."""

    def _paths(self, name: str) -> list[str]:
        return [f"{root}/{name}" for root in self._roots]

    def _create_directories(self, name: str) -> bool:
        """Create a cgroup. Return False if it existed, so it may be frozen and have limits."""
        is_new = True
        for path in self._paths(name):
            try:
                os.mkdir(path)
            except FileExistsError:
                is_new = False
            except FileNotFoundError:  # the agent's own cgroup does not exist yet
                os.makedirs(path, exist_ok=True)
        return is_new

    def procs_files(self, name: str) -> Sequence[str]:
        """Return the files to which a process writes 0 to enter the cgroup."""
        return [f"{path}/{self._join_file}" for path in self._paths(name)]

    def pids(self, name: str) -> set[int]:
        """Return the pids of the processes in a cgroup."""
        lines = "\n".join(read_text(f"{path}/cgroup.procs") for path in self._paths(name))
        # 0 stands for a process that is not visible in the agent's PID namespace.
        return set(map(int, lines.split())) - {0}

    def kill(self, name: str) -> None:
        """Kill until the cgroup is empty; the next round finds processes that forked meanwhile."""
        deadline_s = time.monotonic() + _KILL_TIMEOUT_S
        # The last process ends only after the kernel has unmounted the sandbox's disk.
        backoff = Backoff(_KILL_INTERVAL_S, _KILL_INTERVAL_MAX_S, jitter=0)
        self._prevent_forks(name)
        while pids := self.pids(name):
            self._kill_processes(name, pids)
            # A frozen process ends only after it is thawed. It already has the signal, so it runs
            # no more code.
            self.thaw(name)
            if time.monotonic() > deadline_s:
                raise OSError(errno.EBUSY, f"processes {sorted(pids)[:10]} do not end")
            time.sleep(backoff.next_s())

    def _kill_processes(self, name: str, pids: Iterable[int]) -> None:
        """Send SIGKILL to processes of a cgroup, unless they have ended."""
        remaining = sorted(pids)
        while remaining:
            batch = remaining[:_KILL_BATCH]
            remaining = remaining[_KILL_BATCH:]
            pidfds: dict[int, int] = {}
            try:
                for pid in batch:
                    with contextlib.suppress(ProcessLookupError):
                        pidfds[pid] = open_pidfd(pid)
                # Check after the open: a process outside the cgroup may have reused a pid.
                for pid in pidfds.keys() & self.pids(name):
                    with contextlib.suppress(ProcessLookupError):
                        signal.pidfd_send_signal(pidfds[pid], signal.SIGKILL)
            finally:
                for descriptor in pidfds.values():
                    os.close(descriptor)

    @abstractmethod
    def _prevent_forks(self, name: str) -> None:
        """Let the processes of a cgroup start no further ones."""

    @abstractmethod
    def _freezer(self, name: str) -> Path | None:
        """Return the file that freezes and thaws a cgroup; None without a freezer."""

    @abstractmethod
    def _is_frozen(self, name: str) -> bool:
        """Return whether all processes of a cgroup are frozen."""

    def freeze(self, name: str) -> None:
        """Freeze all processes in a cgroup, and wait until they are frozen."""
        file = self._freezer(name)
        if file is None or not file.exists():
            raise OSError(errno.EOPNOTSUPP, "the sandbox's cgroup has no freezer")
        deadline_s = time.monotonic() + _FREEZE_TIMEOUT_S
        backoff = Backoff(_FREEZE_ATTEMPT_S, _FREEZE_TIMEOUT_S, jitter=0)
        while True:
            write_text(file, self._freezer_states[0])
            if self._wait_frozen(name, min(deadline_s, time.monotonic() + backoff.next_s())):
                return
            # Version 1 can miss a process that is just being forked, and then never reports
            # "frozen". Thaw and try again.
            self.thaw(name)
            if time.monotonic() > deadline_s:
                raise OSError(errno.ETIMEDOUT, "the sandbox's processes do not freeze")
            time.sleep(0.005)

    def _wait_frozen(self, name: str, deadline_s: float) -> bool:
        while not self._is_frozen(name):
            if time.monotonic() > deadline_s:
                return False
            time.sleep(0.0005)
        return True

    def thaw(self, name: str) -> None:
        """Let frozen processes run again. Does nothing without a freezer."""
        file = self._freezer(name)
        if file is not None and file.exists():
            with contextlib.suppress(FileNotFoundError):
                write_text(file, self._freezer_states[1])

    def remove(self, name: str) -> None:
        """Kill all processes in a cgroup, and remove it."""
        self.kill(name)
        self._oom_kills_removed += self.oom_kills(name)
        for path in self._paths(name):
            _remove_directory(path)

    def names(self) -> set[str]:
        """Return the names of all existing cgroups of the agent's sandboxes."""
        found: set[str] = set()
        for root in self._roots:
            with contextlib.suppress(FileNotFoundError):
                found.update(entry.name for entry in os.scandir(root) if entry.is_dir())
        return found

    def close(self) -> bool:
        """Remove the agent's own cgroup if it is empty."""
        for root in self._roots:
            remove_if_empty(root)
        return not self._roots[0].parent.exists()


def remove_if_empty(root: Path) -> None:
    """Remove an agent's cgroup, and the parent that it shares with other agents."""
    for path in (root, root.parent):
        with contextlib.suppress(OSError):
            path.rmdir()


def _remove_directory(path: str) -> None:
    """Remove a cgroup. It stays busy for a moment after its last process has ended."""
    deadline_s = time.monotonic() + _KILL_TIMEOUT_S
    while True:
        try:
            os.rmdir(path)
        except FileNotFoundError:
            return
        except OSError as error:
            if error.errno != errno.EBUSY or time.monotonic() > deadline_s:
                raise
            time.sleep(0.001)
        else:
            return

"""The ledger: the resource usage of each project's sandboxes on this node, for billing.

The ledger is in the file `usage` of the data directory. The kernel's counters of running sandboxes
keep increasing while the agent restarts, so the ledger remembers how much of each counter it has
already counted.
"""

import logging
import secrets
import threading
import time
from pathlib import Path
from typing import Final

import msgspec

from prism_daemon_base.files import write_atomically

logger = logging.getLogger(__name__)

FILE: Final = "usage"


class UsageTotals(msgspec.Struct, omit_defaults=True):
    """The total usage of a project's sandboxes since the ledger began. No field ever decreases.

    The units are seconds and MiB-seconds. One core for one second counts as 1.
    """

    starts: int = 0
    run_s: float = 0.0
    cpu_s: float = 0.0
    memory_mib_s: float = 0.0
    disk_mib_s: float = 0.0
    cpu_limit_s: float = 0.0
    memory_limit_mib_s: float = 0.0


class Reading(msgspec.Struct, frozen=True):
    """One measurement of a sandbox's usage and limits.

    Attributes:
        cpu_s: The CPU time of its cgroup; 0 if nothing counts it, or it cannot be read now.
        disk_mib: Its disk space; None if it cannot be measured now. Then the last value stays.
        cpu_cores: Its CPU limit.
    """

    cpu_s: float
    memory_mib: float
    disk_mib: float | None
    cpu_cores: float
    memory_limit_mib: float


class CountedUsage(msgspec.Struct, omit_defaults=True):
    """How much of one sandbox's usage is already in the totals.

    Attributes:
        project: The sandbox's project.
        at_s: Up to when its time is counted, in seconds since the boot.
        runs: Whether it has processes. A stopped sandbox only uses disk space.
        cpu_s: CPU time of its cgroup that is counted.
        memory_mib: Memory at `at_s`; -1 if not measured since its start.
        disk_mib: Disk space at `at_s`.
    """

    project: str
    at_s: float
    runs: bool = True
    cpu_s: float = 0.0
    memory_mib: float = -1.0
    disk_mib: float = 0.0


class _Content(msgspec.Struct):
    """The contents of the file. The field names are part of its format."""

    id: str
    boot_id: str
    projects: dict[str, UsageTotals]
    sandboxes: dict[str, CountedUsage]


class UsageLedger:
    """The usage totals of all projects on this node.

    Args:
        path: The file. If it does not exist or is damaged, a new ledger begins.
        boot_id: Id of the machine's current boot. Counters and times of an earlier boot are
            discarded, but the sizes of the disks are kept.
    """

    def __init__(self, path: Path, boot_id: str) -> None:
        self._path = path
        self._content = _Content(secrets.token_hex(8), boot_id, {}, {})
        self.has_changes = False
        self._save_lock = threading.Lock()
        try:
            content = msgspec.msgpack.decode(path.read_bytes(), type=_Content)
        except FileNotFoundError:
            return
        except (OSError, msgspec.MsgspecError) as error:
            logger.error("the usage ledger is damaged", extra={"error": str(error)})
            return
        if content.boot_id != boot_id:
            content.boot_id = boot_id
            content.sandboxes = {
                key: CountedUsage(each.project, _now_s(), runs=False, disk_mib=each.disk_mib)
                for key, each in content.sandboxes.items()
            }
        self._content = content

    @property
    def id(self) -> str:
        """A random id that distinguishes this ledger from later ones of the same node."""
        return self._content.id

    @property
    def projects(self) -> dict[str, UsageTotals]:
        """The totals by project; the empty name is the default project."""
        return self._content.projects

    def start(self, sandbox_id: str, project: str) -> None:
        """Count the start of a sandbox, and its time from now on."""
        self.count(sandbox_id, project, None)  # its disk until now
        # `cpu_s` stays: a stopped sandbox keeps its cgroup, whose counter continues.
        counted = self._content.sandboxes[sandbox_id]
        counted.project = project
        counted.runs = True
        counted.memory_mib = -1.0
        self._sums(project).starts += 1

    def add_stopped(self, sandbox_id: str, project: str, disk_mib: float) -> None:
        """Count the disk of a stopped sandbox that has come from another node, from now on."""
        counted = CountedUsage(project, _now_s(), runs=False, disk_mib=disk_mib)
        self._content.sandboxes[sandbox_id] = counted
        self.has_changes = True

    def count(self, sandbox_id: str, project: str, reading: Reading | None) -> None:
        """Add what a sandbox has used since the last call.

        Args:
            sandbox_id: The sandbox.
            project: Its project, in case the ledger does not know the sandbox.
            reading: The current usage; None if the sandbox is stopped.
        """
        now_s = _now_s()
        counted = self._content.sandboxes.get(sandbox_id)
        if counted is None:
            counted = CountedUsage(project, now_s, runs=reading is not None)
            self._content.sandboxes[sandbox_id] = counted
        sums = self._sums(counted.project)
        elapsed_s = max(0.0, now_s - counted.at_s)
        counted.at_s = now_s
        if reading is not None:
            cpu_s = reading.cpu_s or counted.cpu_s
            # The counter begins again if the sandbox has a new cgroup.
            is_same_counter = cpu_s >= counted.cpu_s
            sums.cpu_s += cpu_s - (counted.cpu_s if is_same_counter else 0.0)
            before = reading.memory_mib if counted.memory_mib < 0 else counted.memory_mib
            sums.memory_mib_s += (before + reading.memory_mib) / 2 * elapsed_s
            sums.run_s += elapsed_s
            sums.cpu_limit_s += reading.cpu_cores * elapsed_s
            sums.memory_limit_mib_s += reading.memory_limit_mib * elapsed_s
            counted.cpu_s = cpu_s
            counted.memory_mib = reading.memory_mib
            if reading.disk_mib is not None:
                counted.disk_mib = reading.disk_mib
        sums.disk_mib_s += counted.disk_mib * elapsed_s
        self.has_changes = True

    def runs(self, sandbox_id: str) -> bool:
        """Return whether the sandbox was started, and not stopped since."""
        known = self._content.sandboxes.get(sandbox_id)
        return known is not None and known.runs

    def stop(self, sandbox_id: str) -> None:
        """Record that a sandbox has no processes any more."""
        known = self._content.sandboxes.get(sandbox_id)
        if known is not None:
            known.runs = False
            # `cpu_s` stays: the counter can be read again until the runtime has removed it.
            known.memory_mib = -1.0

    def forget_all_but(self, sandbox_ids: set[str]) -> None:
        """Forget the sandboxes that do not exist any more. Their usage stays in the totals."""
        for key in self._content.sandboxes.keys() - sandbox_ids:
            del self._content.sandboxes[key]

    def save(self) -> None:
        """Write the file. It survives the end of this process. Blocking; any thread may call this.

        Raises:
            OSError: The old contents remain.
        """
        with self._save_lock:
            self.has_changes = False
            content = msgspec.msgpack.encode(self._content)
            try:
                write_atomically(self._path, content, durable=False)
            except OSError:
                self.has_changes = True
                raise

    def _sums(self, project: str) -> UsageTotals:
        return self._content.projects.setdefault(project, UsageTotals())


def _now_s() -> float:
    """Return the seconds since the boot. Unlike the wall clock, this clock cannot be set."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)

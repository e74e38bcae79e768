"""Admission control: the capacity that a node offers, and when it refuses new sandboxes.

Most sandboxes wait most of the time, and use far less than their limits. So a node accepts them as
long as it can cover their reservations.

Two things protect the node: a limit for the parent cgroup of all sandboxes, and a reserve of disk
space and memory, below which the leader places no new sandbox here.
"""

import contextlib
import logging
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil
from prism.node.v1 import node_pb2

from prism_agent.linux.cgroups import Cgroups
from prism_agent.linux.node_size import MEMORY_BYTES
from prism_contract.limits import AMOUNT_MAX, GIB, MIB
from prism_daemon_base.disk_trend import measure_disk

logger = logging.getLogger(__name__)

#: How many times the node's free disk space is offered by default.
DISK_OVERCOMMIT: Final = 32
#: Memory that an idle sandbox may take, including the agent's data about it. It takes 1 to 2 MiB.
_IDLE_BYTES: Final = 16 * MIB
#: Without --slots, a node offers at most this many slots, however much memory it has.
_SLOTS_DEFAULT_MAX: Final = 4096
#: Memory for the system, the agent and the control plane: a tenth, but at least this much, or a
#: quarter of a small machine.
_SYSTEM_MEMORY_BYTES: Final = 512 * MIB
#: Share of the sandboxes' memory above which the node takes no new ones.
_MEMORY_FULL_SHARE: Final = 0.9
#: Free disk space below which the node takes no new sandboxes: a twentieth, but at most this much.
_DISK_RESERVE_BYTES: Final = 5 * GIB
#: The highest pid of 64-bit Linux, which systemd also sets. The kernel's default of
#: 32,768 is used up by a few sandboxes that reach their process limit.
_PID_MAX: Final = 4_194_304
#: Share of all pids that the sandboxes can use together.
PID_SHARE: Final = 0.9
#: Terminals of the machine: 256 for each of 4,096 sandboxes. Twelve sandboxes would use up the
#: kernel's default.
_TERMINALS_MAX: Final = 1_048_576


@dataclass(frozen=True, slots=True)
class CapacityFlags:
    """The values of --cpu, --memory, --disk and --slots; if None, use the default."""

    cpu_millicores: int | None = None
    memory_bytes: int | None = None
    disk_bytes: int | None = None
    slots: int | None = None


def capacity(flags: CapacityFlags, data_dir: Path) -> node_pb2.ResourceAmounts:
    """Return the resources that the node offers to sandboxes."""
    memory_bytes = sandbox_memory_bytes(usable_memory_bytes())
    # Some network file systems say that they have exbibytes.
    disk_bytes = min(psutil.disk_usage(str(data_dir)).free * DISK_OVERCOMMIT, AMOUNT_MAX)
    return node_pb2.ResourceAmounts(
        cpu_millicores=flags.cpu_millicores or cores() * 1000,
        memory_bytes=flags.memory_bytes or memory_bytes,
        disk_bytes=flags.disk_bytes or disk_bytes,
        slots=flags.slots or max(1, min(memory_bytes // _IDLE_BYTES, _SLOTS_DEFAULT_MAX)),
    )


def sandbox_memory_bytes(usable_bytes: int) -> int:
    """Return how much of the usable memory all sandboxes may use together."""
    reserved = max(usable_bytes // 10, min(_SYSTEM_MEMORY_BYTES, usable_bytes // 4))
    return usable_bytes - reserved


def protect_system(cgroups: Cgroups) -> None:
    """Keep memory, pids and terminals free for the system, whatever the sandboxes do.

    If the sandboxes reach the memory limit, the kernel kills a process in one of them.
    """
    with contextlib.suppress(OSError):  # then sandboxes share fewer terminals
        _raise_setting("kernel/pty/max", _TERMINALS_MAX)
    try:
        pid_max = _raise_setting("kernel/pid_max", _PID_MAX)
        cgroups.limit_all(sandbox_memory_bytes(usable_memory_bytes()), int(pid_max * PID_SHARE))
    except OSError as error:
        logger.warning(
            "cannot limit what all sandboxes use together: they can use all memory of the machine",
            extra={"error": str(error)},
        )


def _raise_setting(name: str, wanted: int) -> int:
    """Raise a setting of the kernel if the agent may, and return its value afterwards."""
    file = Path("/proc/sys", name)
    if int(file.read_text(encoding="ascii")) < wanted:
        with contextlib.suppress(OSError):
            file.write_text(str(wanted), encoding="ascii")
    return int(file.read_text(encoding="ascii"))


def shortage(data_dir: Path, cgroups: Cgroups | None) -> str | None:
    """Return why the node should take no new sandboxes now; None means that it can take them."""
    return disk_shortage(data_dir) or memory_shortage(cgroups)


def disk_shortage(data_dir: Path) -> str | None:
    """Return a message if there is too little disk space for new sandboxes; otherwise None."""
    disk = psutil.disk_usage(str(data_dir))
    return _shortage("disk space", disk.free, min(disk.total // 20, _DISK_RESERVE_BYTES))


def memory_shortage(cgroups: Cgroups | None) -> str | None:
    """Return a message if there is too little memory for new sandboxes; otherwise None.

    Args:
        cgroups: The cgroups of the sandboxes. Their limit counts too: in a container, it is far
            lower than the memory of the machine.
    """
    memory = psutil.virtual_memory()
    usable_bytes = int(sandbox_memory_bytes(memory.total) * _MEMORY_FULL_SHARE)
    problem = _shortage("memory", memory.available, memory.total - usable_bytes)
    if problem or cgroups is None:
        return problem
    limit, needed = cgroups.shared_memory()
    reserve = limit - int(limit * _MEMORY_FULL_SHARE)
    return _shortage("memory for sandboxes", limit - needed, reserve) if limit else None


def _shortage(what: str, free: int, reserve: int) -> str | None:
    if free >= reserve:
        return None
    return (
        f"has {free / GIB:.1f} GiB of {what} left, less than its reserve of {reserve / GIB:.1f} GiB"
    )


def usable_memory_bytes() -> int:
    """Return the memory that this process can use: the machine's, or less in a container."""
    return min(psutil.virtual_memory().total, MEMORY_BYTES)


def measure_total(data_dir: Path) -> node_pb2.ResourceAmounts:
    """Return the resources of the machine."""
    return node_pb2.ResourceAmounts(
        cpu_millicores=cores() * 1000,
        memory_bytes=psutil.virtual_memory().total,
        disk_bytes=measure_disk(data_dir)[0].maximum,
    )


def cores() -> int:
    """Return the number of CPU cores on which this process may run, whatever its CPU quota."""
    return len(os.sched_getaffinity(0))

"""The cores and the memory that this agent can use, and the sizes of its pools and caches."""

import math
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from prism_agent.linux.cgroup_mounts import read_mounts
from prism_contract.limits import GIB

#: A pool has its base size on a node with up to this number of cores.
_BASE_CORES: Final = 16
#: A pool grows at most by this factor, because all threads of the agent share one GIL.
_POOL_FACTOR_MAX: Final = 4
#: A cache has its base size on a node with this much memory.
_BASE_MEMORY_BYTES: Final = 16 * GIB
#: A cache shrinks at most by this factor, so that the files of an ordinary sandbox still fit.
_CACHE_DIVISOR_MAX: Final = 4


def pool_size(base: int) -> int:
    """Return a number of threads, turns or connections, given the number for a small node."""
    return min(max(base, base * CORES // _BASE_CORES), base * _POOL_FACTOR_MAX)


def cache_bytes(base_bytes: int, bytes_max: int) -> int:
    """Return the size of a cache, given its size on a node with 16 GiB."""
    size_bytes = base_bytes * MEMORY_BYTES // _BASE_MEMORY_BYTES
    return min(max(size_bytes, base_bytes // _CACHE_DIVISOR_MAX), bytes_max)


def memory_limits(mountinfo: str, own: str) -> Iterator[int]:
    """Yield the memory limits of the agent's cgroup and its parents, such as a container's.

    Args:
        mountinfo: Contents of /proc/self/mountinfo.
        own: Contents of /proc/self/cgroup.
    """
    for group in _own_groups(mountinfo, own, "memory"):
        yield from _numbers(group, "memory.max", "memory.limit_in_bytes")


def core_limits(mountinfo: str, own: str) -> Iterator[int]:
    """Like `memory_limits`, for CPU quotas. They are rounded up to whole cores."""
    for group in _own_groups(mountinfo, own, "cpu"):
        match _numbers(group, "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"):
            case [quota_us, period_us]:
                yield math.ceil(quota_us / period_us)


def _own_groups(mountinfo: str, own: str, controller: str) -> Iterator[Path]:
    mounts = read_mounts(mountinfo, own)
    for line in own.splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        if (root := mounts.v1.get(controller) if controllers else mounts.v2) is not None:
            # In a container `path` may be the host's path. Then only the root of the mount exists
            # here, which is the container's own cgroup.
            group = root / path.lstrip("/")
            yield from (it for it in (group, *group.parents) if it.is_relative_to(root))


def _numbers(group: Path, *names: str) -> list[int]:
    """Return the numbers in those files that exist, without `max` and -1, which mean no limit."""
    texts = (
        (group / it).read_text(encoding="ascii") for it in names if os.access(group / it, os.R_OK)
    )
    return [int(word) for text in texts for word in text.split() if word.isdigit()]


def _measure() -> tuple[int, int]:
    mountinfo = Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="replace")
    own = Path("/proc/self/cgroup").read_text(encoding="utf-8", errors="replace")
    machine_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return (
        min((len(os.sched_getaffinity(0)), *core_limits(mountinfo, own))),
        min((machine_bytes, *memory_limits(mountinfo, own))),
    )


#: The machine's cores and memory, or less with a CPU affinity or in a container.
CORES, MEMORY_BYTES = _measure()

"""Selects the cgroup version for sandboxes, and reports which limits are missing."""

import contextlib
import errno
from collections.abc import Iterable
from pathlib import Path

from prism_agent.linux.cgroup_delegation import create_agent_cgroup
from prism_agent.linux.cgroup_mounts import (
    CONTROLLERS,
    CgroupMounts,
    limit_to_container,
    read_mounts,
)
from prism_agent.linux.cgroups import CgroupLimits, Cgroups
from prism_agent.linux.cgroups_v1 import CgroupsV1
from prism_agent.linux.cgroups_v2 import CgroupsV2


def find_on_this_machine(node_id: str) -> tuple[Cgroups | None, str | None]:
    """Return the cgroups for an agent's sandboxes on this machine, and a description of problems.

    Returns:
        None if no cgroups can be used. The description is None if all limits work.
    """
    mountinfo = Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="replace")
    own_cgroups = Path("/proc/self/cgroup").read_text(encoding="utf-8", errors="replace")
    first_process = ""
    with contextlib.suppress(OSError):  # a mount option of /proc can hide other users' processes
        first_process = Path("/proc/1/cgroup").read_text(encoding="utf-8", errors="replace")
    mounts = limit_to_container(read_mounts(mountinfo, own_cgroups), first_process)
    return find(mounts, node_id)


def find(mounts: CgroupMounts, node_id: str) -> tuple[Cgroups | None, str | None]:
    """Return the cgroups for the given mount points; see `find_on_this_machine`."""
    has_v2 = False
    if mounts.v2 is not None:
        with contextlib.suppress(OSError):
            controllers = (mounts.v2 / "cgroup.controllers").read_text(encoding="ascii").split()
            has_v2 = "memory" in controllers
    if has_v2:
        try:
            root = create_agent_cgroup(mounts, node_id)
            available = (root / "cgroup.controllers").read_text(encoding="ascii").split()
            return CgroupsV2(root), _missing_controllers("v2", available)
        except OSError as error:
            is_busy = error.errno == errno.EBUSY
            reason = "other processes are in prism-agent's cgroup" if is_busy else error.strerror
            return None, _unlimited(f"prism-agent cannot use cgroup v2 ({reason})")
    if "memory" not in mounts.v1:
        return None, _unlimited("there is no memory controller")
    groups = CgroupsV1(mounts.v1, node_id)
    groups.create_cpuset()
    name = ".probe"
    try:
        groups.create(name, CgroupLimits(16 * 2**20, 8, 100))
        groups.limit_cpu(name, 100)
        groups.remove(name)
    except OSError as error:
        return None, _unlimited(f"prism-agent cannot use cgroup v1 ({error.strerror})")
    return groups, _missing_controllers("v1", mounts.v1)


def _missing_controllers(version: str, available: Iterable[str]) -> str | None:
    missing = [each for each in CONTROLLERS if each not in available]
    return f"cgroup {version} without {', '.join(missing)}" if missing else None


def _unlimited(reason: str) -> str:
    return (
        f"{reason}: memory and CPU of sandboxes are not limited, and processes only by rlimit; run "
        "prism-agent as root, or in a delegated cgroup"
    )

"""Finds where cgroup file systems are mounted."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

#: The controllers that limit a sandbox.
CONTROLLERS: Final = ("memory", "pids", "cpu")
#: Controllers that only version 1 needs: to pause sandboxes, and to measure CPU time.
FREEZER: Final = "freezer"
ACCOUNTING: Final = "cpuacct"
#: This controller sets no limit. But Java detects cgroup limits only if the controller exists.
CPUSET: Final = "cpuset"
#: Name of the leaf cgroup for the agent's own process (see `cgroup_delegation`).
LEAF: Final = "prism-agent"


@dataclass(frozen=True, slots=True)
class CgroupMounts:
    """Mount points of the cgroup file systems.

    Attributes:
        v1: The mount point of each version 1 controller.
        v2: The mount point of version 2; None if it is not mounted.
        own_v2: This process's cgroup in the version 2 hierarchy, as in /proc/self/cgroup.
    """

    v1: dict[str, Path]
    v2: Path | None
    own_v2: str = "/"


def read_mounts(mountinfo: str, own_cgroups: str) -> CgroupMounts:
    """Parse the contents of /proc/self/mountinfo and /proc/self/cgroup."""
    v1: dict[str, Path] = {}
    v2: Path | None = None
    for line in mountinfo.splitlines():
        before, _, after = line.partition(" - ")
        fields = before.split()
        rest = after.split()
        if len(fields) < 5 or len(rest) < 3:
            continue
        point = Path(fields[4].replace("\\040", " "))
        if rest[0] == "cgroup2":
            v2 = v2 or point
        elif rest[0] == "cgroup":
            for option in rest[2].split(","):
                if option in (*CONTROLLERS, FREEZER, ACCOUNTING, CPUSET):
                    v1.setdefault(option, point)
    return CgroupMounts(v1, v2, _cgroup_v2(own_cgroups))


def limit_to_container(mounts: CgroupMounts, first_process: str) -> CgroupMounts:
    """Return the mounts with the cgroup of this process's container as the root of version 2.

    Kubernetes lets a privileged container see the cgroups of the whole machine. The limits of the
    container apply to sandboxes only if their cgroups are below the container's cgroup.

    Args:
        mounts: The mount points that this process sees.
        first_process: Contents of /proc/1/cgroup. In a container, it has the cgroup of the agent.
    """
    own = mounts.own_v2
    # An earlier agent may have moved all processes of the container to its leaf.
    container = own.removesuffix(f"/{LEAF}").lstrip("/")
    if mounts.v2 is None or not container or _cgroup_v2(first_process) != own:
        return mounts
    return replace(mounts, v2=mounts.v2 / container, own_v2="/")


def _cgroup_v2(cgroups: str) -> str:
    """Return the cgroup of version 2 in the contents of /proc/PID/cgroup."""
    paths = [line[3:] for line in cgroups.splitlines() if line.startswith("0::")]
    return paths[0] if paths else "/"

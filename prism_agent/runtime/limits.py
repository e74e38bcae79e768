"""The limits that runtimes apply."""

import errno
from pathlib import Path

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import DISK
from prism_agent.linux.cgroups import CgroupLimits
from prism_contract import limits as common_limits


def limits_with_defaults(spec: sandbox_pb2.SandboxSpec) -> sandbox_pb2.Limits:
    """Return a sandbox's limits, with defaults for those that its spec does not set."""
    limits = spec.limits
    return sandbox_pb2.Limits(
        cpu_millicores=limits.cpu_millicores or common_limits.CPU_MILLICORES_DEFAULT,
        memory_bytes=limits.memory_bytes or common_limits.MEMORY_BYTES_DEFAULT,
        disk_bytes=limits.disk_bytes or common_limits.DISK_BYTES_DEFAULT,
        processes_max=limits.processes_max or common_limits.PROCESSES_DEFAULT,
        open_files_max=limits.open_files_max or common_limits.OPEN_FILES_DEFAULT,
        shm_size_bytes=limits.shm_size_bytes,
    )


def shared_memory_bytes(limits: sandbox_pb2.Limits) -> int:
    """Return the size of /dev/shm, whose files use the sandbox's memory."""
    return limits.shm_size_bytes or tmpfs_bytes(limits)


def tmpfs_bytes(limits: sandbox_pb2.Limits) -> int:
    """Return the default size of a file system in memory."""
    return limits.memory_bytes // 2


def cgroup_limits(limits: sandbox_pb2.Limits) -> CgroupLimits:
    """Return the limits of the sandbox's cgroup."""
    return CgroupLimits(limits.memory_bytes, limits.processes_max, limits.cpu_millicores)


def resize_files(directory: Path, limits: sandbox_pb2.Limits) -> None:
    """Check the disk limit of a running sandbox. Its disk cannot be resized while it runs.

    Args:
        directory: The sandbox's directory.
        limits: The new limits.

    Raises:
        OSError: EOPNOTSUPP: The sandbox's disk gets the new size at the next start, or never.
    """
    check_disk_size((directory / DISK).stat().st_size, limits.disk_bytes)


def check_disk_size(size_bytes: int, wanted_bytes: int) -> None:
    """Raise OSError with EOPNOTSUPP if the disk of a running sandbox has another size."""
    if size_bytes < wanted_bytes:
        text = "the disk grows at the next start: stop the sandbox, and start it again"
        raise OSError(errno.EOPNOTSUPP, text)
    if size_bytes > wanted_bytes:
        text = f"the disk keeps its size of {size_bytes >> 20} MiB, because it cannot shrink"
        raise OSError(errno.EOPNOTSUPP, text)

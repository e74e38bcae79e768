"""Sandboxes of an agent that is root only in its own user namespace (`linux/user_namespace.py`).

These sandboxes are created in the same way as with root, with two exceptions: there are no loop
devices, and no ID-mapped mounts. So a directory replaces the disk, and all sandboxes and the files
of images use the same range of ids.
"""

import os
from types import MappingProxyType
from typing import Final

from prism_agent.linux.cgroups import Cgroups
from prism_agent.linux.user_namespace import owner_in_sandboxes
from prism_agent.runtime.cgroup_runtime import NEED_CGROUPS
from prism_agent.runtime.id_ranges import OnlyRange
from prism_agent.runtime.launcher import LaunchDescriptors
from prism_agent.runtime.namespaces.runtime import NamespaceRuntime, Start
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.journal import Journal
from prism_daemon_base.capabilities import Capability

_NEEDS_ROOT: Final = "this needs prism-agent to run as root"


class RootlessRuntime(NamespaceRuntime):
    """Creates sandboxes without root privileges on the node.

    Args:
        data: The agent's data directory.
        journal: The records of all sandboxes.
        cgroups: The cgroups of the sandboxes; None if this machine has none that can be used.
    """

    capabilities = NamespaceRuntime.capabilities - {
        Capability.DISK,
        Capability.VOLUMES,
        Capability.READ_ONLY_FILL,
        Capability.SHARED_LOCKS,
        Capability.SECRET_FILES,
    }
    notes = MappingProxyType(
        {
            Capability.PROGRAMS: "with the image `host`, `/usr` and the other system directories "
            "are read-only",
            Capability.NETWORKS: "`ping` cannot reach other machines",
            Capability.DISK: _NEEDS_ROOT,
            Capability.VOLUMES: _NEEDS_ROOT,
            Capability.READ_ONLY_FILL: _NEEDS_ROOT,
            Capability.SECRET_FILES: _NEEDS_ROOT,
            Capability.DEVICES: "only devices that prism-agent's user can open",
            Capability.SETUID: "except with the image `host`",
            **dict.fromkeys(NEED_CGROUPS, "only with cgroups"),
        }
    )

    def __init__(self, data: DataDirectory, journal: Journal, cgroups: Cgroups | None) -> None:
        super().__init__(data, journal, cgroups, OnlyRange())

    def _missing_features(self) -> str:
        return (
            "prism-agent does not run as root, so the disk space of sandboxes is not limited, and "
            "the image host has read-only system directories"
        )

    def _prepare_disk(self, start: Start, descriptors: LaunchDescriptors, mounted: int) -> str:
        """Create the directory with the sandbox's files, and return the launcher's setting."""
        directory = start.disks.writable_disk
        owner = owner_in_sandboxes(0)
        for number in range(1 + len(start.disks.image.directories)):
            for name in ("upper", "work"):
                path = directory / str(number) / name
                if not path.exists():
                    path.mkdir(parents=True)
                    path.chmod(0o755)
                    os.chown(path, owner, owner)
        return f"directory={directory}"

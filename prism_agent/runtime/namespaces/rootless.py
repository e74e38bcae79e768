"""Sandboxes of an agent that is root only in its own user namespace (`linux/user_namespace.py`).

They are created as with root on the node, except for what the kernel refuses: there are no loop
devices, and mounts cannot change the ids of files. So a directory takes the place of the disk, and
all sandboxes have the same range of ids, which the files of images have too.
"""

import os

from prism_agent.linux.cgroups import Cgroups
from prism_agent.linux.user_namespace import owner_in_sandboxes
from prism_agent.runtime.id_ranges import OnlyRange
from prism_agent.runtime.launcher import LaunchDescriptors
from prism_agent.runtime.namespaces.runtime import NamespaceRuntime, Start
from prism_agent.runtime.rootfs.disk import DISK
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.journal import Journal


class RootlessRuntime(NamespaceRuntime):
    """Creates sandboxes without the rights of the node's root.

    Args:
        data: The agent's data directory.
        journal: The records of all sandboxes.
        cgroups: The cgroups of the sandboxes; None if this machine has none that can be used.
    """

    def __init__(self, data: DataDirectory, journal: Journal, cgroups: Cgroups | None) -> None:
        super().__init__(data, journal, cgroups, OnlyRange())

    def _missing_features(self) -> str:
        return (
            "the agent does not run as root, so the disk space of sandboxes is not limited, and "
            "the image host has read-only system directories"
        )

    def _prepare_disk(self, start: Start, descriptors: LaunchDescriptors, mounted: int) -> str:
        """Create the directory with the sandbox's files, and return the launcher's setting."""
        directory = self._journal.directory(start.record.sandbox_id) / DISK
        owner = owner_in_sandboxes(0)
        for number in range(1 + len(start.image.directories)):
            for name in ("upper", "work"):
                path = directory / str(number) / name
                if not path.exists():
                    path.mkdir(parents=True)
                    path.chmod(0o755)
                    os.chown(path, owner, owner)
        return f"directory={directory}"

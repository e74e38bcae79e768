"""What programs find in a sandbox's /sys: its limits, and some properties of the CPU.

Java, Node.js and others choose the size of their heap and the number of their threads by the
cgroups in /sys/fs/cgroup. The host's /sys is not visible: it describes devices and other sandboxes.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from prism_agent.linux.cgroups import Cgroups

_HOST: Final = Path("/sys")
#: Files that are copied from the host, below /sys. They never change while it runs.
_COPIED: Final = (
    "devices/system/cpu/kernel_max",
    "devices/system/cpu/online",
    "devices/system/cpu/possible",
    "devices/system/cpu/present",
    "devices/system/cpu/cpu*/cache/index*/[!u]*",  # without `uevent`, which cannot be read
    "devices/system/cpu/cpu*/topology/*",
    "devices/system/node/online",
    "devices/system/node/possible",
    "devices/system/node/node*/cpulist",
    "devices/system/node/node*/cpumap",
    "devices/system/node/node*/distance",
    "kernel/mm/transparent_hugepage/enabled",
    "kernel/mm/transparent_hugepage/hpage_pmd_size",
)
#: Empty directories. `lsblk` and others fail without them; a sandbox has no devices of its own.
_DIRECTORIES: Final = ("block", "bus", "class/block", "dev/block", "dev/char")


class SystemView:
    """Prepares /sys for the sandboxes of a node.

    Args:
        directory: The directory that becomes /sys in each sandbox, read-only.
        cgroups: The cgroups of the sandboxes; None if there are none.
    """

    def __init__(self, directory: Path, cgroups: Cgroups | None) -> None:
        self.directory = directory
        self._cgroups = cgroups

    def prepare(self) -> None:
        """Create the files in `directory`, and mount points for the cgroups.

        Sandboxes of an earlier agent process may use the directory. So existing files change only
        if their content is different, such as after a restart of the machine with another kernel.

        Raises:
            OSError: The disk is full.
        """
        groups = self.directory / "fs/cgroup"
        _create_directory(groups, self.directory)
        for name in self._cgroups.visible("") if self._cgroups is not None else ():
            _create_directory(groups / name, self.directory)
            # Programs look for a hierarchy of two controllers by the name of each.
            for controller in name.split(",") if "," in name else ():
                if not (groups / controller).is_symlink():
                    (groups / controller).symlink_to(name)
        for name in _DIRECTORIES:
            _create_directory(self.directory / name, self.directory)
        for name, content in _read_host_files():
            path = self.directory / name
            _create_directory(path.parent, self.directory)
            if not path.exists() or path.read_bytes() != content:
                path.write_bytes(content)
                path.chmod(0o644)

    def mounts(self, cgroup: str) -> Mapping[str, str]:
        """Return what to mount below /sys for one sandbox, read-only.

        The sandbox needs a cgroup namespace that begins at its cgroup.

        Args:
            cgroup: The name of the sandbox's cgroup; empty if it has none.

        Returns:
            Host directories, by the paths in the sandbox at which to mount them.
        """
        if self._cgroups is None or not cgroup:
            return {}
        visible = self._cgroups.visible(cgroup)
        return {f"/sys/fs/cgroup/{name}".rstrip("/"): path for name, path in visible.items()}


def _create_directory(path: Path, root: Path) -> None:
    """Create a directory with its parents below `root`. All users can read it."""
    if not path.is_dir():
        if path != root:
            _create_directory(path.parent, root)
        path.mkdir(parents=path == root)
        path.chmod(0o755)


def _read_host_files() -> Iterator[tuple[str, bytes]]:
    for pattern in _COPIED:
        for path in _HOST.glob(pattern):
            yield str(path.relative_to(_HOST)), path.read_bytes()

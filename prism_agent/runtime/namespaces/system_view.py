"""The contents of a sandbox's /sys, and the files that mask the node's files in /proc.

Java, Node.js and others choose the size of their heap and the number of their threads by the
cgroups in /sys/fs/cgroup. The host's /sys is not visible: it describes devices and other sandboxes.
Many files in /proc describe them too, so the launcher masks those files
(`guest/supervisor/src/launcher/proc_covers.h`).
"""

import contextlib
from collections.abc import Container, Iterator, Mapping
from pathlib import Path
from typing import Final

from prism_agent.linux.cgroups import Cgroups

_HOST: Final = Path("/sys")
#: The files that describe a cache of a CPU.
_CACHE_FILES: Final = (
    "allocation_policy", "coherency_line_size", "id", "level", "number_of_sets",
    "physical_line_partition", "shared_cpu_list", "shared_cpu_map", "size", "type",
    "ways_of_associativity", "write_policy",
)  # fmt: skip
#: The files that describe the position of a CPU. `ppin`, its serial number, must stay hidden.
_TOPOLOGY_FILES: Final = (
    "cluster_cpus", "cluster_cpus_list", "cluster_id", "core_cpus", "core_cpus_list", "core_id",
    "core_siblings", "core_siblings_list", "die_cpus", "die_cpus_list", "die_id", "package_cpus",
    "package_cpus_list", "physical_package_id", "thread_siblings", "thread_siblings_list",
)  # fmt: skip
#: Files that are copied from the host, below /sys. They never change while it runs.
_COPIED_FILES: Final = (
    "devices/system/cpu/kernel_max",
    "devices/system/cpu/online",
    "devices/system/cpu/possible",
    "devices/system/cpu/present",
    *(f"devices/system/cpu/cpu*/cache/index*/{name}" for name in _CACHE_FILES),
    *(f"devices/system/cpu/cpu*/topology/{name}" for name in _TOPOLOGY_FILES),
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
#: Counters in /proc/vmstat that `vmstat` and psutil look for.
_VMSTAT_COUNTERS: Final = ("pgpgin", "pgpgout", "pswpin", "pswpout", "pgfault", "pgmajfault")
#: Contents that mask files in /proc, by file name. Programs fail if these files are empty.
_COVERS: Final = {
    "empty-file": "",  # for all other masked files
    "swaps": "Filename\tType\tSize\tUsed\tPriority\n",
    "vmstat": "".join(f"{name} 0\n" for name in _VMSTAT_COUNTERS),
    "aio-nr": "0\n",
    "dentry-state": "0\t0\t45\t0\t0\t0\n",
    "inode-nr": "0\t0\n",
    "inode-state": "0\t0\t0\t0\t0\t0\t0\n",
    "nr": "0\n",  # the number of terminals
}


class SystemView:
    """Prepares /sys and the files that mask parts of /proc, for the sandboxes of a node.

    Args:
        base: The directory below all layers. Its `sys` becomes /sys in each sandbox, read-only.
        cgroups: The cgroups of the sandboxes; None if there are none.
    """

    def __init__(self, base: Path, cgroups: Cgroups | None) -> None:
        self.directory = base / "sys"
        self._covers = base / "proc"
        self._cgroups = cgroups

    def prepare(self) -> None:
        """Create the files in `directory`, and mount points for the cgroups.

        Sandboxes of an earlier agent process may use the directory. So existing files change only
        if their content is different, such as after a restart of the machine with another kernel.

        Raises:
            OSError: The disk is full.
        """
        cgroup_root = self.directory / "fs/cgroup"
        _create_directory(cgroup_root, self.directory)
        for name in self._cgroups.visible("") if self._cgroups is not None else ():
            if (cgroup_root / name).is_symlink():  # it shared a hierarchy before a reboot
                (cgroup_root / name).unlink()
            _create_directory(cgroup_root / name, self.directory)
            # Programs look for a hierarchy of two controllers by the name of each.
            for controller in name.split(",") if "," in name else ():
                link = cgroup_root / controller
                if not link.is_symlink():
                    if link.is_dir():  # it had a hierarchy of its own before a reboot
                        link.rmdir()
                    link.symlink_to(name)
        for name in _DIRECTORIES:
            _create_directory(self.directory / name, self.directory)
        copies = {self.directory / name: content for name, content in _read_host_files()}
        _remove_other_files(self.directory / "devices", copies)
        for path, content in copies.items():
            _create_directory(path.parent, self.directory)
            _write(path, content)
        _create_directory(self._covers / "empty-directory", self._covers)
        for name, text in (_COVERS | _covers_of_this_kernel()).items():
            _write(self._covers / name, text.encode())

    def mounts(self, cgroup: str) -> Mapping[str, str]:
        """Return the directories to mount read-only below /sys for one sandbox.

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


def _remove_other_files(directory: Path, keep: Container[Path]) -> None:
    """Remove the files that only an earlier agent has copied, and directories that become empty."""
    for path in sorted(directory.rglob("*"), reverse=True):
        if path in keep:
            continue
        if not path.is_dir():
            path.unlink()
        elif not any(path.iterdir()):
            path.rmdir()


def _write(path: Path, content: bytes) -> None:
    if not path.exists() or path.read_bytes() != content:
        path.write_bytes(content)
        path.chmod(0o644)


def _covers_of_this_kernel() -> dict[str, str]:
    """Return the masking contents for files in /proc that have both settings and counters."""
    covers = {"file-nr": "0\t0\t" + Path("/proc/sys/fs/file-max").read_text(encoding="ascii")}
    with contextlib.suppress(FileNotFoundError):
        # Java finds the controllers here. The third column counts the cgroups of the node.
        head, *lines = Path("/proc/cgroups").read_text(encoding="ascii").splitlines(keepends=True)
        rows = (line.split("\t") for line in lines)
        covers["cgroups"] = head + "".join("\t".join((*row[:2], "1", *row[3:])) for row in rows)
    return covers


def _read_host_files() -> Iterator[tuple[str, bytes]]:
    for pattern in _COPIED_FILES:
        for path in _HOST.glob(pattern):
            yield str(path.relative_to(_HOST)), path.read_bytes()

"""The disk from which VMs load kernel modules on demand.

The disk is an EROFS image that all VMs of an agent share. A VM reads only the modules it loads.
"""

import os
import shutil
import subprocess
import tempfile
from array import array
from pathlib import Path
from typing import Final

from prism_agent.data.images.worker import erofs
from prism_agent.data.images.worker.tree import Tree
from prism_agent.errors import StartError
from prism_formats.archive.entry import Entry, Kind

#: Patterns for all modules, except for drivers of hardware that a VM does not have.
_MODULE_PATTERNS: Final = (
    "arch/x86/crypto/*", "block/*", "crypto/**/*", "fs/**/*", "lib/**/*", "mm/*", "net/**/*",
    "drivers/block/**/*", "drivers/md/**/*", "drivers/dax/*", "drivers/net/*",
    "drivers/net/bonding/*", "drivers/net/ipvlan/*", "drivers/net/wireguard/*", "drivers/virtio/*",
)  # fmt: skip
#: Files of the kernel's package from which `depmod` knows the modules that are built in.
_DEPMOD_INPUTS: Final = ("modules.builtin", "modules.builtin.modinfo", "modules.order")
#: If `depmod` takes longer, it is killed, and a `StartError` is raised.
_DEPMOD_TIMEOUT_S: Final = 120.0


def write_modules_disk(directory: Path, disk: Path) -> None:
    """Write the disk with the modules in /lib/modules/VERSION. Blocking.

    The output is reproducible, so a saved VM can resume with the modules disk of another node.

    Raises:
        StartError: `depmod` is missing, or fails.
        OSError: A file cannot be read or written.
    """
    modules = [
        each
        for pattern in _MODULE_PATTERNS
        for each in (directory / "kernel").glob(f"{pattern}.ko*")
    ]
    with tempfile.TemporaryDirectory() as base:
        staging = Path(base, "lib", "modules", directory.name)
        for path in (*modules, *(directory / name for name in _DEPMOD_INPUTS)):
            link = staging / path.relative_to(directory)
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(path)
        _write_indexes(base, directory.name)
        temporary = disk.with_name(f"{disk.name}.new")
        _write_file_system(staging, temporary)
    temporary.chmod(0o444)
    temporary.replace(disk)


def _write_indexes(base: str, version: str) -> None:
    program = shutil.which("depmod") or shutil.which("depmod", path="/usr/sbin:/sbin")
    if program is None:
        raise StartError("depmod is missing (Debian: apt install kmod)")
    command = [program, "--basedir", base, "--config", "/dev/null", version]
    try:
        subprocess.run(command, capture_output=True, timeout=_DEPMOD_TIMEOUT_S, check=True)  # noqa: S603
    except subprocess.SubprocessError as error:
        raise StartError(f"depmod cannot read the modules of the kernel: {error}") from None


def _write_file_system(root: Path, target: Path) -> None:
    files = sorted(each for each in root.rglob("*") if each.is_file())
    tree = Tree()
    for number, path in enumerate(files):
        entry = Entry(bytes(path.relative_to(root)), Kind.FILE, 0o644, size=path.stat().st_size)
        tree.add(entry, number)  # the index replaces the offset in an archive
    built = erofs.build(tree, 0)
    # The first extent is that of the metadata.
    extents = array("Q", built.extents)[3:]
    with target.open("wb") as disk:
        disk.write(built.metadata)
        for position, number in zip(extents[::3], extents[1::3], strict=True):
            disk.seek(position)
            disk.write(files[number].read_bytes())
        disk.truncate(built.device_bytes)
        disk.flush()
        os.fsync(disk.fileno())

"""The disk from which machines load modules of their kernel when a program needs them.

It is a file with EROFS, which all machines of an agent share. They read only what they load.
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

#: All modules but those for hardware that a machine does not have.
_WANTED: Final = (
    "arch/x86/crypto/*", "block/*", "crypto/**/*", "fs/**/*", "lib/**/*", "mm/*", "net/**/*",
    "drivers/block/**/*", "drivers/md/**/*", "drivers/dax/*", "drivers/net/*",
    "drivers/net/bonding/*", "drivers/net/ipvlan/*", "drivers/net/wireguard/*", "drivers/virtio/*",
)  # fmt: skip
#: Files of the kernel's package from which `depmod` knows the modules that are built in.
_LISTS: Final = ("modules.builtin", "modules.builtin.modinfo", "modules.order")
_DEPMOD_TIMEOUT_S: Final = 120.0


def write_modules_disk(directory: Path, disk: Path) -> None:
    """Write the disk with the modules in /lib/modules/VERSION. Blocking.

    The same modules give the same bytes, so a saved machine can go on with the disk of another
    node.

    Raises:
        StartError: `depmod` is missing, or fails.
        OSError: A file cannot be read or written.
    """
    found = [each for pattern in _WANTED for each in (directory / "kernel").glob(f"{pattern}.ko*")]
    with tempfile.TemporaryDirectory() as base:
        chosen = Path(base, "lib", "modules", directory.name)
        for path in (*found, *(directory / name for name in _LISTS)):
            link = chosen / path.relative_to(directory)
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(path)
        _write_indexes(base, directory.name)
        draft = disk.with_name(f"{disk.name}.new")
        _write_file_system(chosen, draft)
    draft.chmod(0o444)
    draft.replace(disk)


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
    files, tree = sorted(each for each in root.rglob("*") if each.is_file()), Tree()
    for number, path in enumerate(files):
        entry = Entry(bytes(path.relative_to(root)), Kind.FILE, 0o644, size=path.stat().st_size)
        tree.add(entry, number)  # in place of a position in an archive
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

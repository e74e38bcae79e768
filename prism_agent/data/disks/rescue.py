"""Keeps the disks that a control plane may have forgotten.

An agent deletes the volumes and sandboxes that the leader does not list. But a control plane can
lose the writes that created them, or that moved them to this node. So after such a loss, disks that
are missing from the leader's first lists are set aside for an operator. So are the disks whose
records a damaged journal has lost.

The disk of a virtual machine can lack the blocks of its snapshot. This command adds them:

    python -m prism_agent.data.disks.rescue DISK DIRECTORY_WITH_ITS_BASE
"""

import contextlib
import logging
import os
import shutil
import sys
import time
from pathlib import Path
from typing import Final

from prism_agent.data.chunks.blob import Blob
from prism_agent.data.disks.block_map import BLOCK_BYTES, changed_blocks, map_of
from prism_agent.data.disks.disk import GUEST_HEADER
from prism_agent.data.disks.saved_machine import blocks_with_data, decode_header
from prism_agent.linux.missing_calls import add_missing_calls

logger = logging.getLogger(__name__)

_DIRECTORY: Final = "rescued"


def describe_rescued(directory: Path) -> list[str]:
    """Return a description of each disk that `set_aside` has kept in a directory."""
    with contextlib.suppress(OSError):
        # Operators can create files there, and a name that is not UTF-8 cannot be sent to the
        # leader.
        names = filter(str.isprintable, os.listdir(directory / _DIRECTORY))
        return [f"disk {_DIRECTORY}/{name}" for name in names]
    return []


def set_aside(directory: Path, key: str, path: Path) -> None:
    """Move the data of a volume or a sandbox to `rescued/ID.TIME`, where nothing removes it.

    The data can be in use: the kernel continues to write to it at its new path.

    Args:
        directory: Where `rescued` is, on the same file system as the data.
        key: The id of the volume or the sandbox.
        path: Its file or directory. Nothing happens if the path does not exist.

    Raises:
        OSError: The data cannot be moved. The list of the leader must not be applied then.
    """
    if not path.exists():
        return
    target = directory / _DIRECTORY / f"{key}.{time.time_ns()}"
    target.parent.mkdir(mode=0o700, exist_ok=True)
    path.rename(target)
    logger.warning(
        "kept a disk that the cluster does not expect here: remove it if nobody misses it",
        extra={"path": str(target)},
    )


def link_base_snapshot(disk: Path, blob: Path) -> Path:
    """Return a directory with hard links to the map of a machine's disk, and to its blob.

    Raises:
        OSError: It cannot be made.
    """
    shutil.rmtree(base := disk.with_name("base"), ignore_errors=True)
    shutil.copytree(blob, base / blob.name, copy_function=os.link)
    map_of(base / disk.name).hardlink_to(map_of(disk))
    return base


def add_base(disk: Path, base: Path) -> None:
    """Fill in the blocks that a VM has not written. `base` is from `link_base_snapshot`."""
    blob = Blob(str(next(each for each in base.iterdir() if each.is_dir())))
    machine = decode_header(_read_block(blob, 0)[: len(GUEST_HEADER)], blob.index.device_bytes)
    size_bytes = machine.disk_bytes if machine else blob.index.device_bytes
    file_bytes = disk.stat().st_size  # the disk can be larger than that of its snapshot
    with disk.open("r+b") as file, map_of(base / disk.name).open("rb") as blocks:
        changed = dict(changed_blocks(blocks.fileno(), file_bytes))
        for position in blocks_with_data(file.fileno(), 0, file_bytes):
            if changed.get(position) is False:  # only the map says that the guest has zeroed it
                os.pwrite(file.fileno(), bytes(min(BLOCK_BYTES, file_bytes - position)), position)
        for position, *_ in blob.index.on_device(0, size_bytes):
            if position not in changed:
                os.pwrite(file.fileno(), _read_block(blob, position), position)


def _read_block(blob: Blob, position: int) -> bytes:
    _, number, _, _ = next(blob.index.on_device(position, BLOCK_BYTES))
    if (data := blob.read(number)) is None:
        logger.warning("the node never got the block at byte %d", position)
    return data or b""


if __name__ == "__main__":
    add_missing_calls()
    add_base(*map(Path, sys.argv[1:3]))

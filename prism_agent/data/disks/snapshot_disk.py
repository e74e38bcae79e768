"""Gives new sandboxes copies of the disks of snapshots. They then start like stopped sandboxes."""

import functools
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk_copy import range_data_bytes, remove_disk, run_copy
from prism_agent.data.disks.saved_machine import copy_without_memory, find_saved, link_of
from prism_agent.errors import StartError
from prism_agent.linux import loop_device
from prism_contract.limits import DISK_BYTES_DEFAULT, MIB

#: Data that is copied during a start. More would delay the starts of other sandboxes.
_QUICK_BYTES: Final = 64 * MIB


class SlowCopyError(Exception):
    """The node's file system cannot share blocks, so much data must be copied."""


async def copy_quickly(source: Path, disk: Path, spec: sandbox_pb2.SandboxSpec) -> None:
    """Do what `copy_for_sandbox` does, if it takes only a short time.

    Raises:
        SlowCopyError: It takes longer. Nothing is left of the copy.
        StartError, OSError: See `copy_for_sandbox`.
    """

    @functools.cache
    def give_up() -> None:
        if source.is_dir() or _copied_bytes(source) > _QUICK_BYTES:
            raise SlowCopyError

    await copy_for_sandbox(source, disk, spec, give_up)


def _copied_bytes(source: Path) -> int:
    if (saved := find_saved(source)) is None:
        return source.stat().st_blocks * 512
    with source.open("rb", buffering=0) as file:
        return range_data_bytes(file.fileno(), 0, saved.disk_bytes)


async def copy_for_sandbox(
    source: Path, disk: Path, spec: sandbox_pb2.SandboxSpec, on_part: Callable[[], None]
) -> None:
    """Give a new sandbox a copy of a snapshot's disk. A saved machine in it is shared.

    Args:
        source: The disk of the snapshot.
        disk: The disk of the sandbox, which does not exist yet.
        spec: The spec of the sandbox.
        on_part: Called again and again in another thread while data is copied. An error in it ends
            the copy.

    Raises:
        StartError: The sandbox's disk limit is lower than the size of the disk.
        OSError: The copy failed, for example because the node's disk is full.
    """
    stop = threading.Event()

    def check() -> None:
        if stop.is_set():
            raise StartError("the start was cancelled")
        on_part()

    def copy() -> None:
        saved = find_saved(source)
        size_bytes = source.stat().st_size if saved is None else saved.disk_bytes
        limit_bytes = spec.limits.disk_bytes or DISK_BYTES_DEFAULT
        if source.is_file() and size_bytes > limit_bytes:
            raise StartError(
                f"limits.disk_bytes: the snapshot has a disk of {size_bytes >> 20} MiB, but the "
                f"limit is {limit_bytes >> 20} MiB: raise it"
            )
        disk.parent.mkdir(mode=0o700, exist_ok=True)
        # If the agent is killed meanwhile, no incomplete disk must have the final name.
        draft = disk.with_suffix(".new")
        remove_disk(draft)
        try:
            copy_without_memory(source, draft, check)
            if saved is not None:
                link_of(disk).unlink(missing_ok=True)
                link_of(disk).hardlink_to(source)
            loop_device.note_new(draft)
            draft.rename(disk)
        finally:
            remove_disk(draft)

    await run_copy(copy, stop)

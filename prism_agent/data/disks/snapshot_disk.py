"""Creates the disk of a new sandbox, for snapshots that need more than mounted layers."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk_copy import remove_disk, run_copy
from prism_agent.data.images.image import Image
from prism_agent.errors import StartError
from prism_agent.linux import loop_device
from prism_contract.limits import DISK_BYTES_DEFAULT, MIB
from prism_contract.threads import run_in_thread

#: A start waits for a quick copy, so such copies must not wait for the threads of slow ones.
_quick_threads: Final = ThreadPoolExecutor(2, "quick-copy")


class SlowCopyError(Exception):
    """Much data must be written, which would delay the starts of other sandboxes."""


class FilesExceedDiskError(StartError):
    """The programs of a copy have left more files than its disk limit."""

    reason = "FILES_EXCEED_DISK"


def check_disk_limit(snapshot: Image, spec: sandbox_pb2.SandboxSpec) -> None:
    """Raise a StartError if a sandbox would have a smaller disk than the original of a snapshot."""
    if snapshot.disk_bytes > (limit_bytes := spec.limits.disk_bytes or DISK_BYTES_DEFAULT):
        raise StartError(
            f"limits.disk_bytes: the snapshot has a disk of {-(-snapshot.disk_bytes // MIB)} MiB, "
            f"but the limit is {limit_bytes >> 20} MiB: raise it"
        )


def check_files_fit(snapshot: Image, spec: sandbox_pb2.SandboxSpec) -> None:
    """Raise a StartError if the files in the layers of a snapshot exceed a sandbox's disk limit.

    Each copy gets an empty disk, so copies of copies could otherwise grow without a bound.
    """
    if snapshot.saved_bytes > (limit_bytes := spec.limits.disk_bytes or DISK_BYTES_DEFAULT):
        raise FilesExceedDiskError(
            f"limits.disk_bytes: the snapshot has {-(-snapshot.saved_bytes // MIB)} MiB of files, "
            f"but the limit is {limit_bytes >> 20} MiB: raise it"
        )


async def copy_quickly(source: Image, disk: Path, spec: sandbox_pb2.SandboxSpec) -> None:
    """Like `copy_for_sandbox`, but only if the copy is fast.

    Raises:
        SlowCopyError: The copy would be slow. The partial copy is removed.
        StartError, OSError: See `copy_for_sandbox`.
    """

    def give_up() -> None:
        raise SlowCopyError

    await run_in_thread(_copy, source, disk, spec, give_up, pool=_quick_threads)


async def copy_for_sandbox(
    source: Image, disk: Path, spec: sandbox_pb2.SandboxSpec, on_part: Callable[[], None]
) -> None:
    """Give a new sandbox the disk of a snapshot.

    Args:
        source: The snapshot, which has `make_disk`.
        disk: The disk of the sandbox, which does not exist yet.
        spec: The spec of the sandbox.
        on_part: Called periodically in another thread while data is copied. If it raises, the
            copy ends.

    Raises:
        StartError: The disk limit of the sandbox is too small.
        OSError: The copy failed, for example because the node's disk is full.
    """
    stop = threading.Event()

    def check() -> None:
        if stop.is_set():
            raise StartError("the start was cancelled")
        on_part()

    await run_copy(lambda: _copy(source, disk, spec, check), stop)


def _copy(
    source: Image, disk: Path, spec: sandbox_pb2.SandboxSpec, on_part: Callable[[], None]
) -> None:
    check_disk_limit(source, spec)
    disk.parent.mkdir(mode=0o700, exist_ok=True)
    # If the agent is killed meanwhile, an incomplete disk must not have the final name.
    draft = disk.with_suffix(".new")
    remove_disk(draft)
    try:
        if source.make_disk is not None:
            source.make_disk(draft, spec.limits.disk_bytes or DISK_BYTES_DEFAULT, on_part)
        loop_device.mark_new(draft)
        draft.rename(disk)
    finally:
        remove_disk(draft)

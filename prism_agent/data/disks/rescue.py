"""Keeps the disks that a control plane may have forgotten.

An agent deletes the volumes and sandboxes that the leader does not list. But a control plane can
lose the writes that created them, or that moved them to this node. So what is missing in the first
lists after that is set aside for an operator.
"""

import contextlib
import logging
import os
import time
from pathlib import Path
from typing import Final

logger = logging.getLogger(__name__)

_DIRECTORY: Final = "rescued"


def describe_rescued(directory: Path) -> list[str]:
    """Return what `set_aside` has kept in a directory, in words."""
    with contextlib.suppress(OSError):
        # Operators work there, and a name that is not UTF-8 cannot be sent.
        names = filter(str.isprintable, os.listdir(directory / _DIRECTORY))
        return [f"disk {_DIRECTORY}/{name}" for name in names]
    return []


def set_aside(directory: Path, key: str, path: Path) -> None:
    """Move the data of a volume or a sandbox to `rescued/ID.TIME`, where nothing removes it.

    The data can be in use: the kernel goes on writing to it in its new place.

    Args:
        directory: Where `rescued` is, on the same file system as the data.
        key: The id of the volume or the sandbox.
        path: Its file or directory. Nothing happens if that does not exist.

    Raises:
        OSError: The data cannot be moved. The list of the leader must not be applied then.
    """
    if not path.exists():
        return
    target = directory / _DIRECTORY / f"{key}.{time.time_ns()}"
    target.parent.mkdir(mode=0o700, exist_ok=True)
    path.rename(target)
    logger.warning(
        "kept a disk that the recovered control plane does not expect here: remove it if nobody "
        "misses it",
        extra={"path": str(target)},
    )

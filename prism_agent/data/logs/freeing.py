"""Frees the files of logs that the object store has, when the node's disk gets short."""

import contextlib
import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from prism_agent.data.logs.log import LogWriter
from prism_agent.data.logs.replica import LocalReplica, StoredReplica
from prism_agent.data.logs.segment import is_pack
from prism_agent.data.object_store.bucket import Bucket, ObjectStoreError
from prism_agent.storage.directory import bytes_above_reserve
from prism_contract.limits import GIB, KIB

logger = logging.getLogger(__name__)

#: A disk is short if less than this part of it is free beside its reserve, for the next steps.
_ROOM_FRACTION: Final = 0.25
#: A large disk needs no more room than this.
_ROOM_BYTES_MAX: Final = 16 * GIB
#: A smaller file is not worth the requests to the store.
_FILE_BYTES_MIN: Final = 16 * KIB


def is_short(directory: Path) -> bool:
    """Return whether a disk has too little room for new steps. Raises an OSError."""
    disk = os.statvfs(directory)
    room_bytes = min(_ROOM_FRACTION * disk.f_blocks * disk.f_frsize, _ROOM_BYTES_MAX)
    return bytes_above_reserve(disk) < room_bytes


def free_files(
    directory: Path, bucket: Bucket, writers: Mapping[str, LogWriter], *, frees_all: bool
) -> None:
    """Free files until the disk has room. Blocking. Raises an OSError or an ObjectStoreError.

    Args:
        directory: The directory with all logs.
        bucket: The object store.
        writers: The open logs that this node writes, by id. They come last.
        frees_all: Go on although the disk is not short, because a large step has not fitted.
    """
    folders = [it for it in directory.iterdir() if it.name.startswith("log-")]
    for folder in sorted(folders, key=lambda it: it.name in writers):
        if not (frees_all or is_short(directory)):
            return
        stored = StoredReplica(bucket, folder.name)
        try:
            _free_log(LocalReplica(folder), stored, writers.get(folder.name))
        except OSError as error:
            extra = {"log": folder.name, "error": str(error)}
            logger.warning("cannot free files of a log", extra=extra)


def _free_log(replica: LocalReplica, stored: StoredReplica, writer: LogWriter | None) -> None:
    sizes = replica.sizes(with_freed=False)
    # A log must open without the store, so the segments that may have its index stay.
    kept = {it for it in sizes if not is_pack(it)}
    if writer is not None:
        with contextlib.suppress(OSError, ObjectStoreError):
            kept = writer.index_segments()
    numbers = [it for it, size in sizes.items() if size >= _FILE_BYTES_MIN and it not in kept]
    stored_sizes = stored.sizes() if numbers else {}
    for number in (it for it in numbers if stored_sizes.get(it) == sizes[it]):
        # If the copies differ, this one may be the only good one.
        if stored.read_file(number) == replica.read_file(number):
            replica.free({number: sizes[number]})

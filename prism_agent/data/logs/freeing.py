"""Frees the files of logs that the object store has, when the node's disk gets short."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from prism_agent.data.logs.log import LogWriter
from prism_agent.data.logs.replica import LocalReplica, StoredReplica
from prism_agent.data.logs.segment import is_pack
from prism_agent.data.object_store.bucket import Bucket
from prism_agent.storage.directory import bytes_above_reserve
from prism_contract.limits import GIB, KIB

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
        replica = LocalReplica(folder)
        sizes = replica.sizes(with_freed=False)
        # A log must open without the store, so the segments with its index stay.
        writer = writers.get(folder.name)
        kept = writer.index_segments() if writer else {it for it in sizes if not is_pack(it)}
        numbers = [it for it, size in sizes.items() if size >= _FILE_BYTES_MIN and it not in kept]
        stored = StoredReplica(bucket, folder.name).sizes() if numbers else {}
        replica.free({it: sizes[it] for it in numbers if stored.get(it) == sizes[it]})

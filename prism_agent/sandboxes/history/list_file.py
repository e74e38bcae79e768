"""Keeps the list of files of a sandbox on the node's disk while it does not fit in memory.

The file has no name, so nothing has to remove it. It is only a cache: its digest stays in memory,
and if the file is damaged, the sandbox's disk is read again.
"""

import contextlib
import os
import tempfile
import weakref
from pathlib import Path
from typing import NamedTuple

import msgspec
from blake3 import blake3

from prism_agent.data.disks.disk_copy import check_reserve
from prism_agent.data.logs.tracker import TrackerState
from prism_agent.data.workers.allowance import check_allowance
from prism_agent.data.workers.grants import OpenFile


class ListFile(NamedTuple):
    """A file with a `TrackerState`, and the result of `write_list`."""

    file: OpenFile
    digest: bytes


def create_file(directory: Path) -> OpenFile:
    """Return an empty file, which exists as long as the result. Raises an OSError."""
    check_reserve(directory)
    with tempfile.TemporaryFile(dir=directory) as temporary:
        descriptor = os.dup(temporary.fileno())
    weakref.finalize(file := OpenFile(descriptor), os.close, descriptor)
    return file


def write_list(file: OpenFile, state: TrackerState) -> bytes:
    """Write to an empty file, and return the digest of its data. Raises an OSError."""
    data = msgspec.msgpack.encode(state)
    with open(file.duplicate(), "wb") as opened:
        opened.write(data)
    return blake3(data).digest()


def read_list(written: ListFile) -> TrackerState | None:
    """Undo `write_list`. Return None if the file is damaged or cannot be read."""
    with contextlib.suppress(OSError), open(written.file.duplicate(), "rb") as opened:
        check_allowance(opened.seek(0, os.SEEK_END))
        opened.seek(0)
        if blake3(data := opened.read()).digest() == written.digest:
            return msgspec.msgpack.decode(data, type=TrackerState)
    return None

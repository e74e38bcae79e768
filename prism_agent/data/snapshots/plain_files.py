"""Reads many small files in another process, while the caller stores their data.

`supervisor/src/scan/plain_files.h` says which files are *plain*. The caller reads all others.
"""

import contextlib
import fcntl
import os
import stat
import struct
import subprocess
from collections.abc import Iterator
from typing import IO, Final, cast

from prism_agent.data.snapshots.scan import Status
from prism_agent.paths import SUPERVISOR
from prism_contract.limits import KIB, MIB

#: A `struct wanted_file`.
_WANTED: Final = struct.Struct("=QqqII")
#: For a larger file, the copy through a pipe costs more than it saves.
FILE_BYTES_MAX: Final = 64 * KIB
#: One system call cannot open a longer path.
PATH_BYTES_MAX: Final = 4095
#: For fewer files, the start of a process costs more than it saves.
_FILES_MIN: Final = 100
#: How far the process can read ahead.
_PIPE_BYTES: Final = 1 * MIB


class PlainFiles:
    """A queue of files. First `add` all of them, and then `take` them in the same order."""

    def __init__(self) -> None:
        self._wanted = list[bytes]()
        self._output: IO[bytes] | None = None

    def add(self, name: bytes, status: Status) -> None:
        """Add a directory by its path, or a regular file of the last directory by its name."""
        self._wanted.append(_WANTED.pack(*status[:3], stat.S_ISDIR(status.mode), len(name)) + name)

    @contextlib.contextmanager
    def reading(self, top: int) -> Iterator[None]:
        """Read the files below a directory during the block. Raises an OSError."""
        if len(self._wanted) < _FILES_MIN:
            yield
            return
        with open(os.memfd_create("wanted", os.MFD_CLOEXEC), "wb") as wanted:
            wanted.writelines(self._wanted)
            wanted.seek(0)
            self._wanted.clear()
            with subprocess.Popen(  # noqa: S603
                [str(SUPERVISOR), "read", str(top)],
                bufsize=_PIPE_BYTES,
                stdin=wanted,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,  # not the node's log, and a worker has no /dev/null
                pass_fds=[top],
                env={},
            ) as process:
                self._output = cast("IO[bytes]", process.stdout)
                with contextlib.suppress(PermissionError):  # the node has a lower limit
                    fcntl.fcntl(self._output, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
                try:
                    yield
                finally:
                    # A worker without a user of its own can only close the pipe.
                    with contextlib.suppress(PermissionError):
                        process.kill()

    def take(self, size: int) -> bytes | None:
        """Return the data of the next file; None if it was not read. A directory has the size 0."""
        if self._output is None or self._output.read(1) != b"\1":
            return None
        data = self._output.read(size)
        return data if len(data) == size else None

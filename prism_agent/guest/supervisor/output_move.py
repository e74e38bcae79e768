"""Copies the ring files of a failed sandbox from its memory file system to the disk.

The control plane assumes that a failed sandbox uses no memory of its node. Its logs must still be
readable until the sandbox is deleted.
"""

import contextlib
import logging
import os
import stat
from pathlib import Path
from typing import Final

from prism_agent import limits
from prism_agent.guest.supervisor.protocol import RING_HEADER_BYTES
from prism_contract.numerals import is_integer, parse_integer
from prism_daemon_base.files import write_all

logger = logging.getLogger(__name__)

#: The most of a ring that is in the agent's memory during a copy.
_COPY_BYTES: Final = 1 << 20
_READ: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_WRITE: Final = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC


def move_rings(memory: Path, disk: Path) -> None:
    """Copy rings to the disk, the newest first, up to the limit for a sandbox.

    Rings that do not fit or cannot be copied are skipped, with a warning in the log. No process of
    the sandbox may be running.

    Args:
        memory: Directory with the ring files. Their content is not trusted: code in the sandbox may
            have taken its kernel over and written to them.
        disk: Target directory. Each ring appears there completely or not at all.
    """
    remaining_bytes = limits.EXECS_BYTES_MAX
    rings = [path for path in memory.glob("*.ring") if is_integer(path.stem)]
    for ring in sorted(rings, key=lambda path: parse_integer(path.stem), reverse=True):
        target = disk / ring.name
        temporary = target.with_suffix(".moving")
        try:
            remaining_bytes -= _copy(ring, temporary, remaining_bytes)
            temporary.replace(target)
        except OSError as error:
            logger.warning(
                "cannot keep the output of an exec", extra={"path": str(ring), "error": str(error)}
            )
            with contextlib.suppress(OSError):
                temporary.unlink(missing_ok=True)


def _copy(source: Path, target: Path, bytes_max: int) -> int:
    """Copy a ring as a sparse file, and return the disk space that it uses.

    Raises:
        OSError: The file is not a ring, or uses more than `bytes_max`.
    """
    source_fd = os.open(source, _READ)
    try:
        status = os.fstat(source_fd)
        used_bytes = status.st_blocks * 512
        is_ring = stat.S_ISREG(status.st_mode)
        if not is_ring or status.st_size > RING_HEADER_BYTES + limits.RING_BYTES:
            raise OSError(0, "the file is not a ring")
        if used_bytes > bytes_max:
            raise OSError(0, "newer output uses all the space that a sandbox may keep")
        target_fd = os.open(target, _WRITE, 0o600)
        try:
            os.ftruncate(target_fd, status.st_size)
            _copy_data(source_fd, target_fd, status.st_size)
        finally:
            os.close(target_fd)
    finally:
        os.close(source_fd)
    return used_bytes


def _copy_data(source_fd: int, target_fd: int, size: int) -> None:
    offset = 0
    while offset < size:
        try:
            offset = os.lseek(source_fd, offset, os.SEEK_DATA)
        except OSError:
            # There is no data after this offset, only a hole.
            return
        end = os.lseek(source_fd, offset, os.SEEK_HOLE)
        os.lseek(target_fd, offset, os.SEEK_SET)
        while offset < end:
            data = os.pread(source_fd, min(_COPY_BYTES, end - offset), offset)
            if not data:
                return
            write_all(target_fd, data)
            offset += len(data)

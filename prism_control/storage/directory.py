"""The data directory: locked by one process, and created with access only for its owner."""

import errno
import os
import time
from pathlib import Path
from typing import Final

from prism_contract.errors import StartupError
from prism_daemon_base.process import take_lock

#: With less free space than this, new commands are refused. Raft's own small writes still fit.
RESERVE_BYTES: Final = 64 * 2**20
#: The free space is checked for every write, so the result is cached for this time. The time is too
#: short for writes to use up the reserve.
_CACHE_S: Final = 0.1


class DataDirectory:
    """A locked data directory. The lock ends with `close` or with the process.

    Args:
        path: The directory; created if it does not exist.

    Raises:
        StartupError: Another process uses the directory, or it cannot be created.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._has_free_space = True
        self._next_check_s = float("-inf")
        try:
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock = os.open(path / "LOCK", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise StartupError(f"--data-dir: {path}: {error.strerror}") from None
        try:
            take_lock(self._lock)
        except OSError as error:
            os.close(self._lock)
            if error.errno in (errno.EWOULDBLOCK, errno.EACCES):
                raise StartupError(
                    f"--data-dir: {path} is in use by another process; choose another directory"
                ) from None
            raise StartupError(f"--data-dir: {path}: {error.strerror}") from None

    def has_free_space(self) -> bool:
        """Whether the filesystem has more free space than the reserve."""
        now = time.monotonic()
        if now >= self._next_check_s:
            status = os.statvfs(self.path)
            self._has_free_space = status.f_bavail * status.f_frsize > RESERVE_BYTES
            self._next_check_s = now + _CACHE_S
        return self._has_free_space

    def close(self) -> None:
        """Release the lock."""
        os.close(self._lock)

"""Removes files in the background.

On some disks it takes milliseconds to free the blocks of a file. A short exec takes less time than
that, and must not wait until an old output file is removed.
"""

import asyncio
import contextlib
import errno
import logging
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any, Final

from prism_contract.names import shorten
from prism_contract.threads import start_in_thread

logger = logging.getLogger(__name__)

#: A thread removes the waiting files when there are this many.
_BATCH_FILES: Final = 16
#: It also does so when they have this size together.
_BATCH_BYTES: Final = 4 << 20
#: If the thread is still busy with the previous batch and this many files wait, `add` removes them
#: itself.
_WAITING_FILES_MAX: Final = 64
#: The same for the total size of the waiting files.
_WAITING_BYTES_MAX: Final = 32 << 20


class FileRemover:
    """Removes files in batches, in a thread.

    All waiting files are in the same directory. If the process ends before they are removed, the
    next process finds and removes them.
    """

    def __init__(self) -> None:
        self._directory = ""
        self._names: list[str] = []
        self._bytes = 0
        self._thread_busy = False

    def add(self, path: Path | str, size_bytes: int) -> None:
        """Remove a file soon.

        Args:
            path: The file. If it is in another directory than the waiting files, those are removed
                now.
            size_bytes: The disk space of the file.
        """
        directory, name = os.path.split(path)
        if directory != self._directory:
            self.flush()
            self._directory = directory
        self._names.append(name)
        self._bytes += size_bytes
        if len(self._names) < _BATCH_FILES and self._bytes < _BATCH_BYTES:
            return
        if not self._thread_busy:
            self._start_thread()
        elif len(self._names) >= _WAITING_FILES_MAX or self._bytes >= _WAITING_BYTES_MAX:
            self.flush()

    def flush(self) -> None:
        """Remove all waiting files now."""
        names = self._names
        self._names = []
        self._bytes = 0
        with contextlib.suppress(FileNotFoundError):
            if names:
                _remove(_open(self._directory), names)

    def _start_thread(self) -> None:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            self.flush()
            return
        try:
            # The descriptor keeps referring to this directory, even if another sandbox gets the
            # same path before the thread runs.
            directory = _open(self._directory)
        except FileNotFoundError:
            self._names = []
            self._bytes = 0
            return
        names = self._names
        self._names = []
        self._bytes = 0
        self._thread_busy = True
        start_in_thread(_remove, directory, names).add_done_callback(self._finish)

    def _finish(self, done: "asyncio.Future[None]") -> None:
        self._thread_busy = False
        if not done.cancelled():
            # Retrieve the exception, so that asyncio does not log it.
            done.exception()


def remove_tree(path: Path, *, ignore_errors: bool = False) -> None:
    """Remove a directory and everything in it. Others may remove parts of it at the same time.

    Args:
        path: The directory.
        ignore_errors: Remove what is possible, and raise no error.

    Raises:
        OSError: Something could not be removed.
    """
    try:
        shutil.rmtree(path, ignore_errors, None if ignore_errors else _raise_unless_gone)
    except (RecursionError, OSError) as error:
        # An image or a sandbox can have thousands of nested directories. `rmtree` needs a
        # descriptor for each.
        if isinstance(error, OSError) and error.errno != errno.EMFILE:
            raise
        command = ["rm", "-rf", "--", str(path)]
        result = subprocess.run(command, capture_output=True, check=False)  # noqa: S603
        if result.returncode != 0 and not ignore_errors:
            reason = result.stderr.decode(errors="replace").partition("\n")[0]
            raise OSError(errno.EIO, shorten(reason)) from None


def _raise_unless_gone(_function: object, _path: str, info: Any) -> None:
    if not isinstance(info[1], FileNotFoundError):
        raise info[1]


def _open(directory: str) -> int:
    return os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)


def _remove(directory: int, names: list[str]) -> None:
    """Remove files by the descriptor of their directory, and close the descriptor."""
    try:
        for name in names:
            try:
                os.unlink(name, dir_fd=directory)
            except FileNotFoundError:
                continue
            except OSError as error:
                logger.warning("cannot remove", extra={"file": name, "error": str(error)})
    finally:
        os.close(directory)

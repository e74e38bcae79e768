"""Writes a local file so that it appears only when it is complete."""

import errno
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO


@contextmanager
def write_atomically(path: Path, mode: int = 0o600) -> Iterator[IO[bytes]]:
    """Yield a new file that replaces `path` if the block succeeds.

    Until then it has a unique name, so that two writers do not mix. The umask applies to `mode`.
    The end of the block waits for the disk, so it must not run on an event loop.
    """
    # Without these checks, root could replace /dev/stdout or /dev/null.
    if path.exists() and not path.is_file():
        raise OSError(errno.EINVAL, "is not a regular file", str(path))
    if path.is_symlink():
        raise OSError(errno.EINVAL, "is a symbolic link; use the path of its target", str(path))
    temporary_path = path.with_name(f".prismctl.{secrets.token_hex(8)}")
    try:
        descriptor = os.open(temporary_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    except OSError as error:
        error.filename = str(path)  # the caller does not know the temporary name
        raise
    try:
        with open(descriptor, "wb") as file:
            yield file
            # Otherwise a power loss could leave an empty file in place of the last backup.
            file.flush()
            os.fsync(descriptor)
        temporary_path.replace(path)
    finally:
        temporary_path.unlink(missing_ok=True)
    _sync_directory(path.parent)


def _sync_directory(path: Path) -> None:
    """Make a new name survive a power loss, where that is possible."""
    # Windows opens no directory, and other systems only a readable one.
    with suppress(PermissionError):
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.EBADF):  # such as on SMB
                raise
        finally:
            os.close(descriptor)

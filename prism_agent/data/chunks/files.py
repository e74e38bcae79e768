"""Opens and removes files of the chunk store, where a helper that was taken over can put anything.

Any name can be a FIFO, a socket, a deep tree or a huge file. It cannot be a symbolic link: helpers
can neither create one, nor move one from another mount.
"""

import contextlib
import errno
import os
import stat
import subprocess
import threading
from typing import Final

from prism_daemon_base.files import write_all

#: The error of `open_regular` for any other kind of file. Linux has it for sockets too.
NOT_REGULAR: Final = errno.ENXIO


def open_regular(path: str, flags: int) -> int:
    """Return a descriptor of a regular file, and never wait. This is an `opener` for `open`."""
    descriptor = os.open(path, flags | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(NOT_REGULAR, "a file of the chunk store is not a regular file", path)
    return descriptor


def read_regular(path: str, size_max: int) -> bytes:
    """Return the first bytes of a regular file."""
    with open(path, "rb", buffering=0, opener=open_regular) as file:
        return file.read(size_max)


def write_regular(directory: str, name: str, data: bytes, mtime: int | None = None) -> None:
    """Replace whatever has a name by a new file. Readers never see a part of the data."""
    draft = f"{directory}/.{threading.get_native_id()}"
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    try:
        descriptor = os.open(draft, flags, 0o600)
    except FileExistsError:
        remove_anything(draft)
        descriptor = os.open(draft, flags, 0o600)
    try:
        write_all(descriptor, data)
        if mtime is not None:
            os.utime(descriptor, (mtime, mtime))
    except OSError:
        os.unlink(draft)
        raise
    finally:
        os.close(descriptor)
    replace_anything(draft, f"{directory}/{name}")


def replace_anything(source: str, target: str) -> None:
    """Rename a file, even if only one of the two paths is a directory."""
    try:
        os.rename(source, target)
    except OSError as error:
        if error.errno not in (errno.EISDIR, errno.ENOTDIR, errno.ENOTEMPTY):
            raise
        remove_anything(target)
        os.rename(source, target)


def make_directory(path: str) -> None:
    """Create a directory unless there is one. It replaces any other kind of file."""
    if not os.path.isdir(path):
        with contextlib.suppress(FileNotFoundError, IsADirectoryError):
            os.unlink(path)
        os.makedirs(path, exist_ok=True)


def remove_anything(path: str) -> None:
    """Remove a file or a tree, if it exists."""
    try:
        os.unlink(path)
    except (FileNotFoundError, NotADirectoryError):
        return
    except IsADirectoryError:
        # `shutil.rmtree` would hang if a FIFO replaced a directory at the right moment.
        command = ["rm", "-rf", "--", path]
        if subprocess.call(command, stderr=subprocess.DEVNULL):  # noqa: S603
            raise OSError(errno.EIO, "a tree in the chunk store cannot be removed", path) from None

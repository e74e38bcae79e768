"""Opens files below a directory whose content is untrusted, and never leaves that directory."""

import contextlib
import errno
import os
from typing import Final

from prism_agent.linux.kernel import current
from prism_formats.archive.system import system

#: From <linux/openat2.h>.
_RESOLVE_NO_XDEV: Final = 0x01
_RESOLVE_NO_MAGICLINKS: Final = 0x02
_RESOLVE_NO_SYMLINKS: Final = 0x04
_RESOLVE_BENEATH: Final = 0x08
_RESOLVE_IN_ROOT: Final = 0x10
#: openat2 refuses `..` with EAGAIN if anything on the machine was renamed or mounted meanwhile.
_ATTEMPTS: Final = 1024
#: PATH_MAX of Linux without the NUL. `open_deep` opens a longer path in several steps.
_PATH_BYTES_MAX: Final = 4095


def open_below(directory: int, path: str | bytes, flags: int) -> int:
    """Return a descriptor of a file below a directory, without following any link.

    All paths on a disk are opened with this function: another node may have written the disk.

    Raises:
        OSError: The file cannot be opened. ELOOP: The path has a link. EXDEV: It leads outside.
    """
    return _open(directory, path, flags, _RESOLVE_BENEATH | _RESOLVE_NO_SYMLINKS)


def open_deep(directory: int, path: bytes, flags: int) -> int:
    """Open a file as `open_below` does, even if the path is too long for one system call."""
    with contextlib.ExitStack() as opened:
        while len(path) > _PATH_BYTES_MAX and (end := path.rfind(b"/", 0, _PATH_BYTES_MAX)) > 0:
            directory = open_below(directory, path[:end], os.O_PATH)
            path = path[end + 1 :]
            opened.callback(system.close, directory)
        return open_below(directory, path, flags)


def open_inside(root: int, path: str, flags: int, one_mount: bool = False) -> int:
    """Return a descriptor of a file. Neither `..` nor a link leads out of the root directory.

    Args:
        root: Descriptor of the directory to use as the root.
        path: The path.
        flags: Flags for open, such as os.O_RDONLY.
        one_mount: Refuse files of other mounts, such as /proc, with EXDEV.

    Raises:
        OSError: The file cannot be opened. EAGAIN: Files are being moved all the time.
            ENOSYS: The kernel is older than 5.6.
    """
    resolve = _RESOLVE_NO_MAGICLINKS | (_RESOLVE_NO_XDEV if one_mount else 0)
    return _open(root, path, flags, resolve | _RESOLVE_IN_ROOT)


def _open(root: int, path: str | bytes, flags: int, resolve: int) -> int:
    encoded = os.fsencode(path)
    if b"\0" in encoded:  # the kernel would open the path before this byte
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    attempts = 0
    while True:
        try:
            return current.kernel.openat2(root, encoded, flags | os.O_CLOEXEC, resolve)
        except OSError as error:
            attempts += 1
            if error.errno != errno.EAGAIN or attempts == _ATTEMPTS:
                raise

"""Symbolic links that sandboxes have put on the user's machine.

Such a link can point to any file of the user, and a later command can name a path through it. So
each link is marked before it gets its final name, and `resolve` refuses to follow marked links.
"""

import contextlib
import errno
import os
import stat
import sys
from typing import AnyStr, Final

#: The mark is this modification time, 1999-09-09 09:09:08 UTC. Symbolic links cannot have `user.*`
#: extended attributes, and some file systems store only even seconds.
MARK_NS: Final = 936_868_148 * 10**9
#: Maximum number of links that are followed in one path, as in the kernel.
_LINKS_MAX: Final = 40


def place_marked(new: AnyStr, name: AnyStr, directory: int | None = None) -> None:
    """Rename a file from a sandbox. If it is a symbolic link, mark it first.

    An existing link with the same name and target is left unchanged, because it may be the user's
    own.
    """
    try:
        if stat.S_ISLNK(os.lstat(new, dir_fd=directory).st_mode):
            with contextlib.suppress(OSError):
                if os.readlink(name, dir_fd=directory) == os.readlink(new, dir_fd=directory):
                    return
            os.utime(new, ns=(MARK_NS, MARK_NS), dir_fd=directory, follow_symlinks=False)
            if os.lstat(new, dir_fd=directory).st_mtime_ns != MARK_NS:
                raise OSError("this file system cannot mark a link as one from a sandbox")
        os.replace(new, name, src_dir_fd=directory, dst_dir_fd=directory)
    finally:
        # If both are names of the same file, the kernel renames nothing.
        with contextlib.suppress(FileNotFoundError):
            os.unlink(new, dir_fd=directory)


def resolve(path: str | os.PathLike[str]) -> str:
    """Return an absolute path without symbolic links. The file need not exist.

    Raises:
        OSError: The path leads through a link from a sandbox, or through too many links.
    """
    if sys.platform == "win32":  # no links are copied to Windows
        return os.path.realpath(path)
    else:
        return _walk(os.fspath(path))


def _walk(path: str) -> str:
    resolved = "/" if path.startswith("/") else os.getcwd()
    names = path.split("/")[::-1]
    links = 0
    while names:
        step = os.path.normpath(os.path.join(resolved, names.pop()))
        try:
            target = os.readlink(step)
        except OSError as error:
            if error.errno == errno.ENAMETOOLONG:
                # The kernel could still reach this path through symlinks, so it must not pass
                # unchecked.
                raise
            resolved = step
            continue
        # Check the mark after reading the target, so that a sandbox cannot replace the link in
        # between.
        status = os.lstat(step)
        if status.st_mtime_ns == MARK_NS or not stat.S_ISLNK(status.st_mode):
            raise PermissionError(
                errno.EACCES,
                f"{step!r} is a symbolic link to {target!r} that a sandbox has made; remove it, or "
                "run `touch -h` on it if you trust it",
            )
        if (links := links + 1) > _LINKS_MAX:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
        resolved = "/" if target.startswith("/") else resolved
        names += target.split("/")[::-1]
    return resolved

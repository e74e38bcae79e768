"""Commands that read and write files as a certain user, who may lack the permission.

Prism's own file calls act as root in the sandbox, so they would ignore permissions.
"""

import errno
import os
import posixpath
from typing import Final

#: The commands may run as root, so they use no programs that another user could have placed in the
#: PATH of the image. The errors are in English.
ENVIRONMENT: Final = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C"}

#: A pipe could block the reader forever. For a directory, BusyBox's `head` reports an I/O error.
_READ: Final = """
if [ -d "$1" ]; then echo "$1: Is a directory" >&2; exit 1; fi
if [ -e "$1" ] && [ ! -f "$1" ]; then echo "$1: Invalid argument" >&2; exit 1; fi
exec head -c "$2" -- "$1"
"""
#: A pipe could block the writer too.
_WRITE: Final = """
if [ -p "$1" ]; then echo "$1: Invalid argument" >&2; exit 1; fi
mkdir -p -- "$2" && cat > "$1"
"""
_ERRORS: Final = {
    os.strerror(code): code
    for code in (
        *(errno.EACCES, errno.EEXIST, errno.EINVAL, errno.EISDIR, errno.ELOOP, errno.ENAMETOOLONG),
        *(errno.ENOENT, errno.ENOSPC, errno.ENOTDIR, errno.EPERM, errno.EROFS),
    )
}


def read_command(path: str, size: int) -> list[str]:
    """Return the command that prints the first `size` bytes of a file."""
    return ["/bin/sh", "-c", _READ, "sh", path, str(size)]


def write_command(path: str) -> list[str]:
    """Return the command that writes its input into a file. It creates missing directories."""
    return ["/bin/sh", "-c", _WRITE, "sh", path, posixpath.dirname(path)]


def to_error(message: str, file: str) -> OSError:
    """Return the exception for a failed command, based on its standard error."""
    text = message.strip().rpartition(": ")[2]
    if text in _ERRORS:
        # OSError selects the subclass for the code, such as PermissionError.
        return OSError(_ERRORS[text], text, file)
    return OSError(f"{file}: {message.strip()}")

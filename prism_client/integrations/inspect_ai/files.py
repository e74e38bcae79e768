"""Commands that read and write files as a certain user, who may lack the permission.

Prism's own calls for files act as root of the sandbox.
"""

import errno
import os
import posixpath
from typing import Final

#: The commands may run as root, so they use no programs that another user could have placed in the
#: PATH of the image. The errors are in English.
ENVIRONMENT: Final = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C"}

#: A pipe could block the reader forever.
_READ: Final = """
if [ -e "$1" ] && [ ! -f "$1" ] && [ ! -d "$1" ]; then echo "$1: Invalid argument" >&2; exit 1; fi
exec head -c "$2" -- "$1"
"""
_WRITE: Final = 'mkdir -p -- "$2" && cat > "$1"'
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
    """Return the exception for a failed command, from what it wrote to standard error."""
    text = message.strip().rpartition(": ")[2]
    if text in _ERRORS:
        return OSError(_ERRORS[text], text, file)  # makes a PermissionError and so on
    return OSError(f"{file}: {message.strip()}")

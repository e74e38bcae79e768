"""Extended attributes that programs set on files: those whose names begin with "user."."""

import contextlib
import errno
import os
import stat
from collections.abc import Mapping
from typing import Final

from prism_agent.guest.files.checks import ATTRIBUTE_PREFIX
from prism_agent.runtime.node_files.description import valid_text
from prism_contract.errors import WrongStateError
from prism_contract.limits import KIB
from prism_formats.archive.system import system
from prism_formats.checkpoints import checkpoint

#: Maximum size of the attributes that are read. A file's description must fit in one message.
_READ_BYTES_MAX: Final = 64 * KIB


def set_attributes(descriptor: int, attributes: Mapping[str, str]) -> None:
    """Set the attributes of a new file.

    Raises:
        WrongStateError: Its file system cannot store them.
    """
    try:
        for name, value in attributes.items():
            system.setxattr(descriptor, ATTRIBUTE_PREFIX + name, value.encode())
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.ENOSPC, errno.EPERM):
            raise
        raise WrongStateError(
            f"attributes: the file system cannot store them: {os.strerror(error.errno)}",
            field="attributes",
            reason="ATTRIBUTES_NOT_STORED",
        ) from None


def read_attributes(directory: int, name: str, status: os.stat_result) -> dict[str, str]:
    """Return the attributes of a file.

    Args:
        directory: Descriptor of its directory, or of the file itself.
        name: The file's name in `directory`; empty means that `directory` is the file itself.
        status: The file's `stat` result.
    """
    attributes: dict[str, str] = {}
    if not stat.S_ISREG(status.st_mode) and not stat.S_ISDIR(status.st_mode):
        return attributes
    # Use a path, because the descriptor may have been opened with O_PATH.
    path = f"/proc/self/fd/{directory}"
    path, follows = (f"{path}/{name}", False) if name else (path, True)
    remaining_bytes = _READ_BYTES_MAX
    # The sandbox can change the file meanwhile. Some file systems have no attributes.
    with contextlib.suppress(OSError):
        for key in system.listxattr(path, follow_symlinks=follows):
            checkpoint()
            if not key.startswith(ATTRIBUTE_PREFIX):
                continue
            value = system.getxattr(path, key, follow_symlinks=follows)
            remaining_bytes -= len(os.fsencode(key)) + len(value)
            if remaining_bytes < 0:
                break
            attributes[valid_text(key.removeprefix(ATTRIBUTE_PREFIX))] = value.decode(
                "utf-8", "replace"
            )
    return attributes

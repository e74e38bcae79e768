"""What can go wrong with single files of a copy."""

import errno
import os
from dataclasses import dataclass

from prism_contract.errors import WrongStateError


@dataclass(frozen=True, slots=True)
class Problem:
    """Something that was not copied.

    Attributes:
        path: The path, relative to what is copied; empty: that itself.
        message: Why.
        is_warning: Whether the copy is as complete as it can be.
    """

    path: bytes
    message: str
    is_warning: bool = False


class EntryError(Exception):
    """An entry cannot be written. The message says why."""


class MovedError(WrongStateError):
    """A directory was moved while the walk was below it, so the walk cannot go on."""

    reason = "FILE_MOVED"


def reason(error: OSError) -> str:
    """Return what went wrong, for people."""
    if error.errno in (errno.ENOTDIR, errno.ELOOP):
        return "it is not a directory"
    return os.strerror(error.errno) if error.errno else str(error)

"""Errors and warnings about single files of a copy."""

import errno
import os
from dataclasses import dataclass

from prism_contract.errors import WrongStateError


@dataclass(frozen=True, slots=True)
class Problem:
    """A file that was not copied, or not completely.

    Attributes:
        path: Path of the file, relative to the root of the copy; empty for the root itself.
        message: Why the file was not copied.
        is_warning: True if this is not a failure: the copy is as complete as it can be.
    """

    path: bytes
    message: str
    is_warning: bool = False


class EntryError(Exception):
    """An entry cannot be written. The message says why."""


class MovedError(WrongStateError):
    """A directory was moved while the walk was inside it, so the walk cannot continue."""

    reason = "FILE_MOVED"


def reason(error: OSError) -> str:
    """Return a human-readable description of an error."""
    if error.errno in (errno.ENOTDIR, errno.ELOOP):
        return "it is not a directory"
    return (error.strerror or os.strerror(error.errno)) if error.errno else str(error)

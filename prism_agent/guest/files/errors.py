"""Translates the kernel's errors for a path into API errors."""

import contextlib
import errno
import os
from collections.abc import Iterator
from typing import Final

from prism_agent.guest.files.checks import NAME_BYTES_MAX
from prism_contract.errors import (
    AlreadyExistsError,
    DiskFullError,
    InvalidArgumentError,
    NotFoundError,
    PrismError,
    WrongStateError,
)
from prism_contract.names import shorten
from prism_contract.reasons import BY_SANDBOX, reason_of_errno

_TEXTS: Final = {
    errno.EACCES: "permission denied for the sandbox's user",
    errno.EPERM: "operation not permitted for the sandbox's user",
    errno.EROFS: "the file system is read-only",
    errno.ENOTDIR: "a part of the path is not a directory",
    errno.EISDIR: "this is a directory",
    errno.ENOTEMPTY: "the directory is not empty",
    errno.ELOOP: "too many links, or a link that may not be followed",
    errno.EXDEV: "source and target are on different file systems; copy the file instead",
    errno.EBUSY: "a file system is mounted there",
    errno.EAGAIN: "the path is being changed repeatedly; try again",
    errno.ETXTBSY: "the program is running",
}
_NO_SPACE_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.ENOMEM})


@contextlib.contextmanager
def translate_os_errors(path: str, field: str = "path") -> Iterator[None]:
    """Convert an `OSError` that the block raises to the matching `PrismError`.

    Args:
        path: The path that the error message names.
        field: The request's field with this path.
    """
    try:
        yield
    except OSError as error:
        raise _translate(error, path, field) from None


@contextlib.contextmanager
def chosen_by_sandbox() -> Iterator[None]:
    """Blame the sandbox for an invalid value in the block, which comes from one of its files."""
    try:
        yield
    except InvalidArgumentError as error:
        error.metadata |= BY_SANDBOX
        raise


def _translate(error: OSError, path: str, field: str) -> PrismError:
    code = error.errno or 0
    shown = shorten(path)
    if code in (errno.ENOENT, errno.ESRCH):  # a link can lead to a process in /proc that just ends
        return NotFoundError(f"{shown}: no such file", field=field, reason="FILE_NOT_FOUND")
    if code == errno.EEXIST:
        return AlreadyExistsError(f"{shown} already exists", field=field, reason="FILE_EXISTS")
    if code in (errno.ENAMETOOLONG, errno.EINVAL):
        text = "a name is too long" if code == errno.ENAMETOOLONG else "not possible with this path"
        # If each name in the request is valid, the cause is a symbolic link or another file.
        is_valid = all(len(name) <= NAME_BYTES_MAX for name in os.fsencode(path).split(b"/"))
        metadata = BY_SANDBOX if is_valid else None
        return InvalidArgumentError(f"{field}: {shown}: {text}", field=field, metadata=metadata)
    if code in _NO_SPACE_ERRNOS:
        return DiskFullError(f"{shown}: no space is left in the sandbox", metadata=BY_SANDBOX)
    text = _TEXTS.get(code, os.strerror(code))
    return WrongStateError(f"{shown}: {text}", field=field, reason=reason_of_errno(code))

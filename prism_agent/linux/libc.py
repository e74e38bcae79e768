"""Calls C library functions and system calls that Python does not provide."""

import ctypes
import os
from typing import Final

libc: Final = ctypes.CDLL(None, use_errno=True)


def check(result: int, action: str) -> int:
    """Return the result of a C library function, or raise if the function failed.

    Args:
        result: The function's return value. A negative value means failure.
        action: Description of the action, such as "mount /x"; the error message begins with it.

    Raises:
        OSError: The function failed; the error has the number and text of errno.
    """
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{action}: {os.strerror(number)}")
    return result


def syscall(action: str, number: int, *arguments: int | bytes) -> int:
    """Make a system call for which the C library has no function, and `check` its result."""
    c_arguments = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    return check(int(libc.syscall(ctypes.c_long(number), *c_arguments)), action)


def punch_hole(file: int, offset: int, size_bytes: int) -> bool:
    """Turn a part of an open file into a hole; False if its file system cannot."""
    keep_size_and_punch = 3
    start = ctypes.c_int64(offset)
    size = ctypes.c_int64(size_bytes)
    return bool(libc.fallocate64(file, keep_size_and_punch, start, size) == 0)
